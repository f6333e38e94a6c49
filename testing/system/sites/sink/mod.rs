//! `quorate sink postgres`, with a real PostgreSQL.

mod site;
mod rows;
mod faults;
mod gaps;
mod adopting;
mod receipts;
mod login;
mod page;
mod tunnel;
