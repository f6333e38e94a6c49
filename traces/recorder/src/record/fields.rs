//! The details of an event: fields as `name=value`, then free text, always on one line.

use std::fmt::{self, Display, Write};

/// The maximum length of a value. A longer value is truncated, and ends in `…`.
const VALUE_BYTES_MAX: usize = 1024;

/// Once the details of an event exceed this length, further fields are left out.
pub const EVENT_BYTES_MAX: usize = 8 * 1024;

/// Writes the details of an event. Fields come first, free text last.
///
/// Readers interpret `rpc`, `dir` (`request` or `reply`), `key`, `request`, `epoch` and the versions of log entries,
/// and only display the other fields. Two names are reserved: `to` marks a send, and `from`, which the recorder writes
/// itself, marks a receipt.
pub struct Fields<'a> {
    out: &'a mut Vec<u8>,
}

impl<'a> Fields<'a> {
    /// Appends to `out`.
    #[must_use]
    pub fn new(out: &'a mut Vec<u8>) -> Self {
        Self { out }
    }

    /// Writes `name=value`. A value with spaces, quotes or anything but printable ASCII becomes a
    /// JSON string.
    pub fn field(&mut self, name: &str, value: impl Display) -> &mut Self {
        debug_assert!(name.bytes().all(|b| b.is_ascii_alphanumeric() || b == b'_'), "{name:?}");
        if self.out.len() > EVENT_BYTES_MAX {
            return self;
        }
        self.out.push(b' ');
        self.out.extend_from_slice(name.as_bytes());
        self.out.push(b'=');
        let start = self.out.len();
        self.write(&value);
        let plain = |b: &u8| b.is_ascii_graphic() && *b != b'"';
        let written = &self.out[start..];
        if written.is_empty() || !written.iter().all(plain) {
            let value = String::from_utf8_lossy(written).into_owned();
            self.out.truncate(start);
            quote(&value, self.out);
        }
        self
    }

    /// Writes `name=word`, faster than [`Fields::field`]: the word must need no quotes.
    pub fn word(&mut self, name: &str, word: &str) -> &mut Self {
        debug_assert!(word.bytes().all(|b| b.is_ascii_graphic() && b != b'"'), "{word:?}");
        if self.out.len() <= EVENT_BYTES_MAX {
            self.out.push(b' ');
            self.out.extend_from_slice(name.as_bytes());
            self.out.push(b'=');
            self.out.extend_from_slice(word.as_bytes());
        }
        self
    }

    /// Writes free text, always last. Line ends become spaces.
    pub fn words(&mut self, words: impl Display) -> &mut Self {
        if self.out.len() > EVENT_BYTES_MAX {
            return self;
        }
        self.out.push(b' ');
        let start = self.out.len();
        self.write(&words);
        let text = String::from_utf8_lossy(&self.out[start..]);
        // The first word must not look like a field.
        let is_field = text.trim_start().split(' ').next().is_some_and(|word| word.contains('='));
        if is_field || text.chars().any(ends_line) {
            let dash = if is_field { "- " } else { "" };
            let text = format!("{dash}{}", text.replace(ends_line, " "));
            self.out.truncate(start);
            self.out.extend_from_slice(text.as_bytes());
        }
        self
    }

    fn write(&mut self, value: &impl Display) {
        // An error means that the limit was reached. The part that fits has been written.
        let _ = write!(Limited { out: self.out, left: VALUE_BYTES_MAX }, "{value}");
    }
}

/// Returns whether `c` is a control character, or one of the two other Unicode line separators.
fn ends_line(c: char) -> bool {
    c.is_control() || matches!(c, '\u{2028}' | '\u{2029}')
}

/// Appends a JSON string without line ends.
fn quote(value: &str, out: &mut Vec<u8>) {
    out.push(b'"');
    for c in value.chars() {
        let mut utf8 = [0; 4];
        match c {
            '"' | '\\' => out.extend_from_slice(&[b'\\', c as u8]),
            '\n' => out.extend_from_slice(b"\\n"),
            c if ends_line(c) => {
                out.extend_from_slice(format!("\\u{:04x}", u32::from(c)).as_bytes());
            }
            c => out.extend_from_slice(c.encode_utf8(&mut utf8).as_bytes()),
        }
    }
    out.push(b'"');
}

struct Limited<'a> {
    out: &'a mut Vec<u8>,
    left: usize,
}

impl Write for Limited<'_> {
    fn write_str(&mut self, text: &str) -> fmt::Result {
        if let Some(left) = self.left.checked_sub(text.len()) {
            self.left = left;
            self.out.extend_from_slice(text.as_bytes());
            return Ok(());
        }
        let fits = (0..=self.left).rev().find(|&end| text.is_char_boundary(end)).unwrap_or(0);
        self.out.extend_from_slice(&text.as_bytes()[..fits]);
        self.out.extend_from_slice("…".as_bytes());
        self.left = 0;
        Err(fmt::Error)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn details(describe: impl FnOnce(&mut Fields<'_>)) -> String {
        let mut out = Vec::new();
        describe(&mut Fields::new(&mut out));
        String::from_utf8(out).unwrap()
    }

    #[test]
    fn values_are_quoted_if_necessary() {
        let text = details(|out| {
            out.field("plain", "c1f..9.12").field("empty", "").field("spaced", "a b");
            out.field("hard", "é\"\\\n\u{2028}").field("number", 7);
        });
        let hard = "\"é\\\"\\\\\\n\\u2028\"";
        assert_eq!(
            text,
            format!(" plain=c1f..9.12 empty=\"\" spaced=\"a b\" hard={hard} number=7")
        );
    }

    #[test]
    fn free_text_stays_on_one_line_and_never_looks_like_a_field() {
        assert_eq!(
            details(|out| {
                out.words("was\r\nlost");
            }),
            " was  lost"
        );
        assert_eq!(
            details(|out| {
                out.words("a=b c");
            }),
            " - a=b c"
        );
    }

    #[test]
    fn long_values_and_long_events_are_cut() {
        let text = details(|out| {
            out.field("key", "é".repeat(VALUE_BYTES_MAX));
        });
        assert!(text.ends_with("…\""), "{text}");
        assert!(text.len() < VALUE_BYTES_MAX + 20);
        let text = details(|out| {
            for _ in 0..100 {
                out.field("key", "k".repeat(VALUE_BYTES_MAX));
            }
        });
        assert!(text.len() < EVENT_BYTES_MAX + 2 * VALUE_BYTES_MAX);
    }
}
