//! Receipts and the audit.

use std::fs;
use std::path::Path;
use std::process::Command;

use quorate_harness::{stderr, stdout, wait_until};
use quorate_ledger::format::{Hash, Receipt, Seat, SecretKey, Statement, TreeHead, leaf};

use super::load::crowd;
use super::parties::{Parties, copy_dir};

/// The location of Go libraries on Debian.
const GO_PATH: &str = "/usr/share/gocode";

#[test]
fn a_receipt_says_what_it_proves() {
    let parties = Parties::start();
    parties.ok("write a 1 --receipt written");
    parties.ok("read a --receipt read");
    parties.exits(1, "read b --receipt absent", "");
    parties.ok("delete a --level weak --receipt weak");
    parties.exits(0, "verify written", r#"at revision 2, "a" was set to "1""#);
    parties.exits(0, "verify read", r#"at revision 2, "a" existed with the value "1""#);
    parties.exits(0, "verify absent", r#""b" did not exist"#);
    parties.exits(0, "verify weak", "This is a weak receipt");
    for (line, code) in [
        ("written --expect a=1", 0),
        ("read --expect a=1", 0),
        ("written --expect a=2", 6),
        ("written --expect a=1 --expect b=1", 6),
        ("absent --expect b=", 6),
    ] {
        parties.exits(code, &format!("verify {line}"), "");
    }
    parties.exits(2, "write a 2 --receipt no/such/directory", "cannot write");
    parties.exits(2, "write a 2 --receipt administrator.key", "is not a receipt");
    parties.exits(1, "read a --identity administrator.key", "");

    let path = parties.dir().join("written");
    fs::write(&path, fs::read_to_string(&path).unwrap().replace("block 2", "block 3")).unwrap();
    parties.exits(3, "verify written", "proves nothing");
    parties.exits(0, "audit --receipt read", "checked the whole ledger: 5 blocks");
    parties.ok("write a 3");
    parties.exits(0, "audit", "checked 1 block since the last audit");

    let txn = ["read a", "write a 3", "read a", "--receipt", "both"];
    assert!(parties.command("txn").args(txn).output().unwrap().status.success());
    let facts = parties.exits(0, "verify both", r#"at revision 4, "a" existed with the value "3""#);
    assert!(
        facts.contains(r#"at revision 5, "a" was set"#)
            && facts.contains("between its own changes"),
        "{facts}"
    );
    parties.exits(6, "write a 4 --if-value 2 --receipt unmet", "");
    parties.exits(0, "verify unmet", r#"did not hold: "a" = "2""#);
    parties.ok(&format!("allow {}", parties.ok("keygen reader.key").trim()));
    parties.exits(3, "write a 4 --identity reader.key --receipt refused", "may not change");
    parties.exits(0, "verify refused", "this action was refused, and changed nothing");
    parties.exits(6, "verify refused --expect a=4", "does NOT prove");
    parties.exits(6, "verify unmet --expect a=4", "does NOT prove");
}

#[test]
fn a_verifier_of_go_accepts_receipts_and_no_changed_one() {
    let parties = Parties::start();
    let source = concat!(env!("CARGO_MANIFEST_DIR"), "/ledger/verifier/main.go");
    let verifier = parties.dir().join("verifier");
    let mut go = Command::new("go");
    go.envs([("GO111MODULE", "off"), ("GOPATH", GO_PATH), ("CGO_ENABLED", "0")])
        .env("GOCACHE", parties.dir().join("go"));
    let built = go.args(["build", "-o"]).arg(&verifier).arg(source).output().unwrap();
    assert!(built.status.success(), "{}", stderr(&built));
    let check = || {
        Command::new(&verifier)
            .args(["ledger.json", "receipt"])
            .current_dir(parties.dir())
            .output()
            .unwrap()
    };

    // Run under load, so that the receipts cover different positions within their blocks.
    let ledger = parties.ledger();
    let load = std::thread::spawn(move || crowd(&ledger, 40));
    for number in 0..20 {
        parties.ok(&format!("write a {number} --receipt receipt"));
        assert!(check().status.success(), "{}", stderr(&check()));
    }
    load.join().unwrap();
    // A receipt lacks the signature of a machine that lags.
    parties.wait_until_well();
    parties.ok("write a last --receipt receipt");
    assert!(stdout(&check()).ends_with("with 4 signatures\n"), "{}", stderr(&check()));
    let path = parties.dir().join("receipt");
    let text = fs::read_to_string(&path).unwrap();
    // Without the fourth signature, each of the others is needed.
    let text = text[..text.rfind('\u{2014}').unwrap()].to_owned();
    fs::write(&path, &text).unwrap();
    assert!(check().status.success());
    for field in [
        "\nblock ",
        "\nrequest ",
        "\nanswer ",
        "\nindex ",
        "\nproof ",
        "\nquorate-ledger/",
        "\n\u{2014} n",
    ] {
        let mut changed = text.clone().into_bytes();
        changed[text.find(field).unwrap() + field.len()] ^= 1;
        fs::write(&path, changed).unwrap();
        assert!(!check().status.success(), "{field}");
    }
}

#[test]
fn the_audit_finds_a_ledger_that_goes_back_and_names_who_has_signed_both_sides() {
    let mut parties = Parties::start();
    let restart = |parties: &mut Parties, change: &dyn Fn(&Path, &Path)| {
        parties.restart_all(change);
        parties.wait_until_well();
    };
    parties.ok("write owner nobody");
    restart(&mut parties, &|data, old| copy_dir(data, old));
    parties.ok("write owner alice --receipt first");
    parties.ok("audit");

    restart(&mut parties, &|data, old| copy_dir(old, data));
    parties.exits(3, "audit", "they were rolled back");
    (3..=4).for_each(|number| parties.kill(number));
    parties.exits(5, "audit", "2 of 4 machines responded");
    (3..=4).for_each(|number| parties.serve(number, &[]));
    parties.ok("write owner bob --receipt second");
    parties.ok("write other key");
    parties.exits(3, "audit", "the ledger has forked");
    // A user who has never run an audit needs only the two receipts to detect the fork.
    (1..=4).for_each(|number| parties.kill(number));
    let report = parties.exits(
        3,
        "audit --audit-state new --receipt first --receipt second --json",
        "broken",
    );
    let report: serde_json::Value = serde_json::from_str(&report).unwrap();
    assert!(report["proven_liars"].as_array().unwrap().len() >= 2, "{report}");
}

#[test]
fn the_audit_finds_a_fork_that_undoes_a_replacement() {
    let mut parties = Parties::start();
    parties.ok("write a 1");
    let file = parties.dir().join("ledger.json");
    let old_file = parties.dir().join("old.json");
    fs::copy(&file, &old_file).unwrap();
    (1..=4).for_each(|number| {
        copy_dir(&parties.data(number), &parties.data(number).with_extension("old"));
    });
    let replace = format!("replace 1 {} --force", parties.keygen(5));
    parties.ok(&replace);
    parties.ok("audit");
    fs::copy(&old_file, &file).unwrap();
    for number in 1..=4 {
        parties.kill(number);
        copy_dir(&parties.data(number).with_extension("old"), &parties.data(number));
    }
    (1..=4).for_each(|number| parties.serve(number, &[]));
    (0..6).for_each(|_| drop(parties.ok("write a 2")));
    parties.exits(3, "audit", "they were rolled back");
}

#[test]
fn the_one_machine_that_was_not_rolled_back_is_not_taken_for_a_liar() {
    let mut parties = Parties::start();
    parties.wait_for_block(1);
    (1..=3).for_each(|number| {
        copy_dir(&parties.data(number), &parties.data(number).with_extension("old"));
    });
    parties.ok("write a one");
    wait_until("n4 has it", || parties.status()["machines"][3]["block"] == 2);
    (1..=4).for_each(|number| parties.kill(number));
    for number in 1..=3 {
        copy_dir(&parties.data(number).with_extension("old"), &parties.data(number));
        parties.serve(number, &[]);
    }
    (0..3).for_each(|_| drop(parties.ok("write a two")));
    // A new machine follows the branch that it receives first, so it starts before n4 returns.
    let replace = format!("replace 1 {} --force", parties.keygen(5));
    parties.serve(5, &[]);
    wait_until("it follows", || parties.http(5, "/metrics").contains("quorate_ledger_height 4\n"));
    parties.serve(4, &[]);
    wait_until("n4 says so", || parties.status()["machines"][3]["state"] == "forked");
    parties.exits(3, "audit", "the ledger has forked");

    // The replacement takes the proof away.
    parties.ok(&replace);
    parties.exits(3, "audit", "an earlier audit has proved");
    parties.exits(3, "log", "an earlier audit has proved");
    parties.exits(7, "audit --audit-state new", "reports that the ledger has forked");
    parties.kill(2);
    parties.exits(3, "audit", "an earlier audit has proved");
}

#[test]
fn the_audit_notices_a_rewritten_past_of_the_same_height_with_fewer_requests() {
    let mut parties = Parties::start();
    parties.wait_for_block(1);
    parties.restart_all(copy_dir);
    crowd(&parties.ledger(), 4);
    parties.ok("write owner alice --receipt lost");
    let report: serde_json::Value = serde_json::from_str(&parties.ok("audit --json")).unwrap();
    let blocks = report["blocks"].as_u64().unwrap();
    assert!(report["requests"].as_u64().unwrap() > blocks, "{report}");

    parties.restart_all(|data, old| copy_dir(old, data));
    (1..blocks).for_each(|_| drop(parties.ok("write owner bob")));
    parties.wait_for_block(blocks);
    parties.exits(3, "audit", "broken");
    parties.exits(3, "audit --audit-state new --receipt lost", "does not contain the receipt");
    parties.exits(3, "audit --audit-state new", "an earlier audit has proved");
    parties.exits(3, "renew lost", "does not contain this receipt");
}

#[test]
fn the_log_has_every_change_and_every_motion_that_the_audit_has_verified() {
    let parties = Parties::start();
    parties.exits(2, "log", "run `quorate ledger audit` first");
    for line in ["write a/1 one", "write b two", "audit", "delete --prefix a/", "cancel", "audit"] {
        parties.ok(line);
    }
    parties.ok("write a/1 unverified");
    let fields = |line: &str| {
        let without_author = |line: &str| {
            let fields = line.split('\t').enumerate().filter(|(at, _)| *at != 2);
            Vec::from_iter(fields.map(|(_, field)| field.split(' ').next().unwrap())).join(" ")
        };
        Vec::from_iter(parties.ok(line).lines().map(without_author))
    };
    let expected = ["1 - motion allow", "2 2 write a/1 one", "4 4 delete a/1", "5 - motion cancel"];
    assert_eq!(fields("log a/1"), expected);
    assert_eq!(parties.ok("log --json").lines().count(), 5);

    fs::remove_file(parties.dir().join("ledger.json.audit.log")).unwrap();
    parties.exits(0, "audit", "checked the whole ledger");
    assert_eq!(fields("log --prefix a/").last().unwrap(), "6 5 write a/1 unverified");
}

#[test]
fn a_liar_with_a_retired_key_causes_no_permanent_alarm() {
    let mut parties = Parties::start();
    parties.ok("write a 1 --receipt forged");
    let replace = format!("replace 3 {} --force", parties.keygen(5));
    parties.serve(5, &[]);
    parties.kill(4);
    parties.ok(&replace);
    // The liar n1 and the key of n3 have misled n4, which has missed the replacement.
    let path = parties.dir().join("forged");
    let real = Receipt::verify(&fs::read_to_string(&path).unwrap()).unwrap();
    let only = leaf(real.height, real.request.id(), &real.outcomes);
    let head = TreeHead { size: 1, root: Hash::of(&[&[0], &only]) };
    let signatures = [1, 3, 4].map(|number| {
        let key =
            SecretKey::from_text(&fs::read_to_string(parties.data(number).join("key")).unwrap())
                .unwrap();
        (Seat(number), Statement::TreeHead(head).sign(real.file.id(), &key))
    });
    let forged =
        Receipt { head, index: 0, proof: Vec::new(), signatures: signatures.into(), ..real };
    fs::write(path, forged.to_text()).unwrap();
    parties.exits(3, "audit --receipt forged", "");
    parties.ok("audit");
}
