//! A bucket that fails, and damaged objects. The simulator combines these faults in many more ways.

use std::fs;
use std::path::Path;
use std::process::Command;

use quorate_harness::s3::S3;
use quorate_harness::{has_finding, rss_anon_bytes, succeeds, wait_until};
use rustix::process::Signal;

use super::Archived;

/// Writes this many MiB, as values of the same key.
fn fill(one: &Archived, mib: usize) {
    let mut value = vec![0; 1 << 20];
    getrandom::fill(&mut value).unwrap();
    let runtime = tokio::runtime::Runtime::new().unwrap();
    runtime.block_on(async {
        let client = quorate_client::Client::connect(&one.fleet.addresses).await.unwrap();
        for _ in 0..mib {
            client.write("large", value.clone()).await.unwrap();
        }
    });
}

#[test]
fn a_bucket_that_hangs_or_fails_holds_up_no_write_and_fills_nothing() {
    let mut s3 = S3::start();
    let mut one = Archived::new(1, Some(&s3));
    one.start(0, &["--log-segment-bytes", "1048576"]);
    one.fleet.wait_whole(1);
    for setting in ["log_tail_bytes 1MiB", "log_bytes_max 64MiB", "history_bytes 1MiB"] {
        one.expect(&format!("settings set {setting}"), 0, "");
    }
    let before = one.archive("before", "v");
    s3.signal(Signal::STOP);
    // A node's memory grows during the first 120 MiB or so, even without an archive.
    fill(&one, 200);
    let memory = rss_anon_bytes(one.fleet.pid(0));
    fill(&one, 200);
    let grown = rss_anon_bytes(one.fleet.pid(0)).saturating_sub(memory);
    let log_bytes = one.fleet.status()["nodes"][0]["log_bytes"].as_u64().unwrap();
    assert!(grown < 64 << 20 && log_bytes <= 64 << 20, "{grown} {log_bytes}");
    s3.kill();
    one.wait_for_finding("archive_failing", "check the network");
    let during = one.write("during", "v");

    s3.restart();
    one.wait_for_finding("archive_gap", "cannot restore the times between");
    one.archive("after", "v");
    wait_until("the archive works again", || !has_finding(&one.fleet.status(), "archive_failing"));
    one.expect("verify URL", 7, "GAP");
    one.expect(&format!("export - --from URL --at {before}"), 0, "before");
    one.expect(&format!("export - --from URL --at {}", during - 1), 3, "lacks the writes after");
}

#[test]
fn a_large_object_is_uploaded_in_parts() {
    let s3 = S3::start();
    let mut one = Archived::new(1, Some(&s3));
    one.start(0, &["--archive", ""]);
    one.fleet.wait_whole(1);
    fill(&one, 18);
    one.kill_all();
    one.start_all();
    one.fleet.wait_whole(1);
    one.archive("k", "v");
    one.expect("verify URL", 0, "2 keys");
}

#[test]
fn no_damaged_object_gives_a_wrong_state() {
    let mut one = Archived::founded(1, None);
    let cluster = one.cluster();
    one.archive("k", "start");
    let revisions = ["first", "second", "third", "fourth"].map(|value| one.archive("k", value));
    one.kill_all();
    let segments = one.objects(&cluster, "segments");
    let [.., second, third, _] = &segments[..] else { panic!("{segments:?}") };
    let [two, three] = [second, third].map(|path| fs::read(path).unwrap());
    let faults: [(&dyn Fn(), i32, &str); 3] = [
        (&|| fs::remove_file(second).unwrap(), 7, "GAP"),
        (&|| fs::write(second, &two[..two.len() - 1]).unwrap(), 3, "is truncated"),
        (
            &|| {
                [(second, &three), (third, &two)]
                    .iter()
                    .for_each(|(to, it)| fs::write(to, it).unwrap());
            },
            3,
            "another name",
        ),
    ];
    for (fault, code, text) in faults {
        fault();
        one.expect("verify URL", code, text);
        one.expect("export - --from URL", 3, &format!("--at {}", revisions[0]));
        one.expect(&format!("export - --from URL --at {}", revisions[0]), 0, "first");
        one.expect(&format!("export - --from URL --at {}", revisions[3]), 3, "lacks the writes");
    }

    // The advice of `verify` repairs the archive.
    [second, third].iter().for_each(|path| fs::remove_file(path).unwrap());
    one.start_all();
    one.wait_for_finding("archive_gap", "");
    one.expect("export - --from URL", 0, "fourth");
    one.kill_all();
    fs::remove_file(one.objects(&cluster, "snapshots").last().unwrap()).unwrap();
    one.fleet.wipe(0);
    one.start_all();
    one.expect("recover --yes", 2, "a gap makes unreadable");
    one.expect("recover --yes --from URL", 0, "LOST: the later writes");
    one.expect("read k", 0, "first");
}

fn truncate(path: &Path) {
    let bytes = fs::read(path).unwrap();
    fs::write(path, &bytes[..bytes.len() - 10]).unwrap();
}

#[test]
fn the_uploader_replaces_a_truncated_or_lost_object() {
    let mut one = Archived::founded(1, None);
    let cluster = one.cluster();
    one.archive("k", "v");
    one.kill_all();
    let first = one.objects(&cluster, "snapshots").remove(0);
    truncate(&first);
    one.start(0, &["--archive-interval", "50ms"]);
    one.archive("k", "after the snapshot");
    assert!(first.exists());

    let faults: [fn(&Path); 2] = [truncate, |path| fs::remove_file(path).unwrap()];
    for fault in faults {
        one.archive("k", "in a segment");
        let segment = one.objects(&cluster, "segments").pop().unwrap();
        fault(&segment);
        let revision = one.write("k", "after the segment");
        // No write follows.
        one.wait_for(revision);
        wait_until("the finding ends", || !has_finding(&one.fleet.status(), "archive_failing"));
    }
}

#[test]
fn a_new_uploader_finds_the_damage_in_earlier_segments() {
    let mut one = Archived::founded(1, None);
    let cluster = one.cluster();
    let [.., last] = ["first", "second", "third"].map(|value| one.archive("k", value));
    one.kill_all();
    truncate(one.objects(&cluster, "segments").iter().nth_back(1).unwrap());
    one.start_all();
    one.wait_for_finding("archive_gap", "");
    one.wait_for(last);
}

#[test]
fn neither_of_two_histories_is_restored_until_the_operator_has_chosen() {
    let mut one = Archived::founded(1, None);
    let cluster = one.cluster();
    let shared = one.archive("k", "shared");
    one.kill_all();
    let dir = one.fleet.dir().to_owned();
    let shell = |line| succeeds(Command::new("sh").args(["-ec", line]).current_dir(&dir));
    shell("mkdir copy real; cp -a data-0 archive copy");
    one.start_all();
    let revision = one.archive("k", "real");
    one.kill_all();
    let real = one.objects(&cluster, "segments");
    shell("mv data-0 archive real; mv copy/* .");
    one.start_all();
    one.archive("k", "test");
    one.archive("k", "test");
    one.kill_all();
    shell("cp -a real/archive .");

    one.expect("verify URL", 3, "contradicts");
    one.expect("export - --from URL", 3, "contradicts");
    one.expect(&format!("export - --from URL --at {revision}"), 3, "contradicts");
    one.expect(&format!("export - --from URL --at {shared}"), 0, "shared");
    // The copy's new snapshot overlaps with nothing.
    one.start_all();
    one.archive("k", "test");
    one.lose_all();
    one.expect("recover --yes", 2, "copies of one");
    fs::remove_file(&one.objects(&cluster, "snapshots")[1]).unwrap();
    for path in one.objects(&cluster, "segments").iter().filter(|it| !real.contains(it)) {
        fs::remove_file(path).unwrap();
    }
    one.expect("export - --from URL", 0, "real");
}

#[test]
fn a_time_is_refused_if_a_clock_has_gone_back_past_it() {
    let mut one = Archived::founded(1, None);
    let cluster = one.cluster();
    let revision = one.archive("k", "early");
    let time = jiff::Timestamp::now();
    std::thread::sleep(std::time::Duration::from_millis(5));
    one.archive("k", "by a fast clock");
    one.archive("k", "after its correction");
    one.kill_all();
    one.expect(&format!("export - --from URL --at {time}"), 0, "early");
    // The replay ends before the last segment, so only that segment's name counts.
    let last = one.objects(&cluster, "segments").pop().unwrap();
    let mut parts = Vec::from_iter(last.file_name().unwrap().to_str().unwrap().split('-'));
    let corrected = time.as_millisecond().to_string();
    parts[2] = &corrected;
    fs::rename(&last, last.with_file_name(parts.join("-"))).unwrap();
    one.expect(&format!("export - --from URL --at {time}"), 3, "clock was wrong");
    one.expect(&format!("export - --from URL --at {revision}"), 0, "early");
    // The snapshot is from a slow clock, if a segment before it has a later time.
    let earlier = last.with_file_name(format!("{:020}-1-{}-0", 0, time.as_millisecond() + 1));
    fs::rename(last.with_file_name(parts.join("-")), &earlier).unwrap();
    one.expect(&format!("export - --from URL --at {time}"), 3, "clock was wrong");
    // That segment is from a fast clock, if the bucket has stored it before the wanted time.
    fs::File::open(earlier).unwrap().set_modified(std::time::UNIX_EPOCH).unwrap();
    one.expect(&format!("export - --from URL --at {time}"), 0, "early");
}

#[test]
fn the_finding_of_a_damaged_snapshot_ends_without_a_write() {
    let mut one = Archived::new(1, None);
    one.start(0, &["--archive-keep", "2s"]);
    one.fleet.wait_whole(1);
    let cluster = one.cluster();
    wait_until("there are two snapshots", || {
        one.write("k", "v");
        one.objects(&cluster, "snapshots").len() > 1
    });
    one.kill_all();
    truncate(one.objects(&cluster, "snapshots").last().unwrap());
    one.start_all();
    wait_until("it is reported", || one.fleet.log(0).contains("is truncated"));
    wait_until("the finding ends", || !has_finding(&one.fleet.status(), "archive_failing"));
}

#[test]
fn a_snapshot_from_a_copy_of_the_disk_is_refused_and_replaced() {
    let mut one = Archived::founded(1, None);
    let cluster = one.cluster();
    one.archive("k", "v");
    one.kill_all();
    succeeds(Command::new("cp").args(["-a", "data-0", "production"]).current_dir(one.fleet.dir()));
    // The copy finds another archive, so its first object is a snapshot.
    let other = one.fleet.dir().join("other");
    fs::create_dir(&other).unwrap();
    let snapshots = other.join(&cluster).join("snapshots");
    one.start(0, &["--archive", ""]);
    one.fleet.wait_whole(1);
    one.write("k", "test");
    one.kill_all();
    one.start(0, &["--archive", &format!("file://{}", other.display())]);
    let first = || Some(fs::read_dir(&snapshots).ok()?.next()?.ok()?.path());
    wait_until("the copy has uploaded", || {
        first().is_some_and(|it| !it.to_string_lossy().contains('#'))
    });
    one.kill_all();
    one.fleet.wipe(0);
    fs::rename(one.fleet.dir().join("production"), one.fleet.data(0)).unwrap();
    one.start_all();
    one.fleet.wait_whole(1);
    for _ in 0..6 {
        one.archive("k", "production");
    }
    one.kill_all();

    let (foreign, own) = (first().unwrap(), one.objects(&cluster, "snapshots").remove(0));
    fs::copy(&foreign, own.with_file_name(foreign.file_name().unwrap())).unwrap();
    one.expect("export - --from URL", 3, "contradicts");
    one.start_all();
    wait_until("a snapshot follows", || one.objects(&cluster, "snapshots").len() == 3);
    one.expect("export - --from URL", 0, "production");
}

#[test]
fn a_planted_object_stops_neither_uploads_nor_a_recovery() {
    let mut one = Archived::founded(1, None);
    let cluster = one.cluster();
    one.archive("k", "v");
    one.kill_all();
    // The header of an object without encryption.
    let mut header = fs::read(&one.objects(&cluster, "snapshots")[0]).unwrap()[..33].to_vec();
    header[10..14].fill(0);
    header.extend(crc32c::crc32c(&header).to_le_bytes());
    let folder = one.fleet.dir().join("archive").join(&cluster);
    fs::write(folder.join("snapshots/00000000000000009999-1-1"), header).unwrap();
    one.start_all();
    one.archive("later", "v");
    one.expect("verify URL", 3, "9999-1-1 is not encrypted");
    one.lose_all();
    one.expect("recover --yes --from URL", 0, "2 keys");
}

#[test]
fn retention_keeps_the_last_intact_snapshot_before_its_period() {
    let mut one = Archived::founded(1, None);
    let cluster = one.cluster();
    one.archive("k", "first");
    let kept = one.archive("k", "second");
    let lost = ["third", "fourth"].map(|value| one.archive("k", value))[0];
    one.kill_all();
    // A lost segment causes a new snapshot. Around the first one are two that are just as old, and damaged.
    let segments = one.objects(&cluster, "segments");
    fs::remove_file(&segments[segments.len() - 2]).unwrap();
    let first = one.objects(&cluster, "snapshots").remove(0);
    let [earlier, later] = [0, lost].map(|index| first.with_file_name(format!("{index:020}-1-1")));
    for path in [&earlier, &first, &later] {
        let file = fs::File::options().create(true).append(true).open(path).unwrap();
        file.set_modified(std::time::UNIX_EPOCH).unwrap();
    }
    one.start_all();
    wait_until("retention has run", || !earlier.exists());
    one.archive("k", "last");
    one.expect(&format!("export - --from URL --at {kept}"), 0, "second");
}

#[test]
fn a_recovery_from_an_earlier_folder_continues_the_archive() {
    let mut one = Archived::founded(1, None);
    one.archive("k", "v");
    let first = one.cluster();
    one.lose_all();
    one.expect("recover --yes", 0, "recovered");
    one.archive("lost", "v");
    truncate(&one.objects(&one.cluster(), "snapshots")[0]);
    one.lose_all();
    one.expect("recover --yes", 2, "could not be read");
    one.expect(&format!("recover --yes --from URL/{first}"), 0, "1 key");
    one.archive("after", "v");
}
