//! `ledger keygen`, `init`, `show` and `update`.

use std::path::Path;

use quorate_cli_io::exit::Failure;
use quorate_cli_io::local::LEDGER_FILE;
use quorate_cli_io::output::CommandOutput;
use quorate_ledger::format::{Administrators, MOTION_MARK, Setup};
use quorate_ledger::shell::make_key;
use quorate_ledger::{LedgerFile, PublicKey, SecretKey};
use quorate_protocol::units::counted;
use serde::Serialize;

use super::describe::{self, FileJson};
use super::{SURVEY_TIMEOUT, motions};
use crate::args::{LedgerInit, LedgerOptions};
use crate::connect::FoundLedger;
use crate::files::{NewFile, read_file, read_identity};

#[derive(Serialize)]
struct KeyJson {
    key: PublicKey,
}

pub(super) fn keygen(file: Option<&Path>, data: Option<&Path>) -> Result<CommandOutput, Failure> {
    let key = match (file, data) {
        (Some(file), _) if file.exists() => read_identity(file)?.public(),
        (Some(file), _) => {
            let key = SecretKey::generate();
            NewFile::secret(file)?.save(key.to_text())?;
            key.public()
        }
        (None, dir) => {
            make_key(dir.expect("one of the two is required")).map_err(Failure::usage)?
        }
    };
    Ok(CommandOutput::text(key.to_string(), KeyJson { key }))
}

pub(super) fn init(args: &LedgerInit) -> Result<CommandOutput, Failure> {
    let which = &args.options.which;
    let path = which.ledger.as_deref().unwrap_or(Path::new(LEDGER_FILE));
    let administrators = match (args.threshold, &which.identity) {
        (Some(threshold), _) => Administrators { threshold, keys: args.administrators.clone() },
        (None, Some(identity)) => Administrators::only(read_identity(identity)?.public()),
        (None, None) => {
            return Err(Failure::usage(
                "specify the administrators' public keys with --administrators and --threshold; \
                 each creates a key with `quorate ledger keygen FILE`",
            ));
        }
    };
    if path.exists() {
        return Err(Failure::usage(format!(
            "{} already exists; choose another file with --ledger",
            path.display()
        )));
    }
    let setup = Setup { machines: args.machines.clone(), administrators };
    let file = LedgerFile::found(&args.name, setup).map_err(Failure::usage)?;
    NewFile::public(path)?.save(file.to_json())?;
    let note = format!(
        "wrote {}: {} machines, tolerates {}",
        path.display(),
        file.machines(),
        counted(file.liars_max(), "faulty machine")
    );
    Ok(with_fingerprint(&note, &file))
}

fn with_fingerprint(note: &str, file: &LedgerFile) -> CommandOutput {
    let note = format!(
        "{note}\nthe file's fingerprint is {}; each party should compare it, with `quorate ledger show`",
        file.fingerprint()
    );
    CommandOutput::done(note, FileJson::of(file))
}

pub(super) fn show(path: Option<&Path>, options: &LedgerOptions) -> Result<CommandOutput, Failure> {
    let is_motion =
        |path| std::fs::read(path).is_ok_and(|it| it.starts_with(MOTION_MARK.as_bytes()));
    let file = match path {
        Some(path) if is_motion(path) => return motions::show(path, options),
        Some(path) => read_file(path)?,
        None => FoundLedger::require(&options.which)?.file,
    };
    Ok(CommandOutput::text(describe::file(&file), FileJson::of(&file)))
}

pub(super) async fn update(options: &LedgerOptions) -> Result<CommandOutput, Failure> {
    let found = FoundLedger::require(&options.which)?;
    let ledger = found.connect()?;
    let shown = found.path.display();
    let survey = ledger.survey(SURVEY_TIMEOUT.min(options.timeout)).await;
    // With fewer responses, the only honest one might come from a machine that lags.
    if survey.statuses().count() < survey.file.strong_quorum() && survey.file == found.file {
        let reason = survey.machines.iter().find_map(|it| it.status.as_ref().err());
        return Err(Failure::unavailable(format!(
            "too few of the machines in {shown} respond: {}",
            reason.expect("one has failed")
        ))
        .hint("if they were replaced, get a newer file from another party, and compare its fingerprint"));
    }
    let file = ledger.file();
    if file == found.file {
        return Ok(with_fingerprint(&format!("{shown} is up to date"), &file));
    }
    NewFile::public(&found.path)?.save(file.to_json())?;
    Ok(with_fingerprint(&format!("updated {shown} to version {}", file.number()), &file))
}
