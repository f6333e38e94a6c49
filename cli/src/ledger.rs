//! `quorate ledger`: runs the program `quorate-ledger`. It is separate because a ledger has a different trust model.

use std::ffi::OsString;
use std::io::ErrorKind;
use std::os::unix::process::CommandExt;
use std::process::Command;

use quorate_cli_io::exit::Failure;

const PROGRAM: &str = "quorate-ledger";

/// Replaces this process with `quorate-ledger`, found next to this executable or on the `PATH`. Returns only on
/// failure.
pub(crate) fn exec(arguments: &[OsString]) -> Failure {
    let beside = std::env::current_exe().map(|path| path.with_file_name(PROGRAM));
    let program = beside.ok().filter(|path| path.is_file()).unwrap_or_else(|| PROGRAM.into());
    let error = Command::new(&program).args(arguments).exec();
    if error.kind() != ErrorKind::NotFound {
        return Failure::usage(format!("cannot run {}: {error}", program.display()));
    }
    Failure::usage(format!(
        "cannot find {PROGRAM}, the separate ledger program, next to this program or on the PATH\nto \
         install it, run `cargo install --locked --path layers/ledger/cli` in the Quorate source \
         directory"
    ))
}
