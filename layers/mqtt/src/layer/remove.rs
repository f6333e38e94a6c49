//! `quorate device remove`.
//!
//! The user is removed first, so that the device cannot create a new session or message. The later steps also work for
//! a user that has already been removed, so an interrupted command can be run again. No step needs free space in the
//! store.

use quorate_admin::Access;
use quorate_cli_io::args::Format;
use quorate_cli_io::exit::Failure;
use quorate_cli_io::output::{json_line, print_data, print_message, size};
use quorate_client::router::Listing;
use quorate_client::router::command::{
    Answer, Command, Delete, Get, Operation, OperationResult, Range, Txn,
};
use quorate_protocol::access::{AccessChange, Name};
use quorate_protocol::metrics::now_ms;
use quorate_protocol::time::Timestamp;
use quorate_protocol::units::counted;
use serde::Serialize;

use super::account::{
    DeviceAccount, PrefixKind, check_is_device, default_grants, no_device, shared_role,
};
use super::command::Admin;
use super::quotas::{OtherWriters, QuotaPlan, pattern};
use crate::core::records;
use crate::login_name::{candidates, is_reserved};

/// The number of retained messages that one request deletes.
const BATCH_KEYS: u32 = 5_000;

#[derive(Default, Serialize)]
struct RemovedJson {
    user: String,
    removed_quotas: Vec<String>,
    /// The number of retained messages that `--purge` has deleted.
    purged: u64,
    /// The retained messages that remain in the device's own topics, and the size of their keys and payloads.
    retained_messages: u64,
    retained_bytes: u64,
}

pub(super) async fn remove(admin: &Admin, login: &str, purge: bool) -> Result<(), Failure> {
    let live = admin.find(login).await?;
    let removed = find_removed(admin, login).await?;
    // A removed device may have logged in as root. The user root is then not meant.
    let live = live.filter(|(device, _)| !device.user.is_root() || removed.is_none());
    if let Some((device, user)) = live {
        check_is_device(&device.user, &user)?;
        let now = Timestamp(now_ms());
        admin
            .change_access(vec![AccessChange::RemoveUser { user: device.user.clone(), now }])
            .await?;
        let hint = format!(
            "the user was removed; to remove its sessions and quotas, run `quorate device remove {}`",
            device.login
        );
        let json = clean_up(admin, &device, purge).await.map_err(|it| it.hint(hint))?;
        return print(admin, &device, &json, purge);
    }
    let device = removed.ok_or_else(|| no_device(login))?;
    let had_sessions = admin.has_any(records::keys_of_user(&device.user)).await?;
    let json = clean_up(admin, &device, purge).await?;
    if !purge && !had_sessions && json.removed_quotas.is_empty() {
        return Err(no_device(login));
    }
    print(admin, &device, &json, purge)
}

/// Looks for traces of a user with this login name. A name that was never used is not accepted, so that a mistyped
/// name cannot purge the topics of others.
async fn find_removed(admin: &Admin, login: &str) -> Result<Option<DeviceAccount>, Failure> {
    for user in candidates(login).into_iter().filter(|user| !is_reserved(user)) {
        let is_removed = Access::new(&admin.client).is_removed(&user, admin.read_options()).await?;
        // While access control is off, the owner of a certificate can have sessions without ever being a user.
        if is_removed || admin.has_any(records::keys_of_user(&user)).await? {
            return Ok(Some(DeviceAccount { login: login.to_owned(), user }));
        }
    }
    Ok(None)
}

/// Removes what a removed user has left behind.
async fn clean_up(
    admin: &Admin,
    device: &DeviceAccount,
    purge: bool,
) -> Result<RemovedJson, Failure> {
    let mut json = RemovedJson { user: device.user.to_string(), ..RemovedJson::default() };
    admin.delete_if(Txn::default(), records::keys_of_user(&device.user)).await?;

    let access = Access::new(&admin.client);
    let prefix = admin.topics_prefix().await?;
    let users = access.users(admin.read_options()).await?;
    let roles = access.roles(admin.read_options()).await?;
    let grants_of = |role: &Name| {
        roles.iter().find(|(name, _)| name == role).map(|(_, role)| role.grants.clone())
    };
    let shared = grants_of(&shared_role()).unwrap_or_else(|| default_grants(&prefix));
    let own_role = Some(device.own_role()).filter(|role| grants_of(role).is_some());
    let further = own_role.as_ref().and_then(grants_of).unwrap_or_default();

    let writable = device.writable(&shared, &further, &prefix);
    let others = OtherWriters::of(device, &users, &roles);
    let mut plan = QuotaPlan::read_near(admin, &prefix, &writable).await?;
    let mut changes = Vec::new();
    for it in &writable {
        if plan.has_exactly(&it.prefix) && !others.share(it) {
            changes.push(plan.set(&it.prefix, None));
            json.removed_quotas.push(it.prefix.clone());
        }
    }
    let is_unused = |role: &Name| users.iter().all(|(_, user)| !user.roles.contains(role));
    changes.extend(own_role.filter(is_unused).map(|role| AccessChange::RemoveRole { role }));
    if !changes.is_empty() {
        admin.change_access(changes).await?;
    }

    // Do not use the device's own role here, so that a later `--purge` finds the same topics.
    let own = device.writable(&shared, &[], &prefix).into_iter();
    let own = own.filter(|it| it.kind == PrefixKind::Own && it.prefix.starts_with(&prefix));
    let of_login = device.login_topics().map(|login| format!("{prefix}{login}"));
    for topics in own.map(|it| it.prefix).chain(of_login) {
        let keys = Range::prefix(&topics.into());
        if purge {
            json.purged += delete_in_batches(admin, &keys).await?;
        }
        let mut listing = Listing::new(&admin.client, Get::of(keys), admin.read_options());
        while let Some(page) = listing.next().await? {
            json.retained_messages += page.len() as u64;
            json.retained_bytes +=
                page.iter().map(|item| (item.key.len() + item.value.len()) as u64).sum::<u64>();
        }
    }
    Ok(json)
}

/// Deletes a range in one pass, and returns the number of deleted keys.
async fn delete_in_batches(admin: &Admin, keys: &Range) -> Result<u64, Failure> {
    let mut deleted = 0;
    let mut from = keys.first().clone();
    loop {
        let rest = Range::Span(from.clone(), keys.end());
        let get = Get { limit: Some(BATCH_KEYS), keys_only: true, ..Get::of(rest) };
        let batch = Listing::new(&admin.client, get, admin.read_options()).all().await?;
        let Some(last) = batch.last() else { return Ok(deleted) };
        let end = last.key.successor();
        let delete = Operation::Delete(Delete::of(Range::Span(from, Some(end.clone()))));
        let command = Command::Txn(Txn::of([delete]));
        if let (_, Answer::Txn(done), _) =
            admin.client.command(command, admin.change_options()).await?
            && let [OperationResult::Delete { count, .. }] = done.results[..]
        {
            deleted += count;
        }
        from = end;
    }
}

fn print(
    admin: &Admin,
    device: &DeviceAccount,
    json: &RemovedJson,
    purge: bool,
) -> Result<(), Failure> {
    for prefix in &json.removed_quotas {
        print_message(&format!("removed the quota of {}", pattern(prefix)));
    }
    if purge {
        print_message(&format!("deleted {}", counted(json.purged, "retained message")));
    }
    if json.retained_messages > 0 {
        print_message(&format!(
            "kept {} ({}) in the device's own topics; to delete them, run `quorate device remove \
             {} --purge`",
            counted(json.retained_messages, "retained message"),
            size(json.retained_bytes),
            device.login
        ));
    }
    match admin.format {
        Format::Json => print_data(json_line(json)),
        Format::Text => Ok(()),
    }
}
