//! `quorate observe`: what its clients get, what it survives, and what its certificate cannot do.

mod secured;
mod clients;
mod recovery;
mod bad_input;
mod gateways;
mod permissions;
mod attacks;
