//! Describes ledger files and motions in words.

use std::fmt::Write as _;

use quorate_cli_io::output::{escaped, size, table};
use quorate_client::Key;
use quorate_ledger::LedgerFile;
use quorate_ledger::format::{
    AdminAction, Administrators, Member, SignedMotion, WriterPermissions,
};
use quorate_protocol::units::counted;
use serde::Serialize;

#[derive(Serialize)]
pub(super) struct FileJson<'a> {
    id: String,
    name: &'a str,
    file: u32,
    fingerprint: String,
    machines: Vec<&'a Member>,
    administrators: &'a Administrators,
    amendments: Vec<String>,
}

impl<'a> FileJson<'a> {
    pub(super) fn of(file: &'a LedgerFile) -> Self {
        Self {
            id: file.id().to_string(),
            name: file.name(),
            file: file.number(),
            fingerprint: file.fingerprint(),
            machines: file.members().map(|(_, member)| member).collect(),
            administrators: file.administrators(),
            amendments: file.amendments().0.iter().map(|it| action(&it.motion.action)).collect(),
        }
    }
}

pub(super) fn file(file: &LedgerFile) -> String {
    let Administrators { threshold, keys } = file.administrators();
    let mut text = format!(
        "ledger '{}', file version {}\nfingerprint {}\n{} machines, tolerates {}\n\
         a motion needs {threshold} of {}\n\n",
        file.name(),
        file.number(),
        file.fingerprint(),
        file.machines(),
        counted(file.liars_max(), "faulty machine"),
        counted(keys.len(), "administrator"),
    );
    let mut rows = vec![["ROLE", "KEY", "ADDRESS"].map(str::to_owned)];
    for (seat, Member { key, address }) in file.members() {
        rows.push([format!("machine {seat}"), key.to_string(), address.clone()]);
    }
    rows.extend(
        keys.iter().map(|key| ["administrator".to_owned(), key.to_string(), String::new()]),
    );
    text += &table(&rows);
    for (version, amendment) in (2..).zip(&file.amendments().0) {
        let _ = write!(text, "\nversion {version}: {}", action(&amendment.motion.action));
    }
    text.trim_end().to_owned()
}

pub(super) fn motion(signed: &SignedMotion, file: &LedgerFile) -> String {
    let mut text = format!(
        "motion {:.16} for the ledger '{}', file version {} ({}):\n  {}",
        signed.motion.id(),
        file.name(),
        file.number(),
        file.fingerprint(),
        action(&signed.motion.action)
    );
    for approval in &signed.approvals {
        let _ = write!(text, "\napproved by {}", approval.key);
    }
    text
}

/// Describes an action completely, in a form that follows the words "a motion to".
pub(super) fn action(action: &AdminAction) -> String {
    match action {
        AdminAction::Allow(key, permissions) => format!(
            "allow the key {key}, named {}, to write {}, with a quota of {}; this replaces any \
             earlier permissions",
            permissions.name,
            prefixes(permissions),
            quota(permissions)
        ),
        AdminAction::Revoke(key) => format!("revoke the key {key}"),
        AdminAction::Cancel => "cancel all motions that are not applied yet".to_owned(),
        AdminAction::Replace { seat, member: Member { key, address } } => {
            format!("give {seat} to the key {key} at {}", escaped(address.as_bytes()))
        }
        AdminAction::SetAdministrators(Administrators { threshold, keys }) => {
            let keys = Vec::from_iter(keys.iter().map(ToString::to_string)).join(", ");
            format!("require {threshold} of these administrators: {keys}")
        }
    }
}

pub(super) fn quota(permissions: &WriterPermissions) -> String {
    if permissions.quota_bytes == u64::MAX {
        "unlimited".to_owned()
    } else {
        size(permissions.quota_bytes)
    }
}

pub(super) fn prefixes(permissions: &WriterPermissions) -> String {
    if permissions.prefixes.iter().any(Key::is_empty) {
        return "all keys".to_owned();
    }
    let quoted = |prefix: &[u8]| format!("'{}'", prefix.escape_ascii());
    match Vec::from_iter(permissions.prefixes.iter().map(|it| quoted(it.as_bytes()))).join(", ") {
        shown if shown.is_empty() => "nothing".to_owned(),
        shown => format!("keys under {shown}"),
    }
}
