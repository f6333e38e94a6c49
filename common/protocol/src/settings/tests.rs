//! Tests of the validation of settings, keys and values, including the error messages.

use super::*;
use crate::record::{Key, Value};

/// Sets `name` to `value` in the default settings, and returns the printed value or the error.
fn set(name: &str, value: &str) -> Result<String, String> {
    let mut settings = Settings::default();
    settings.set(name, value)?;
    Ok(settings.get(name).unwrap())
}

#[test]
fn valid_values_and_how_they_print() {
    let table = [
        ("heartbeat", "50ms", "50ms"),
        ("heartbeat", " 150 ms ", "150ms"),
        ("suspect_after", "1s", "1s"),
        ("suspect_after", "750ms", "750ms"),
        ("stop_grace", "2m", "2m"),
        ("stop_grace", "0ms", "0ms"),
        ("stop_grace", "60s", "1m"),
        ("history_keep", "24h", "1d"),
        ("reconnect_attempts", "3", "3"),
        ("key_pattern", "", ""),
        ("key_pattern", "[a-z]+", "[a-z]+"),
        ("value_pattern", "a|b", "a|b"),
        ("key_bytes_max", "100B", "100B"),
        ("value_bytes_max", "15MiB", "15MiB"),
        ("value_bytes_max", "1024B", "1KiB"),
        ("state_bytes_max", "0B", "0B"),
        ("log_bytes_max", "2GiB", "2GiB"),
    ];
    for (name, value, printed) in table {
        assert_eq!(set(name, value).as_deref(), Ok(printed), "{name} = {value}");
    }
}

#[test]
fn invalid_values_and_their_errors() {
    let table = [
        ("heartbeats", "1s", "unknown setting 'heartbeats'; the settings are heartbeat, "),
        ("heartbeat", "100", "heartbeat cannot be '100': use a duration from 10ms to 10s, with a"),
        ("heartbeat", "+5ms", "heartbeat cannot be '+5ms': use a duration"),
        ("heartbeat", "-5ms", "heartbeat cannot be '-5ms': use a duration"),
        ("heartbeat", "", "heartbeat cannot be '': use a duration"),
        ("heartbeat", "99999999999999999999s", "heartbeat cannot be '99999999999999999999s'"),
        ("heartbeat", "18446744073709551615h", "heartbeat cannot be '18446744073709551615h'"),
        ("heartbeat", "1ms", "heartbeat cannot be '1ms': use a duration from 10ms"),
        ("heartbeat", "11s", "heartbeat cannot be '11s': use a duration from 10ms to 10s"),
        ("heartbeat", "200ms", "heartbeat cannot be 200ms: suspect_after (500ms) must be at"),
        ("suspect_after", "299ms", "suspect_after cannot be 299ms: suspect_after (299ms)"),
        ("suspect_after", "10s", "suspect_after cannot be 10s: activation_timeout must be at"),
        ("voting_window", "150ms", "voting_window cannot be 150ms: voting_window must be at"),
        ("activation_timeout", "400ms", "activation_timeout cannot be 400ms: activation_timeout"),
        ("resign_after", "900ms", "resign_after cannot be 900ms: resign_after must be at least"),
        ("reconnect_attempts", "0", "reconnect_attempts cannot be '0': use a whole number from"),
        ("key_pattern", "(", "key_pattern cannot be '(': it is not a valid regular"),
        ("key_pattern", "a)(b", "key_pattern cannot be 'a)(b': it is not a valid regular"),
        ("key_pattern", r"(\w{99}){99}{99}", r"key_pattern cannot be '(\w{99}){99}{99}': it is no"),
        ("key_bytes_max", "0B", "key_bytes_max cannot be '0B': use a size from 1B to"),
        ("key_bytes_max", "1MiB", "key_bytes_max cannot be '1MiB': use a size from 1B to"),
        ("value_bytes_max", "16MiB", "value_bytes_max cannot be '16MiB': use a size from 1B"),
        ("value_bytes_max", "5GiB", "value_bytes_max cannot be '5GiB': use a size from 1B"),
        ("log_tail_bytes", "3GiB", "log_tail_bytes cannot be 3GiB: log_bytes_max must be at"),
        ("log_bytes_max", "100MiB", "log_bytes_max cannot be 100MiB: log_bytes_max must be at"),
    ];
    for (name, value, start) in table {
        let error = set(name, value).unwrap_err();
        assert!(error.starts_with(start), "{name} = {value}: {error}");
    }
    let long = "a".repeat(2_000);
    assert!(set("key_pattern", &long).unwrap_err().ends_with("of at most 1024 bytes"));
}

#[test]
fn a_change_raises_the_version_and_an_error_or_a_repetition_does_not() {
    let mut settings = Settings::default();
    let before = settings.clone();
    settings.set("heartbeat", "1h").unwrap_err();
    settings.set("heartbeat", "100ms").unwrap();
    assert_eq!(settings, before);
    settings.set("heartbeat", "90ms").unwrap();
    assert_eq!(settings.version, before.version + 1);
}

#[test]
fn defaults_pass_their_own_checks_and_print_as_they_are_typed() {
    for preset in [Settings::default(), Settings::alphanumeric()] {
        for (name, value) in preset.iter() {
            let mut copy = preset.clone();
            copy.set(name, &value).unwrap();
            assert_eq!(copy, preset, "{name} = {value}");
        }
        preset.check(&ROWS[0]).unwrap();
    }
}

#[test]
fn any_bytes_by_default_and_a_pattern_for_printable_keys() {
    let any = Patterns::compile(&Settings::default()).unwrap();
    assert_eq!(any.check_key(&Key::from(b"\x00\xff\n".to_vec())), Ok(()));
    let mut printable = Settings::default();
    printable.set("key_pattern", r"\P{C}+").unwrap();
    let patterns = Patterns::compile(&printable).unwrap();
    for good in ["a", "a key with spaces", "Ключ/键", "a-b_c.d:e", "\u{e9}"] {
        assert_eq!(patterns.check_key(&Key::from(good)), Ok(()), "{good}");
    }
    let long = "k".repeat(8193);
    let table: [(&[u8], &str); 7] = [
        (b"", "it is empty; a key must have at least one byte"),
        (
            b"a\nb",
            r"byte 1 ('\n') does not match; all of it must match the setting key_pattern, which is \P{C}+",
        ),
        (
            b"\x00",
            r"byte 0 ('\0') or a later byte does not match; all of it must match the setting key_pattern",
        ),
        ("é\u{7f}".as_bytes(), r"byte 2 ('\u{7f}') does not match;"),
        (b"ab\xff", "byte 2 (0xff) does not match;"),
        (b"ab\n", r"byte 2 ('\n') does not match;"),
        (long.as_bytes(), "it has 8193 bytes; key_bytes_max is 8192"),
    ];
    for (bad, start) in table {
        let error = patterns.check_key(&Key::from(bad.to_vec())).unwrap_err();
        assert!(error.starts_with(start), "{}: {error}", bad.escape_ascii());
    }
    assert_eq!(patterns.check_value(&Value::from(vec![0, 255, 10])), Ok(()));
    assert_eq!(patterns.check_value(&Value::from("")), Ok(()));
    let error = patterns.check_value(&Value::from(vec![0; (3 << 19) + 1])).unwrap_err();
    assert_eq!(error, "it has 1572865 bytes; value_bytes_max is 1572864");
}

#[test]
fn alphanumeric_keys_and_values() {
    let patterns = Patterns::compile(&Settings::alphanumeric()).unwrap();
    assert_eq!(patterns.check_key(&Key::from("Abc09")), Ok(()));
    assert_eq!(patterns.check_value(&Value::from("Abc09")), Ok(()));
    for bad in ["a b", "a-", "é", "a\n"] {
        patterns.check_key(&Key::from(bad)).unwrap_err();
        patterns.check_value(&Value::from(bad)).unwrap_err();
    }
    let error = patterns.check_value(&Value::from("")).unwrap_err();
    assert_eq!(
        error,
        "it is empty; all of it must match the setting value_pattern, which is [A-Za-z0-9]+"
    );
}

#[test]
fn a_pattern_always_matches_the_whole_text() {
    let mut settings = Settings::default();
    for (pattern, good, bad) in [
        ("a|b", "b", "ab"),
        ("(?m)^a$", "a", "a\na"),
        ("(?i)abc", "aBC", "abcd"),
        ("a|ab", "ab", "abb"),
    ] {
        settings.set("key_pattern", pattern).unwrap();
        let patterns = Patterns::compile(&settings).unwrap();
        assert_eq!(patterns.check_key(&Key::from(good)), Ok(()), "{pattern}");
        patterns.check_key(&Key::from(bad)).unwrap_err();
    }
    settings.set("key_pattern", "").unwrap();
    let patterns = Patterns::compile(&settings).unwrap();
    assert_eq!(patterns.check_key(&Key::from(vec![0, 255])), Ok(()));
    patterns.check_key(&Key::from("")).unwrap_err();
}

#[test]
fn the_page_of_settings_is_current() {
    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/reference/settings.md");
    let page = std::fs::read_to_string(path).unwrap();
    let (head, old) = page.split_at(page.find("| setting |").expect("the page has the table"));
    if std::env::var_os("UPDATE_GOLDENFILES").is_some() {
        std::fs::write(path, format!("{head}{}", docs_table())).unwrap();
    } else {
        assert_eq!(old, docs_table(), "run this test with UPDATE_GOLDENFILES=1");
    }
}
