//! Transactions as JSON.

use axum::response::Response;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use quorate_client::router::ReadOptions;
use quorate_client::router::command::{
    self, Add, Compare, Delete, Get, Lifetime, OPERATIONS_MAX, OperationResult, Publish, Put,
    Range, Relation, Target, Txn, TxnResult,
};
use quorate_client::{Key, Revision, Value};
use quorate_gateway::{answer_bytes, result_bytes};
use quorate_protocol::list;
use serde::{Deserialize, Serialize};

use super::json::{Item, respond};
use super::parameters::{LeaseName, lifetime_of};
use crate::caller::HttpCaller;
use crate::input::{JsonBody, NoParameters, Query, Time, etag_revision};
use crate::problem::{Code, Problem};

/// A transaction. If all conditions hold, `then` runs; otherwise `else` runs. A transaction may
/// change each key only once.
#[derive(Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
#[cfg_attr(test, schema(examples(json!({
    "if": [{ "key": "stock", "value": "1" }],
    "then": [{ "write": { "key": "stock", "value": "0" } }],
    "else": [{ "read": { "key": "stock" } }]
}))))]
pub(super) struct Transaction {
    #[serde(rename = "if", default, deserialize_with = "list::at_most::<_, _, OPERATIONS_MAX>")]
    conditions: Vec<Condition>,
    #[serde(default, deserialize_with = "list::at_most::<_, _, OPERATIONS_MAX>")]
    then: Vec<Operation>,
    #[serde(rename = "else", default, deserialize_with = "list::at_most::<_, _, OPERATIONS_MAX>")]
    otherwise: Vec<Operation>,
}

/// A key, and exactly one comparison to apply to it.
#[derive(Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
struct Condition {
    key: Option<String>,
    key_base64: Option<String>,
    exists: Option<bool>,
    /// The expected revision of the key's last write, or 0 for a missing key.
    revision: Option<RevisionField>,
    /// The expected revision at which the key was created. To check that a lock is still held, use
    /// the lock's `key`, and its `token` here.
    created: Option<RevisionField>,
    value: Option<String>,
    value_base64: Option<String>,
    /// The value must be an integer that is greater than this one. A missing key counts as 0.
    above: Option<i64>,
    /// The value must be an integer that is less than this one. A missing key counts as 0.
    below: Option<i64>,
}

/// A revision, as a number or as an ETag. Languages with only one type of number may write it as `5.0`.
#[derive(Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(untagged, expecting = "expected a revision, such as 42, or the ETag of a key")]
enum RevisionField {
    #[cfg_attr(test, schema(value_type = u64))]
    Number(f64),
    Tag(String),
}

impl RevisionField {
    fn convert(self) -> Result<Revision, Problem> {
        let revision = match self {
            Self::Number(number) => {
                let whole = number as u64;
                (whole as f64 == number && whole < 1 << 53).then_some(Revision(whole))
            }
            Self::Tag(text) => etag_revision(&text),
        };
        revision.ok_or_else(|| {
            invalid("a revision must be a whole number, such as 42, or the ETag of a key")
        })
    }
}

/// One operation of a transaction. Set exactly one of the fields.
#[derive(Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
struct Operation {
    read: Option<Keys>,
    write: Option<Write>,
    delete: Option<Keys>,
    /// Publishes an event to watchers, without changing a key.
    publish: Option<Write>,
    /// The same as `read`.
    list: Option<Keys>,
    add: Option<Addition>,
    /// Gives an existing key a new TTL. The transaction fails if the key does not exist.
    expire: Option<Expire>,
    /// Removes the TTL of an existing key. The transaction fails if the key does not exist.
    keep: Option<Keep>,
}

/// One key, or all keys with a prefix.
#[derive(Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
struct Keys {
    key: Option<String>,
    key_base64: Option<String>,
    prefix: Option<String>,
}

#[derive(Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
struct Write {
    key: Option<String>,
    key_base64: Option<String>,
    value: Option<String>,
    value_base64: Option<String>,
    lease: Option<LeaseName>,
    /// Deletes the key after this time to live.
    ttl: Option<Time>,
}

/// Adds to a counter. A missing key counts as 0.
#[derive(Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
struct Addition {
    key: Option<String>,
    key_base64: Option<String>,
    /// The default is 1.
    amount: Option<i64>,
    /// The time to live if this operation creates the key.
    ttl: Option<Time>,
}

#[derive(Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
struct Expire {
    key: Option<String>,
    key_base64: Option<String>,
    ttl: Time,
}

#[derive(Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
struct Keep {
    key: Option<String>,
    key_base64: Option<String>,
}

#[derive(Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
struct TransactionResult {
    /// Whether all conditions held.
    held: bool,
    revision: u64,
    /// One result for each operation of the branch that ran.
    results: Vec<OperationJson>,
}

#[derive(Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(rename_all = "lowercase")]
#[cfg_attr(test, schema(as = OperationResult))]
enum OperationJson {
    Items(Vec<Item>),
    Written(bool),
    Deleted(u64),
    Published(bool),
    /// The new value of a counter.
    Value(i64),
}

/// Run a transaction
///
/// The status code is 200 whether or not the conditions held, so check the field `held`. A
/// cross-shard transaction cannot have an `else` branch.
#[cfg_attr(test, utoipa::path(post, path = "/v1/txn", operation_id = "transaction", tag = "Keys",
    request_body = Transaction,
    responses((status = 200, description = "The transaction ran.", body = TransactionResult)),
))]
pub(super) async fn txn(
    caller: HttpCaller,
    _: Query<NoParameters>,
    JsonBody(Transaction { conditions, then, otherwise }): JsonBody<Transaction>,
) -> Result<Response, Problem> {
    let branch = |all: Vec<_>| all.into_iter().map(Operation::convert).collect::<Result<_, _>>();
    let compares = conditions.into_iter().map(Condition::convert).collect::<Result<_, _>>()?;
    let txn = Txn { compares, then: branch(then)?, otherwise: branch(otherwise)? };
    let (result, _room) = if txn.is_read() {
        let read = || caller.client.query(txn.clone(), ReadOptions::default());
        let (found, room) =
            caller.read(answer_bytes(&txn), read, |it| result_bytes(&it.result)).await?;
        (found.result, room)
    } else {
        let room = caller.reserve_response(answer_bytes(&txn)).await?;
        (caller.client.txn(txn).await?.result, room)
    };
    Ok(caller.convert(result_bytes(&result), move || respond(&describe(&result))).await)
}

fn describe(result: &TxnResult) -> TransactionResult {
    let results = result.results.iter().filter_map(|result| match result {
        OperationResult::Get(got) => {
            Some(OperationJson::Items(got.items.iter().map(|it| Item::new(it, true)).collect()))
        }
        OperationResult::Put { .. } => Some(OperationJson::Written(true)),
        OperationResult::Delete { count, .. } => Some(OperationJson::Deleted(*count)),
        OperationResult::Add(value) => Some(OperationJson::Value(*value)),
        OperationResult::Publish => Some(OperationJson::Published(true)),
        OperationResult::Txn { .. } | OperationResult::Cursor(_) => None,
    });
    TransactionResult {
        held: result.succeeded,
        revision: result.revision.0,
        results: results.collect(),
    }
}

impl Condition {
    fn convert(self) -> Result<Compare, Problem> {
        let key: Key = required("key", self.key, self.key_base64)?;
        let equal = |target| (Relation::Equal, target);
        let presence = |exists| if exists { Relation::NotEqual } else { Relation::Equal };
        let tests = [
            self.exists.map(|exists| (presence(exists), Target::Modified(Revision(0)))),
            self.revision
                .map(RevisionField::convert)
                .transpose()?
                .map(|it| equal(Target::Modified(it))),
            self.created
                .map(RevisionField::convert)
                .transpose()?
                .map(|it| equal(Target::Created(it))),
            optional("value", self.value, self.value_base64)?.map(|it| equal(Target::Value(it))),
            self.above.map(|it| (Relation::Greater, Target::Number(it))),
            self.below.map(|it| (Relation::Less, Target::Number(it))),
        ];
        let mut tests = tests.into_iter().flatten();
        let (Some((relation, target)), None) = (tests.next(), tests.next()) else {
            return Err(invalid(
                "a condition needs exactly one of the fields `exists`, `revision`, `created`, \
                 `value`, `above` and `below`",
            ));
        };
        Ok(Compare { range: Range::Key(key), relation, target })
    }
}

impl Operation {
    fn convert(self) -> Result<command::Operation, Problem> {
        let Self { read, write, delete, publish, list, add, expire, keep } = self;
        let get = |keys: Keys| Ok(command::Operation::Get(Get::of(keys.range()?)));
        let touch = |key, base64, lifetime| {
            Ok(command::Operation::Put(Put {
                lifetime,
                ..Put::touch(required("key", key, base64)?)
            }))
        };
        let given = [
            read.map(get),
            list.map(get),
            write.map(Write::into_put),
            delete.map(|keys| Ok(command::Operation::Delete(Delete::of(keys.range()?)))),
            publish.map(Write::into_event),
            add.map(Addition::convert),
            expire.map(|it| touch(it.key, it.key_base64, Lifetime::Ttl(it.ttl.ttl()?.into()))),
            keep.map(|it| touch(it.key, it.key_base64, Lifetime::PERMANENT)),
        ];
        let mut given = given.into_iter().flatten();
        let (Some(operation), None) = (given.next(), given.next()) else {
            return Err(invalid(
                "an operation must be an object with exactly one of the fields `read`, `list`, \
                 `write`, `delete`, `add`, `expire`, `keep` and `publish`",
            ));
        };
        operation
    }
}

impl Addition {
    fn convert(self) -> Result<command::Operation, Problem> {
        Ok(command::Operation::Add(Add {
            key: required("key", self.key, self.key_base64)?,
            amount: self.amount.unwrap_or(1),
            ttl: self.ttl.map(Time::ttl).transpose()?.map(Into::into),
        }))
    }
}

impl Keys {
    fn range(self) -> Result<Range, Problem> {
        match (optional("key", self.key, self.key_base64)?, self.prefix) {
            (Some(key), None) => Ok(Range::Key(key)),
            // Reject an empty prefix, so that an unset variable in a script cannot delete every
            // key.
            (None, Some(prefix)) if prefix.is_empty() => {
                Err(invalid("the prefix must not be empty"))
            }
            (None, Some(prefix)) => Ok(Range::prefix(&prefix.into())),
            _ => Err(invalid("a read or a delete needs either a key or a prefix")),
        }
    }
}

impl Write {
    fn into_put(self) -> Result<command::Operation, Problem> {
        let lifetime = lifetime_of(self.ttl, self.lease.as_ref())?;
        let (key, value) = self.key_and_value()?;
        Ok(command::Operation::Put(Put { lifetime, ..Put::of(key, value) }))
    }

    fn into_event(self) -> Result<command::Operation, Problem> {
        if self.lease.is_some() || self.ttl.is_some() {
            return Err(invalid("an event cannot have a lease or a TTL"));
        }
        let (key, value) = self.key_and_value()?;
        Ok(command::Operation::Publish(Publish::of(key, value)))
    }

    fn key_and_value(self) -> Result<(Key, Value), Problem> {
        Ok((
            required("key", self.key, self.key_base64)?,
            required("value", self.value, self.value_base64)?,
        ))
    }
}

/// Decodes the field `name`, or the field `name_base64`.
fn optional<T: From<Vec<u8>>>(
    name: &str,
    text: Option<String>,
    base64: Option<String>,
) -> Result<Option<T>, Problem> {
    let bytes = match (text, base64) {
        (text, None) => text.map(String::into_bytes),
        (None, Some(encoded)) => Some(BASE64.decode(encoded).map_err(|_| {
            invalid(format!(
                "{name}_base64 is not valid base64; use the standard alphabet, padded with ="
            ))
        })?),
        (Some(_), Some(_)) => {
            return Err(invalid(format!("specify {name} or {name}_base64, not both")));
        }
    };
    Ok(bytes.map(T::from))
}

fn required<T: From<Vec<u8>>>(
    name: &str,
    text: Option<String>,
    base64: Option<String>,
) -> Result<T, Problem> {
    optional(name, text, base64)?
        .ok_or_else(|| invalid(format!("the field {name} is missing; add it")))
}

fn invalid(why: impl Into<String>) -> Problem {
    Problem::new(Code::Invalid, why)
}
