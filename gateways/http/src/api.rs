//! What the sections of the dashboard ask for, as JSON. Every call has the rights of the page's user.
//!
//! * `keys`: the tree, one key, its history, and edits.
//! * `leases`: leases, and the locks and elections that rest on them.
//! * `admin`: users, roles and settings.
//! * `cursors`: the positions of readers.
//!
//! Keys and values that are not UTF-8 travel as `key_base64` and `value_base64`, in both directions.

mod keys;
mod leases;
mod admin;
mod cursors;

use std::sync::Arc;
use std::time::Duration;

use hyper::Uri;
use quorate_admin::json::take_bytes;
use quorate_client::router::{ReadOptions, Router};
use quorate_client::{Error, Key};
use serde_json::Value as Json;

pub(super) use self::keys::{EDIT_BYTES_MAX, Edit, Outcome};
use super::CLUSTER_TIMEOUT;
use crate::extension::Extension;

/// How long all calls for one request may take together.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

/// Answers a request that changes nothing. `None` if there is no such path.
pub(super) async fn read(
    client: &Router,
    uri: &Uri,
    extensions: &[Arc<dyn Extension>],
) -> Result<Option<Json>, Error> {
    let reading = async {
        Ok(Some(match uri.path() {
            "/api/keys" => keys::level(client, &parameter(uri, "prefix")).await?,
            "/api/key" => keys::one(client, parameter(uri, "key")).await?,
            "/api/history" => keys::history(client, parameter(uri, "key")).await?,
            "/api/leases" => leases::all(client).await?,
            "/api/cursors" => cursors::all(client).await?,
            "/api/users" => admin::users(client).await?,
            "/api/settings" => admin::settings(client).await?,
            path => {
                let parameters = parameters(uri);
                let reading = extensions.iter().find_map(|it| it.read(client, path, &parameters));
                let Some(reading) = reading else { return Ok(None) };
                reading.await?
            }
        }))
    };
    let late = |_| Err(Error::Unavailable { why: "the cluster took too long".to_owned() });
    tokio::time::timeout(REQUEST_TIMEOUT, reading).await.unwrap_or_else(late)
}

fn options() -> ReadOptions {
    ReadOptions::default().timeout(CLUSTER_TIMEOUT)
}

pub(super) fn parameters(uri: &Uri) -> Json {
    form_urlencoded::parse(uri.query().unwrap_or_default().as_bytes()).collect()
}

/// Returns a decoded query parameter.
fn parameter(uri: &Uri, name: &str) -> Key {
    take_bytes(&parameters(uri), name).unwrap_or_default().into()
}

/// Names the field that should be base64 and is not, if there is one.
pub(super) fn invalid_base64(fields: &Json) -> Option<String> {
    let is_invalid = |name: &&str| {
        !fields[format!("{name}_base64")].is_null() && take_bytes(fields, name).is_none()
    };
    let name = ["key", "prefix", "value"].into_iter().find(is_invalid)?;
    Some(format!(
        "the {name} is not valid base64: {name}_base64 takes the standard alphabet, padded with ="
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parameters_are_decoded() {
        let uri: Uri = "/api/keys?x=1&prefix=a%2Fb+c%zz&key_base64=%2Fw%3D%3D".parse().unwrap();
        assert_eq!(parameter(&uri, "prefix").as_bytes(), b"a/b c%zz");
        assert_eq!(parameter(&uri, "key").as_bytes(), b"\xff");
        assert!(parameter(&uri, "none").is_empty());
    }
}
