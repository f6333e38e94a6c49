//! Decides which values PostgreSQL accepts as text or as `jsonb`. A single refused value would stop the sink
//! permanently, so these checks are stricter than PostgreSQL's own.

use std::collections::BTreeMap;

use serde::de::IgnoredAny;
use serde_json::Value as Json;
use serde_json::value::RawValue;

/// The maximum size of a value that is stored as `jsonb`. The server needs up to 0.4 s to parse a megabyte, and all other
/// changes wait meanwhile.
const JSON_BYTES_MAX: usize = 64 << 10;

/// The maximum nesting depth. The server parses recursively, on a limited stack.
const JSON_DEPTH_MAX: usize = 128;

/// The maximum length of a number, and the maximum exponent.
const DIGITS_MAX: usize = 1_000;

/// The maximum sum of all exponents in a value. PostgreSQL prints `1e1000` with all its zeros, so large exponents would make
/// a small value costly to read, copy and dump.
const EXPONENTS_MAX: usize = 1 << 20;

/// The most specific type of a value: JSON is also text, and text is also bytes. The SQL in `row` uses these numbers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Form {
    Bytes = 0,
    Text = 1,
    Json = 2,
}

impl Form {
    pub(crate) fn of(bytes: &[u8]) -> Self {
        if !is_text(bytes) {
            return Self::Bytes;
        }
        let is_json = bytes.len() <= JSON_BYTES_MAX
            && serde_json::from_slice::<IgnoredAny>(bytes).is_ok()
            && check_limits(bytes).is_some();
        if is_json { Self::Json } else { Self::Text }
    }
}

pub(crate) fn is_text(bytes: &[u8]) -> bool {
    !bytes.contains(&0) && str::from_utf8(bytes).is_ok()
}

/// The time in a field of a JSON object, in microseconds since 1970.
pub(crate) fn time_in_field(json: &[u8], field: &str) -> Option<u64> {
    // The other fields are only skipped, because the value may be large.
    let fields: BTreeMap<String, &RawValue> = serde_json::from_slice(json).ok()?;
    match serde_json::from_str(fields.get(field)?.get()).ok()? {
        Json::String(text) => {
            text.parse::<jiff::Timestamp>().ok()?.as_microsecond().try_into().ok()
        }
        Json::Number(number) => {
            // Infer the unit from the magnitude: 10^11 seconds is in the year 5138, and 10^11 milliseconds is in 1973.
            let micros = match number.as_f64()? {
                ..0.0 => return None,
                seconds @ ..1e11 => seconds * 1e6,
                millis @ ..1e14 => millis * 1e3,
                micros @ ..1e17 => micros,
                _ => return Some(number.as_u64()? / 1_000),
            };
            Some(micros.round() as u64)
        }
        _ => None,
    }
}

/// Returns `None` if valid JSON contains something that `jsonb` cannot hold.
fn check_limits(json: &[u8]) -> Option<()> {
    let mut at = 0;
    let mut depth = 0;
    let mut exponents = 0;
    while let Some(byte) = json.get(at) {
        at += 1;
        match byte {
            b'[' | b'{' => depth += 1,
            b']' | b'}' => depth -= 1,
            b'"' => at += string_length(&json[at..])?,
            b'0'..=b'9' => {
                let is_part =
                    |byte: &&u8| matches!(byte, b'0'..=b'9' | b'.' | b'e' | b'E' | b'+' | b'-');
                let rest = json[at..].iter().take_while(is_part).count();
                exponents += exponent(&json[at..at + rest])?;
                at += rest;
            }
            _ => {}
        }
        if depth > JSON_DEPTH_MAX || exponents > EXPONENTS_MAX {
            return None;
        }
    }
    Some(())
}

/// Returns the length of a JSON string, counted from after its opening quote. Returns `None` if the string contains
/// `\u0000`, or half of a surrogate pair.
fn string_length(json: &[u8]) -> Option<usize> {
    let code_at = |at: usize| {
        let digits = json.get(at..at + 6)?.strip_prefix(b"\\u")?;
        u16::from_str_radix(str::from_utf8(digits).ok()?, 16).ok()
    };
    let mut at = 0;
    loop {
        at += match json.get(at)? {
            b'"' => return Some(at + 1),
            b'\\' => match code_at(at) {
                None => 2,
                Some(0xD800..=0xDBFF) if matches!(code_at(at + 6), Some(0xDC00..=0xDFFF)) => 12,
                Some(0 | 0xD800..=0xDFFF) => return None,
                Some(_) => 6,
            },
            _ => 1,
        };
    }
}

/// Returns the magnitude of a number's exponent, or `None` if the exponent or the number's length exceeds
/// [`DIGITS_MAX`].
fn exponent(number: &[u8]) -> Option<usize> {
    if number.len() >= DIGITS_MAX {
        return None;
    }
    let Some((_, exponent)) = str::from_utf8(number).ok()?.split_once(['e', 'E']) else {
        return Some(0);
    };
    exponent.trim_start_matches('-').parse().ok().filter(|size| *size <= DIGITS_MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_what_postgresql_takes_is_text_or_json() {
        let nested = |depth: usize| "[".repeat(depth) + &"]".repeat(depth);
        let zeros = format!("[{}0]", "1e1000,".repeat(2_000));
        let long = format!("[{}0]", "0,".repeat(32 << 10));
        let table = [
            (r#"{"a": [-1.5e-3, 1E+308, true, null], "b": "\"1e9999\\"}"#, Form::Json),
            (r#""\\u0000 \ud83d\ude00 \u00e9 é""#, Form::Json),
            (&nested(JSON_DEPTH_MAX), Form::Json),
            ("", Form::Text),
            ("{} {}", Form::Text),
            (r#""\u0000""#, Form::Text),
            (r#"{"\ud83d": 1}"#, Form::Text),
            (r#""\ude00""#, Form::Text),
            ("1e1000000", Form::Text),
            ("0e-99999999999999999999999", Form::Text),
            (&"9".repeat(DIGITS_MAX + 1), Form::Text),
            (&nested(JSON_DEPTH_MAX + 1), Form::Text),
            (&zeros, Form::Text),
            (&long, Form::Text),
            ("a\0b", Form::Bytes),
        ];
        for (text, form) in table {
            assert_eq!(Form::of(text.as_bytes()), form, "{text:.60}");
        }
        assert_eq!(Form::of(b"\"\xff\""), Form::Bytes);
    }

    #[test]
    fn a_time_is_a_date_with_an_offset_or_a_number_in_any_common_unit() {
        let table = [
            (r#""2023-11-14T23:13:20.25+01:00""#, Some(1_700_000_000_250_000)),
            ("1700000000.25", Some(1_700_000_000_250_000)),
            ("1700000000250", Some(1_700_000_000_250_000)),
            ("1700000000250001", Some(1_700_000_000_250_001)),
            ("1700000000250001999", Some(1_700_000_000_250_001)),
            (r#""2023-11-14T22:13:20""#, None),
            (r#""1969-01-01T00:00:00Z""#, None),
            ("-1", None),
            ("1e300", None),
            ("null", None),
        ];
        for (value, micros) in table {
            assert_eq!(
                time_in_field(format!(r#"{{"at": {value}}}"#).as_bytes(), "at"),
                micros,
                "{value}"
            );
        }
    }
}
