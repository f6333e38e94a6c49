//! Checks of exported traces and of the trace page, for the tests of the viewer and those with a real cluster.

pub mod chrome_rules;
pub mod expected;
pub mod shiviz_rules;
pub mod stage;
