//! Tests each way in which one machine can fail or lie, under load.

use std::fs::{self, File};
use std::path::Path;

use quorate_harness::{stderr, stdout, wait_until};
use quorate_ledger::lies::Lie;
use rustix::process::Signal;

use super::load::Load;
use super::parties::{Parties, copy_dir};

/// Checks the outcome of `replace`, once the other machines hear each other.
fn replace_exits(parties: &Parties, code: i32, line: &str, words: &str) {
    wait_until("the others are healthy", || {
        let output = parties.run(line);
        let said = stdout(&output) + &stderr(&output);
        let is_early = said.contains("must be healthy");
        assert!(is_early || (output.status.code() == Some(code) && said.contains(words)), "{said}");
        !is_early
    });
}

fn flip(path: &Path, percent: usize) {
    let mut bytes = fs::read(path).unwrap();
    let at = bytes.len() * percent / 100;
    bytes[at] ^= 1;
    fs::write(path, bytes).unwrap();
}

#[test]
fn any_one_machine_may_be_killed_stopped_rolled_back_or_edited() {
    let mut parties = Parties::start();
    // Write enough data to trigger a checkpoint.
    fs::write(parties.dir().join("large"), vec![b'x'; 1 << 20]).unwrap();
    (0..9).for_each(|_| drop(parties.ok("write large @large")));
    wait_until("there are checkpoints", || {
        (1..=4).all(|number| parties.data(number).join("checkpoint").exists())
    });
    let load = Load::start(&parties);
    let old = parties.dir().join("old");
    let faults: [&dyn Fn(&Path); 6] = [
        &|data| copy_dir(data, &old),
        &|data| copy_dir(&old, data),
        &|data| flip(&data.join("checkpoint"), 50),
        &|data| flip(&data.join("votes"), 99),
        &|data| fs::write(data.join("blocks"), "").unwrap(),
        // Corrupt a block that precedes the checkpoint. The machine detects this when the audit requests that block.
        &|data| flip(&data.join("blocks"), 20),
    ];
    for (number, fault) in [1, 1, 2, 3, 4, 1].into_iter().zip(faults) {
        parties.kill(number);
        fault(&parties.data(number));
        load.expect_progress();
        parties.serve(number, &[]);
        parties.wait_until_well();
        load.expect_progress();
    }
    parties.signal(2, Signal::STOP);
    load.expect_progress();
    parties.signal(2, Signal::CONT);
    load.finish();

    parties.wait_until_well();
    wait_until("the edited block is found", || {
        let _ = fs::remove_file(parties.dir().join("ledger.json.audit"));
        parties.exits(0, "audit", "all signatures, results and root hashes are valid");
        parties.log(1).contains("files are wrong")
    });
    parties.wait_until_well();
    assert!(parties.log(2).contains("the checkpoint is damaged"));
    // With machine 3 down, the quorum needs the repaired machine.
    parties.kill(3);
    parties.ok("write a 1");
}

#[test]
fn clients_get_only_true_answers_whatever_one_machine_says() {
    let mut parties = Parties::start();
    let load = Load::start(&parties);
    for (lie, name, _) in Lie::ALL {
        parties.kill(2);
        parties.serve(2, &["--lie", name]);
        wait_until("the liar takes part", || parties.http(2, "/readyz").ends_with("ok\n"));
        load.expect_progress();
        if lie == Lie::Garbage {
            wait_until(name, || parties.status()["machines"][1]["state"] == "lied");
        }
    }
    load.finish();
    assert!(
        parties.log(1).lines().count() < 10,
        "a liar must not fill the log: {}",
        parties.log(1)
    );
    parties.exits(7, "status", "there is proof that it has signed two");
    parties.exits(7, "audit", "proof against n2");
    let replace = format!("replace 2 {} --force", parties.keygen(5));
    parties.ok(&replace);
    parties.exits(0, "audit", "are valid");
    for number in [1, 3, 4] {
        wait_until("the alert ends", || {
            parties.http(number, "/metrics").contains("proven_liars 0")
        });
    }
}

#[test]
fn a_replacement_needs_a_quorum_without_the_new_machine_and_a_waiting_ledger_says_so() {
    let mut parties = Parties::start();
    let replace = format!("replace 3 {}", parties.keygen(5));
    parties.serve(5, &[]);
    parties.wait_until_following(5);
    parties.kill(4);
    parties.exits(3, &replace, "3 machines besides n3 must be healthy");
    parties.kill(5);
    parties.exits(4, &format!("{replace} --force --timeout 5s"), "see `quorate ledger status`");
    for number in 1..=3 {
        wait_until("it says so", || {
            parties.http(number, "/readyz").contains("waits for a replacement")
        });
    }
    parties.exits(5, "status", &parties.address(5));
    parties.serve(4, &[]);
    parties.ok("write a 1");
}

#[test]
fn after_two_lost_disks_the_keys_move_to_a_new_ledger() {
    let mut old = Parties::start();
    old.ok("write a 1");
    old.wait_for_block(2);
    (1..=2).for_each(|number| old.kill(number));
    old.ok("export keys.jsonl --level weak");
    let new = Parties::start();
    new.ok(&format!("import {}", old.dir().join("keys.jsonl").display()));
    assert_eq!(new.ok("read a"), "1\n");
}

#[test]
fn a_machine_is_replaced_under_load() {
    let mut parties = Parties::start();
    parties.ok("write early 1 --receipt early");
    fs::copy(parties.dir().join("ledger.json"), parties.dir().join("old.json")).unwrap();
    let load = Load::start(&parties);
    parties.kill(3);
    let replace = format!("replace 3 {}", parties.keygen(5));
    replace_exits(&parties, 3, &replace, "the new machine is not responding");
    parties.serve(5, &[]);
    wait_until("it follows", || parties.http(5, "/readyz").contains("not a voting member"));
    parties.wait_until_following(5);
    replace_exits(&parties, 0, &replace, "is now version 2");
    parties.exits(0, &replace, "already has this setup");
    parties.wait_until_well();
    // With machine 1 down, the quorum needs the new machine.
    parties.kill(1);
    load.finish();

    parties.ok("write late 1 --receipt late --ledger old.json");
    parties.exits(0, "verify late --ledger old.json", "refers to a newer ledger file");
    parties.exits(0, "verify early", "valid");
    parties.exits(0, "update --ledger old.json", "to version 2");
    parties.exits(0, "audit --receipt early --receipt late", "are valid");
}

#[test]
fn with_two_of_four_down_weak_reads_work_and_the_rest_says_why_not() {
    let mut parties = Parties::start();
    parties.ok("write a 1");
    parties.wait_for_block(2);
    parties.kill(1);
    parties.signal(2, Signal::STOP);
    assert_eq!(parties.ok("read a --level weak"), "1\n");
    parties.exits(0, "history a --level weak", "write\ta\t1");
    for line in ["read a --timeout 1500ms", "write a 2 --timeout 1500ms"] {
        parties.exits(5, line, "2 of 4 machines responded, and this request needs 3");
    }
    parties.exits(5, "status", "reads with --level weak still work");
    wait_until("it is not ready", || parties.http(3, "/readyz").contains("too few others"));
    parties.signal(2, Signal::CONT);
    parties.ok("write a 3");
    assert!(stdout(&parties.run("history a")).lines().count() == 2);
}

#[test]
fn the_keys_are_exported_although_one_of_two_survivors_has_missed_a_replacement() {
    let mut parties = Parties::start();
    parties.ok("write early 1");
    parties.wait_for_block(2);
    parties.kill(1);
    let replace = format!("replace 4 {} --force", parties.keygen(5));
    parties.serve(5, &[]);
    parties.ok(&replace);
    parties.ok("write late 2");
    (3..=5).for_each(|number| parties.kill(number));
    parties.serve(1, &[]);
    wait_until("it answers", || parties.status()["machines"][0]["state"] == "behind");
    for line in ["status", "read late --timeout 1s"] {
        let output = parties.run(line);
        assert!(
            output.status.code() == Some(5) && !stderr(&output).contains("still work"),
            "{output:?}"
        );
    }
    parties.exits(5, "export keys --level weak --timeout 1s", "use --from");
    let export = |number| format!("export - --from {}", parties.data(number).display());
    parties.exits(3, &export(1), "ends before the last replacement");
    let exported = parties.ok(&export(2));
    assert!(exported.lines().count() == 2 && exported.contains("late"), "{exported}");
    parties.kill(2);
    flip(&parties.data(2).join("blocks"), 50);
    parties.exits(3, &format!("export - --from {}", parties.data(2).display()), "is damaged");
}

#[test]
fn status_notices_that_no_block_is_decided() {
    let mut parties = Parties::start();
    (2..=3).for_each(|number| parties.kill(number));
    parties.serve(2, &["--lie", "drop-votes"]);
    wait_until("three answer", || parties.status()["serves"] == true);
    parties.exits(4, "write a 1 --timeout 2s", "may or may not");
    wait_until("the request has waited", || parties.status()["serves"] == false);
    parties.exits(5, "status", "may not be voting");
}

#[test]
fn machines_that_have_lost_their_last_block_and_its_votes_do_not_vote_for_another() {
    let mut parties = Parties::start();
    // These blocks make the machines shorten their vote logs.
    fs::write(parties.dir().join("large"), vec![b'x'; 1 << 20]).unwrap();
    (0..5).for_each(|_| drop(parties.ok("write large @large")));
    parties.ok("write a first");
    parties.wait_for_block(7);
    assert!(fs::metadata(parties.data(1).join("votes")).unwrap().len() < 4 << 20);

    (1..=4).for_each(|number| parties.kill(number));
    for number in 1..=3 {
        flip(&parties.data(number).join("blocks"), 0);
        let votes = parties.data(number).join("votes");
        // The header ends after about 150 bytes.
        File::options().write(true).open(votes).unwrap().set_len(200).unwrap();
        parties.serve(number, &[]);
    }
    wait_until("they wait", || parties.http(1, "/readyz").contains("has lost blocks"));
    assert!(!parties.run("cancel --timeout 2s").status.success());
    parties.serve(4, &[]);
    wait_until("they have the real blocks", || stdout(&parties.run("read a")) == "first\n");
    parties.exits(0, "audit", "are valid");
}
