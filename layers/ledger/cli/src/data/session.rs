//! What differs if the store is a ledger: receipts, weak writes, and the commands that it lacks.

use std::fs::File;
use std::io::Read;
use std::path::Path;

use quorate_client::{Client, Level};
use quorate_ledger::Ledger;
use quorate_ledger::format::{Outcome, RECEIPT_MARK};

use crate::args::{Add, At, Data, Delete, Publish, Txn, Watch, Write};
use quorate_cli_common::exit::Failure;
use quorate_cli_common::ledger_files::NewFile;
use quorate_cli_common::output::print_message;

/// One command at a ledger.
pub(super) struct LedgerCall {
    ledger: Ledger,
    receipt: Option<NewFile>,
}

impl LedgerCall {
    /// `None` if the client is a cluster's.
    pub(super) fn begin(client: &Client, command: &mut Data) -> Result<Option<Self>, Failure> {
        let (receipt, level) = command.for_ledger();
        let Some(mut ledger) = client.backend::<Ledger>().cloned() else {
            return match receipt {
                Some(_) => {
                    Err(Failure::usage("only a ledger gives receipts; see `quorate ledger --help`"))
                }
                None => Ok(None),
            };
        };
        let receipt = receipt.map(new_receipt).transpose()?;
        if let Some(why) = lacks(command) {
            return Err(Failure::refused(why));
        }
        if receipt.is_some() {
            ledger = ledger.with_receipts();
        }
        if level == Some(Level::Weak) {
            ledger = ledger.with_weak_writes();
        }
        Ok(Some(Self { ledger, receipt }))
    }

    pub(super) fn client(&self) -> Client {
        self.ledger.client()
    }

    /// After a command that has failed. It has a receipt if the machines have refused its last request in a block.
    pub(super) fn fail(self, failure: Failure) -> Failure {
        let last = self.ledger.last_receipt().and_then(|it| it.decode_outcomes().pop());
        match matches!(last, Some(Outcome::Failed(_))).then(|| self.finish()) {
            Some(Err(unsaved)) => failure.hint(unsaved),
            _ => failure,
        }
    }

    /// After a command that got its answer.
    pub(super) fn finish(self) -> Result<(), Failure> {
        for seat in self.ledger.take_differed() {
            print_message(&format!(
                "warning: {seat} gave a false answer, and was outvoted; see `quorate status`"
            ));
        }
        match self.receipt.zip(self.ledger.last_receipt()) {
            Some((file, receipt)) => {
                file.save(receipt.to_text()).map_err(|it| it.hint("the request itself was done"))
            }
            None => Ok(()),
        }
    }
}

/// A slip must not destroy a secret key.
fn new_receipt(path: &Path) -> Result<NewFile, Failure> {
    let file = NewFile::public(path)?;
    let mut start = Vec::new();
    let _ = File::open(path)
        .and_then(|old| old.take(RECEIPT_MARK.len() as u64).read_to_end(&mut start));
    let is_other =
        path.metadata().is_ok_and(|old| old.len() > 0) && start != RECEIPT_MARK.as_bytes();
    if is_other {
        return Err(Failure::usage(format!(
            "{} exists, and is not a receipt; name another file",
            path.display()
        )));
    }
    Ok(file)
}

fn lacks(command: &mut Data) -> Option<&'static str> {
    const NO_LEASES: &str =
        "a ledger has no leases, so no locks and no keys that expire: it trusts no machine's clock";
    if command.consistency().is_some_and(|it| it.max_age.is_some()) {
        return Some(
            "a ledger has no --max-age: it trusts no machine's clock; read without --level weak",
        );
    }
    match command {
        _ if command.via().is_some() => {
            Some("a ledger has no --via: one machine's answer proves nothing")
        }
        Data::Write(write) if write.ttl.is_some() => Some(NO_LEASES),
        Data::Write(Write { holding, .. })
        | Data::Delete(Delete { holding, .. })
        | Data::Txn(Txn { holding, .. })
        | Data::Add(Add { holding, .. })
        | Data::Publish(Publish { holding, .. })
            if holding.holding.as_ref().is_some_and(|it| !it.is_empty()) =>
        {
            Some(
                "a ledger has no locks, and cannot check those of a cluster; leave out --holding, or unset QUORATE_HOLDING",
            )
        }
        Data::Expire(_) | Data::Ttl(_) | Data::Keep(_) => Some(NO_LEASES),
        Data::Lock(_) | Data::Elect(_) | Data::Register(_) => Some(NO_LEASES),
        Data::Read(read) if matches!(read.at, Some(At::Time(_))) => {
            Some("a ledger has no times: it trusts no machine's clock; give --at a revision")
        }
        Data::Cursor(_) | Data::Watch(Watch { cursor: Some(_), .. }) => {
            Some("a ledger has no cursors; keep the last revision, and use `watch --after`")
        }
        Data::Backup(_) | Data::Restore(_) => Some(
            "a ledger has no backup or restore: each machine has all blocks; `export` and `import` copy its keys",
        ),
        _ => None,
    }
}
