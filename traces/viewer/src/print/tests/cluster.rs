//! Tests how the output formats present the events of a cluster: servers, votes, background traffic and first attempts.

use quorate_traces::Level;
use serde_json::Value;

use super::{check, explained, merged, paged};
use crate::print::{Question, explain_with_background, slowest_requests};
use crate::read::fixture::Scene;

/// Sends a message that takes 100 µs. `dir` is `request` or `reply`.
fn message(scene: &mut Scene, [from, to]: [&str; 2], rpc: &str, dir: &str, more: &[(&str, &str)]) {
    let kind = rpc.split_once('.').unwrap().1;
    let write = |out: &mut quorate_traces::Fields<'_>| {
        out.field("rpc", rpc).field("dir", dir);
        for (name, value) in more {
            out.field(name, value);
        }
    };
    let stamp = scene.recorder(from).prepare_send(Level::Debug, kind, write).unwrap();
    scene.after(100).recorder(to).unpack_receive(&stamp, Level::Debug, kind, write);
}

/// Node 1 is killed. Node 3 asks the wrong server first. The server beside node 2 appoints that node.
fn failover() -> Scene {
    let mut scene = Scene::new();
    for (name, node) in [("n1", "n1"), ("n2", "n2"), ("n3", "n3")] {
        scene.add(name, "machine", 0).recorder(name).record_identity(Some(node), "c0ffee");
    }
    let report = "registry.report_coordinator";
    let vote = |voter| [("epoch", "e1"), ("reporter", voter), ("vote", "n2")];
    message(scene.after(10), ["n3", "n3"], report, "request", &vote("n3"));
    let refusal = [("refused", "this server does not lead")];
    message(&mut scene, ["n3", "n3"], report, "reply", &refusal);
    message(&mut scene, ["n3", "n2"], report, "request", &vote("n3"));
    message(&mut scene, ["n2", "n2"], report, "request", &vote("n2"));
    message(&mut scene, ["n2", "n3"], "member.accept", "request", &[]);
    for kind in ["appointing", "view_active"] {
        scene.after(10).step("n2", kind, |out| {
            out.field("node", "n2").field("members", "{n2 n3}");
        });
    }
    message(&mut scene, ["n2", "n2"], "appointee.appoint", "request", &[]);
    scene.end(&[]);
    for name in ["n1", "n3"] {
        scene.edit(name, |lines| lines[..lines.len() - 2].to_vec());
    }
    scene
}

#[test]
fn the_summary_of_an_election_has_each_vote_once() {
    let text = explained(&failover().load(), &Question::Elections);
    for line in [
        "n1 was killed",
        "n3 voted for n2",
        "n2 voted for n2",
        "server@n2 appointed n2",
        "n3 is still running or was killed",
    ] {
        assert_eq!(text.matches(line).count(), 1, "{line} in\n{text}");
    }
}

#[test]
fn a_server_is_told_from_the_node_in_its_process() {
    let trace = failover().load();
    check(&trace);
    let text = explained(&trace, &Question::Elections);
    for line in
        ["server@n2 sent appoint message to n2", "n2 sent report_coordinator message to server@n2"]
    {
        assert!(text.contains(line), "no {line} in\n{text}");
    }
    let log = super::shivized(&trace);
    let follows_its_server = |it: &str| it.contains(" n2.1 {") && it.contains("server@n2.1");
    assert!(log.contains(" server@n2.1 {") && log.lines().any(follows_its_server), "{log}");
    assert_eq!(merged(&trace).0.matches(r#": server"}"#).count(), 1, "n3's only refuses");
    let page: Value = serde_json::from_str(&paged(&trace)).unwrap();
    let hosts: Vec<_> =
        page["processes"].as_array().unwrap().iter().map(|it| &it["host"]).collect();
    assert_eq!(hosts, ["n1", "n2", "n3", "server@n2", "server@n3"]);
}

#[test]
fn a_node_is_shown_under_its_id_unless_the_user_named_it() {
    let labels = |clusters: [&str; 3]| {
        let mut scene = Scene::new();
        let nodes = [("frankfurt", "n1"), ("machine@10.0.0.2:4747", "n2"), ("n3", "n7")];
        for ((name, node), cluster) in nodes.into_iter().zip(clusters) {
            scene.add(name, "machine", 0).recorder(name).record_identity(Some(node), cluster);
        }
        let trace = scene.end(&[]).load();
        trace.processes().iter().map(|process| process.label.clone()).collect::<Vec<_>>()
    };
    assert_eq!(labels(["a", "a", "a"]), ["frankfurt", "n2", "n7"]);
    assert_eq!(labels(["a", "a", "b"]), ["frankfurt", "machine@10.0.0.2:4747", "n3"]);
}

#[test]
fn background_traffic_is_listed_only_on_request() {
    let trace = failover().load();
    let text = explained(&trace, &Question::Elections);
    assert!(text.contains("Omitted: 4 events") && !text.contains("server@n3"), "{text}");
    let mut all = Vec::new();
    explain_with_background(&trace, &Question::Elections, &mut all).unwrap();
    assert!(String::from_utf8(all).unwrap().contains("does not lead"));
    let page: Value = serde_json::from_str(&paged(&trace)).unwrap();
    let flags = page["events"]["background"].as_array().unwrap();
    assert_eq!(flags.iter().filter(|flag| **flag == 1).count(), 6, "with `member.accept`");
}

#[test]
fn an_idle_append_is_background_traffic_but_a_new_acknowledgement_is_not() {
    let mut scene = Scene::new();
    scene.add("n1", "machine", 0).add("n2", "machine", 0);
    for (entries, held) in [("1", "1.1"), ("0", "1.1"), ("1", "1.2")] {
        message(&mut scene, ["n1", "n2"], "replica.append", "request", &[("entries", entries)]);
        message(&mut scene, ["n2", "n1"], "replica.append", "reply", &[("held", held)]);
    }
    let page: Value = serde_json::from_str(&paged(&scene.end(&[]).load())).unwrap();
    let flags = page["events"]["background"].as_array().unwrap();
    assert_eq!(flags.iter().filter(|flag| **flag == 1).count(), 4);
}

#[test]
fn a_request_counts_from_the_first_attempt_but_not_while_the_client_is_idle() {
    for (pause_us, begins) in [
        (1_000, "read k took 21.6 ms: 21.4 ms finding the coordinator"),
        (200_000, "read k took 200 µs: "),
    ] {
        let mut scene = Scene::new();
        scene.add("client-1", "client", 0).add("n1", "node", 0);
        for pause_us in [20_000, pause_us] {
            message(&mut scene, ["client-1", "n1"], "store.coordinator", "request", &[]);
            message(&mut scene, ["n1", "client-1"], "store.coordinator", "reply", &[]);
            scene.after(pause_us);
        }
        message(&mut scene, ["client-1", "n1"], "store.read", "request", &[("key", "k")]);
        message(&mut scene, ["n1", "client-1"], "store.read", "reply", &[("key", "k")]);
        let mut text = Vec::new();
        slowest_requests(&scene.end(&[]).load(), None, 1, &mut text).unwrap();
        let text = String::from_utf8(text).unwrap();
        assert!(text.starts_with(begins), "{text}");
    }
}

#[test]
fn only_the_first_request_includes_the_time_to_connect() {
    let mut scene = Scene::new();
    scene.add("client-1", "client", 0).add("n1", "node", 0);
    scene.after(900_000).step("client-1", "waited", |out| {
        out.field("for", "connect").field("us", 900_000);
    });
    for _ in 0..2 {
        message(&mut scene, ["client-1", "n1"], "store.read", "request", &[("key", "k")]);
        message(&mut scene, ["n1", "client-1"], "store.read", "reply", &[("key", "k")]);
    }
    let mut text = Vec::new();
    assert_eq!(slowest_requests(&scene.end(&[]).load(), None, 9, &mut text).unwrap(), 2);
    let text = String::from_utf8(text).unwrap();
    assert!(text.starts_with("read k took 900 ms") && text.contains("took 200 µs"), "{text}");
}

#[test]
fn overlapping_failed_and_delayed_requests_have_their_own_times() {
    let mut scene = Scene::new();
    scene.add("n1", "node", 0);
    for (ms, kind, fields) in [
        (0, "write", "rpc=store.write dir=request key=lost request=a.1"),
        (100, "read", "rpc=store.read dir=request key=k call=1"),
        (100, "read", "rpc=store.read dir=request key=k call=2"),
        (100, "read", "rpc=store.read dir=reply key=k call=2 refused=busy"),
        (0, "confirm", "round=1"),
        (100, "read", "rpc=store.read dir=reply key=k call=1"),
        (200, "write", "rpc=store.write dir=request key=late request=a.2"),
        (1, "write", "rpc=store.write dir=reply key=late request=a.2"),
        (0, "waited", "key=late us=200000"),
        (0, "waited", "for=read wait=1 us=60000 failed=waiting"),
        (0, "waited", "for=read wait=1 us=90000"),
        (0, "waited", "for=write us=80000 key=k failed=timeout"),
    ] {
        scene.after(ms * 1000).step("n1", kind, |out| {
            for (name, value) in fields.split(' ').filter_map(|it| it.split_once('=')) {
                out.field(name, value);
            }
        });
    }
    let mut text = Vec::new();
    slowest_requests(&scene.end(&[]).load(), None, 9, &mut text).unwrap();
    let expected = [
        "write lost took 601 ms: no success until the trace ended",
        "read k took 300 ms: 300 ms on n1, which asked a majority",
        "write late took 200 ms: 199 ms finding the coordinator",
        "read k took 100 ms: refused: busy",
        "read (no key) took 90.0 ms: n1 waited for the answer",
        "write k took 80.0 ms: timeout",
    ];
    assert_eq!(Vec::from_iter(String::from_utf8(text).unwrap().lines()), expected);
}
