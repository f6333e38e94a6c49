//! `ledger allow`, `revoke` and `writers`.

use quorate_client::Key;
use quorate_ledger::format::{Action, PREFIXES_MAX, PublicKey, Rights, Writer};
use quorate_protocol::access::Name;
use serde::Serialize;

use super::administer;
use crate::args::LedgerOptions;
use crate::connect::{FoundLedger, failure};
use quorate_cli_common::exit::Failure;
use quorate_cli_common::output::{CommandOutput, escaped, size, table};

const QUOTA_BYTES: u64 = 1 << 30;

pub(super) async fn allow(
    key: PublicKey,
    prefixes: &[String],
    (name, quota): (Option<Name>, Option<u64>),
    options: &LedgerOptions,
) -> Result<CommandOutput, Failure> {
    let ledger = FoundLedger::require(&options.which)?.connect()?;
    let writers = ledger.writers(options.timeout).await.map_err(failure)?;
    if key == *ledger.file().administrator() {
        return Err(Failure::refused(
            "that is the administrator's key, which already has all permissions",
        ));
    }
    if let Some((other, _)) =
        writers.iter().find(|(its, it)| *its != key && Some(&it.rights.name) == name.as_ref())
    {
        return Err(Failure::refused(format!(
            "the key {other:.16} already has that name; choose another name"
        )));
    }
    let old = writers.into_iter().find(|(its, _)| *its == key);
    let mut rights = old.map(|(_, writer)| writer.rights).unwrap_or_else(|| Rights {
        name: format!("{key:.8}").parse().expect("hexadecimal digits are a name"),
        prefixes: Vec::new(),
        quota_bytes: QUOTA_BYTES,
    });
    rights.name = name.unwrap_or(rights.name);
    rights.quota_bytes = quota.unwrap_or(rights.quota_bytes);
    rights.prefixes.extend(prefixes.iter().map(|prefix| Key::from(prefix.as_str())));
    rights.prefixes.sort();
    rights.prefixes.dedup();
    if rights.prefixes.len() > PREFIXES_MAX {
        return Err(Failure::usage(format!(
            "a writer can have at most {PREFIXES_MAX} prefixes; use fewer, shorter prefixes"
        )));
    }
    administer(&ledger, Action::Allow(key, rights.clone()), options).await?;
    Ok(describe(&key, &rights))
}

#[derive(Serialize)]
struct RevokedJson {
    key: PublicKey,
    revoked: bool,
}

pub(super) async fn revoke(
    writer: &str,
    prefixes: &[String],
    options: &LedgerOptions,
) -> Result<CommandOutput, Failure> {
    let ledger = FoundLedger::require(&options.which)?.connect()?;
    let is_named = |(key, it): &(PublicKey, Writer)| {
        writer.parse() == Ok(*key) || it.rights.name.as_str() == writer
    };
    let found = ledger.writers(options.timeout).await.map_err(failure)?.into_iter().find(is_named);
    let (key, Writer { mut rights, .. }) =
        found.ok_or_else(|| Failure::refused(quorate_ledger::format::Failure::NoWriter))?;
    if key == *ledger.file().administrator() {
        return Err(Failure::refused("the administrator's key cannot be revoked"));
    }
    if prefixes.is_empty() {
        administer(&ledger, Action::Revoke(key), options).await?;
        return Ok(CommandOutput::done(
            format!("{} is no longer a writer", rights.name),
            RevokedJson { key, revoked: true },
        ));
    }
    for prefix in prefixes {
        let at = rights.prefixes.iter().position(|it| it.as_bytes() == prefix.as_bytes());
        let lacks = || {
            Failure::refused(format!(
                "{} has no prefix '{prefix}'; it has {}",
                rights.name,
                list_prefixes(&rights)
            ))
        };
        let at = at.ok_or_else(lacks)?;
        rights.prefixes.remove(at);
    }
    administer(&ledger, Action::Allow(key, rights.clone()), options).await?;
    Ok(describe(&key, &rights))
}

#[derive(Serialize)]
struct WritersJson<'a> {
    writers: Vec<WriterJson<'a>>,
}

pub(super) async fn list(options: &LedgerOptions) -> Result<CommandOutput, Failure> {
    let mut writers = FoundLedger::require(&options.which)?
        .connect()?
        .writers(options.timeout)
        .await
        .map_err(failure)?;
    writers.sort_by(|(_, one), (_, other)| one.rights.name.cmp(&other.rights.name));
    let mut rows = vec![["NAME", "KEY", "USED", "QUOTA", "MAY WRITE"].map(str::to_owned)];
    let mut all = Vec::new();
    for (key, Writer { rights, used_bytes, .. }) in &writers {
        let quota = if rights.quota_bytes == u64::MAX {
            "none".to_owned()
        } else {
            size(rights.quota_bytes)
        };
        rows.push([
            rights.name.to_string(),
            key.to_string(),
            size(*used_bytes),
            quota,
            list_prefixes(rights),
        ]);
        all.push(WriterJson { used_bytes: Some(*used_bytes), ..writer_json(key, rights) });
    }
    Ok(CommandOutput::text(table(&rows).trim_end(), WritersJson { writers: all }))
}

fn describe(key: &PublicKey, rights: &Rights) -> CommandOutput {
    let note = format!(
        "{} may write {}, with a quota of {}",
        rights.name,
        list_prefixes(rights),
        size(rights.quota_bytes)
    );
    CommandOutput::done(note, writer_json(key, rights))
}

#[derive(Serialize)]
struct WriterJson<'a> {
    name: &'a str,
    key: PublicKey,
    prefixes: Vec<String>,
    quota_bytes: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    used_bytes: Option<u64>,
}

fn writer_json<'a>(
    key: &PublicKey,
    Rights { name, prefixes, quota_bytes }: &'a Rights,
) -> WriterJson<'a> {
    let prefixes: Vec<_> = prefixes.iter().map(|it| escaped(it.as_bytes())).collect();
    let quota_bytes = (*quota_bytes != u64::MAX).then_some(*quota_bytes);
    WriterJson { name: name.as_str(), key: *key, prefixes, quota_bytes, used_bytes: None }
}

fn list_prefixes(rights: &Rights) -> String {
    let shown: Vec<_> =
        rights.prefixes.iter().map(|it| format!("'{}'", escaped(it.as_bytes()))).collect();
    match rights.prefixes.first() {
        None => "nothing".to_owned(),
        Some(first) if first.is_empty() => "all keys".to_owned(),
        Some(_) => format!("keys under {}", shown.join(", ")),
    }
}
