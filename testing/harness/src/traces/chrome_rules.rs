//! Validates files against Chrome's trace event format, as chrome://tracing and Perfetto interpret it. Anything that
//! either tool would warn about fails the check.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::Value;

/// A process and its track.
type Track = (u64, u64);

/// Converts a timestamp to nanoseconds. The file has microseconds with three decimals.
fn ns(value: &Value) -> i64 {
    let us = value.as_f64().expect("a time is a number");
    (us * 1000.0).round() as i64
}

fn text<'a>(event: &'a Value, field: &str) -> &'a str {
    event[field].as_str().unwrap_or_else(|| panic!("{field} is a text in {event}"))
}

#[derive(Default)]
struct Seen<'a> {
    named: BTreeSet<u64>,
    names: BTreeSet<&'a str>,
    tracks: BTreeSet<Track>,
    used: BTreeSet<Track>,
    slices: BTreeMap<Track, Vec<(i64, i64)>>,
    starts: BTreeMap<(u64, &'a str, &'a str), (i64, Track)>,
    ends: BTreeSet<(u64, &'a str, &'a str)>,
    open: BTreeMap<(u64, &'a str, &'a str), (i64, &'a str)>,
    ids: BTreeSet<&'a str>,
    spans: usize,
}

/// Checks a whole file. Returns how many slices (not counting the overview), arrows and spans it has.
pub fn check(file: &str) -> (usize, usize, usize) {
    let file: Value = serde_json::from_str(file).expect("it is JSON");
    let events = file["traceEvents"].as_array().expect("an object with a list of events");
    let mut seen = Seen::default();
    for event in events {
        seen.check_event(event);
    }
    for (process, track) in &seen.used {
        assert!(seen.named.contains(process), "process {process} has a name");
        assert!(seen.tracks.contains(&(*process, *track)), "track {track} has a name");
    }
    assert_eq!(seen.ends.len(), seen.starts.len(), "every arrow ends");
    assert!(seen.open.is_empty(), "every span ends: {:?}", seen.open);
    for slices in seen.slices.values_mut() {
        slices.sort_unstable();
        // The slices in this file do not overlap.
        assert!(slices.is_sorted_by(|a, b| a.1 <= b.0), "no slice runs into the next");
    }
    let slices = events.iter().filter(|event| event["ph"] == "X" && event["cat"] != "overview");
    (slices.count(), seen.ends.len(), seen.spans)
}

impl<'a> Seen<'a> {
    fn check_event(&mut self, event: &'a Value) {
        let track = (event["pid"].as_u64().unwrap(), event["tid"].as_u64().unwrap());
        let phase = text(event, "ph");
        if phase != "M" {
            self.used.insert(track);
        }
        let at = ns(&event["ts"]);
        assert!(at >= 0, "a time below zero: {event}");
        match phase {
            "M" => self.metadata(event, track),
            "X" => {
                text(event, "name");
                let length = ns(&event["dur"]);
                assert!(length > 0, "an arrow binds to no empty slice: {event}");
                self.slices.entry(track).or_default().push((at, at + length));
            }
            "s" | "f" => self.arrow(event, phase, at, track),
            "b" | "e" => self.async_event(event, phase, at, track.0),
            other => panic!("a merged trace has no events of phase {other}"),
        }
    }

    fn metadata(&mut self, event: &'a Value, track: Track) {
        match text(event, "name") {
            "process_name" => {
                assert!(self.named.insert(track.0), "named once: {event}");
                assert!(self.names.insert(text(&event["args"], "name")), "its own name: {event}");
            }
            "thread_name" => {
                text(&event["args"], "name");
                self.tracks.insert(track);
            }
            "process_sort_index" | "thread_sort_index" => {
                assert!(event["args"]["sort_index"].is_u64());
            }
            other => panic!("viewers warn of the metadata {other}"),
        }
    }

    /// An arrow starts in a slice and ends in a later one, and both ends have the same name.
    fn arrow(&mut self, event: &'a Value, phase: &str, at: i64, track: Track) {
        let key = (event["id"].as_u64().unwrap(), text(event, "cat"), text(event, "name"));
        let last = self.slices.get(&track).and_then(|slices| slices.last());
        let (from, to) = last.expect("the slice comes before its arrow");
        assert!((from..to).contains(&&at), "an arrow is bound to a slice: {event}");
        if phase == "s" {
            assert!(self.starts.insert(key, (at, track)).is_none(), "starts once: {event}");
        } else {
            assert_eq!(text(event, "bp"), "e");
            let (start, _) = self.starts[&key];
            assert!(start < at, "an arrow starts before it ends: {event}");
            assert!(self.ends.insert(key), "ends once: {event}");
        }
    }

    /// Both ends of a span have the same id, category and name, and no other span has the id.
    fn async_event(&mut self, event: &'a Value, phase: &str, at: i64, process: u64) {
        let id = text(&event["id2"], "local");
        let key = (process, text(event, "cat"), id);
        if phase == "b" {
            self.spans += 1;
            assert!(self.ids.insert(id), "no other span has its id: {event}");
            self.open.insert(key, (at, text(event, "name")));
        } else {
            let (start, name) = self.open.remove(&key).expect("begun");
            assert!(start <= at && name == text(event, "name"), "{event}");
        }
    }
}
