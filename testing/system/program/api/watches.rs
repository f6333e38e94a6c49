//! Server-sent events.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::SeqCst};
use std::time::Instant;

use quorate_harness::attacks::web::{Events, call, get, json, post};
use quorate_harness::{Fleet, TIMEOUT, free_address, wait_until};
use serde_json::{Value as Json, json};

use super::{put, start};

#[test]
fn a_watch_continues_a_list_and_resumes_within_a_revision() {
    let (_fleet, http) = start(&[]);
    put(&http, "app/old", "");
    let list = json(&get(&http, "/v1/kv?prefix=app/", ""), 200);
    let writes = ["app/a", "other", "app/b", "app/c"]
        .map(|key| json!({ "write": { "key": key, "value": "v" } }));
    post(&http, "/v1/txn", "", &json!({ "then": writes }));
    call(&http, "DELETE /v1/kv/app/a", "", "");
    let query = format!("prefix=app/&after={}", list["position"].as_str().unwrap());
    let mut last_id = String::new();
    for expected in
        [["write", "app/a"], ["write", "app/b"], ["write", "app/c"], ["delete", "app/a"]]
    {
        let mut events = Events::open(&http, &query, "", &last_id).unwrap();
        let change = events.change().unwrap();
        assert_eq!(json!([change["change"], change["key"]]), json!(expected));
        last_id = events.last_id;
    }
    assert_eq!(
        Events::open(&http, "key=app/c&after=2", "", "").unwrap().change().unwrap()["revision"],
        3
    );
    assert_eq!(get(&http, "/v1/watch?after=99", "").0, 422);

    let (_other, other_http) = start(&[]);
    assert_eq!(get(&other_http, &format!("/v1/watch?{query}"), "").0, 410);
}

#[test]
fn a_stream_that_falls_behind_the_history_ends_and_then_gets_410() {
    let (fleet, http) = start(&[]);
    let mut events = Events::open(&http, "prefix=app/", "", "").unwrap();
    assert_eq!(events.next().unwrap().0, "ready");
    let first_id = events.last_id.clone();
    fleet.run_ok(&["settings", "set", "history_bytes", "1MiB"]);
    // Write more than the socket buffers hold, so that the stream stalls.
    for _ in 0..60 {
        put(&http, "app/k", &"v".repeat(500_000));
    }
    let recent = put(&http, "other", "") - 10;
    wait_until("the history is dropped", || {
        get(&http, &format!("/v1/kv/app/k?at={recent}"), "").0 == 410
    });
    let (_, problem) = events.find(|(name, _)| name == "end").unwrap();
    assert_eq!(problem["code"], "compacted");
    assert!(events.next().is_none());
    let resume =
        |id: &str| get(&http, "/v1/watch?prefix=app/", &format!("Last-Event-ID: {id}\r\n")).0;
    assert_eq!(resume(&events.last_id), 410);
    wait_until("an old id gets it too", || resume(&first_id) == 410);
}

#[test]
fn a_watch_loses_and_repeats_nothing_through_twenty_kills() {
    let mut fleet = Fleet::new(3);
    let ports = [(); 3].map(|()| free_address());
    for (machine, http) in ports.iter().enumerate() {
        fleet.start(machine, 3, &["--http", http]);
    }
    fleet.wait_whole(3);
    let mut events = Events::open(&ports[0], "prefix=k/", "", "").unwrap();
    events.next();
    let watched_at = AtomicUsize::new(0);
    let seen_count = AtomicUsize::new(0);
    let is_done = AtomicBool::new(false);
    let mut write = fleet.command(&["txn", "add k/a 1", "add k/b 1", "add k/c 1"]);
    let seen = std::thread::scope(|scope| {
        let deadline = Instant::now() + TIMEOUT * 5;
        let is_running =
            move |is_done: &AtomicBool| !is_done.load(SeqCst) && Instant::now() < deadline;
        let is_done = &is_done;
        let watched_at = &watched_at;
        let seen_count = &seen_count;
        let ports = &ports;
        let writer = scope.spawn(move || {
            while is_running(is_done) {
                write.output().unwrap();
            }
        });
        let watcher = scope.spawn(move || {
            let mut seen: Vec<Json> = Vec::new();
            while seen.last().is_none_or(|it| it["key"] != "k/end") && Instant::now() < deadline {
                // Also hang up now and then, mostly in the middle of a revision.
                let change = events.change();
                let reconnects = change.is_none() || seen.len() % 50 == 49;
                seen.extend(change);
                seen_count.store(seen.len(), SeqCst);
                if reconnects {
                    let at = (watched_at.fetch_add(1, SeqCst) + 1) % 3;
                    events = Events::open(&ports[at], "prefix=k/", "", &events.last_id)
                        .unwrap_or(events);
                }
            }
            seen
        });
        for kill in 0..20 {
            let victim =
                if kill % 2 == 0 { watched_at.load(SeqCst) % 3 } else { fleet.coordinator() };
            fleet.kill(victim);
            let before = seen_count.load(SeqCst);
            wait_until("changes arrive", || seen_count.load(SeqCst) > before + 6);
            fleet.start(victim, 3, &["--http", &ports[victim]]);
            fleet.wait_whole(3);
        }
        is_done.store(true, SeqCst);
        writer.join().unwrap();
        fleet.run_ok(&["write", "k/end", ""]);
        watcher.join().unwrap()
    });
    let history = fleet.run_ok(&["history", "--prefix", "k/", "--json"]);
    let essence = |it: &Json| json!([it["revision"], it["key"], it["value"]]);
    let expected: Vec<_> =
        history.lines().map(|line| essence(&serde_json::from_str(line).unwrap())).collect();
    assert_eq!(seen.iter().map(essence).collect::<Vec<_>>(), expected);
}

#[test]
fn an_unanswered_write_is_not_called_unapplied() {
    let mut fleet = Fleet::new(3);
    let ports = [(); 3].map(|()| free_address());
    for (machine, http) in ports.iter().enumerate() {
        fleet.start(machine, 3, &["--http", http]);
    }
    fleet.wait_whole(3);
    let coordinator = fleet.coordinator();
    put(&ports[coordinator], "k", "old");
    let mut connection = quorate_harness::attacks::web::Connection::open(&ports[coordinator]);
    connection.0.get_ref().set_read_timeout(Some(TIMEOUT)).unwrap();
    for other in (0..3).filter(|it| *it != coordinator) {
        crate::block_on(fleet.pause(other));
    }
    connection.send("PUT /v1/kv/k", "", "new");
    let response = connection.response();
    for other in 0..3 {
        fleet.signal(other, rustix::process::Signal::CONT);
    }
    // On a slow machine, the coordinator may have resigned before the request arrived.
    match response.0 {
        503 => assert_eq!(fleet.run_ok(&["read", "k"]), "old\n"),
        _ => assert_eq!(json(&response, 504)["outcome"], "unknown"),
    }
}
