//! Tests the trace page in a real browser.
//!
//! The tests need Chromium, or the browser in `QUORATE_BROWSER_PATH`. The screenshots are saved in `target/tmp/view/`.

#![allow(clippy::unwrap_used, reason = "test helpers may panic, like tests")]

mod cluster;

use quorate_harness::traces::expected::{Expected, strings_of};
use quorate_harness::traces::stage::Stage;
use serde_json::json;

use cluster::ClusterShape;

const SMALL: ClusterShape = ClusterShape { nodes: 3, clients: 2, events: 3000, think_us: 15_000 };

#[test]
fn a_selected_event_shades_its_past_and_future() {
    let mut stage = Stage::start();
    let document = cluster::document(&SMALL);
    let expected = Expected::new(&document);
    stage.show(&document.to_string(), "");
    for event in [0, 7, 400, 1234, 1600, 2222, 2999] {
        let cone = expected.cone(event);
        stage.run(&format!("quorate.select({event})"));
        let state = stage.state();
        let counts =
            ["past", "future", "concurrent"].map(|name| state[name].as_u64().unwrap() as usize);
        assert_eq!(counts, [cone.past(), cone.future(), cone.concurrent()], "of {event}");
        let panel = stage.run("({ ...document.getElementById('panel').dataset })");
        assert_eq!(panel["event"], event.to_string());
        assert_eq!(panel["past"], cone.past().to_string());
        let shades =
            stage.run("Array.from({ length: quorate.state().events }, (_, i) => quorate.shade(i))");
        for (other, shade) in shades.as_array().unwrap().iter().enumerate() {
            assert_eq!(shade, cone.shade(other), "{other}, seen from {event}");
        }
        let clock = stage.run(
            "Object.fromEntries([...document.querySelectorAll('#clock > div')].map(
               (row) => [row.dataset.process, Number(row.lastChild.textContent.replace(/,/g, ''))]))",
        );
        assert_eq!(clock, expected.clock(&cone), "of {event}");
    }
}

#[test]
fn the_pointer_selects_and_the_panel_follows_messages() {
    let mut stage = Stage::start();
    let document = cluster::document(&SMALL);
    let expected = Expected::new(&document);
    stage.show(&document.to_string(), "");
    // Pick a receive, and zoom in on it.
    let event = (600..).find(|&event| expected.from(event).is_some()).unwrap();
    let sent = expected.from(event).unwrap();
    let at = document["events"]["at"][event].as_f64().unwrap();
    stage.run(&format!("quorate.window({}, {})", at - 3000.0, at + 3000.0));
    let place = stage.run(&format!("quorate.where({event})"));
    let (x, y) = (place["x"].as_f64().unwrap(), place["y"].as_f64().unwrap());
    stage.browser.mouse("mouseMoved", x, y, &json!({}));
    stage.until(&format!("quorate.state().hovered === {event}"));
    assert_eq!(stage.state()["past"], expected.cone(event).past(), "hovering shades");
    assert_eq!(stage.run("document.getElementById('tip').hidden"), false);
    stage.browser.click(x, y);
    stage.until(&format!("quorate.state().selected === {event}"));

    stage.run("document.querySelector('#came [data-goto]').click()");
    assert_eq!(stage.state()["selected"], sent);
    stage.run("document.querySelector('#led [data-goto]').click()");
    assert_eq!(stage.state()["selected"], event);

    // The wheel zooms around the pointer, and dragging pans.
    stage.run(&format!("quorate.window({}, {})", at - 3000.0, at + 3000.0));
    let wheel = json!({ "deltaX": 0, "deltaY": -400 });
    stage.browser.mouse("mouseWheel", x, y, &wheel);
    stage.until("quorate.state().window[1] - quorate.state().window[0] < 3500");
    let stays = stage.run(&format!("quorate.where({event}).x"));
    assert!((stays.as_f64().unwrap() - x).abs() < 1.0, "{stays} is where {x} was");
    let held = json!({ "button": "left", "buttons": 1, "clickCount": 1 });
    stage.browser.mouse("mousePressed", x, y + 60.0, &held);
    stage.browser.mouse("mouseMoved", x + 100.0, y + 60.0, &held);
    stage.browser.mouse("mouseReleased", x + 100.0, y + 60.0, &held);
    stage.until(&format!("Math.abs(quorate.where({event}).x - {x} - 100) < 1"));
    assert_eq!(stage.state()["selected"], event, "a drag selects nothing");
}

#[test]
fn a_message_whose_other_end_is_missing_is_still_a_message() {
    let mut stage = Stage::start();
    let mut document = cluster::document(&SMALL);
    let expected = Expected::new(&document);
    let receipt = (600..).find(|&event| expected.from(event).is_some()).unwrap();
    let send = expected.from(receipt).unwrap();
    document["events"]["from"][receipt] = (-1).into();
    stage.show(&document.to_string(), "");
    for (event, kind, note) in [
        (send, " send", "The receive event of this message is not in the trace."),
        (receipt, " receive", "The send event of this message is not in the trace."),
    ] {
        stage.run(&format!("quorate.select({event})"));
        let title = stage.run("document.querySelector('#event h2').textContent");
        assert!(title.as_str().unwrap().ends_with(kind), "{title}");
        let panel = stage.run("document.getElementById('event').textContent");
        assert!(panel.as_str().unwrap().contains(note), "{panel}");
    }
}

#[test]
fn filters_find_the_matching_events() {
    let mut stage = Stage::start();
    let document = cluster::document(&SMALL);
    stage.show(&document.to_string(), "");
    let texts = strings_of(&document, "text");
    let keys = strings_of(&document, "key");
    let requests = strings_of(&document, "request");
    let event = (1200..).find(|&event| !requests[event].is_empty()).unwrap();
    let request = requests[event].as_str();
    let total = |matches: &dyn Fn(usize) -> bool| (0..SMALL.events).filter(|&i| matches(i)).count();
    let table: [(&str, usize); 7] = [
        ("key:user/3", total(&|i| keys[i] == "user/3")),
        ("key:user/*", total(&|i| keys[i].starts_with("user/"))),
        ("key:user", 0),
        (&format!("request:{}", request), total(&|i| requests[i] == request)),
        ("key:user/3 append", total(&|i| keys[i] == "user/3" && texts[i].contains("append"))),
        ("-HEARTBEAT", total(&|i| !texts[i].contains("heartbeat"))),
        (
            "\"dir=reply epoch\" -key:*",
            total(&|i| texts[i].contains("dir=reply epoch") && keys[i].is_empty()),
        ),
    ];
    for (query, wanted) in table {
        stage.run(&format!("quorate.filter({})", json!(query)));
        let state = stage.state();
        assert_eq!(state["matched"], wanted, "{query}");
        assert_eq!(state["shown"], SMALL.events, "{query}: a search hides nothing");
    }

    // Search for one request: all of its spans are listed.
    stage.run(&format!("quorate.filter('request:{}')", request));
    let spans = document["spans"]["request"].as_array().unwrap();
    let index = &document["events"]["request"][event];
    let own = spans.iter().filter(|request| *request == index).count();
    stage.until(&format!("document.querySelectorAll('#gantt > li').length === {own}"));

    // Hide heartbeats through the menu, then hide a host.
    stage.run("quorate.reset()");
    stage.run("document.querySelector('[data-facet=calls]').open = true");
    stage.until("document.querySelector('input[data-name=\"node.heartbeat\"]')");
    stage.run("document.querySelector('input[data-name=\"node.heartbeat\"]').click()");
    let rest = total(&|i| !texts[i].contains("heartbeat"));
    stage.until(&format!("quorate.state().shown === {rest}"));
    stage.run("quorate.reset()");
    stage.run("quorate.hide('hosts', 'node-2')");
    let state = stage.state();
    assert_eq!(state["lanes"], 5, "a hidden host has no line");
    assert!(state["shown"].as_u64().unwrap() < SMALL.events as u64);
}

#[test]
fn every_key_works() {
    let mut stage = Stage::start();
    stage.show(&cluster::document(&SMALL).to_string(), "#select=1000&filter=key:user/3");
    let start = stage.state();
    assert_eq!((&start["selected"], &start["query"]), (&json!(1000), &json!("key:user/3")));
    stage.run("document.getElementById('plot').focus()");
    stage.browser.key("n");
    let next = stage.state()["selected"].as_u64().unwrap();
    assert!(next > 1000);
    stage.browser.key("p");
    let back = stage.state()["selected"].as_u64().unwrap();
    assert!(back <= 1000, "{back} is the match before {next}");
    for (key, then) in [
        ("+", "s.window[1] - s.window[0] < before.window[1] - before.window[0]"),
        ("Home", "s.window[0] < 0"),
        ("End", "s.window[1] > before.window[1]"),
        ("0", "s.window[1] - s.window[0] > before.window[1] - before.window[0]"),
        ("ArrowUp", "s.selected !== before.selected"),
        ("i", "s.lanes === before.lanes + 1"),
        ("t", "s.theme !== before.theme"),
        ("?", "document.getElementById('keys').open"),
        ("Escape", "!document.getElementById('keys').open && s.selected >= 0"),
        ("Escape", "s.selected === -1 && s.query"),
        ("Escape", "s.query === '' && s.matched === s.events"),
        ("Enter", "s.selected >= 0"),
        ("/", "document.activeElement.id === 'query'"),
    ] {
        stage.run("window.before = quorate.state()");
        stage.browser.key(key);
        stage.until(&format!("((s) => {then})(quorate.state())"));
    }
}

#[test]
fn damaged_documents_are_shown_as_far_as_possible() {
    let mut stage = Stage::start();
    let notice = "document.getElementById('notice').hidden ? '' : document.getElementById('notice').textContent";
    stage.show("{}", "");
    assert!(stage.run(notice).as_str().unwrap().contains("empty"));
    stage.show("{\"events\": {\"process\": [0", "");
    assert!(stage.run(notice).as_str().unwrap().contains("cannot be read"));

    let one = cluster::document(&ClusterShape { events: 1, ..SMALL });
    assert_eq!(stage.show(&one.to_string(), "#select=0")["events"], 1);
    let state = stage.state();
    assert_eq!((&state["past"], &state["concurrent"]), (&json!(0), &json!(0)));

    // Test a malformed trace with missing send events, a message that arrives before it was sent, a causal cycle, and
    // hostile text.
    let mut odd = cluster::document(&ClusterShape { events: 100, ..SMALL });
    let hostile = "</script><img src=x onerror=alert(1)> \u{2028} key=\"a b\"";
    let text = odd["events"]["text"][50].as_u64().unwrap() as usize;
    odd["strings"][text] = hostile.into();
    odd["processes"][0]["host"] = hostile.into();
    for (event, from) in [(10, 5000), (11, 11), (20, 90), (90, 20)] {
        odd["events"]["from"][event] = from.into();
    }
    stage.show(&odd.to_string(), "");
    for event in 0..100 {
        stage.run(&format!("quorate.select({event})"));
        let state = stage.state();
        let counts = ["past", "future", "concurrent"].map(|name| state[name].as_u64().unwrap());
        assert_eq!(counts.iter().sum::<u64>(), 99, "every event is on one side of {event}");
    }
    assert_eq!(stage.run("document.querySelectorAll('img').length"), 0);
    let findings = stage.run("document.getElementById('findings').textContent");
    assert!(findings.as_str().unwrap().contains("2 receive events refer to a send"), "{findings}");
    assert_eq!(stage.run("performance.getEntriesByType('resource').length"), 0, "no network");
}

/// Takes the pictures for the docs, and some more in other sizes and themes.
#[test]
fn pictures() {
    let mut stage = Stage::start();
    let document = cluster::document(&ClusterShape { events: 6000, ..SMALL }).to_string();
    for theme in ["light", "dark"] {
        stage.show(&document, &format!("#theme={theme}"));
        stage.picture(&format!("whole-{theme}"));
        stage.run("quorate.select(1510); quorate.window(655800, 659800)");
        stage.until("document.querySelectorAll('#gantt > li').length === 7");
        stage.picture(&format!("selected-{theme}"));
        stage.run("quorate.clear(); quorate.window(900000, 2200000); quorate.filter('-heartbeat')");
        stage.picture(&format!("failure-{theme}"));
    }
    stage.browser.size(390, 800, true);
    stage.show(&document, "#select=1510&theme=light&t=650000,665000");
    stage.picture("phone");
    stage.browser.size(1440, 900, false);
    let many = ClusterShape { nodes: 20, clients: 38, events: 20_000, think_us: 15_000 };
    stage.show(&cluster::document(&many).to_string(), "#theme=dark&select=9000");
    stage.picture("many");
}

/// Not part of `.ci/run`, because the results depend on the machine. Run it with `cargo test -p quorate-trace-viewer
/// --test view -- --ignored --nocapture`.
#[test]
#[ignore = "takes minutes, and prints figures instead of judging them"]
fn a_million_events_without_stutter() {
    let mut stage = Stage::start();
    for (nodes, clients) in [(3, 2), (20, 38)] {
        let shape = ClusterShape { nodes, clients, events: 1_000_000, think_us: 2_000 };
        let document = cluster::document(&shape).to_string();
        let began = std::time::Instant::now();
        stage.show(&document, "");
        println!(
            "{} processes, {} MB: open in {:?}",
            nodes + clients + 2,
            document.len() >> 20,
            began.elapsed()
        );
        for (name, action) in [
            ("zoom in and out", "zoomed(k)"),
            ("pan at full zoom out", "panned(0.6, k)"),
            ("pan at a hundredth", "panned(0.01, k)"),
            ("pan at a thousandth", "panned(0.001, k)"),
            ("hover, all in view", "(quorate.fit(), quorate.hover(Math.floor(k * 999999)))"),
            ("select, all in view", "(quorate.fit(), quorate.select(Math.floor(k * 999999)))"),
        ] {
            stage.run("quorate.hover(-1), quorate.clear(), quorate.fit()");
            println!("  {name}: {}", stage.run(&MEASURE.replace("ACTION", action)));
        }
        for query in ["key:user/3", "append", "-heartbeat"] {
            let timed = format!(
                "(async () => {{ const t = performance.now(); await quorate.filter('{query}');
                  quorate.draw(); return Math.round(performance.now() - t) }})()"
            );
            println!("  filter {query}: {} ms", stage.run(&timed));
        }
        stage.run("quorate.reset()");
        stage.picture(&format!("million-{nodes}"));
        let memory = stage.run("Math.round(performance.memory.usedJSHeapSize / 1e6)");
        println!("  memory of the page: {memory} MB");
    }
}

/// Runs an action for 60 frames. Returns the milliseconds between frames, and the milliseconds spent drawing.
const MEASURE: &str = "new Promise((resolve) => {
  const whole = (quorate.fit(), quorate.state().window);
  const length = whole[1] - whole[0];
  const middle = whole[0] + length * 0.4;
  const zoomed = (k) => { const half = length / 2 * 10 ** (-4.5 * Math.sin(Math.PI * k)); quorate.window(middle - half, middle + half); };
  const panned = (part, k) => { const from = whole[0] + length * (1 - part) * k; quorate.window(from, from + length * part); };
  const frames = [], draws = [];
  let n = -5, last = 0;
  const step = (now) => {
    if (n > 0) { frames.push(now - last); draws.push(quorate.state().drawMillis); }
    last = now;
    if (n++ === 60) {
      const sum = (list) => { list.sort((a, b) => a - b); return { median: Math.round(list[30] * 10) / 10, worst: Math.round(list.at(-1) * 10) / 10 }; };
      return resolve(JSON.stringify({ frame: sum(frames), draw: sum(draws) }));
    }
    const k = Math.max(0, n) / 61;
    ACTION;
    requestAnimationFrame(step);
  };
  requestAnimationFrame(step);
})";
