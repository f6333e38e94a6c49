//! `quorate sink postgres`, with a real PostgreSQL.

mod site;
mod rows;
mod faults;
mod gaps;
mod adopting;
mod pacing;
mod login;
mod page;
mod tunnel;
