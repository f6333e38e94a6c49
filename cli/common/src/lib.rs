//! What all commands share. Nothing here knows a command.

pub(crate) mod exit;
pub(crate) mod output;
pub(crate) mod password;
pub(crate) mod address;
pub(crate) mod ledger_files;
pub(crate) mod logging;
pub(crate) mod signals;
pub(crate) mod process;
