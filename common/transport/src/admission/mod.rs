//! Admission control: limits the resources that clients can make a process hold.

pub mod budget;
#[cfg(feature = "server")]
pub mod audit;
