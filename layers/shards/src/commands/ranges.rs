//! Set operations on ranges, and the parsing and display of ranges.

use quorate_admin::json::{BytesField, to_json};
use quorate_client::Key;
use quorate_client::router::LOCKS_PREFIX;
use quorate_client::router::command::Range;
use quorate_protocol::range_map::RangeMap;
use serde::Serialize;
use serde_json::Value as Json;

use super::args::MovedKeys;
use quorate_cli_io::exit::Failure;
use quorate_protocol::units::quote_for_shell;

pub(super) fn parse(keys: MovedKeys) -> Result<Range, Failure> {
    let range = match keys.prefix {
        // Reject an empty prefix, so that an unset variable in a script cannot move all keys.
        Some(prefix) if prefix.is_empty() => {
            return Err(Failure::usage("--prefix is empty; to move all keys, use --from ''"));
        }
        Some(prefix) => Range::prefix(&prefix.into()),
        None => Range::Span(keys.from.unwrap_or_default().into(), keys.to.map(Key::from)),
    };
    if range.is_empty() {
        return Err(Failure::usage("the range is empty; --from must sort before --to"));
    }
    let ends = [Some(range.first().clone()), range.end()];
    match ends.iter().flatten().find_map(divided_lock) {
        Some(lock) => Err(Failure::usage(format!(
            "the range ends inside the queue of a lock; move all keys with the prefix '{lock}' together"
        ))),
        None => Ok(range),
    }
}

/// Returns the prefix of the named lock whose queue a shard boundary at `key` would divide, whether or not the lock is
/// in use. The shards themselves protect the queues that are in use, under any prefix.
fn divided_lock(key: &Key) -> Option<Key> {
    let rest = key.as_bytes().strip_prefix(LOCKS_PREFIX.as_bytes())?;
    let end = LOCKS_PREFIX.len() + rest.iter().position(|byte| *byte == b'/')? + 1;
    (end < key.len()).then(|| key.as_bytes()[..end].into())
}

/// The parts of `range` that are in one of `others`.
pub(super) fn within<'a>(range: &Range, others: impl IntoIterator<Item = &'a Range>) -> Vec<Range> {
    parts(range, others, true)
}

/// The parts of `range` that are in none of `others`.
pub(super) fn without<'a>(
    range: &Range,
    others: impl IntoIterator<Item = &'a Range>,
) -> Vec<Range> {
    parts(range, others, false)
}

fn parts<'a>(
    range: &Range,
    others: impl IntoIterator<Item = &'a Range>,
    wanted: bool,
) -> Vec<Range> {
    let mut covered = RangeMap::of(false);
    others.into_iter().for_each(|other| covered.set(other, &true));
    covered.cut(range).filter(|(_, is_covered)| **is_covered == wanted).map(|it| it.0).collect()
}

/// Formats a range as `orders/*` if it is a prefix, and otherwise as `a..b`.
pub(super) fn show(range: &Range) -> String {
    let first = range.first();
    match !first.is_empty() && *range == Range::prefix(first) {
        true => format!("{first}*"),
        false => range.to_string(),
    }
}

/// Formats a range as the options of `shard move`.
pub(super) fn options(range: &Range) -> String {
    let option = |name: &str, key: &Key| {
        let text = String::from_utf8_lossy(key.as_bytes());
        // After a space, such a key would be taken for an option.
        let separator = if text.starts_with('-') { '=' } else { ' ' };
        format!("--{name}{separator}{}", quote_for_shell(&text))
    };
    let to = range.end().map(|end| format!(" {}", option("to", &end)));
    option("from", range.first()) + &to.unwrap_or_default()
}

pub(super) fn show_all(ranges: &[Range]) -> String {
    match ranges {
        [] => "nothing".to_owned(),
        _ => ranges.iter().map(show).collect::<Vec<_>>().join(", "),
    }
}

#[derive(Serialize)]
#[serde(untagged)]
enum RangeJson<'a> {
    Bounded {
        #[serde(flatten)]
        from: BytesField<'a>,
        #[serde(flatten)]
        to: BytesField<'a>,
    },
    Open {
        #[serde(flatten)]
        from: BytesField<'a>,
        to: (),
    },
}

/// Converts a range to JSON. `to` is null if the range extends to the end of the key space.
pub(super) fn json(range: &Range) -> Json {
    let from = BytesField::new("from", range.first().as_bytes());
    let end = range.end();
    to_json(match &end {
        Some(end) => RangeJson::Bounded { from, to: BytesField::new("to", end.as_bytes()) },
        None => RangeJson::Open { from, to: () },
    })
}

pub(super) fn json_all(ranges: &[Range]) -> Json {
    ranges.iter().map(json).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn span(from: &str, to: &str) -> Range {
        Range::Span(from.into(), (!to.is_empty()).then(|| to.into()))
    }

    #[test]
    fn a_range_is_cut_by_others() {
        let others = [span("a/", "a0"), span("c", "e"), span("d", "g"), Range::none()];
        assert_eq!(show_all(&within(&Range::all(), &others)), "a/*, c..g");
        assert_eq!(show_all(&without(&Range::all(), &others)), "..a/, a0..c, g..");
        assert_eq!(show_all(&within(&span("f", "x"), &others)), "f*");
        assert_eq!(show_all(&without(&span("c", "f"), &others)), "nothing");
    }

    #[test]
    fn an_empty_prefix_or_range_is_refused() {
        let parse = |[prefix, from, to]: [Option<&str>; 3]| {
            let [prefix, from, to] = [prefix, from, to].map(|it| it.map(str::to_owned));
            parse(MovedKeys { prefix, from, to }).ok()
        };
        assert_eq!(parse([Some("a/"), None, None]), Some(span("a/", "a0")));
        assert_eq!(parse([None, Some(""), None]), Some(Range::all()));
        assert_eq!(parse([None, None, Some("m")]), Some(span("", "m")));
        assert_eq!(parse([Some(""), None, None]), None);
        assert_eq!(parse([None, Some("b"), Some("a")]), None);
        assert_eq!(parse([None, None, Some("")]), None);
        assert_eq!(parse([Some("locks/a/"), None, None]), Some(span("locks/a/", "locks/a0")));
        assert_eq!(parse([None, Some("locks/a/8"), None]), None);
    }
}
