//! Events, headers and cursors, with the command line and with the library.

use std::fs;
use std::time::Duration;

use quorate_client::router::command::{Command, Operation, Put, Range, Txn};
use quorate_client::router::{ChangeOptions, Cursors, Leases, ReadOptions};
use quorate_client::{Client, CursorReader, Delivery, Error, Revision};
use quorate_harness::{Fleet, Process, TIMEOUT, is_alive, run_script, stderr, stdout, wait_until};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::{Value as Json, json};

/// The TTL is so long that the next reader can take over only when the previous one releases the cursor.
const TTL: Duration = Duration::from_secs(600);

const WATCH: [&str; 6] = ["watch", "--prefix", "e/", "--events", "--cursor", "c"];

/// Starts a `watch --cursor --exec`, whose messages go to the file `NAME.log`.
fn start_rule(fleet: &Fleet, name: &str, ttl: &str, command: &str) -> Process {
    let mut rule = fleet.command(&[&WATCH[..], &["--ttl", ttl, "--exec", command]].concat());
    Process::spawn_logged(rule.env("NAME", name), &fleet.dir().join(format!("{name}.log")))
}

fn file(fleet: &Fleet, name: &str) -> String {
    fs::read_to_string(fleet.dir().join(name)).unwrap_or_default()
}

fn wait_for(fleet: &Fleet, name: &str, text: &str) {
    wait_until(&format!("{name} has '{text}'"), || file(fleet, name).contains(text));
}

fn json_lines(text: &str) -> Vec<Json> {
    text.lines().map(|line| serde_json::from_str(line).unwrap()).collect()
}

fn watch(fleet: &Fleet, limit: &str) -> Vec<Json> {
    json_lines(&fleet.run_ok(&[&WATCH[..], &["--json", "--limit", limit]].concat()))
}

fn cursor(fleet: &Fleet) -> Json {
    json_lines(&fleet.run_ok(&["cursor", "list", "--json"])).remove(0)
}

async fn take(client: &Client) -> Option<CursorReader> {
    let name = "c";
    let range = Range::prefix(&"e/".into());
    client.try_cursor(name, range.into(), TTL).await.unwrap().map(CursorReader::with_events)
}

/// The values of the next delivery.
async fn next(reader: &mut CursorReader) -> Vec<String> {
    match tokio::time::timeout(TIMEOUT, reader.next()).await.unwrap().unwrap() {
        Delivery::Changes { changes, .. } => changes
            .into_iter()
            .map(|change| change.value().unwrap().as_str().unwrap().to_owned())
            .collect(),
        other => panic!("{other:?}"),
    }
}

#[test]
fn only_a_watch_with_events_sees_them_and_runs_its_command_for_each() {
    let fleet = Fleet::founded(1);
    let script = "publish e/a 1\ntxn 'publish e/n 2' 'add e/n 3' 'publish e/a 4'\ncursor list\n";
    let ran =
        run_script(fleet.dir(), &["shell", "--json", "--server", &fleet.addresses[0]], script);
    assert!(ran.status.success(), "{}", stderr(&ran));
    assert_eq!(json_lines(&stdout(&ran))[0], json!({ "key": "e/a", "revision": 2 }));
    assert_eq!(fleet.run_ok(&["list"]), "e/n\t3\n");

    let echo = "echo $QUORATE_REVISION.$QUORATE_INDEX $QUORATE_CHANGE $(cat)";
    let watch = ["watch", "--prefix", "e/", "--after", "1", "--exec", echo, "--limit"];
    assert_eq!(fleet.run_ok(&[&watch[..], &["1"]].concat()), "3.0 write 3\n");
    assert_eq!(
        fleet.run_ok(&[&watch[..], &["4", "--events"]].concat()),
        "2.0 publish 1\n3.0 publish 2\n3.1 write 3\n3.2 publish 4\n"
    );
}

#[tokio::test]
async fn a_watch_says_what_its_cursor_has_lost_and_goes_on() {
    let fleet = Fleet::founded(1);
    let client = Client::connect(&fleet.addresses).await.unwrap();
    watch(&fleet, "0");
    let order =
        async |command| client.router().command(command, ChangeOptions::default()).await.unwrap();
    let kept = client.publish("e/a", "kept").await.unwrap();
    let lost = client.publish("e/a", "lost").await.unwrap();
    order(Command::Compact { revision: lost }).await;
    assert_eq!(watch(&fleet, "1")[0]["value"], "kept");

    client.publish("e/a", "last").await.unwrap();
    order(Command::Shrink { revision: lost }).await;
    assert_eq!(cursor(&fleet)["lost_through"], lost.0);
    let lines = watch(&fleet, "1");
    assert_eq!(lines[0], json!({ "change": "lost", "first": kept.0 + 1, "revision": lost.0 }));
    assert_eq!(lines[1]["value"], "last");
    assert_eq!(cursor(&fleet)["lost_through"], Json::Null);

    let other = fleet.run(&["watch", "other", "--cursor", "c"]);
    assert!(other.status.code() == Some(3) && stderr(&other).contains("a different range of keys"));
    fleet.run_ok(&["cursor", "remove", "c"]);
    assert_eq!(fleet.run(&["cursor", "remove", "c"]).status.code(), Some(1));
}

#[test]
fn a_reader_does_not_recreate_a_cursor_that_has_disappeared() {
    let fleet = Fleet::founded(1);
    watch(&fleet, "0");
    fleet.run_ok(&["txn", "publish e/a 1"]);
    let mut rule = start_rule(&fleet, "rule", "2s", "echo ran >>fired");
    wait_for(&fleet, "fired", "ran");
    rule.signal(Signal::STOP);
    wait_until("the lease expires", || {
        fleet.run(&["cursor", "remove", "c", "--force"]).status.success()
    });
    rule.signal(Signal::CONT);
    wait_for(&fleet, "rule.log", "changes may have been missed");
    assert_eq!(rule.wait_ended().code(), Some(3));

    let says_so = || {
        let watched = fleet.run(&["watch", "e/", "--cursor", "again", "--limit", "0"]);
        stderr(&watched).contains("created the cursor again")
    };
    assert_eq!([says_so(), says_so()], [true, false]);
}

#[test]
fn a_rule_repeats_a_run_that_fails_and_hands_over_when_it_is_stopped() {
    let fleet = Fleet::founded(1);
    watch(&fleet, "0");
    fleet.run_ok(&["txn", "publish e/a 1", "publish e/a 2"]);
    let command = "v=$(cat); test $v != 2 -o -e mended && echo $NAME $v >>fired";
    let mut first = start_rule(&fleet, "first", "10m", command);
    wait_for(&fleet, "first.log", "trying again");
    fs::write(fleet.dir().join("mended"), "").unwrap();
    let _second = start_rule(&fleet, "second", "10m", command);
    wait_for(&fleet, "second.log", "standing by");
    assert_eq!(fleet.run(&["cursor", "remove", "c"]).status.code(), Some(3));

    let published = json_lines(&fleet.run_ok(&["publish", "e/a", "3", "--json"])).remove(0);
    wait_until("it has moved", || {
        cursor(&fleet)["revision"].as_u64() >= published["revision"].as_u64()
    });
    first.signal(Signal::TERM);
    assert!(first.wait_ended().success());
    fleet.run_ok(&["publish", "e/a", "4"]);
    wait_for(&fleet, "fired", "4");
    assert_eq!(file(&fleet, "fired"), "first 1\nfirst 2\nfirst 3\nsecond 4\n");
}

#[test]
fn a_rule_that_is_killed_or_cut_off_ends_its_command_and_the_event_fires_again() {
    let fleet = Fleet::founded(1);
    watch(&fleet, "0");
    fleet.run_ok(&["publish", "e/a", "1"]);
    let command = "echo $$ >pid; echo $NAME $(cat) >>fired; test -e mended || exec sleep 600";
    let pid = || file(&fleet, "pid").trim().parse::<u32>().unwrap();
    let first = start_rule(&fleet, "first", "3s", command);
    wait_for(&fleet, "fired", "first 1");
    let running = pid();
    let _second = start_rule(&fleet, "second", "3s", command);
    first.signal(Signal::KILL);
    wait_for(&fleet, "fired", "second 1");
    assert!(!is_alive(running));

    let running = pid();
    let machine = Pid::from_raw(fleet.pid(0).cast_signed()).unwrap();
    kill_process(machine, Signal::STOP).unwrap();
    wait_until("the command is ended", || !is_alive(running));
    fs::write(fleet.dir().join("mended"), "").unwrap();
    kill_process(machine, Signal::CONT).unwrap();
    fleet.run_ok(&["publish", "e/a", "2"]);
    wait_for(&fleet, "fired", "second 2");
    assert!(file(&fleet, "fired").ends_with("second 1\nsecond 1\nsecond 2\n"));
}

#[tokio::test]
async fn a_reader_gets_whole_revisions_and_the_next_one_what_was_not_done() {
    let fleet = Fleet::founded(1);
    let client = Client::connect(&fleet.addresses).await.unwrap();
    let mut reader = take(&client).await.unwrap();
    assert!(take(&client).await.is_none());
    // With the previous values included, deleting these keys takes several responses.
    for key in 0..5 {
        client.write(format!("e/{key}"), vec![b'v'; 900_000]).await.unwrap();
        next(&mut reader).await;
    }
    let touches = (0..5).map(|key| Operation::Put(Put::touch(format!("e/{key}").into())));
    client.router().txn(Txn::of(touches.collect::<Vec<_>>())).await.unwrap();
    client.publish("e/a", "open").await.unwrap();
    assert_eq!(next(&mut reader).await.len(), 5);
    reader.done();
    assert_eq!(next(&mut reader).await, ["open"]);
    reader.close().await.unwrap();
    assert_eq!(next(&mut take(&client).await.unwrap()).await, ["open"]);
}

#[tokio::test]
async fn the_work_for_a_delivery_is_applied_once_and_only_by_the_holder() {
    let fleet = Fleet::founded(1);
    let client = Client::connect(&fleet.addresses).await.unwrap();
    let count = async |reader: &mut CursorReader| {
        let counting = reader.transaction(|t| async move {
            let before = t.read("count").await?.unwrap_or_default();
            let before = before.as_str().unwrap();
            t.write("count", format!("{before}|"));
            t.publish("e/counted", format!("{before}|"));
            Ok::<_, Error>(())
        });
        counting.await
    };
    let mut first = take(&client).await.unwrap();
    client.publish("e/a", "ring").await.unwrap();
    next(&mut first).await;
    assert_eq!(count(&mut first).await, Ok(Some(())));
    assert_eq!(count(&mut first).await, Ok(None));

    assert_eq!(next(&mut first).await, ["|"]);
    Leases::new(client.router())
        .revoke(
            Cursors::new(client.router()).list(TIMEOUT).await.unwrap()[0].cursor.holder,
            ChangeOptions::default(),
        )
        .await
        .unwrap();
    let mut second = take(&client).await.unwrap();
    assert!(matches!(count(&mut first).await, Err(Error::Failed(_))));
    assert_eq!(next(&mut second).await, ["|"]);
    assert_eq!(count(&mut second).await, Ok(Some(())));
    assert_eq!(client.read("count").await.unwrap(), Some("||".into()));
}

#[tokio::test]
async fn a_waiting_reader_moves_its_cursor_by_itself_and_ends_with_its_lease() {
    let fleet = Fleet::founded(1);
    let client = Client::connect(&fleet.addresses).await.unwrap();
    let name = "c";
    let range = Range::Key("k".into());
    let mut reader = client.cursor(name, range.into(), Duration::from_secs(6)).await.unwrap();
    let written = client.write("k", "v").await.unwrap();
    next(&mut reader).await;
    reader.done();
    let waiting = tokio::spawn(async move { reader.next().await });
    let moved = async {
        loop {
            let cursor =
                Cursors::new(client.router()).list(TIMEOUT).await.unwrap().remove(0).cursor;
            if cursor.revision >= written {
                return cursor.holder;
            }
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    };
    Leases::new(client.router())
        .revoke(tokio::time::timeout(TIMEOUT, moved).await.unwrap(), ChangeOptions::default())
        .await
        .unwrap();
    assert_eq!(tokio::time::timeout(TIMEOUT, waiting).await.unwrap().unwrap(), Ok(Delivery::Ended));
}

#[tokio::test]
async fn a_backup_and_an_export_keep_headers() {
    let fleet = Fleet::founded(1);
    let client = Client::connect(&fleet.addresses).await.unwrap();
    let put = Put { headers: b"\0\xff".to_vec().into(), ..Put::of("k".into(), "v".into()) };
    client.router().txn(Txn::of([Operation::Put(put)])).await.unwrap();
    let mut last = Revision(0);
    for save in ["backup", "export"] {
        fleet.run_ok(&[save, save]);
        fleet.run_ok(&["delete", "k"]);
        fleet.run_ok(&["import", save]);
        let get = client.router().query(Txn::get("k"), ReadOptions::default());
        let item = get.await.unwrap().result.item().unwrap().clone();
        assert!(item.created > last);
        assert_eq!(item.headers.as_bytes(), b"\0\xff", "{save}");
        last = item.created;
    }
}
