//! Converts changes to rows. A batch of rows is sent as one array per column.

use std::time::{Duration, SystemTime};

use quorate_client::device_time::MICROS_MAX;
use quorate_client::router::command::{Item, KeyChange};
use quorate_client::{Key, Revision, device_time};
use quorate_protocol::access::Name;
use quorate_protocol::time::Timestamp;
use tokio_postgres::types::ToSql;

use crate::payload::{Form, is_text, time_in_field};

/// The maximum length of a key for which `key_text` is filled in. The column is indexed, and a PostgreSQL index entry
/// must fit into a third of a page.
const KEY_TEXT_BYTES_MAX: usize = 2_048;

/// The maximum number of rows in one statement, and the size at which a statement takes no further rows.
pub(crate) const ROWS_MAX: usize = 8_192;
const BYTES_MAX: usize = 4 << 20;

/// A subquery that turns the array parameters from [`columns`] into a table. PostgreSQL derives the text and JSON
/// columns from the bytes, so each value is sent only once.
pub(crate) const UNNEST: &str = "(
    SELECT *,
        CASE WHEN key_is_text THEN convert_from(key, 'UTF8') END AS key_text,
        CASE WHEN form >= 1 THEN convert_from(value, 'UTF8') END AS value_text,
        CASE WHEN form = 2 THEN convert_from(value, 'UTF8')::jsonb END AS value_json
    FROM unnest($1::int8[], $2::int4[], $3::timestamptz[], $4::text[], $5::text[], $6::bytea[], $7::bool[],
        $8::bytea[], $9::int2[], $10::bytea[], $11::timestamptz[])
        AS sent (revision, ordinal, time, author, kind, key, key_is_text, value, form, headers, device_time)
) AS new";

/// A parameter of a statement.
pub(crate) type Parameter<'a> = Box<dyn ToSql + Send + Sync + 'a>;

pub(crate) struct Row<'a> {
    revision: Revision,
    /// The index of this change within its revision, starting at zero.
    ordinal: i32,
    time: Timestamp,
    author: Option<&'a str>,
    pub(crate) is_event: bool,
    pub(crate) key: &'a Key,
    /// `None` for a delete.
    pub(crate) item: Option<&'a Item>,
    form: Form,
    device_time_us: Option<u64>,
}

impl<'a> Row<'a> {
    /// The rows for the changes of whole revisions.
    pub(crate) fn of_changes(changes: &'a [KeyChange], time_field: Option<&str>) -> Vec<Self> {
        let revisions = changes.chunk_by(|one, next| one.revision == next.revision);
        let numbered = revisions.flat_map(|changes| changes.iter().zip(0..));
        let row = |(change, ordinal): (&'a KeyChange, i32)| {
            let (form, device_time_us) = match &change.item {
                Some(item) => examine(item, time_field),
                None => (Form::Bytes, None),
            };
            Self {
                revision: change.revision,
                ordinal,
                time: change.time,
                author: change.user.as_ref().map(Name::as_str),
                is_event: change.is_event,
                key: &change.key,
                item: change.item.as_ref(),
                form,
                device_time_us,
            }
        };
        numbered.map(row).collect()
    }

    /// Creates a row that is written only to the table `current`, not to `changes`.
    pub(crate) fn of_item(item: &'a Item, time_field: Option<&str>) -> Self {
        let (form, device_time_us) = examine(item, time_field);
        Self {
            revision: item.modified,
            ordinal: 0,
            time: item.time,
            author: None,
            is_event: false,
            key: &item.key,
            item: Some(item),
            form,
            device_time_us,
        }
    }

    fn kind(&self) -> &'static str {
        match self.item {
            _ if self.is_event => "event",
            Some(_) => "put",
            None => "delete",
        }
    }
}

/// Returns the form of a value, and its device time. The time comes from the JSON field `time_field` if the value has
/// that field, and otherwise from the item's headers.
fn examine(item: &Item, time_field: Option<&str>) -> (Form, Option<u64>) {
    let value = item.value.as_bytes();
    let form = Form::of(value);
    let field = time_field.filter(|_| form != Form::Bytes);
    let in_field = field.and_then(|field| time_in_field(value, field));
    (form, in_field.or_else(|| device_time::decode(&item.headers)))
}

/// Splits rows into batches of one statement each.
pub(crate) fn parts<'a, 'b>(rows: &'a [Row<'b>]) -> Vec<&'a [Row<'b>]> {
    let mut count = 0;
    let mut bytes = 0;
    let is_last = |row: &Row<'_>| {
        count += 1;
        bytes += row.item.map_or(row.key.len(), Item::bytes);
        let is_full = count >= ROWS_MAX || bytes >= BYTES_MAX;
        if is_full {
            count = 0;
            bytes = 0;
        }
        is_full
    };
    rows.split_inclusive(is_last).collect()
}

/// The parameters of [`UNNEST`].
pub(crate) fn columns<'a>(rows: &[Row<'a>]) -> Vec<Parameter<'a>> {
    vec![
        column(rows, |row| row.revision.0.cast_signed()),
        column(rows, |row| row.ordinal),
        column(rows, |row| time(row.time.0.saturating_mul(1_000))),
        column(rows, |row| row.author),
        column(rows, Row::kind),
        column(rows, |row| row.key.as_bytes()),
        column(rows, |row| row.key.len() <= KEY_TEXT_BYTES_MAX && is_text(row.key.as_bytes())),
        column(rows, |row| row.item.map(|item| item.value.as_bytes())),
        column(rows, |row| row.form as i16),
        column(rows, |row| Some(row.item?.headers.as_bytes()).filter(|bytes| !bytes.is_empty())),
        column(rows, |row| row.device_time_us.map(time)),
    ]
}

fn column<'a, T>(rows: &[Row<'a>], of: impl Fn(&Row<'a>) -> T) -> Parameter<'a>
where
    T: ToSql + Send + Sync + 'a,
{
    Box::new(rows.iter().map(of).collect::<Vec<_>>())
}

fn time(micros: u64) -> SystemTime {
    SystemTime::UNIX_EPOCH + Duration::from_micros(micros.min(MICROS_MAX))
}
