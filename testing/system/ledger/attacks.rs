//! Attacks on the transport, by a hostile machine and by clients without a key.

use std::fs;
use std::time::Duration;

use futures::{SinkExt as _, StreamExt as _};
use quorate_client::Revision;
use quorate_client::router::command::{Get, Operation, Range, Txn, WatchPosition};
use quorate_harness::wait_until;
use quorate_ledger::format::{Ask, Denial, Query, Reply, Seat, WatchQuery};
use quorate_ledger::{CallError, Error, Ledger, Options, SecretKey};
use quorate_protocol::time::Millis;
use quorate_transport::wire;

use super::hostile::{Attack, Hostile, Rpc, call, dial};
use super::load::{Load, STRONG, block_on};
use super::parties::Parties;

fn read_key(parties: &Parties, name: &str) -> SecretKey {
    SecretKey::from_text(&fs::read_to_string(parties.dir().join(name)).unwrap()).unwrap()
}

#[test]
fn a_hostile_machine_neither_stops_the_ledger_nor_makes_honest_machines_look_down() {
    let mut parties = Parties::start();
    parties.kill(4);
    let load = Load::start(&parties);
    for attack in Attack::ALL {
        eprintln!("{attack:?}");
        let hostile =
            Hostile::start(parties.ledger().file(), read_key(&parties, "machine-4/key"), attack);
        wait_until("the attack is under way", || hostile.is_under_way());
        load.expect_progress();
        let honest = parties.status()["machines"].as_array().unwrap()[..3].to_vec();
        assert!(honest.iter().all(|it| it["state"] != "down"), "{attack:?}: {honest:?}");
        if matches!(
            attack,
            Attack::UnrequestedReplies | Attack::OversizedReplies | Attack::OversizedMessages
        ) {
            wait_until("the honest machines hang up", || hostile.hang_ups() >= 9);
        }
    }
    load.finish();
}

#[test]
fn clients_that_never_read_do_not_shut_out_the_readers_without_a_key() {
    let parties = Parties::start();
    let file = parties.ledger().file();
    let reader = Ledger::new(file.clone(), None);
    block_on(async {
        parties.ledger().write("large", vec![b'x'; 1 << 20], STRONG).await.unwrap();
        let ask =
            Ask::Query { file: file.digest(), query: Query::WeakRead(Txn::get("large"), None) };
        let mut connections = Vec::new();
        for (_, member) in file.members().flat_map(|it| [it; 12]) {
            let mut connection = dial(&file, &SecretKey::generate(), member).await.unwrap();
            for id in 0..30 {
                connection.send(call(id, ask.clone())).await.unwrap();
            }
            connections.push(connection);
        }
        // A longer timeout would outlast the attack, because the machines close stalled connections eventually.
        let options = Options::strong(Duration::from_secs(15));
        // The connections take turns, so the attacker's calls have all been served after this many reads.
        for _ in 0..30 {
            assert!(reader.read("large", options).await.unwrap().is_some());
        }
        let all = Txn::of([Operation::Get(Get::of(Range::all()))]);
        let denied = Error::NotApplied(CallError::Denied(Denial::Expensive));
        assert_eq!(reader.query(all, STRONG).await, Err(denied));
    });
}

#[test]
fn a_block_gives_waiting_watches_only_a_short_reply() {
    let parties = Parties::start();
    parties.wait_for_block(1);
    let ledger = parties.ledger();
    let file = ledger.file();
    block_on(async {
        let key = read_key(&parties, "writer.key");
        let mut connection = dial(&file, &key, file.member(Seat(1)).unwrap()).await.unwrap();
        let watch = WatchQuery {
            range: Range::all(),
            after: WatchPosition { revision: Revision(1), changes: 0 },
            with_previous: false,
            with_events: false,
            wait: Millis(30_000),
        };
        let ask = Ask::Query { file: file.digest(), query: Query::Changes(watch, None) };
        for id in 0..960 {
            connection.send(call(id, ask.clone())).await.unwrap();
        }
        // Once this call is answered, all watches are waiting.
        connection.send(call(960, Ask::Status)).await.unwrap();
        connection.next().await.unwrap().unwrap();
        ledger.write("large", vec![b'x'; 1 << 20], STRONG).await.unwrap();
        for _ in 0..960 {
            let reply = connection.next().await.unwrap().unwrap();
            assert!(matches!(reply, wire::Reply::Done { body: Rpc::Ask(Reply::Later), .. }));
        }
    });
}

#[test]
fn a_waiting_watch_survives_a_flood_of_changes_to_other_keys() {
    let parties = Parties::start();
    let ledger = parties.ledger();
    block_on(async {
        let mut watch = ledger.changes(Range::Key("quiet".into()), Revision(1));
        let flood = async {
            for _ in 0..40 {
                ledger.write("large", vec![b'x'; 2_000_000], STRONG).await.unwrap();
            }
            ledger.write("quiet", "changed", STRONG).await.unwrap();
        };
        let (changes, ()) = tokio::join!(watch.next(), flood);
        assert_eq!(changes.unwrap().len(), 1);
    });
}
