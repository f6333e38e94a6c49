//! Computes the causal order that the trace page should show for a document, by naively following every edge.

use std::collections::BTreeMap;

use serde_json::{Map, Value};

/// The edges between the events of a document.
pub struct Expected {
    process: Vec<usize>,
    names: Vec<String>,
    before: Vec<Vec<usize>>,
    after: Vec<Vec<usize>>,
    from: Vec<Option<usize>>,
}

/// The causal past and future of one event.
pub struct Cone {
    event: usize,
    past: Vec<bool>,
    future: Vec<bool>,
}

impl Expected {
    pub fn new(document: &Value) -> Self {
        let column = |name: &str| -> Vec<i64> {
            let list = document["events"][name].as_array().unwrap();
            list.iter().map(|value| value.as_i64().unwrap()).collect()
        };
        let process: Vec<usize> = column("process").iter().map(|&p| p as usize).collect();
        let from: Vec<Option<usize>> =
            column("from").iter().map(|&f| usize::try_from(f).ok()).collect();
        let mut before = vec![Vec::new(); process.len()];
        let mut after = vec![Vec::new(); process.len()];
        let mut last = BTreeMap::new();
        for (event, &p) in process.iter().enumerate() {
            for earlier in last.insert(p, event).into_iter().chain(from[event]) {
                before[event].push(earlier);
                after[earlier].push(event);
            }
        }
        let names = document["processes"].as_array().unwrap();
        let names = names.iter().map(|p| p["name"].as_str().unwrap().to_owned()).collect();
        Self { process, names, before, after, from }
    }

    /// Returns the send event that matches a receive event.
    pub fn from(&self, event: usize) -> Option<usize> {
        self.from[event]
    }

    pub fn cone(&self, event: usize) -> Cone {
        Cone { event, past: reached(&self.before, event), future: reached(&self.after, event) }
    }

    /// Returns the event's vector clock: the number of events of each process in its causal past, including itself.
    pub fn clock(&self, cone: &Cone) -> Value {
        let mut clock = Map::new();
        for (event, process) in self.process.iter().enumerate() {
            if cone.past[event] || event == cone.event {
                let count = clock.entry(self.names[*process].clone()).or_insert(0.into());
                *count = (count.as_u64().unwrap() + 1).into();
            }
        }
        clock.into()
    }
}

impl Cone {
    pub fn past(&self) -> usize {
        self.past.iter().filter(|&&is| is).count()
    }

    pub fn future(&self) -> usize {
        self.future.iter().filter(|&&is| is).count()
    }

    pub fn concurrent(&self) -> usize {
        self.past.len() - 1 - self.past() - self.future()
    }

    pub fn shade(&self, event: usize) -> &'static str {
        match (self.past[event], self.future[event]) {
            _ if event == self.event => "self",
            (true, _) => "past",
            (_, true) => "future",
            _ => "concurrent",
        }
    }
}

fn reached(edges: &[Vec<usize>], start: usize) -> Vec<bool> {
    let mut found = vec![false; edges.len()];
    let mut left = vec![start];
    while let Some(event) = left.pop() {
        for &next in &edges[event] {
            if !std::mem::replace(&mut found[next], true) {
                left.push(next);
            }
        }
    }
    found
}

/// Returns a column of strings, one for each event. A missing value becomes an empty string.
pub fn strings_of(document: &Value, column: &str) -> Vec<String> {
    let strings = document["strings"].as_array().unwrap();
    let of = |index: &Value| {
        let index = usize::try_from(index.as_i64().unwrap()).ok()?;
        strings[index].as_str().map(str::to_owned)
    };
    let list = document["events"][column].as_array().unwrap();
    list.iter().map(|index| of(index).unwrap_or_default()).collect()
}
