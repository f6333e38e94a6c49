//! Drafts, signs and submits motions: `ledger sign`, `submit`, `cancel`, `replace` and `administrators`.

use std::path::{Path, PathBuf};
use std::time::Duration;

use quorate_cli_io::exit::Failure;
use quorate_cli_io::output::{CommandOutput, confirm, print_message};
use quorate_ledger::format::{
    self, AdminAction, MOTION_MARK, Motion, Permissions, Seat, SignedMotion,
};
use quorate_ledger::survey::LedgerSurvey;
use quorate_ledger::{Error, Ledger, LedgerFile, Options, PublicKey, SecretKey};
use quorate_protocol::units::counted;
use serde::Serialize;

use super::{SURVEY_TIMEOUT, describe, status};
use crate::args::{LedgerOptions, MotionOptions};
use crate::connect::{FoundLedger, failure};
use crate::files::{NewFile, read_motion};

/// The maximum number of blocks by which a new machine can lag and still count as caught up.
const LAG_BLOCKS_MAX: u64 = 2_000;

#[derive(Serialize)]
struct MotionJson<'a> {
    motion: String,
    action: String,
    approved_by: Vec<&'a PublicKey>,
    approvals_missing: usize,
    applied: bool,
    file: u32,
    fingerprint: String,
}

/// Describes a motion that the administrators of `file` decide. `file` is the next version once the motion is applied.
fn output(note: String, signed: &SignedMotion, file: &LedgerFile, applied: bool) -> CommandOutput {
    let json = MotionJson {
        motion: signed.motion.id().to_string(),
        action: describe::action(&signed.motion.action),
        approved_by: signed.approvals.iter().map(|it| &it.key).collect(),
        approvals_missing: if applied { 0 } else { missing(signed, file) },
        applied,
        file: file.number(),
        fingerprint: file.fingerprint(),
    };
    CommandOutput::done(note, json)
}

fn missing(signed: &SignedMotion, file: &LedgerFile) -> usize {
    usize::from(file.administrators().threshold).saturating_sub(signed.approvals.len())
}

/// Says what must happen next with a motion that is saved at `path`.
fn next_step(signed: &SignedMotion, file: &LedgerFile, path: &Path) -> String {
    let path = path.display();
    match missing(signed, file) {
        0 => format!("an administrator can now run `quorate ledger submit {path}`"),
        count => format!(
            "it needs {}; each administrator runs `quorate ledger sign {path}`",
            counted(count, "more approval")
        ),
    }
}

/// A connection to the ledger for one motion.
pub(super) struct Administration {
    found: FoundLedger,
    ledger: Ledger,
    pub(super) permissions: Permissions,
    timeout: Duration,
}

impl Administration {
    pub(super) async fn open(options: &LedgerOptions) -> Result<Self, Failure> {
        let found = FoundLedger::for_administrator(&options.which)?;
        let ledger = found.connect()?;
        let timeout = options.timeout;
        let permissions = ledger.permissions(Options::strong(timeout)).await.map_err(failure)?;
        Ok(Self { found, ledger, permissions, timeout })
    }

    pub(super) fn file(&self) -> LedgerFile {
        self.ledger.file()
    }

    /// Drafts a motion. Saves it if `--out` is given, and otherwise submits it.
    pub(super) async fn propose(
        &self,
        action: AdminAction,
        out: Option<&Path>,
        force: bool,
    ) -> Result<CommandOutput, Failure> {
        let file = self.file();
        file.setup_after(&action).map_err(Failure::usage)?;
        let motion =
            Motion { file: file.digest(), after: self.permissions.last_motion.request, action };
        let mut signed = SignedMotion::new(motion);
        let key = administrator(&self.found, &file);
        if let Ok(key) = &key {
            signed = signed.approved_by(file.id(), key);
        }
        if let Some(path) = out {
            NewFile::replacing(path, MOTION_MARK, "a motion")?.save(signed.to_text())?;
            let note = format!(
                "wrote {}, a motion to {}\n{}",
                path.display(),
                describe::action(&signed.motion.action),
                next_step(&signed, &file, path)
            );
            return Ok(output(note, &signed, &file, false));
        }
        key?;
        if missing(&signed, &file) > 0 {
            return Err(Failure::usage(format!(
                "this ledger needs the approval of {} administrators; add --out FILE, and collect \
                 them with `quorate ledger sign FILE`",
                file.administrators().threshold
            )));
        }
        self.submit(signed, force).await
    }

    async fn submit(&self, signed: SignedMotion, force: bool) -> Result<CommandOutput, Failure> {
        let mut file = self.file();
        let action = &signed.motion.action;
        let new_file =
            action.amends_file().then(|| NewFile::public(&self.found.path)).transpose()?;
        if let AdminAction::Replace { seat, .. } = action
            && !force
        {
            if !status::can_spare(&self.ledger.survey(SURVEY_TIMEOUT).await, *seat) {
                return Err(Failure::refused(format!("nothing was changed: {} machines besides {seat} must be healthy and reach each other", file.strong_quorum()))
.hint("first repair the machines that `quorate ledger status` reports. If several must be replaced, begin with \
                 one that is down, and add --force"));
            }
            self.check_ready(*seat, &signed).await.map_err(|it| {
                it.hint("nothing was changed; use --force to replace the machine anyway")
            })?;
        }
        let mut note = format!("applied the motion to {}", describe::action(action));
        match self.ledger.administer(signed.clone(), self.timeout).await {
            Ok(_) => {}
            Err(Error::Failed { failure: format::Failure::NoWriter, .. }) => {
                "that key was not a writer, and no earlier motion can make it one"
                    .clone_into(&mut note);
            }
            Err(error @ Error::Unknown { .. }) if matches!(action, AdminAction::Replace { .. }) => {
                return Err(failure(error)
                    .hint("while a ledger waits for a replacement, even weak reads fail; see `quorate ledger status`, \
                     and then repeat this command"));
            }
            Err(error @ Error::Unknown { .. }) => {
                return Err(failure(error).hint(
                    "repeat this command, or run `quorate ledger cancel` to make sure that the motion \
                     does not take effect later",
                ));
            }
            Err(error) => return Err(failure(error)),
        }
        if let Some(new_file) = new_file {
            file = file.with(signed.clone()).map_err(Failure::refused)?;
            new_file.save(file.to_json())?;
            note += &self.describe_new_file(&file);
        }
        Ok(output(note, &signed, &file, true))
    }

    fn describe_new_file(&self, file: &LedgerFile) -> String {
        format!(
            "\n{} is now version {}, with the fingerprint {}; other parties get it with `quorate \
             ledger update`",
            self.found.path.display(),
            file.number(),
            file.fingerprint()
        )
    }

    /// Saves the ledger's file, because an earlier attempt may have got no response.
    fn already(&self, note: &str) -> Result<CommandOutput, Failure> {
        let file = self.file();
        let mut note = note.to_owned();
        if file != self.found.file {
            NewFile::public(&self.found.path)?.save(file.to_json())?;
            note += &self.describe_new_file(&file);
        }
        Ok(CommandOutput::done(note, describe::FileJson::of(&file)))
    }

    /// Fails unless the new machine has caught up. A machine that cannot vote would use up one of the failures that the
    /// ledger tolerates.
    async fn check_ready(&self, seat: Seat, signed: &SignedMotion) -> Result<(), Failure> {
        let next = self.file().with(signed.clone()).map_err(Failure::refused)?;
        let survey = Ledger::new(next, self.found.identity()?).survey(SURVEY_TIMEOUT).await;
        let height = LedgerSurvey::vouched(&survey).map_or(0, |(height, _)| height.0);
        match &survey.machines[usize::from(seat.0) - 1].status {
            Ok(status) if status.height.0 == 0 && height > 0 => Err(Failure::refused(
                "the new machine has no blocks yet; check that it can reach the others",
            )),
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
}

fn administrator(found: &FoundLedger, file: &LedgerFile) -> Result<SecretKey, Failure> {
    let key = found.identity()?.filter(|key| file.is_administrator(&key.public()));
    key.ok_or_else(|| Failure::refused(format::Failure::NotAdministrator))
}

/// Drafts a motion that depends on nothing but its arguments.
pub(super) async fn propose(
    action: AdminAction,
    force: bool,
    options: &MotionOptions,
) -> Result<CommandOutput, Failure> {
    let administration = Administration::open(&options.ledger).await?;
    let file = administration.file();
    let has_no_effect = match &action {
        AdminAction::Replace { seat, member } => file.member(*seat) == Some(member),
        AdminAction::SetAdministrators(new) => file.administrators() == new,
        AdminAction::Allow(..) | AdminAction::Revoke(_) | AdminAction::Cancel => false,
    };
    if has_no_effect {
        return administration.already("the ledger already has this setup");
    }
    administration.propose(action, options.out.as_deref(), force).await
}

/// Fails unless a motion is meant for this version of the ledger's file, and all its approvals are valid.
pub(super) fn check(signed: &SignedMotion, file: &LedgerFile, path: &Path) -> Result<(), Failure> {
    let why = if signed.motion.file != file.digest() {
        "it is for another ledger, or another version of the ledger file; run `quorate ledger \
         update`, and if that does not help, draft the motion again"
    } else if !signed.has_only_valid_approvals(file.id(), file.administrators()) {
        "it has an approval that is not valid; get an unmodified copy"
    } else {
        return file.setup_after(&signed.motion.action).map(drop).map_err(Failure::refused);
    };
    Err(Failure::refused(format!("cannot use {}: {why}", path.display())))
}

pub(super) fn show(path: &Path, options: &LedgerOptions) -> Result<CommandOutput, Failure> {
    let file = FoundLedger::require(&options.which)?.file;
    let signed = read_motion(path)?;
    check(&signed, &file, path)?;
    let text = format!("{}\n{}", describe::motion(&signed, &file), next_step(&signed, &file, path));
    Ok(CommandOutput { data: Some(text.into()), ..output(String::new(), &signed, &file, false) })
}

/// Fails if a motion does not follow the last one that the ledger has applied. Its drafter could otherwise chain it behind
/// an approved motion that it has not submitted yet.
async fn check_is_next(signed: &SignedMotion, found: &FoundLedger) -> Result<(), Failure> {
    let ask =
        async { found.connect().ok()?.permissions(Options::strong(SURVEY_TIMEOUT)).await.ok() };
    match ask.await {
        Some(it) if it.last_motion.request == signed.motion.after => Ok(()),
        Some(_) => Err(Failure::refused(format::Failure::Superseded)),
        None => {
            print_message(
                "warning: the ledger is unreachable; approve this motion only if you know that no \
                 other approved motion is waiting to be submitted",
            );
            Ok(())
        }
    }
}

pub(super) async fn sign(
    path: &Path,
    yes: bool,
    options: &LedgerOptions,
) -> Result<CommandOutput, Failure> {
    let found = FoundLedger::for_administrator(&options.which)?;
    let file = &found.file;
    let signed = read_motion(path)?;
    check(&signed, file, path)?;
    let key = administrator(&found, file)?;
    check_is_next(&signed, &found).await?;
    let new = NewFile::public(path)?;
    print_message(&describe::motion(&signed, file));
    confirm(yes, "Approve this motion?")?;
    let signed = signed.approved_by(file.id(), &key);
    new.save(signed.to_text())?;
    let note = format!("added your approval; {}", next_step(&signed, file, path));
    Ok(output(note, &signed, file, false))
}

/// Submits a motion, with the approvals from all its copies.
pub(super) async fn submit(
    paths: &[PathBuf],
    force: bool,
    options: &LedgerOptions,
) -> Result<CommandOutput, Failure> {
    let (path, others) = paths.split_first().expect("a file is required");
    let mut signed = read_motion(path)?;
    let administration = Administration::open(options).await?;
    let file = administration.file();
    let is_amendment = file.amendments().0.iter().any(|it| it.motion == signed.motion);
    let last = administration.permissions.last_motion;
    if last.id == signed.motion.id() && last.has_failed {
        return Err(Failure::refused(
            "this motion has failed, and changed nothing; draft another one",
        )
        .hint("`quorate ledger audit` and `quorate ledger log --motions --json` show the reason"));
    }
    if is_amendment || last.id == signed.motion.id() {
        return administration
            .already("the ledger already has this motion; see `quorate ledger log`");
    }
    if signed.motion.after != last.request {
        return Err(Failure::refused(format::Failure::Superseded));
    }
    check(&signed, &file, path)?;
    for other in others {
        let copy = read_motion(other)?;
        if copy.motion != signed.motion {
            let why = format!("{} and {} are different motions", path.display(), other.display());
            return Err(Failure::usage(why));
        }
        check(&copy, &file, other)?;
        copy.approvals.into_iter().for_each(|approval| signed.add(approval));
    }
    if missing(&signed, &file) > 0 {
        return Err(Failure::refused(format!(
            "not submitted: {}",
            next_step(&signed, &file, path)
        )));
    }
    administrator(&administration.found, &file)?;
    administration.submit(signed, force).await
}
