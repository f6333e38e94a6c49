use proptest::prelude::*;

use super::fixture::{Scene, corrupt, scene_of, step};
use super::*;

fn kinds(trace: &Trace) -> Vec<FindingKind> {
    trace.findings().iter().map(|finding| finding.kind).collect()
}

fn only(trace: &Trace) -> &Finding {
    assert_eq!(trace.findings().len(), 1, "{:#?}", trace.findings());
    &trace.findings()[0]
}

fn process<'a>(trace: &'a Trace, host: &str) -> &'a Process {
    trace.processes().iter().find(|process| process.host == host).unwrap()
}

#[test]
fn processes_are_described_by_their_logs() {
    let trace = Scene::write().load();
    let node = process(&trace, "node-1.1");
    assert_eq!((node.name.as_str(), node.run, node.role.as_str()), ("node-1", 1, "node"));
    assert_eq!(node.address.as_deref(), Some("node-1:4747"));
    assert_eq!((node.cluster.as_deref(), node.node.as_deref()), (Some("c0ffee"), Some("n1")));
    assert_eq!((node.lost_head, node.lost_tail, node.note.as_str()), (0, false, ""));
    assert_eq!(trace.findings(), []);
}

#[test]
fn clocks_are_aligned_within_the_bounds_of_messages() {
    let trace = Scene::write().load();
    let [reference, other] = &trace.alignment().clocks[..] else { panic!("two machines") };
    assert_eq!((reference.name.as_str(), reference.offset_ns), ("alpha", 0));
    // The clock is 5 ms ahead; messages took 64 µs one way and 70 µs the other.
    assert_eq!((other.least_ns, other.most_ns), (Some(-5_064_000), Some(-4_930_000)));
    assert_eq!(other.offset_ns, -4_997_000);
    for event in trace.events() {
        if let Some(send) = event.from() {
            assert!(send.at_ns() < event.at_ns());
        }
    }
}

#[test]
fn a_clock_that_was_set_is_reported() {
    let scene = {
        let mut scene = Scene::new();
        scene.add("a", "node", 0).add("b", "node", 0);
        scene.message("a", "b", 50, "ask", "");
        scene.message("b", "a", 50, "ask", "");
        scene.end(&["a", "b"]);
        scene
    };
    // Somebody set b's clock back by 10 ms before its third event.
    scene.edit("b", |lines| {
        let behind = |line: String| match line.split_once(' ') {
            Some((time, rest)) if time.parse::<u64>().is_ok() && line.contains("\"b.1\":3") => {
                format!("{} {rest}", time.parse::<u64>().unwrap() - 10_000_000)
            }
            _ => line,
        };
        lines.into_iter().map(behind).collect()
    });
    let trace = scene.load();
    let text = trace.findings().iter().map(|finding| format!("{finding}\n")).collect::<String>();
    assert!(text.contains("b.1: the time goes backwards at 1 event"), "{text}");
    for event in trace.events() {
        assert!(event.from().is_none_or(|send| send.at_ns() < event.at_ns()));
    }
}

#[test]
fn contradicting_clocks_are_reported_with_their_difference() {
    let mut scene = Scene::new();
    scene.add("a", "node", 0).add("b", "node", 0);
    scene.message("a", "b", 50, "ask", "");
    scene.end(&["a", "b"]);
    // The timestamps of the two messages contradict each other: with any clock offset, one message is received before
    // it is sent.
    let dir = scene.dir();
    let write = |host: &str, text: &str| std::fs::write(dir.join(format!("{host}.1.govec")), text);
    write("a", "100000000 a.1 {\"a.1\":1}\nINFO ask to=b.1\n100000001 a.1 {\"a.1\":2, \"b.1\":2}\nINFO ask from=b.1:2\n").unwrap();
    write("b", "90000000 b.1 {\"a.1\":1, \"b.1\":1}\nINFO ask from=a.1:1\n105000000 b.1 {\"a.1\":1, \"b.1\":2}\nINFO ask to=a.1\n").unwrap();
    let trace = scene.load();
    let found = trace.findings().iter().find(|finding| finding.kind == FindingKind::Alignment);
    let text = &found.unwrap().text;
    assert!(
        text.starts_with("the messages between a.1 and b.1 contradict each other by 15.0 ms"),
        "{text}"
    );
}

#[test]
fn processes_of_one_machine_share_its_clock_unless_messages_contradict() {
    let mut scene = Scene::new();
    scene.add("a", "node", 0).add("b", "node", -1_000_000);
    scene.message("a", "b", 50, "ask", "");
    scene.message("b", "a", 50, "ask", "");
    scene.end(&[]);
    let trace = scene.load();
    assert_eq!(kinds(&trace), [FindingKind::Alignment; 2]);
    assert_eq!(trace.alignment().clocks.len(), 2);
    let offset = trace.alignment().clocks[1].offset_ns;
    assert!((offset.abs() - 1_000_000).abs() <= 50_000, "{offset}");
}

#[test]
fn a_torn_log_loses_its_last_event_and_is_marked() {
    let scene = Scene::write();
    let events = scene.load().events.len();
    let path = scene.dir().join("node-3.1.govec");
    let bytes = std::fs::read(&path).unwrap();
    for cut in [1, 5, 12, 30] {
        std::fs::write(&path, &bytes[..bytes.len() - cut]).unwrap();
        let trace = scene.load();
        assert_eq!(kinds(&trace), [FindingKind::Torn], "{cut}");
        assert_eq!(trace.events.len(), events - 1, "{cut}");
        assert!(process(&trace, "node-3.1").lost_tail);
        assert!(trace.findings()[0].text.contains("node-3.1.govec: the last event is incomplete"));
    }
}

#[test]
fn a_process_that_was_killed_is_marked() {
    let scene = Scene::write();
    scene.edit("node-1", |lines| lines[..lines.len() - 2].to_vec());
    let trace = scene.load();
    assert_eq!(kinds(&trace), [], "it may still run");
    assert!(process(&trace, "node-1.1").note.contains("is still running or was killed"));
}

#[test]
fn messages_from_a_lost_tail_are_counted() {
    let scene = Scene::write();
    scene.edit("node-1", |lines| lines[..6].to_vec());
    let trace = scene.load();
    let text = trace.findings().iter().map(|finding| format!("{finding}\n")).collect::<String>();
    assert!(
        text.contains("it ends at event 3, but other logs refer to event 9 (3 messages)"),
        "{text}"
    );
}

#[test]
fn a_lost_head_is_marked() {
    let scene = Scene::write();
    scene.edit("node-1", |lines| lines[4..].to_vec());
    let trace = scene.load();
    let finding = only(&trace);
    assert_eq!(finding.kind, FindingKind::LostHead);
    assert_eq!(
        finding.text,
        "node-1.1: the first 2 events are missing, because old trace files are deleted"
    );
    assert_eq!(process(&trace, "node-1.1").lost_head, 2);
}

#[test]
fn a_log_that_grows_while_it_is_read_keeps_its_head() {
    let mut scene = Scene::new();
    scene.add("n", "node", 0);
    let mut data = load::LogData::default();
    let dirs = [scene.dir().to_owned()];
    let files = load::find_files(&dirs, &Limits::default(), &mut data.findings);
    scene.step("n", "step", |_| ());
    scene.recorder("n").flush();
    let segments = load::read_log(&files.logs[0], &mut data);
    assert_eq!(segments[0].events[0].count, 1);
}

#[test]
fn causes_are_inferred_through_a_missing_process() {
    let scene = Scene::write();
    std::fs::remove_file(scene.dir().join("node-1.1.govec")).unwrap();
    let trace = scene.load();
    let finding = only(&trace);
    let text = "node-1.1: this process sent 3 messages, but its log is missing";
    assert!(finding.text.starts_with(text), "{finding}");
    // Even without the coordinator's log, one cause is inferred for each of its three messages. For the nodes, the
    // cause is the client's request. For the client, it is an event of the node that acknowledged the write.
    let inferred: Vec<usize> = trace.inferred.values().map(Vec::len).collect();
    assert_eq!(inferred, [1, 1, 1]);
}

#[test]
fn rotated_logs_keep_the_identity_of_their_process() {
    use quorate_traces::{Bounds, Options, ProcessIdentity, Recorder};
    let dir = tempfile::tempdir().unwrap();
    let bounds = Bounds { part_bytes: 2000, parts: 3 };
    let identity = ProcessIdentity { role: "node".to_owned(), ..ProcessIdentity::default() };
    let options = Options { bounds, ..Options::default() };
    let recorder = Recorder::start(dir.path(), "n", identity, options).unwrap();
    recorder.record_identity(Some("n7"), "c1");
    for _ in 0..200 {
        recorder.local_event(Level::Info, "step", |_| ());
        recorder.flush();
    }
    // A killed process leaves what it has flushed, without the event `stop`.
    std::mem::forget(recorder);
    let trace = Trace::load(&[dir.path().to_owned()], &Limits::default()).unwrap();
    assert_eq!(kinds(&trace), [FindingKind::LostHead]);
    let process = process(&trace, "n.1");
    assert_eq!((process.role.as_str(), process.node.as_deref()), ("node", Some("n7")));
    let counts: Vec<u64> = trace.events().map(|event| event.count()).collect();
    let first = process.lost_head + 1;
    assert_eq!(counts, (first..first + counts.len() as u64).collect::<Vec<_>>());
    assert_eq!(trace.events().next_back().unwrap().kind(), "step");
}

#[test]
fn an_edited_log_is_not_taken_for_a_torn_one() {
    let scene = Scene::write();
    scene.edit("node-1", |mut lines| {
        lines.drain(6..8);
        lines.insert(2, "somebody was here".to_owned());
        lines
    });
    let trace = scene.load();
    assert_eq!(kinds(&trace), [FindingKind::Edited; 2]);
    let text = &trace.findings()[0].text;
    assert!(
        text.starts_with("node-1.1.govec: 1 line is not part of an event (the first is line 3)"),
        "{text}"
    );
    let text = &trace.findings()[1].text;
    assert!(text.contains("missing from the middle of the log (the first gap is 4)"), "{text}");
}

#[test]
fn an_impossible_clock_is_reported() {
    let scene = Scene::write();
    // Edit the vector clock of the event that receives the write, so that it no longer includes the client's second
    // event.
    scene.edit("node-1", |lines| {
        lines.into_iter().map(|line| line.replace("\"client-1.1\":2", "\"client-1.1\":1")).collect()
    });
    let trace = scene.load();
    let text = &trace.findings()[0].text;
    assert!(
        text.contains("node-1.1: the vector clock lacks entries from the sender's clock at"),
        "{text}"
    );
    assert_eq!(trace.findings()[0].kind, FindingKind::Contradiction);
}

#[test]
fn a_receipt_before_its_send_loses_it() {
    let scene = Scene::write();
    // Create a causal cycle: edit the client's write so that it appears to be caused by an event that the write itself
    // caused.
    scene.edit("client-1", |lines| {
        lines
            .into_iter()
            .map(|line| line.replace("write to=node-1.1", "write from=node-1.1:8 to=node-1.1"))
            .collect()
    });
    let trace = scene.load();
    let found = trace.findings().iter().any(|finding| {
        finding.kind == FindingKind::Contradiction && finding.text.contains("in a causal cycle")
    });
    assert!(found, "{:#?}", trace.findings());
    assert_eq!(trace.order.len(), trace.events.len());
}

#[test]
fn a_broken_cycle_does_not_disorder_the_times_of_other_processes() {
    let mut scene = Scene::new();
    scene.add("a", "node", 0).add("b", "node", 0).add("c", "node", 0);
    scene.message("a", "b", 50, "ask", "");
    scene.message("b", "a", 50, "answer", "");
    scene.after(1000).step("c", "late", |_| ());
    scene.end(&[]);
    // Edit the request so that it claims to be caused by its own response.
    scene.edit("a", |lines| {
        let edit = |line: String| line.replace("ask to=b.1", "ask from=b.1:3 to=b.1");
        lines.into_iter().map(edit).collect()
    });
    let trace = scene.load();
    let found = trace.findings().iter().any(|finding| finding.text.contains("in a causal cycle"));
    assert!(found, "{:#?}", trace.findings());
    assert!(trace.events().map(|event| event.at_ns()).is_sorted());
    assert_eq!(trace.events().next().unwrap().at_ns(), 0);
}

/// Two clusters whose processes have the same names. Each has a span file of `node-1`.
fn two_clusters() -> [Scene; 2] {
    let scenes = [Scene::write(), Scene::write()];
    for name in ["client-1", "node-1", "node-2", "node-3"] {
        scenes[1].edit(name, |lines| {
            let other = |line: String| line.replace("c0ffee", "decaf").replacen("1764", "1765", 1);
            lines.into_iter().map(other).collect()
        });
    }
    for scene in &scenes {
        let head = r#"{"name":"process_name","args":{"name":"node-1.1","start_unix_ns":"7"}}"#;
        std::fs::write(scene.dir().join("node-1.1.trace.json"), head).unwrap();
    }
    scenes
}

#[test]
fn traces_of_two_clusters_are_kept_apart() {
    let [one, other] = two_clusters();
    let dirs = [one.dir().to_owned(), other.dir().to_owned()];
    let trace = Trace::load(&dirs, &Limits::default()).unwrap();
    assert_eq!(trace.processes().len(), 8);
    let mixed: Vec<_> =
        trace.findings().iter().filter(|finding| finding.kind == FindingKind::Mixed).collect();
    assert_eq!(mixed.len(), 5, "{mixed:#?}");
    assert!(
        mixed[4].text.starts_with("these are traces of 2 clusters: c0ffee (client-1.1, node-1.1")
    );
    // Messages stay within their cluster.
    for event in trace.events() {
        let send = event.from();
        assert!(send.is_none_or(|send| send.process().cluster == event.process().cluster));
    }
    // Spans also stay within their cluster.
    let cluster = |file: &SpanFile| trace.processes[file.process].cluster.as_deref();
    let mut clusters: Vec<_> = trace.spans.iter().map(cluster).collect();
    clusters.sort_unstable();
    assert_eq!(clusters, [Some("c0ffee"), Some("decaf")]);
    // Causes that are inferred from the clocks also stay within their cluster.
    for scene in [&one, &other] {
        std::fs::remove_file(scene.dir().join("node-1.1.govec")).unwrap();
    }
    let trace = Trace::load(&dirs, &Limits::default()).unwrap();
    assert_eq!(trace.inferred.len(), 6);
    for (&event, causes) in &trace.inferred {
        let cluster = |event: u32| trace.event(event).process().cluster.as_deref();
        assert!(causes.iter().all(|&cause| cluster(cause) == cluster(event)));
    }
}

#[test]
fn a_file_that_is_found_twice_is_shown_once() {
    let [scene, _] = two_clusters();
    let dir = scene.dir().to_owned();
    let detour = dir.join("..").join(dir.file_name().unwrap());
    for again in [dir.clone(), detour, dir.join("node-1.1.trace.json")] {
        let trace = Trace::load(&[dir.clone(), again], &Limits::default()).unwrap();
        assert_eq!((trace.processes().len(), trace.spans.len()), (4, 1));
        assert_eq!(trace.findings(), []);
    }
}

#[test]
fn a_file_that_has_just_been_removed_does_not_hide_the_others() {
    let scene = Scene::write();
    for name in ["a.1.govec", "m.1.govec", "z.1.govec"] {
        std::os::unix::fs::symlink("removed", scene.dir().join(name)).unwrap();
    }
    let trace = scene.load();
    assert_eq!(trace.processes().len(), 4);
    assert_eq!(kinds(&trace), [FindingKind::Unreadable; 3]);
}

#[test]
fn a_line_that_is_too_long_is_reported() {
    let scene = Scene::write();
    scene.edit("node-1", |mut lines| {
        lines.insert(2, "x".repeat(100_000));
        lines
    });
    assert!(only(&scene.load()).text.contains("1 line is not part of an event"));
}

#[test]
fn a_missing_trace_is_an_error_with_a_hint() {
    let dir = tempfile::tempdir().unwrap();
    let missing = dir.path().join("missing");
    let error = Trace::load(&[missing], &Limits::default()).err().unwrap().to_string();
    assert!(error.contains("there is no trace in") && error.contains("--trace DIR"), "{error}");
    assert!(error.contains("missing cannot be read"), "{error}");
}

#[test]
fn the_newest_logs_are_read_within_the_limit() {
    let scene = Scene::write();
    let limits = Limits { log_bytes_max: 2000, ..Limits::default() };
    let trace = Trace::load(&[scene.dir().to_owned()], &limits).unwrap();
    assert_eq!(trace.findings()[0].kind, FindingKind::LeftOut);
    assert!(trace.texts.len() < 2000);
    assert!(trace.events.len() > 8);
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 64, ..ProptestConfig::default() })]

    #[test]
    fn an_intact_trace_is_in_causal_order_without_findings(
        ahead in prop::array::uniform4(-20_000_000i64..20_000_000),
        steps in prop::collection::vec(step(), 0..80),
    ) {
        let trace = scene_of(ahead, steps).load();
        prop_assert_eq!(trace.findings(), []);
        let mut done = vec![false; trace.events.len()];
        for &index in &trace.order {
            prop_assert!(trace.causes(index).all(|cause| done[cause as usize]));
            done[index as usize] = true;
            let at = trace.events[index as usize].at;
            prop_assert!(trace.causes(index).all(|cause| trace.events[cause as usize].at < at));
        }
    }

    #[test]
    fn garbage_never_panics(bytes in prop::collection::vec(any::<u8>(), 0..2000)) {
        let dir = tempfile::tempdir().unwrap();
        std::fs::write(dir.path().join("a.1.govec"), &bytes).unwrap();
        std::fs::write(dir.path().join("a.1.trace.json"), &bytes).unwrap();
        let _ = Trace::load(&[dir.path().to_owned()], &Limits::default());
    }

    #[test]
    fn damaged_logs_never_panic(
        steps in prop::collection::vec(step(), 0..60),
        damage in prop::collection::vec((0usize..4, any::<u64>(), 0usize..6), 1..4),
    ) {
        let scene = scene_of([0; 4], steps);
        for (host, random, way) in damage {
            corrupt(&scene, host, random, way);
        }
        let _ = scene.try_load();
    }
}
