//! The requests of one command, and its receipt.

use std::time::Duration;

use quorate_cli_io::args::Format;
use quorate_cli_io::exit::Failure;
use quorate_cli_io::output::print_message;
use quorate_client::router::command::{Txn, TxnResult};
use quorate_ledger::{Committed, Error, Ledger, Options, Receipt, Strength};

use crate::connect::failure;
use crate::files::NewFile;

/// The time that a saved receipt waits for the signatures of the slower machines.
const SIGNATURES_TIMEOUT: Duration = Duration::from_secs(2);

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
        self.save(&receipt).await?;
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
            Error::Failed { receipt, .. } => Err(match self.write_receipt(receipt).await {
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
    pub(super) async fn save(&mut self, receipt: &Receipt) -> Result<(), Failure> {
        self.write_receipt(receipt).await.map_err(|it| it.hint("the request itself was applied"))
    }

    async fn write_receipt(&mut self, receipt: &Receipt) -> Result<(), Failure> {
        let Some(file) = self.receipt_file.take() else { return Ok(()) };
        let mut receipt = receipt.clone();
        if self.options.strength == Strength::Strong {
            self.ledger.complete(&mut receipt, SIGNATURES_TIMEOUT).await;
        }
        file.save(receipt.to_text())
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
