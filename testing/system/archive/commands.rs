//! The commands that read an archive, and the mistakes of an operator.

use quorate_harness::attacks::web;
use quorate_harness::s3::{S3, SECRET};
use quorate_harness::{Fleet, assert_frozen_metrics, free_address, has_finding, wait_until};
use rustix::process::Signal;

use super::Archived;
use super::disasters::Load;

#[test]
fn an_old_state_goes_back_into_a_running_cluster() {
    let s3 = S3::start();
    let mut one = Archived::new(1, Some(&s3));
    let http = free_address();
    one.start(0, &["--http", &http]);
    one.fleet.wait_whole(1);
    let before = one.archive("app/limit", "ten");
    one.write("app/limit", "zero");
    one.write("app/new", "v");
    one.expect("purge --yes", 0, "the archive");
    one.archive("other", "v");

    assert!(!one.expect("history app/limit", 0, "").contains("ten"));
    let history = one.expect("history app/limit --from URL", 0, "ten");
    assert!(history.lines().count() == 2 && history.contains("zero"), "{history}");
    one.expect("verify URL", 0, "can restore");
    one.expect("verify URL --json", 0, "\"keys\":3");
    one.expect("backup old.jsonl --from URL --at 2020-01-01T00:00Z", 3, "begins at");
    one.expect("backup old.jsonl --from data-0 --at 2", 2, "needs an archive");
    one.expect(&format!("backup old.jsonl --from URL --at {before}"), 0, "1 key");
    one.expect("import old.jsonl --prefix app/ --prune --yes", 0, "");
    one.expect("read app/limit", 0, "ten");
    one.expect("read app/new", 1, "");

    one.expect("status", 0, &format!("archive {}, at most", one.url));
    assert_frozen_metrics(web::body(&web::get(&http, "/metrics", "")), "archive");
}

#[test]
fn a_wrong_key_bucket_or_credential_is_reported_and_the_cluster_serves() {
    let s3 = S3::start();
    let mut one = Archived::founded(1, Some(&s3));
    one.archive("k", "v");
    std::fs::write(one.fleet.dir().join("other.key"), "another secret that is long enough")
        .unwrap();
    let wrong_secret = SECRET.replace('0', "9");
    for (variable, value, text) in [
        ("QUORATE_ARCHIVE_KEY", "other.key", "written with another key"),
        ("QUORATE_ARCHIVE_KEY", "none", "written with another key"),
        ("QUORATE_ARCHIVE_KEY", "missing.key", "cannot use the archive's key file missing.key"),
        ("QUORATE_ARCHIVE", "s3://missing/prod", "check that the bucket exists"),
        ("QUORATE_ARCHIVE", "file:///missing", "check that its directory exists"),
        ("AWS_SECRET_ACCESS_KEY", &wrong_secret, "the credentials"),
    ] {
        one.kill_all();
        one.fleet.env.push((variable, value.to_owned()));
        one.start_all();
        one.fleet.env.pop();
        one.wait_for_finding("archive_failing", text);
        assert!(one.fleet.log(0).contains(text) && !one.fleet.log(0).contains(&wrong_secret));
        one.fleet.wait_whole(1);
        one.write("k", value);
    }
    one.expect("verify URL --archive-key other.key", 3, "another key");
    assert!(
        !one.expect("serve --archive s3://id:hidden@bucket/prod", 2, "no credentials")
            .contains("hidden")
    );
    one.kill_all();
    one.start_all();
    one.fleet.wait_whole(1);
    one.archive("k", "last");
    one.expect("verify URL", 0, "can restore");
}

#[test]
fn a_machine_without_the_archive_is_reported() {
    let mut three = Archived::founded(3, None);
    three.archive("k", "v");
    assert!(!has_finding(&three.fleet.status(), "archive_differs"));
    three.fleet.kill(2);
    three.start(2, &["--archive", ""]);
    three.wait_for_finding("archive_differs", "has no archive");
    let mut one = Archived::founded(1, None);
    wait_until("it remembers its archive", || one.fleet.data(0).join("node/archive").exists());
    one.kill_all();
    one.start(0, &["--archive", ""]);
    one.wait_for_finding("archive_differs", "started without its archive");
}

#[test]
fn a_shard_without_an_archive_is_reported() {
    let (first, second) = (Archived::founded(1, None), Fleet::founded(1));
    first.expect(&format!("shard add {}", second.addresses[0]), 0, "");
    first.wait_for_finding("archive_differs", "shard 2 has no archive");
}

#[test]
fn a_directory_that_the_machines_do_not_share_is_reported() {
    let mut three = Archived::new(3, None);
    for machine in 0..3 {
        let own = three.fleet.dir().join(format!("own-{machine}"));
        std::fs::create_dir_all(own.join("archive")).unwrap();
        let (list, listen) = (three.fleet.addresses.join(","), &three.fleet.addresses[machine]);
        let serve = [
            "serve",
            "--cluster",
            &list,
            "--listen",
            listen,
            "--archive",
            "file:///proc/self/cwd/archive",
        ];
        let mut command = three.fleet.command(&serve);
        three.fleet.start_command(machine, command.current_dir(own));
    }
    three.fleet.wait_whole(3);
    three.wait_for_finding("archive_differs", "is another directory at");
}

#[test]
fn an_idle_cluster_fills_an_emptied_bucket_again() {
    let mut one = Archived::new(1, None);
    one.start(0, &["--archive-interval", "50ms"]);
    one.fleet.wait_whole(1);
    let revision = one.archive("k", "v");
    // Let the uploader look at the archive once after the last write.
    std::thread::sleep(std::time::Duration::from_secs(4));
    std::fs::remove_dir_all(one.fleet.dir().join("archive").join(one.cluster())).unwrap();
    one.wait_for(revision);
}

#[test]
fn a_test_at_the_same_address_does_not_displace_an_idle_production() {
    let mut one = Archived::founded(1, None);
    let [production, data] = ["production", "data-0"].map(|it| one.fleet.dir().join(it));
    let cluster = one.cluster();
    one.archive("k", "v");
    one.kill_all();
    // Production would run meanwhile, on another network. It has one more entry than the archive once it restarts.
    std::fs::rename(&data, &production).unwrap();
    one.start_all();
    one.expect("recover --yes", 0, "takes over the archive");
    one.archive("k", "test");
    one.lose_all();
    one.expect(
        "recover --dry-run",
        0,
        &format!("also has the replaced cluster {}/{cluster}", one.url),
    );
    one.kill_all();
    one.fleet.wipe(0);
    std::fs::rename(&production, &data).unwrap();
    let segments = one.objects(&cluster, "segments").len();
    one.start(0, &["--archive-interval", "50ms"]);
    one.wait_for_finding("archive_shared", "");
    wait_until("it keeps uploading", || one.objects(&cluster, "segments").len() > segments + 1);
    one.lose_all();
    one.expect("recover --yes", 2, "side by side");
}

#[test]
fn an_unreadable_folder_of_a_predecessor_blocks_nothing() {
    let mut one = Archived::founded(1, None);
    let cluster = one.cluster();
    one.archive("k", "v");
    one.lose_all();
    one.expect("recover --yes", 0, "recovered");
    one.archive("k", "w");
    // Such a file can be listed, but not read.
    for object in ["snapshots", "segments"].into_iter().flat_map(|it| one.objects(&cluster, it)) {
        std::fs::remove_file(&object).unwrap();
        std::os::unix::fs::symlink("/sys/class/net/lo/speed", &object).unwrap();
    }
    one.expect("export - --from URL", 0, "\"w\"");
    one.expect("verify URL", 0, "skipping the replaced cluster");
    one.lose_all();
    one.expect("recover --yes", 0, "recovered");
}

#[test]
fn the_period_of_retention_may_be_long_but_not_short() {
    let mut one = Archived::new(1, None);
    one.expect("serve --archive-interval 5s --archive-keep 6m", 2, "means minutes");
    one.start(0, &["--archive-interval", "5s", "--archive-keep", "365d"]);
    one.fleet.wait_whole(1);
}

#[test]
fn objects_are_encrypted_and_a_planned_stop_uploads_the_last_writes() {
    let mut one = Archived::new(1, None);
    one.start(0, &["--archive-interval", "1h"]);
    one.fleet.wait_whole(1);
    let cluster = one.cluster();
    wait_until("the first snapshot is stored", || !one.objects(&cluster, "snapshots").is_empty());
    one.write("k", "confidential");
    one.fleet.signal(0, Signal::TERM);
    wait_until("the machine stops", || one.fleet.has_ended(0));
    one.expect("export - --from URL", 0, "confidential");
    let stored = std::fs::read(one.objects(&cluster, "segments").last().unwrap()).unwrap();
    assert!(!String::from_utf8_lossy(&stored).contains("confidential"));
}

#[test]
fn another_cluster_neither_starts_on_an_archive_nor_writes_to_it() {
    let production = Archived::founded(1, None);
    production.archive("k", "v");
    let mut other = Archived { fleet: Fleet::founded(1), url: production.url.clone() };
    other.write("other", "v");
    other.fleet.env = production.fleet.env.clone();
    other.kill_all();
    other.start_all();
    other.wait_for_finding("archive_shared", "does not continue");
    other.lose_all();
    other.wait_for_finding("cluster_unavailable", "quorate recover");

    // A test restore has the options of production by mistake.
    let load = Load::start(&production, |_| "load".to_owned());
    production.archive("k", "w");
    other.expect("recover --yes", 3, "start these machines without --archive");
    drop(load);
    production.archive("k", "v");
    // An idle cluster cannot be told from a lost one.
    other.expect("recover --yes", 0, "NOTHING IS ARCHIVED");
    other.write("k", "test");
    other.wait_for_finding("archive_shared", "on other machines");
    assert!(!production.expect("export - --from URL", 0, "\"k\"").contains("test"));
}

#[test]
fn a_test_at_the_same_address_does_not_hide_later_writes_of_production() {
    let mut one = Archived::founded(1, None);
    let [production, test, data] =
        ["production", "test", "data-0"].map(|it| one.fleet.dir().join(it));
    let cluster = one.cluster();
    one.archive("early", "v");
    one.kill_all();
    std::fs::rename(&data, &production).unwrap();
    one.start(0, &["--archive", ""]);
    one.expect("recover --yes --from URL", 0, "recovered");
    one.kill_all();
    std::fs::rename(&data, &test).unwrap();
    std::fs::rename(&production, &data).unwrap();
    one.start_all();
    one.archive("late", "v");

    // The test machine now gets the options of production.
    one.kill_all();
    one.fleet.wipe(0);
    std::fs::rename(&test, &data).unwrap();
    one.start_all();
    one.fleet.wait_whole(1);
    wait_until("the test has a folder", || !one.objects(&one.cluster(), "snapshots").is_empty());
    one.lose_all();
    one.expect("recover --yes", 2, "side by side");
    one.expect(&format!("recover --yes --from URL/{cluster}"), 0, "has 2 keys");
    one.archive("after", "v");
    one.lose_all();
    one.expect("recover --yes", 0, "has 3 keys");
}

#[test]
fn a_shard_is_recovered_neither_beside_itself_nor_in_the_place_of_another() {
    let [mut first, mut second, test] = [(); 3].map(|()| Archived::founded(1, None));
    first.expect(&format!("shard add {}", second.fleet.addresses[0]), 0, "");
    first.expect("shard move 2 --prefix z", 0, "");
    first.archive("a", "v");
    second.archive("z", "v");
    first.expect("write z/k v", 0, "");
    first.expect("shard move 1 --prefix z/one/", 0, "");
    first.archive("z/one/k", "v");
    first.expect("backup first.jsonl --from URL", 0, "only the keys of shard 1");
    first.expect("import first.jsonl --prefix z/ --prune --yes", 3, "would delete z/k");
    let recover = format!("recover --yes --from {}", first.url);
    test.expect(&recover, 3, "shard 1, which is still available");
    first.kill_all();
    second.lose_all();
    second.expect(&recover, 3, "belong to shard 2");
    second.expect("recover --yes", 0, "This is shard 2");
}

#[test]
fn a_purge_and_a_restart_leave_no_gap() {
    let mut one = Archived::founded(1, None);
    one.archive("k", "v");
    one.expect("purge --yes --wait 20s", 0, "");
    one.wait_for(one.fleet.status()["nodes"][0]["revision"].as_u64().unwrap());
    one.kill_all();
    one.start_all();
    one.archive("later", "v");
    one.expect("verify URL", 0, "can restore");
}

#[test]
fn retention_deletes_old_objects_and_keeps_the_period() {
    let mut one = Archived::new(1, None);
    one.start(0, &["--archive-keep", "2s", "--archive-interval", "50ms"]);
    one.fleet.wait_whole(1);
    let cluster = one.cluster();
    one.archive("first", "v");
    let first = one.objects(&cluster, "snapshots").remove(0);
    let mut last = 0;
    wait_until("the first snapshot is deleted", || {
        last = one.write("k", "v");
        !first.exists()
    });
    one.wait_for(last);
    one.kill_all();
    let found: serde_json::Value =
        serde_json::from_str(&one.expect("verify URL --json", 0, "")).unwrap();
    let [from, to] = ["from", "to"].map(|end| found["ranges"][0][end]["time_ms"].as_u64().unwrap());
    assert!(to - from >= 2_000, "{found}");
    one.expect("export - --from URL", 0, "first");
}
