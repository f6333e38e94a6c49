//! `ledger allow`, `revoke` and `writers`.

use quorate_cli_io::exit::Failure;
use quorate_cli_io::output::{CommandOutput, escaped, size, table};
use quorate_client::Key;
use quorate_ledger::format::{
    self, AdminAction, PREFIX_BYTES_MAX, PREFIXES_MAX, PublicKey, Writer, WriterPermissions,
};
use quorate_ledger::{Options, Strength};
use quorate_protocol::access::Name;
use serde::Serialize;

use super::describe;
use super::motions::Administration;
use crate::args::{LedgerOptions, MotionOptions};
use crate::connect::{FoundLedger, failure};

/// The default quota. It is well below the limit on the state, so that one writer cannot fill the state.
const QUOTA_BYTES: u64 = 128 << 20;

pub(super) async fn allow(
    key: PublicKey,
    prefixes: &[String],
    (name, quota): (Option<Name>, Option<u64>),
    options: &MotionOptions,
) -> Result<CommandOutput, Failure> {
    let administration = Administration::open(&options.ledger).await?;
    let writers = &administration.permissions.writers;
    if administration.file().is_administrator(&key) {
        return Err(Failure::refused(
            "that is an administrator's key, which cannot write; create another with `quorate \
             ledger keygen`",
        ));
    }
    let old = writers.iter().find(|(its, _)| *its == key);
    let mut permissions =
        old.map(|(_, writer)| writer.permissions.clone()).unwrap_or_else(|| WriterPermissions {
            name: format!("{key:.8}").parse().expect("hexadecimal digits are a name"),
            prefixes: Vec::new(),
            quota_bytes: QUOTA_BYTES,
        });
    permissions.name = name.unwrap_or(permissions.name);
    permissions.quota_bytes = quota.unwrap_or(permissions.quota_bytes);
    permissions.prefixes.extend(prefixes.iter().map(|prefix| Key::from(prefix.as_str())));
    permissions.prefixes.sort();
    permissions.prefixes.dedup();
    let has_name =
        |(its, it): &&(PublicKey, Writer)| *its != key && it.permissions.name == permissions.name;
    if let Some((other, _)) = writers.iter().find(has_name) {
        return Err(Failure::refused(format!(
            "the key {other:.16} already has that name; choose another with --name"
        )));
    }
    if permissions.prefixes.len() > PREFIXES_MAX
        || prefixes.iter().any(|it| it.len() > PREFIX_BYTES_MAX)
    {
        return Err(Failure::usage(format!(
            "a writer can have at most {PREFIXES_MAX} prefixes of up to {PREFIX_BYTES_MAX} bytes; use \
             fewer, shorter prefixes"
        )));
    }
    administration
        .propose(AdminAction::Allow(key, permissions), options.out.as_deref(), false)
        .await
}

pub(super) async fn revoke(
    writer: &str,
    prefixes: &[String],
    options: &MotionOptions,
) -> Result<CommandOutput, Failure> {
    let administration = Administration::open(&options.ledger).await?;
    let given: Option<PublicKey> = writer.parse().ok();
    let is_named = |(key, it): &&(PublicKey, Writer)| {
        given == Some(*key) || it.permissions.name.as_str() == writer
    };
    let action = match (administration.permissions.writers.iter().find(is_named), given) {
        (Some((key, _)), _) if administration.file().is_administrator(key) => {
            return Err(Failure::refused(
                "that is an administrator's key; remove it with `quorate ledger administrators`",
            ));
        }
        // Submit the motion even if the key is not a writer, because an earlier `allow` may still be on its way.
        (Some((key, _)), _) if prefixes.is_empty() => AdminAction::Revoke(*key),
        (None, Some(key)) if prefixes.is_empty() => AdminAction::Revoke(key),
        (Some((key, it)), _) => {
            AdminAction::Allow(*key, without(it.permissions.clone(), prefixes)?)
        }
        (None, _) => {
            return Err(Failure::refused(format::Failure::NoWriter).hint(
                "if an `allow` has timed out or was never submitted, run `quorate ledger cancel`, so \
                 that it cannot take effect later",
            ));
        }
    };
    administration.propose(action, options.out.as_deref(), false).await
}

fn without(
    mut permissions: WriterPermissions,
    prefixes: &[String],
) -> Result<WriterPermissions, Failure> {
    for prefix in prefixes {
        let at = permissions.prefixes.iter().position(|it| it.as_bytes() == prefix.as_bytes());
        let lacks = || {
            let has = describe::prefixes(&permissions);
            Failure::refused(format!(
                "{} has no prefix '{prefix}'; it may write {has}",
                permissions.name
            ))
        };
        let at = at.ok_or_else(lacks)?;
        permissions.prefixes.remove(at);
    }
    Ok(permissions)
}

#[derive(Serialize)]
struct WritersJson<'a> {
    writers: Vec<WriterJson<'a>>,
}

#[derive(Serialize)]
struct WriterJson<'a> {
    name: &'a str,
    key: PublicKey,
    prefixes: Vec<String>,
    quota_bytes: Option<u64>,
    used_bytes: u64,
}

pub(super) async fn list(options: &LedgerOptions) -> Result<CommandOutput, Failure> {
    let ledger = FoundLedger::require(&options.which)?.connect()?;
    // The permissions must be current. The usage changes with every write, and may be slightly old.
    let strong = Options::strong(options.timeout);
    let mut writers = ledger.permissions(strong).await.map_err(failure)?.writers;
    let weak = Options { strength: Strength::Weak, ..strong };
    let usage = ledger.permissions(weak).await.map_err(failure)?.writers;
    writers.retain(|(key, _)| !ledger.file().is_administrator(key));
    writers.sort_by(|(_, one), (_, other)| one.permissions.name.cmp(&other.permissions.name));
    let mut rows = vec![["NAME", "KEY", "USED", "QUOTA", "MAY WRITE"].map(str::to_owned)];
    let mut all = Vec::new();
    for (key, Writer { permissions, .. }) in &writers {
        let used = usage.iter().find(|(its, _)| its == key);
        let used_bytes = used.map_or(0, |(_, writer)| writer.used_bytes);
        rows.push([
            permissions.name.to_string(),
            key.to_string(),
            size(used_bytes),
            describe::quota(permissions),
            describe::prefixes(permissions),
        ]);
        all.push(WriterJson {
            name: permissions.name.as_str(),
            key: *key,
            prefixes: permissions.prefixes.iter().map(|it| escaped(it.as_bytes())).collect(),
            quota_bytes: Some(permissions.quota_bytes).filter(|bytes| *bytes != u64::MAX),
            used_bytes,
        });
    }
    Ok(CommandOutput::text(table(&rows).trim_end(), WritersJson { writers: all }))
}
