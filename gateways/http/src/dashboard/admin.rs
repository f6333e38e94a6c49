//! Users, roles and settings, which the dashboard shows read-only.

use quorate_admin::json::to_json;
use quorate_admin::quotas::{self, Quota};
use quorate_admin::{Access, Operator};
use quorate_client::Error;
use quorate_client::router::Router;
use quorate_client::router::command::Range;
use quorate_protocol::access::Name;
use quorate_protocol::settings::Settings;
use serde::Serialize;
use serde_json::Value as Json;

use super::options;
use crate::CLUSTER_TIMEOUT;

#[derive(Serialize)]
struct UserJson<'a> {
    name: &'a str,
    password: bool,
    roles: Vec<&'a str>,
}

#[derive(Serialize)]
struct GrantJson<'a> {
    permissions: &'a str,
    keys: String,
}

#[derive(Serialize)]
struct RoleJson<'a> {
    name: &'a str,
    grants: Vec<GrantJson<'a>>,
}

#[derive(Serialize)]
struct UsersJson {
    users: Vec<Json>,
    roles: Vec<Json>,
    /// The fullest quotas. `None` while a shard is unavailable.
    quotas: Option<Vec<Json>>,
    has_more_quotas: bool,
}

/// Users, roles and quotas. The store shows them to administrators only.
pub(super) async fn users(client: &Router) -> Result<Json, Error> {
    let users = Access::new(client).users(options()).await?.into_iter().map(|(name, user)| {
        let roles = user.roles.iter().map(Name::as_str).collect();
        to_json(UserJson { name: name.as_str(), password: user.password.is_some(), roles })
    });
    let roles = Access::new(client).roles(options()).await?.into_iter().map(|(name, role)| {
        let grants = role.grants.iter();
        let grants =
            grants.map(|it| GrantJson { permissions: it.permissions(), keys: describe(&it.keys) });
        to_json(RoleJson { name: name.as_str(), grants: grants.collect() })
    });
    let fullest = quotas::fullest(client, CLUSTER_TIMEOUT).await.ok();
    let has_more_quotas = fullest.as_ref().is_some_and(|(_, has_more)| *has_more);
    let quotas = fullest.map(|(all, _)| all.iter().map(Quota::json).collect());
    Ok(to_json(UsersJson {
        users: users.collect(),
        roles: roles.collect(),
        quotas,
        has_more_quotas,
    }))
}

pub(super) fn describe(keys: &Range) -> String {
    match *keys == Range::prefix(keys.first()) {
        true => format!("{}*", keys.first()),
        false => keys.to_string(),
    }
}

#[derive(Serialize)]
struct SettingJson {
    name: &'static str,
    value: String,
    default: String,
}

/// The settings in force, with their defaults.
pub(super) async fn settings(client: &Router) -> Result<Json, Error> {
    let settings = Operator::new(client).settings(CLUSTER_TIMEOUT).await;
    let settings = settings.map_err(|why| Error::Unavailable { why: why.to_string() })?;
    let defaults = Settings::default();
    let rows = settings.iter().zip(defaults.iter());
    let rows =
        rows.map(|((name, value), (_, default))| to_json(SettingJson { name, value, default }));
    Ok(rows.collect())
}
