//! Tests of `import` and `export` with a directory, and of `import --prune`.

use std::fs;

use quorate_harness::{Fleet, stderr, stdout};

fn refuses(fleet: &Fleet, line: &str, words: &str) {
    let output = fleet.run(&line.split(' ').collect::<Vec<_>>());
    assert!(!output.status.success() && stderr(&output).contains(words), "{line}: {output:?}");
}

#[test]
fn an_import_writes_only_what_differs_in_one_revision() {
    let fleet = Fleet::founded(1);
    fleet.run_ok(&[
        "txn",
        "write app/db/url a",
        "write app/same s",
        "write app/old o",
        "write apple x",
    ]);
    fleet.run_ok(&["write", "app/alive", "yes", "--ttl", "1h"]);
    fleet.run_ok(&["export", "config/", "--prefix", "app/"]);
    let config = fleet.dir().join("config");
    assert_eq!(fs::read_to_string(config.join("db/url")).unwrap(), "a");
    fs::write(config.join("db/url"), "b").unwrap();
    fs::rename(config.join("old"), config.join("new")).unwrap();
    fs::create_dir(config.join(".git")).unwrap();
    fs::write(config.join(".git/HEAD"), "").unwrap();

    let import = ["import", "config", "--prefix", "app/", "--prune", "--yes"];
    refuses(&fleet, "import config --prefix app/ --prune", "add --yes");
    assert_eq!(
        fleet.run_ok(&import),
        "- app/db/url\ta\n+ app/db/url\tb\n+ app/new\to\n- app/old\to\n"
    );
    assert_eq!(fleet.run_ok(&import), "");
    assert_eq!(
        fleet.run_ok(&["list", "--keys"]),
        "app/alive\napp/db/url\napp/new\napp/same\napple\n"
    );
    let history = fleet.run_ok(&["history", "--prefix", "app/"]);
    assert_eq!(history.lines().filter(|it| it.starts_with("4\t")).count(), 3, "{history}");
    assert_eq!(history.matches("app/same").count(), 1);

    fleet.run_ok(&["export", "before", "--prefix", "app/", "--at", "2"]);
    fleet.run_ok(&["import", "before", "--prefix", "app/", "--prune", "--yes"]);
    assert_eq!(
        fleet.run_ok(&["list", "app/"]),
        "app/alive\tyes\napp/db/url\ta\napp/old\to\napp/same\ts\n"
    );
}

#[test]
fn a_large_import_says_that_it_is_not_atomic() {
    let fleet = Fleet::founded(1);
    fs::create_dir(fleet.dir().join("many")).unwrap();
    (0..2_100)
        .for_each(|number| fs::write(fleet.dir().join(format!("many/{number}")), "v").unwrap());
    let output = fleet.run(&["import", "many", "--yes"]);
    assert!(stderr(&output).contains("need 5 transactions"), "{}", stderr(&output));
    assert_eq!(stdout(&fleet.run(&["list", "--count"])), "2100\n");
}

#[test]
fn a_source_or_a_key_that_would_do_damage_is_refused() {
    let fleet = Fleet::founded(1);
    fleet.run_ok(&[
        "txn",
        "write app/k v",
        "write up/../../k v",
        "write both/a v",
        "write both/a/b v",
    ]);
    fs::create_dir(fleet.dir().join("config")).unwrap();
    refuses(&fleet, "import config --prefix app/ --prune --yes", "has no keys");
    refuses(&fleet, "import config --prefix app --prune --yes", "must end with a slash");
    refuses(&fleet, "import config --prefix= --prune --yes", "would delete every other key");
    fleet.run_ok(&["export", "keys.jsonl", "--prefix", "app/"]);
    refuses(&fleet, "import keys.jsonl --prefix app --prune --yes", "must end with a slash");
    fs::write(fleet.dir().join("config/both"), vec![0; 2 << 20]).unwrap();
    refuses(&fleet, "import config --prefix app/ --prune --dry-run", "value_bytes_max");
    fleet.run_ok(&["write", "nested/both/k", "v"]);
    refuses(&fleet, "export config/ --prefix nested/ --force", "is in the way");
    refuses(&fleet, "export out/ --prefix up/", "is no valid path");
    refuses(&fleet, "export out/ --prefix both/", "both a file and a directory");
    assert!(!fleet.dir().join("out").exists());
    std::os::unix::fs::symlink("/etc/passwd", fleet.dir().join("config/k")).unwrap();
    refuses(&fleet, "import config --prefix app/ --yes", "symbolic link");
    assert_eq!(fleet.run_ok(&["read", "app/k"]), "v\n");
}

#[test]
fn a_backup_brings_back_keys_with_a_ttl_and_an_export_says_that_it_cannot() {
    let fleet = Fleet::founded(1);
    fleet.run_ok(&["write", "app/plain", "v"]);
    for key in ["app/deleted", "app/overwritten"] {
        fleet.run_ok(&["write", key, "v", "--ttl", "1h"]);
    }
    fleet.run_ok(&["backup", "all"]);
    fleet.run_ok(&["export", "keys"]);
    let before = fleet.run_ok(&["list"]);
    fleet.run_ok(&["txn", "delete app/deleted", "write app/overwritten wrong"]);
    refuses(&fleet, "import keys --prefix app/ --prune", "treating 2 keys of the file as absent");
    fleet.run_ok(&["import", "all", "--prefix", "app/", "--prune", "--yes"]);
    assert_eq!(fleet.run_ok(&["list"]), before);
}
