//! Topic names and filters, and the keys that they map to.

use quorate_protocol::command::Range;
use quorate_protocol::record::Key;

/// The maximum length of a topic name or filter. A longer one closes the connection.
pub const TOPIC_BYTES_MAX: usize = 1 << 10;

/// Returns whether every client accepts this string. Some clients disconnect if they receive a control character.
#[must_use]
pub fn is_text(text: &str) -> bool {
    let is_noncharacter = |c: u32| (0xfdd0..=0xfdef).contains(&c) || c & 0xfffe == 0xfffe;
    !text.chars().any(|c| c.is_control() || is_noncharacter(c.into()))
}

/// Whether a message can have this topic.
#[must_use]
pub fn is_name(topic: &str) -> bool {
    is_filter(topic) && !has_wildcard(topic)
}

/// Whether a subscription can have this filter.
#[must_use]
pub fn is_filter(filter: &str) -> bool {
    let mut levels = filter.rsplit('/');
    let is_inner = |level: &str| level == "+" || !has_wildcard(level);
    let has_valid_end = levels.next().is_some_and(|last| last == "#" || is_inner(last));
    let has_length = (1..=TOPIC_BYTES_MAX).contains(&filter.len());
    has_length && has_valid_end && levels.all(is_inner) && is_text(filter)
}

#[must_use]
pub fn has_wildcard(filter: &str) -> bool {
    filter.contains(['+', '#'])
}

/// Whether a filter matches a topic. A wildcard in the first level does not match a topic that begins with `$`.
#[must_use]
pub fn matches(filter: &str, topic: &str) -> bool {
    if topic.starts_with('$') && filter.starts_with(['+', '#']) {
        return false;
    }
    let mut levels = topic.split('/');
    for wanted in filter.split('/') {
        match (wanted, levels.next()) {
            ("#", _) => return true,
            ("+", Some(_)) => {}
            (wanted, Some(level)) if wanted == level => {}
            _ => return false,
        }
    }
    levels.next().is_none()
}

/// Returns the part of a filter before its first wildcard.
#[must_use]
pub fn literal_prefix(filter: &str) -> &str {
    &filter[..filter.find(['+', '#']).unwrap_or(filter.len())]
}

/// Returns whether a filter requests a shared subscription, which this broker does not offer.
#[must_use]
pub fn is_shared(filter: &str) -> bool {
    filter.starts_with("$share/")
}

/// Returns the topic `a` of the filter `a/#`. It is the only topic that a filter can match outside its literal prefix.
pub(crate) fn parent(filter: &str) -> Option<&str> {
    filter.strip_suffix("/#").filter(|it| !has_wildcard(it))
}

/// Returns whether devices are forbidden to publish to a topic, whatever their permissions. Clients trust `$SYS/` to
/// come from the broker. The one exception is the topic on which a Mosquitto bridge announces its own state.
#[must_use]
pub fn is_reserved(topic: &str) -> bool {
    matches("$SYS/#", topic) && !matches("$SYS/broker/connection/+/state", topic)
}

/// The key of a topic.
#[must_use]
pub fn key(prefix: &str, topic: &str) -> Key {
    [prefix, topic].concat().into()
}

/// The topic of a key, if it has one.
#[must_use]
pub fn of_key<'a>(prefix: &str, key: &'a Key) -> Option<&'a str> {
    let topic = std::str::from_utf8(key.as_bytes().strip_prefix(prefix.as_bytes())?).ok()?;
    is_name(topic).then_some(topic)
}

/// Returns a range that contains the keys of all topics that a filter matches, and possibly other keys.
#[must_use]
pub fn keys(prefix: &str, filter: &str) -> Range {
    // `a/#` also matches `a`.
    let first = key(prefix, literal_prefix(filter.strip_suffix("/#").unwrap_or(filter)));
    match filter.strip_suffix("/#") {
        // '0' is the character after '/'.
        Some(parent) if !has_wildcard(parent) => {
            Range::Span(first, Some(format!("{prefix}{parent}0").into()))
        }
        _ if has_wildcard(filter) => Range::prefix(&first),
        _ => Range::Key(first),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_filter_matches_as_the_standard_says_and_its_range_has_the_key() {
        let table = [
            ("a/#", "a", true),
            ("a/#", "a/b/c", true),
            ("a/#", "ab", false),
            ("a/+", "a", false),
            ("a/+", "a/", true),
            ("a/+/#", "a/b", true),
            ("+/+", "/a", true),
            ("+", "/a", false),
            ("/#", "/a", true),
            ("#", "$SYS/a", false),
            ("+/a", "$SYS/a", false),
            ("$SYS/#", "$SYS/a", true),
            ("a", "a", true),
            ("a", "a/", false),
        ];
        for (filter, topic, expected) in table {
            assert_eq!(matches(filter, topic), expected, "{filter} {topic}");
            assert!(
                !expected || keys("m/", filter).contains(&key("m/", topic)),
                "{filter} {topic}"
            );
        }
    }

    #[test]
    fn invalid_filters_are_known() {
        for filter in ["", "a#", "#/a", "a/+b", "a\0", "a\n", "\u{ffff}"] {
            assert!(!is_filter(filter), "{filter:?}");
        }
        assert!(is_filter("+/ä//#") && !is_name("a/+") && is_name("/"));
    }
}
