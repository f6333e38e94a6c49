//! The output formats of a trace: for Chrome and Perfetto, for ShiViz and TSViz, as text, and as the
//! data of a web page.

mod merge;
mod shiviz;
mod clocks;
mod explain;
mod entry_ranges;
mod timeline;
mod page;

pub use explain::{Question, explain};
pub use merge::{Merged, merge};
pub use page::page;
pub use shiviz::shiviz;
pub use timeline::slowest_requests;

#[cfg(test)]
mod tests;
