//! Users, roles and settings. The page only shows them.

use quorate_client::command::Range;
use quorate_client::{Client, Error};
use quorate_protocol::access::Name;
use quorate_protocol::settings::Settings;
use serde_json::{Value as Json, json};

use super::options;
use crate::CLUSTER_TIMEOUT;

/// Users and roles. The store shows them to administrators only.
pub(super) async fn users(client: &Client) -> Result<Json, Error> {
    let users = client.users(options()).await?.into_iter().map(|(name, user)| {
        let roles: Json = user.roles.iter().map(Name::as_str).collect();
        json!({ "name": name.as_str(), "password": user.password.is_some(), "roles": roles })
    });
    let roles = client.roles(options()).await?.into_iter().map(|(name, role)| {
        let grants = role.grants.iter();
        let grants = grants.map(|it| json!({ "rights": it.rights(), "keys": describe(&it.keys) }));
        json!({ "name": name.as_str(), "grants": grants.collect::<Json>() })
    });
    Ok(json!({ "users": users.collect::<Json>(), "roles": roles.collect::<Json>() }))
}

pub(super) fn describe(keys: &Range) -> String {
    match *keys == Range::prefix(keys.first()) {
        true => format!("{}*", keys.first()),
        false => keys.to_string(),
    }
}

/// The settings in force, with their defaults.
pub(super) async fn settings(client: &Client) -> Result<Json, Error> {
    let settings = client.settings(CLUSTER_TIMEOUT).await;
    let settings = settings.map_err(|why| Error::Unavailable { why: why.to_string() })?;
    let defaults = Settings::default();
    let rows = settings.iter().zip(defaults.iter());
    let rows = rows.map(
        |((name, value), (_, default))| json!({ "name": name, "value": value, "default": default }),
    );
    Ok(rows.collect())
}
