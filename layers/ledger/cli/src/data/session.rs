//! The requests of one command, and its receipt.

use quorate_cli_common::args::Format;
use quorate_cli_common::exit::Failure;
use quorate_cli_common::output::print_message;
use quorate_client::router::command::{Txn, TxnResult};
use quorate_ledger::{Committed, Error, Ledger, Options, Receipt};

use crate::connect::failure;
use crate::files::NewFile;

pub(super) struct CommandSession {
    pub(super) ledger: Ledger,
    pub(super) options: Options,
    pub(super) format: Format,
    /// The output file given with `--receipt`. Becomes `None` once the receipt is saved.
    pub(super) receipt_file: Option<NewFile>,
}

impl CommandSession {
    /// Reads without a receipt.
    pub(super) async fn query(&self, txn: Txn) -> Result<TxnResult, Failure> {
        self.ledger.query(txn, self.options).await.map_err(failure)
    }

    /// Submits the command's only transaction, and saves its receipt.
    pub(super) async fn commit(&mut self, txn: Txn) -> Result<TxnResult, Failure> {
        let Committed { result, receipt } = self.attempt(txn).await?;
        self.save(&receipt)?;
        Ok(result)
    }

    /// Submits a transaction. If the transaction is included in a block but fails, saves the receipt of the failure,
    /// because the error ends the command.
    pub(super) async fn attempt(&mut self, txn: Txn) -> Result<Committed, Failure> {
        let error = match self.ledger.txn(txn, self.options).await {
            Ok(committed) => return Ok(committed),
            Err(error) => error,
        };
        match &error {
            Error::Failed { receipt, .. } => Err(match self.write_receipt(receipt) {
                Ok(()) => failure(error),
                Err(unsaved) => failure(error).hint(unsaved),
            }),
            Error::Unknown { .. } => {
                Err(failure(error).hint("read the key to see whether it was applied"))
            }
            _ => Err(failure(error)),
        }
    }

    /// Saves the receipt of a request that has succeeded, if `--receipt` was given.
    pub(super) fn save(&mut self, receipt: &Receipt) -> Result<(), Failure> {
        self.write_receipt(receipt).map_err(|it| it.hint("the request itself was applied"))
    }

    fn write_receipt(&mut self, receipt: &Receipt) -> Result<(), Failure> {
        self.receipt_file.take().map_or(Ok(()), |file| file.save(receipt.to_text()))
    }

    pub(super) fn warn_of_false_answers(&self) {
        for seat in self.ledger.take_differed() {
            print_message(&format!(
                "warning: {seat} returned a false response and was outvoted; see `quorate ledger \
                 status`"
            ));
        }
    }
}
