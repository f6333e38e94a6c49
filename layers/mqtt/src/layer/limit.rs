//! `quorate device limit`: shows and changes the limits and quotas of any user.

use quorate_admin::Access;
use quorate_admin::quotas::{self, Quota};
use quorate_cli_io::args::Format;
use quorate_cli_io::exit::Failure;
use quorate_cli_io::output::{json_line, print_data, print_message, size, table};
use quorate_protocol::access::{AccessChange, User};
use serde::Serialize;
use serde_json::Value as Json;

use super::account::{DeviceAccount, WritablePrefix, no_device};
use super::args::LimitArgs;
use super::command::Admin;
use super::quotas::{OtherWriters, QuotaPlan, pattern};
use crate::attributes;
use crate::core::UserLimits;

#[derive(Serialize)]
struct LimitsJson<'a> {
    user: &'a str,
    login: &'a str,
    limits: UserLimits,
    /// `None` if the usage of the quotas cannot be read.
    quotas: Option<Vec<Json>>,
    /// The key prefixes that the user may write, and that no quota covers.
    without_quota: Vec<&'a str>,
}

pub(super) async fn limit(admin: &Admin, login: &str, args: &LimitArgs) -> Result<(), Failure> {
    let (device, user) = admin.find(login).await?.ok_or_else(|| no_device(login))?;
    let prefix = admin.topics_prefix().await?;
    let writable = writable(admin, &device, &user, &prefix).await?;
    let access = Access::new(&admin.client);
    let old =
        access.attribute(&device.user, attributes::limits_name(), admin.read_options()).await?;
    let old: UserLimits = old.unwrap_or_default();
    let limits = args.applied_to(old);

    let mut plan = QuotaPlan::read_near(admin, &prefix, &writable).await?;
    let mut changes = Vec::new();
    if limits != old {
        changes.push(attributes::set_limits(&device.user, limits));
    }
    if let Some(quota) = args.quota {
        let users = access.users(admin.read_options()).await?;
        let others = OtherWriters::of(&device, &users, &access.roles(admin.read_options()).await?);
        changes.extend(writable.iter().filter_map(|it| change(&mut plan, it, quota.0, &others)));
    }
    if !changes.is_empty() {
        admin.change_access(changes).await?;
    }
    if limits != old {
        print_message("the new limits apply from the device's next connection");
    }
    plan.print_warnings(admin).await;

    let prefixes: Vec<_> = writable.iter().map(|it| it.prefix.as_str()).collect();
    let (covered, without_quota): (Vec<_>, Vec<_>) =
        prefixes.into_iter().partition(|it| plan.covering(it).is_some());
    // This needs every shard. An error would suggest that the limits have not changed.
    let quotas = quotas::overlapping(&admin.client, &covered, admin.timeout).await;
    let warn = |why: &_| print_message(&format!("warning: the quotas cannot be shown: {why}"));
    let quotas = quotas.inspect_err(warn).ok();
    let json = LimitsJson {
        user: device.user.as_str(),
        login: &device.login,
        limits,
        quotas: quotas.as_ref().map(|all| all.iter().map(Quota::json).collect()),
        without_quota,
    };
    print_data(match admin.format {
        Format::Json => json_line(json),
        Format::Text => text_of(&json, quotas.as_deref().unwrap_or_default()),
    })
}

/// Returns the change that sets or removes the quota of one prefix, unless other users depend on the existing quota.
fn change(
    plan: &mut QuotaPlan,
    writable: &WritablePrefix,
    bytes_max: Option<u64>,
    others: &OtherWriters,
) -> Option<AccessChange> {
    let Some((covering, old)) = plan.covering(&writable.prefix) else {
        return plan.add(writable, bytes_max?);
    };
    if bytes_max == Some(old) {
        return None;
    }
    if covering != writable.prefix || others.share(writable) {
        print_message(&format!(
            "warning: the quota of {} is unchanged, because it does not apply to this device \
             alone; change it with `quorate quota`",
            pattern(covering)
        ));
        return None;
    }
    Some(plan.set(&writable.prefix, bytes_max))
}

async fn writable(
    admin: &Admin,
    device: &DeviceAccount,
    user: &User,
    prefix: &str,
) -> Result<Vec<WritablePrefix>, Failure> {
    let mut common = Vec::new();
    let mut further = Vec::new();
    for name in &user.roles {
        let role = Access::new(&admin.client).role(name, admin.read_options()).await?;
        let is_own = *name == device.own_role();
        let grants = if is_own { &mut further } else { &mut common };
        grants.extend(role.unwrap_or_default().grants);
    }
    Ok(device.writable(&common, &further, prefix))
}

/// Returns a table row for each limit.
pub(super) fn limit_rows(limits: UserLimits) -> [[String; 2]; 3] {
    let row = |label: &str, limit: Option<u32>, unit: &str| {
        let text = limit.map_or("no limit".to_owned(), |it| format!("at most {it}{unit}"));
        [label.to_owned(), text]
    };
    [
        row("connections", limits.connections, ""),
        row("sessions", limits.sessions, " persistent"),
        row("subscriptions", limits.subscriptions, " per session"),
    ]
}

fn text_of(json: &LimitsJson<'_>, quotas: &[Quota]) -> String {
    let mut rows = vec![["user".to_owned(), json.user.to_owned()]];
    if json.login != json.user {
        rows.push(["logs in as".to_owned(), json.login.to_owned()]);
    }
    rows.extend(limit_rows(json.limits));
    for Quota { shard, usage } in quotas {
        let place = shard.map(|id| format!(" in {id}")).unwrap_or_default();
        let used = format!("{} used{place}, {}%", size(usage.bytes), usage.percent());
        let text = format!("{} for {} ({used})", size(usage.bytes_max), pattern(&usage.prefix));
        rows.push(["quota".to_owned(), text]);
    }
    for prefix in &json.without_quota {
        rows.push(["quota".to_owned(), format!("none for {}", pattern(prefix))]);
    }
    table(&rows)
}
