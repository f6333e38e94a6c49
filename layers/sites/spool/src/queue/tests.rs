use super::*;
use crate::segment::MARK_BYTES;

/// A queue size that results in segments of 512 bytes. Each segment holds 20 test lines.
const SMALL: u64 = 4 << 10;

fn line(number: u64) -> Vec<u8> {
    format!("line {number:04}").into_bytes()
}

fn fill(queue: &mut Queue, last: u64) {
    while queue.last().number < last {
        let lines: Vec<_> = (queue.last().number + 1..=last).map(line).collect();
        queue.append(&lines, 1_000).unwrap();
    }
}

/// Takes all lines, checks that each has its number, and returns the numbers.
fn drain(queue: &mut Queue) -> Vec<u64> {
    let mut numbers = Vec::new();
    loop {
        let lines = queue.peek(7).unwrap();
        let Some(last) = lines.last() else { return numbers };
        for found in &lines {
            assert_eq!(found.bytes, line(found.place.mark.number));
            numbers.push(found.place.mark.number);
        }
        queue.finish(last.place).unwrap();
    }
}

fn filled(last: u64) -> (tempfile::TempDir, Queue) {
    let dir = tempfile::tempdir().unwrap();
    let mut queue = Queue::open(dir.path(), SMALL, |_| {}).unwrap();
    fill(&mut queue, last);
    (dir, queue)
}

#[test]
fn a_restart_continues_after_any_line() {
    for done in [0, 1, 19, 20, 21, 59, 60] {
        let (dir, mut queue) = filled(60);
        queue.finish(queue.find(done).unwrap()).unwrap();
        let mut queue = Queue::open(dir.path(), SMALL, |_| {}).unwrap();
        fill(&mut queue, 70);
        assert_eq!(drain(&mut queue), Vec::from_iter(done + 1..=70));
        assert_eq!(files::segment_paths(dir.path()).unwrap().len(), 1);
    }
}

#[test]
fn times_rise_across_restarts_and_when_the_clock_steps_back() {
    let dir = tempfile::tempdir().unwrap();
    let mut times = Vec::new();
    for now_us in [500, 500, 20, 900] {
        let mut queue = Queue::open(dir.path(), SMALL, |_| {}).unwrap();
        // Each line fills a segment, which is deleted.
        queue.append(&[vec![0; 600]], now_us).unwrap();
        let place = queue.peek(1).unwrap()[0].place;
        queue.finish(place).unwrap();
        times.push(place.mark.time_us);
    }
    assert_eq!(times, [500, 501, 502, 900]);
}

#[test]
fn a_write_that_is_torn_at_any_byte_keeps_the_lines_before_it() {
    let (dir, queue) = filled(2);
    let path = queue.segments[0].path.clone();
    let whole = fs::read(&path).unwrap();
    let record_bytes = RECORD_HEAD_BYTES + line(1).len();
    for length in MARK_BYTES..whole.len() {
        // Some file systems leave zeros where the data did not arrive.
        let zeros = vec![0; length % 2 * 64];
        fs::write(&path, [&whole[..length], &zeros].concat()).unwrap();
        fs::remove_file(dir.path().join(DONE)).unwrap();
        let mut queue = Queue::open(dir.path(), SMALL, |_| {}).unwrap();
        assert_eq!(queue.waiting() as usize, (length - MARK_BYTES) / record_bytes);
        fill(&mut queue, 3);
        assert_eq!(drain(&mut queue), [1, 2, 3]);
    }
}

#[test]
fn damage_costs_only_the_rest_of_its_segment() {
    // Each case gives the segment to corrupt, the byte to corrupt, and the lines that are lost as a result.
    for (segment, byte, lost) in [(0, 60, 2..=20), (1, 3, 21..=40), (1, 30, 21..=40)] {
        let (dir, queue) = filled(50);
        let path = &queue.segments[segment].path;
        let mut bytes = fs::read(path).unwrap();
        bytes[byte] ^= 1;
        fs::write(path, bytes).unwrap();
        let mut queue = Queue::open(dir.path(), SMALL, |_| {}).unwrap();
        assert_eq!(drain(&mut queue), Vec::from_iter((1..=50).filter(|it| !lost.contains(it))));
        assert_eq!(queue.left_out(), lost.count() as u64);
        assert!(dir.path().join(DAMAGED).exists());
    }
}

#[test]
fn damage_to_a_published_line_costs_nothing() {
    // The published lines are in the newest segment, or in an older one.
    for last in [15, 50] {
        let (dir, mut queue) = filled(last);
        queue.finish(queue.find(10).unwrap()).unwrap();
        let path = &queue.segments[0].path;
        let mut bytes = fs::read(path).unwrap();
        bytes[60] ^= 1;
        fs::write(path, bytes).unwrap();
        let mut queue = Queue::open(dir.path(), SMALL, |_| {}).unwrap();
        assert_eq!(queue.find(12).unwrap().mark.number, 12);
        assert_eq!(drain(&mut queue), Vec::from_iter(11..=last));
    }
}

#[test]
fn a_mark_that_release_1_0_wrote_is_found_without_an_offset() {
    let (dir, mut queue) = filled(15);
    queue.finish(queue.find(3).unwrap()).unwrap();
    queue.done_file.write_all_at(&queue.find(10).unwrap().mark.encode(), 0).unwrap();
    let mut queue = Queue::open(dir.path(), SMALL, |_| {}).unwrap();
    assert_eq!(drain(&mut queue), Vec::from_iter(11..=15));
}

#[test]
fn damage_to_the_newest_segment_does_not_stop_a_running_spool() {
    let (_dir, mut queue) = filled(5);
    File::options().write(true).open(&queue.segments[0].path).unwrap().set_len(80).unwrap();
    assert_eq!(drain(&mut queue), [1, 2]);
    fill(&mut queue, 6);
    assert_eq!(drain(&mut queue), [6]);
}

#[test]
fn the_numbers_of_published_lines_are_not_used_again_after_damage() {
    let (dir, mut queue) = filled(5);
    drain(&mut queue);
    File::options().write(true).open(&queue.segments[0].path).unwrap().set_len(80).unwrap();
    assert_eq!(Queue::open(dir.path(), SMALL, |_| {}).unwrap().last(), queue.last());
}

#[test]
fn lines_may_be_dropped_while_they_are_being_published() {
    let (_dir, mut queue) = filled(170);
    assert!(queue.is_full());
    let sent = queue.peek(5).unwrap();
    queue.drop_oldest("full").unwrap();
    assert!(!queue.is_full());
    queue.finish(sent[4].place).unwrap();
    assert_eq!(drain(&mut queue), Vec::from_iter(21..=170));
}

#[test]
fn the_longest_line_passes_through_the_smallest_spool() {
    let (_dir, mut queue) = filled(0);
    for _ in 0..2 {
        assert!(!queue.is_full());
        queue.append(&[vec![7; LINE_BYTES_MAX]], 1).unwrap();
        let lines = queue.peek(9).unwrap();
        assert_eq!(lines[0].bytes.len(), LINE_BYTES_MAX);
        queue.finish(lines[0].place).unwrap();
    }
}
