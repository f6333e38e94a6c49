//! `ledger keygen`, `init`, `replace` and `update`.

use std::path::Path;

use quorate_cli_common::local::LEDGER_FILE;
use quorate_ledger::format::{Action, Member, Seat};
use quorate_ledger::shell::make_key;
use quorate_ledger::{Ledger, LedgerFile, PublicKey, SecretKey};
use quorate_protocol::units::counted;
use serde::Serialize;

use super::{SURVEY_TIMEOUT, administer};
use crate::args::LedgerOptions;
use crate::connect::FoundLedger;
use crate::files::{NewFile, read_identity};
use quorate_cli_common::exit::Failure;
use quorate_cli_common::output::CommandOutput;

/// The maximum number of blocks by which a new machine can lag and still count as caught up.
const LAG_BLOCKS_MAX: u64 = 2_000;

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

pub(super) fn init(
    name: &str,
    machines: &[Member],
    options: &LedgerOptions,
) -> Result<CommandOutput, Failure> {
    let path = options.which.ledger.as_deref().unwrap_or(Path::new(LEDGER_FILE));
    let identity = options.which.identity.as_deref().ok_or_else(|| {
        Failure::usage(
            "specify the administrator's key with --identity; create one with `quorate ledger \
             keygen FILE`",
        )
    })?;
    if path.exists() {
        return Err(Failure::usage(format!(
            "{} already exists; choose another file with --ledger",
            path.display()
        )));
    }
    let file = LedgerFile::found(name, &read_identity(identity)?, machines.to_vec())
        .map_err(Failure::usage)?;
    NewFile::public(path)?.save(file.to_json())?;
    let note = format!(
        "wrote {}: {} machines, tolerates {}",
        path.display(),
        file.machines(),
        counted(file.liars_max(), "faulty machine")
    );
    Ok(describe(&note, &file))
}

#[derive(Serialize)]
struct FileJson<'a> {
    id: String,
    file: u32,
    fingerprint: &'a str,
}

fn describe(note: &str, file: &LedgerFile) -> CommandOutput {
    let fingerprint = file.fingerprint();
    let json =
        FileJson { id: file.id().to_string(), file: file.number(), fingerprint: &fingerprint };
    CommandOutput::done(
        format!(
            "{note}\n\
             the file's fingerprint is {fingerprint}; each party should check that its copy has \
             the same fingerprint"
        ),
        json,
    )
}

pub(super) async fn update(options: &LedgerOptions) -> Result<CommandOutput, Failure> {
    let found = FoundLedger::require(&options.which)?;
    let ledger = found.connect()?;
    let shown = found.path.display();
    if ledger.survey(SURVEY_TIMEOUT.min(options.timeout)).await.vouched().is_none() {
        let why = format!(
            "too few of the machines in {shown} respond; if they were replaced, get a newer \
             ledger file from the administrator"
        );
        return Err(Failure::unavailable(why));
    }
    let file = ledger.file();
    if file == found.file {
        return Ok(describe(&format!("{shown} is up to date"), &file));
    }
    NewFile::public(&found.path)?.save(file.to_json())?;
    Ok(describe(&format!("updated {shown} to version {}", file.number()), &file))
}

pub(super) async fn replace(
    seat: Seat,
    member: &Member,
    force: bool,
    options: &LedgerOptions,
) -> Result<CommandOutput, Failure> {
    let found = FoundLedger::require(&options.which)?;
    let ledger = found.connect()?;
    let new_file = NewFile::public(&found.path)?;
    let administrator = found.identity()?.filter(|key| key.public() == *found.file.administrator());
    let administrator = administrator
        .ok_or_else(|| Failure::refused(quorate_ledger::format::Failure::NotAdministrator))?;
    let survey = ledger.survey(SURVEY_TIMEOUT.min(options.timeout)).await;
    let mut file = survey.file.clone();
    // The replacement may already be in effect, if an earlier attempt got no response.
    if file.member(seat) != Some(member) {
        let replacement = file.replacement(seat, member.clone(), &administrator);
        file = file.with(replacement.clone()).map_err(Failure::usage)?;
        if !force {
            let height = survey.vouched().map_or(0, |(height, _)| height.0);
            check_ready(&file, seat, height).await.map_err(|it| {
                it.hint("nothing was changed; use --force to replace the machine anyway")
            })?;
        }
        let replaced = administer(&ledger, Action::Replace(replacement), options).await;
        replaced.map_err(|it| it.hint("it is safe to repeat this command"))?;
    }
    new_file.save(file.to_json())?;
    let note = format!(
        "{seat} is now at {}, and {} is now version {}\n\
         other parties can get the new file with `quorate ledger update`",
        member.address,
        found.path.display(),
        file.number()
    );
    Ok(describe(&note, &file))
}

/// Fails unless the new machine has caught up. A machine that cannot vote would use up one of the failures that the
/// ledger tolerates.
async fn check_ready(next: &LedgerFile, seat: Seat, height: u64) -> Result<(), Failure> {
    let survey = Ledger::new(next.clone(), None).survey(SURVEY_TIMEOUT).await;
    match &survey.machines[usize::from(seat.0) - 1].status {
        Ok(status) if status.height.0.saturating_add(LAG_BLOCKS_MAX) >= height => Ok(()),
        Ok(status) => Err(Failure::refused(format!(
            "the new machine is at block {} of {height}; wait until it has caught up",
            status.height
        ))),
        Err(why) => Err(Failure::refused(format!(
            "the new machine is not responding: {why}\n\
             start it first, with `quorate ledger serve` and the current ledger file"
        ))),
    }
}
