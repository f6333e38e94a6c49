//! Tests of `quorate observe`: the guarantees for its clients, the failures that it survives, and the limits of its
//! certificate.

mod secured;
mod clients;
mod recovery;
mod bad_input;
mod gateways;
mod permissions;
mod attacks;
mod wills;
