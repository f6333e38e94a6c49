//! Numbers with units, as people type them: `500ms`, `2h`, `16MiB`. Flags and settings share this parser. Also has the
//! other ways in which messages format a value.

/// The names of units, each with its factor.
pub type Units = [(&'static str, u64)];

/// Durations, in milliseconds.
pub const TIMES: &Units =
    &[("ms", 1), ("s", 1_000), ("m", 60_000), ("h", 3_600_000), ("d", 24 * 3_600_000)];

/// Sizes, in bytes.
pub const SIZES: &Units =
    &[("B", 1), ("KiB", 1 << 10), ("MiB", 1 << 20), ("GiB", 1 << 30), ("TiB", 1 << 40)];

/// Parses an integer followed by a unit, with an optional space between them. Several such terms are added up, as in
/// `1h30m`.
#[must_use]
pub fn parse(text: &str, units: &Units) -> Option<u64> {
    let mut sum = 0_u64;
    let mut rest = text;
    loop {
        let (digits, tail) = rest.split_at(rest.find(|letter: char| !letter.is_ascii_digit())?);
        let end = tail.find(|letter: char| letter.is_ascii_digit()).unwrap_or(tail.len());
        let (_, factor) = units.iter().find(|(name, _)| *name == tail[..end].trim_start())?;
        sum = sum.checked_add(digits.parse::<u64>().ok()?.checked_mul(*factor)?)?;
        rest = &tail[end..];
        if rest.is_empty() {
            return Some(sum);
        }
    }
}

/// Formats a number with the largest unit that divides it.
#[must_use]
pub fn format(number: u64, units: &Units) -> String {
    let dividing =
        units.iter().rfind(|(_, factor)| number >= *factor && number.is_multiple_of(*factor));
    let (unit, factor) = dividing.unwrap_or(&units[0]);
    format!("{}{unit}", number / factor)
}

/// Quotes `word` as a single shell argument.
#[must_use]
pub fn quote_for_shell(word: &str) -> String {
    let is_plain = |letter: char| letter.is_alphanumeric() || "/-_.:".contains(letter);
    match !word.is_empty() && word.chars().all(is_plain) {
        true => word.to_owned(),
        false => format!("'{}'", word.replace('\'', r"'\''")),
    }
}

/// Formats a count with its noun, as in `1 key`, `2 keys` and `2 addresses`. `noun` is the singular of a regular noun.
#[must_use]
pub fn counted(count: impl std::fmt::Display, noun: &str) -> String {
    match count.to_string().as_str() {
        "1" => format!("1 {noun}"),
        count if noun.ends_with('s') => format!("{count} {noun}es"),
        count => format!("{count} {noun}s"),
    }
}

/// Formats a size in human-readable units, rounded up.
#[must_use]
pub fn size(bytes: u64) -> String {
    match bytes {
        ..1_024 => format!("{bytes} B"),
        1_024..10_485_760 => format!("{} KiB", bytes.div_ceil(1 << 10)),
        _ => format!("{} MiB", bytes.div_ceil(1 << 20)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_count_of_one_has_a_singular_noun() {
        let keys = [0, 1, 2, 11].map(|count| counted(count, "key"));
        assert_eq!(keys, ["0 keys", "1 key", "2 keys", "11 keys"]);
        assert_eq!(counted(2, "process"), "2 processes");
    }

    #[test]
    fn a_number_needs_a_known_unit() {
        for (text, ms) in [("0ms", 0), ("150 ms", 150), ("2m", 120_000), ("1d", 86_400_000)] {
            assert_eq!(parse(text, TIMES), Some(ms), "{text}");
            assert_eq!(format(ms, TIMES), text.replace(' ', ""));
        }
        for text in ["", "5", "s", "+5s", "-5s", "1.5s", "5µs", "5B", "18446744073709551615h"] {
            assert_eq!(parse(text, TIMES), None, "{text}");
        }
    }
}
