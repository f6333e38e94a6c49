//! Checks of exported traces and of the trace page. Both the viewer's tests and the tests with a real cluster use them.

pub mod chrome_rules;
pub mod expected;
pub mod shiviz_rules;
pub mod stage;
