//! Checks keys and values against the limits and patterns in the settings.

use regex::bytes::{Regex, RegexBuilder};

use super::Settings;
use crate::record::{Key, Value};

/// The memory limit for one compiled pattern. A larger one is refused when it is set.
const PATTERN_MEMORY_BYTES_MAX: usize = 4 << 20;

/// The compiled checks for keys and values. Keys are never empty, whatever the pattern.
#[derive(Clone, Debug)]
pub struct Patterns {
    key: Rule,
    value: Rule,
}

impl Patterns {
    /// Compiles the patterns in `settings`.
    ///
    /// # Errors
    /// Fails if a pattern is not a valid regular expression, or is too large.
    pub fn compile(settings: &Settings) -> Result<Self, String> {
        Ok(Self {
            key: Rule::compile("key", &settings.key_pattern, settings.key_bytes_max)?,
            value: Rule::compile("value", &settings.value_pattern, settings.value_bytes_max)?,
        })
    }

    /// Checks a key's size and pattern.
    ///
    /// # Errors
    /// Returns a message that gives the size limit, or the pattern and the position of the mismatch.
    pub fn check_key(&self, key: &Key) -> Result<(), String> {
        self.check_key_size(key)?;
        self.key.check(key.as_bytes())
    }

    /// Checks a key's size, but not its pattern.
    ///
    /// # Errors
    /// Fails if the key is empty or too long, with a message that gives the limit.
    pub fn check_key_size(&self, key: &Key) -> Result<(), String> {
        if key.is_empty() {
            return Err("it is empty; a key must have at least one byte".to_owned());
        }
        self.key.check_size(key.as_bytes())
    }

    /// Checks a value's size and pattern.
    ///
    /// # Errors
    /// Returns a message that gives the size limit, or the pattern and the position of the mismatch.
    pub fn check_value(&self, value: &Value) -> Result<(), String> {
        self.value.check(value.as_bytes())
    }

    /// Whether a value is longer than `value_bytes_max`.
    #[must_use]
    pub fn is_too_large(&self, value: &Value) -> bool {
        self.value.check_size(value.as_bytes()).is_err()
    }
}

/// The check for keys, or for values.
#[derive(Clone, Debug)]
struct Rule {
    /// `key` or `value`. The names of the corresponding settings start with this word.
    what: &'static str,
    pattern: String,
    bytes_max: u64,
    /// Matches only the whole text.
    whole: Regex,
    /// Matches a prefix of the text, to find the position of a mismatch. For patterns such as `a|ab`, the match is not
    /// always the longest prefix, so the reported position can be too early.
    prefix: Regex,
}

impl Rule {
    fn compile(what: &'static str, pattern: &str, bytes_max: u64) -> Result<Self, String> {
        let build = |text: &str| {
            let built = RegexBuilder::new(text).size_limit(PATTERN_MEMORY_BYTES_MAX).build();
            built.map_err(|error| {
                let error = error.to_string();
                let why = error.lines().last().unwrap_or_default().trim_start_matches("error: ");
                format!(
                    "{what}_pattern cannot be '{pattern}': it is not a valid regular expression \
                     ({why})"
                )
            })
        };
        // Compile the pattern alone first: `a)(b` is invalid, but would become valid inside our parentheses.
        build(pattern)?;
        let whole = build(&format!(r"\A(?:{pattern})\z"))?;
        let prefix = build(&format!(r"\A(?:{pattern})"))?;
        Ok(Self { what, pattern: pattern.to_owned(), bytes_max, whole, prefix })
    }

    fn check_size(&self, bytes: &[u8]) -> Result<(), String> {
        let Self { what, bytes_max, .. } = self;
        if bytes.len() as u64 > *bytes_max {
            return Err(format!("it has {} bytes; {what}_bytes_max is {bytes_max}", bytes.len()));
        }
        Ok(())
    }

    fn check(&self, bytes: &[u8]) -> Result<(), String> {
        self.check_size(bytes)?;
        if self.pattern.is_empty() || self.whole.is_match(bytes) {
            return Ok(());
        }
        let place = match self.prefix.find(bytes).map(|part| part.end()) {
            Some(end) if end > 0 && end < bytes.len() => {
                format!("byte {end} ({}) does not match", character_at(bytes, end))
            }
            _ if bytes.is_empty() => "it is empty".to_owned(),
            _ => format!("byte 0 ({}) or a later byte does not match", character_at(bytes, 0)),
        };
        Err(format!(
            "{place}; all of it must match the setting {}_pattern, which is {}",
            self.what, self.pattern
        ))
    }
}

/// Returns the character at byte `at`, for messages. An invalid byte is shown in hexadecimal.
fn character_at(bytes: &[u8], at: usize) -> String {
    const CHARACTER_BYTES_MAX: usize = 4;
    let end = bytes.len().min(at + CHARACTER_BYTES_MAX);
    let text = match std::str::from_utf8(&bytes[at..end]) {
        Ok(text) => text,
        Err(error) => std::str::from_utf8(&bytes[at..at + error.valid_up_to()]).unwrap_or_default(),
    };
    match text.chars().next() {
        Some(character) => format!("{character:?}"),
        None => format!("0x{:02x}", bytes[at]),
    }
}
