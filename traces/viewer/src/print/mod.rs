//! The output formats of a trace: for Chrome and Perfetto, for ShiViz and TSViz, as text, and as the
//! data of a web page.

mod lanes;
mod background;
mod overview;
mod merge;
mod shiviz;
mod clocks;
mod question;
mod explain;
mod entry_ranges;
mod silences;
mod timeline;
mod diagrams;
mod page;

pub use explain::{explain, explain_with_background};
pub use merge::{Merged, merge};
pub use page::page;
pub use question::Question;
pub use shiviz::shiviz;
pub use timeline::slowest_requests;

#[cfg(test)]
mod tests;
