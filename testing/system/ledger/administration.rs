//! Administration by three of four keys.

use std::fs;

use quorate_harness::{stderr, wait_until};

use super::parties::Parties;

fn keygen(parties: &Parties, name: &str) -> String {
    parties.ok(&format!("keygen {name}.key")).trim().to_owned()
}

/// Drafts a motion as the first of `by`, collects the other approvals, and submits it.
#[track_caller]
fn pass(parties: &Parties, line: &str, by: [&str; 3]) {
    parties.ok(&format!("{line} --out motion --identity {}.key", by[0]));
    for name in &by[1..] {
        parties.ok(&format!("sign motion --yes --identity {name}.key"));
    }
    wait_until("it is applied", || {
        let output = parties.run(&format!("submit motion --identity {}.key", by[0]));
        let is_early =
            ["the new machine", "must be healthy"].iter().any(|it| stderr(&output).contains(it));
        assert!(output.status.success() || is_early, "{line}: {}", stderr(&output));
        output.status.success()
    });
}

fn start() -> Parties {
    Parties::found(|parties| {
        let keys = ["administrator", "b", "c", "d"].map(|name| keygen(parties, name));
        format!("--administrators {} --threshold 3", keys.join(","))
    })
}

#[test]
fn three_of_four_administrators_allow_a_writer_and_replace_one_of_themselves() {
    let parties = start();
    let allow = format!("allow {} a/ --name writer", keygen(&parties, "writer"));
    parties.exits(2, &allow, "needs the approval of 3 administrators");
    parties.exits(0, &format!("{allow} --out one"), "2 more approvals");
    fs::copy(parties.dir().join("one"), parties.dir().join("two")).unwrap();
    parties.exits(2, "sign one --identity b.key", "to write keys under 'a/'");
    parties.exits(3, "sign one --yes", "requires an administrator's key");
    parties.ok("sign one --yes --identity b.key");
    parties.exits(3, "submit one --identity b.key", "1 more approval");
    parties.ok("sign two --yes --identity d.key");
    for words in ["applied the motion", "already has this motion"] {
        parties.exits(0, "submit one two --identity c.key", words);
    }
    parties.ok("write a/1 one");
    parties.exits(3, "write a/1 two --identity b.key", "cannot write");

    // An approved motion is void once another one has been applied.
    parties.ok("revoke writer --out late");
    for name in ["b", "c"] {
        parties.ok(&format!("sign late --yes --identity {name}.key"));
    }
    pass(&parties, "cancel", ["b", "c", "d"]);
    parties.exits(3, "submit late --identity b.key", "draft it again");
    parties.exits(3, "sign late --yes --identity d.key", "draft it again");

    fs::copy(parties.dir().join("ledger.json"), parties.dir().join("old.json")).unwrap();
    let keys = ["administrator", "b", "c", "e"].map(|name| keygen(&parties, name)).join(",");
    pass(&parties, &format!("administrators {keys} --threshold 3"), ["administrator", "b", "c"]);
    pass(&parties, "revoke writer", ["e", "b", "c"]);
    parties.exits(3, "cancel --identity d.key", "requires an administrator's key");
    parties.exits(3, "write a/1 two", "is not a writer");
    parties.exits(0, "update --ledger old.json", "to version 2");
    assert_eq!(
        parties.ok("show old.json"),
        parties.exits(0, "show", "needs 3 of 4 administrators")
    );
}

#[test]
fn receipts_are_renewed_after_replacements() {
    let mut parties = start();
    let by = ["administrator", "b", "c"];
    pass(&parties, &format!("allow {} a/", keygen(&parties, "writer")), by);
    parties.kill(4);
    parties.ok("write a/1 secret --receipt receipt");
    parties.serve(4, &[]);
    parties.wait_until_well();

    for (seat, number) in [(1, 5), (2, 6)] {
        let member = parties.keygen(number);
        parties.serve(number, &[]);
        parties.wait_until_following(number);
        pass(&parties, &format!("replace {seat} {member}"), by);
        parties.kill(seat);
        parties.wait_until_well();
    }
    parties.exits(7, "verify receipt", "doubtful");
    parties.exits(0, "renew receipt", "is now signed by n1, n2, n3, n4");
    parties.exits(0, "verify receipt --expect a/1=secret", "valid");
    parties.exits(0, "audit --receipt receipt", "are valid");
}

#[test]
fn a_failed_motion_fails_again() {
    let parties = Parties::start();
    let writer = keygen(&parties, "writer");
    parties.ok(&format!(
        "administrators {writer} --threshold 1 --out motion --identity administrator.key"
    ));
    for words in ["", "this motion has failed"] {
        parties.exits(3, "submit motion --identity administrator.key", words);
    }
}
