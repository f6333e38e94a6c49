//! Tests the etcd API on several machines, each of which must respond correctly both with and without a majority.

use std::time::Instant;

use quorate_etcd::pb;
use quorate_etcd::pb::request_op::Request as Operation;
use quorate_etcd::pb::response_op::Response;
use quorate_harness::{Fleet, TIMEOUT, eventually, free_pairs, wait_until};
use rustix::process::{Pid, Signal, kill_process};
use tonic::transport::Channel;
use tonic::{Code, Status};

use super::call;
use super::calls::{
    Exchange, Metadata, Watches, compact, connect, delete, delete_of, error, grant, http, put_of,
    range, range_of, status, txn, txn_of, watch_of, write,
};

const HAS_LEADER: Metadata<'static> = &[("hasleader", "true")];

/// Three machines, and a connection to the etcd port of each.
struct Three {
    fleet: Fleet,
    ports: [u16; 3],
    channels: Vec<Channel>,
}

impl Three {
    async fn found() -> Self {
        let mut three = Self { fleet: Fleet::new(3), ports: free_pairs(), channels: Vec::new() };
        (0..3).for_each(|machine| three.start(machine));
        three.fleet.wait_whole(3);
        for machine in 0..3 {
            three.channels.push(connect(three.ports[machine]).await);
            three.wait_healthy(machine);
        }
        three
    }

    fn start(&mut self, machine: usize) {
        self.fleet.start(machine, 3, &["--etcd", &format!("127.0.0.1:{}", self.ports[machine])]);
    }

    /// Starts a machine that was killed, and waits until it listens.
    async fn start_again(&mut self, machine: usize) {
        self.start(machine);
        self.channels[machine] = connect(self.ports[machine]).await;
    }

    fn probe(&self, machine: usize, path: &str) -> u16 {
        http(self.ports[machine], "GET", path, "").0
    }

    fn wait_healthy(&self, machine: usize) {
        wait_until("it is healthy", || self.probe(machine, "/health") == 200);
    }

    /// Sends a signal to all machines except `left`. To machine `left`, paused peers look like a network partition,
    /// because their connections stay open but carry no data.
    fn signal_all_but(&self, left: usize, signal: Signal) {
        for machine in (0..3).filter(|machine| *machine != left) {
            let pid = Pid::from_raw(self.fleet.pid(machine).try_into().unwrap()).unwrap();
            kill_process(pid, signal).unwrap();
        }
    }
}

fn no_leader() -> (Code, String) {
    (Code::Unavailable, "etcdserver: no leader".to_owned())
}

fn serializable(prefix: &str) -> pb::RangeRequest {
    pb::RangeRequest { serializable: true, ..range_of(prefix) }
}

async fn members(channel: &Channel) -> Result<pb::MemberListResponse, Status> {
    call(channel, "/etcdserverpb.Cluster/MemberList", pb::MemberListRequest::default()).await
}

/// Checks that a serializable range read returns the key at `revision`, both as a plain request and inside a
/// transaction.
async fn check_reads(channel: &Channel, key: &str, revision: i64) {
    let read = range(channel, serializable(key)).await.unwrap();
    assert_eq!(read.kvs[0].mod_revision, revision);
    let read = txn(channel, txn_of([Operation::RequestRange(serializable(key))])).await.unwrap();
    let Some(Response::ResponseRange(read)) = &read.responses[0].response else {
        panic!("{read:?}")
    };
    assert_eq!(read.kvs[0].mod_revision, revision);
}

#[tokio::test]
async fn each_machine_answers_for_itself() {
    let three = Three::found().await;
    for _ in 0..20 {
        for channel in &three.channels {
            check_reads(channel, "k", write(channel, "k", "").await).await;
        }
    }
    check_ids_and_hashes(&three).await;
    check_idle_watches(&three).await;
}

async fn check_ids_and_hashes(three: &Three) {
    let revision = write(&three.channels[0], "k", "one").await;
    write(&three.channels[0], "k", "two").await;
    let hash = async |channel, revision| {
        let method = "/etcdserverpb.Maintenance/HashKV";
        let request = pb::HashKvRequest { revision };
        call::<_, pb::HashKvResponse>(channel, method, request).await.unwrap().hash
    };
    let first = hash(&three.channels[0], revision).await;
    for (channel, port) in three.channels.iter().zip(three.ports) {
        let url = [format!("http://127.0.0.1:{port}")];
        let listed = quorate_harness::eventually("it knows the ports of the others", async || {
            let listed = members(channel).await.unwrap();
            (listed.members.iter().filter(|it| it.client_ur_ls == url).count() == 1)
                .then_some(listed)
        })
        .await;
        let own = listed.members.iter().find(|member| member.client_ur_ls == url).unwrap();
        let put: pb::PutResponse =
            call(channel, "/etcdserverpb.KV/Put", put_of("other", "")).await.unwrap();
        let read = range(channel, range_of("k")).await.unwrap();
        for header in [listed.header, put.header, read.header, status(channel).await.header] {
            assert_eq!(header.unwrap().member_id, own.id);
        }
        assert_eq!(hash(channel, revision).await, first);
        assert_ne!(hash(channel, revision + 1).await, first);
    }
}

/// Checks that a compaction right after writes to other keys does not cancel a watch that has missed nothing.
async fn check_idle_watches(three: &Three) {
    let mut streams = Vec::new();
    for channel in &three.channels {
        streams.push(Watches::open(channel, &[], watch_of("idle", 0)).await);
    }
    for channel in three.channels.iter().cycle().take(15) {
        write(channel, "busy", "").await;
        let revision = write(channel, "busy", "").await;
        compact(channel, revision).await;
        for (stream, channel) in streams.iter_mut().zip(&three.channels) {
            // Read and then request progress, as Kubernetes does for a consistent list.
            range(channel, range_of("idle")).await.unwrap();
            stream.ask_for_progress();
            let notice = stream.next().await;
            assert!(!notice.canceled && notice.events.is_empty(), "{notice:?}");
            assert_eq!((notice.watch_id, notice.header.unwrap().revision), (-1, revision));
        }
    }
    let revision = write(&three.channels[0], "idle", "").await;
    for stream in &mut streams {
        assert_eq!(stream.revisions_through(revision).await, [revision]);
    }
}

#[tokio::test]
async fn the_leader_moves_to_each_member() {
    let three = Three::found().await;
    let method = "/etcdserverpb.Maintenance/MoveLeader";
    let move_to = async |asked: usize, target_id| {
        let request = pb::MoveLeaderRequest { target_id };
        call::<_, pb::MoveLeaderResponse>(&three.channels[asked], method, request).await
    };
    let first = three.fleet.coordinator();
    // Send the request to the leader, then to the target, then to the third machine. The last target is already the
    // leader.
    for (asked, target) in [(0, 1), (2, 2), (1, 0), (0, 0)] {
        let asked = (first + asked) % 3;
        let target = (first + target) % 3;
        let id = status(&three.channels[target]).await.header.unwrap().member_id;
        move_to(asked, id).await.unwrap();
        write(&three.channels[asked], "k", "").await;
        three.fleet.wait_whole(3);
        assert_eq!(three.fleet.coordinator(), target);
        three.wait_healthy(asked);
        assert_eq!(status(&three.channels[asked]).await.leader, id);
    }
    let bad = (Code::FailedPrecondition, "etcdserver: bad leader transferee".to_owned());
    assert_eq!(error(move_to(0, 99).await), bad);
}

#[tokio::test]
async fn a_watch_begins_at_the_compacted_revision_after_a_restart_and_on_a_new_disk() {
    let mut three = Three::found().await;
    let machine = (three.fleet.coordinator() + 1) % 3;
    let channel = &three.channels[machine];
    for key in ["k1", "k2"] {
        write(channel, key, "old").await;
    }
    let compacted = delete(channel, delete_of("k")).await.unwrap().header.unwrap().revision;
    let last = write(channel, "k3", "").await;
    compact(channel, compacted).await;
    let check = async |channel: &Channel| {
        // After this linearizable read, the machine has certainly applied the compaction.
        range(channel, range_of("k")).await.unwrap();
        let mut watches = Watches::open(channel, &[], watch_of("k", compacted)).await;
        assert_eq!(watches.revisions_through(last).await, [compacted, compacted, last]);
        let ended = Watches::open(channel, &[], watch_of("k", compacted - 1)).await.next().await;
        assert!(ended.canceled && ended.compact_revision == compacted, "{ended:?}");
    };
    check(channel).await;
    for has_new_disk in [false, true] {
        three.fleet.kill(machine);
        if has_new_disk {
            three.fleet.wipe(machine);
        }
        three.start_again(machine).await;
        three.fleet.wait_whole(3);
        three.wait_healthy(machine);
        check(&three.channels[machine]).await;
    }
}

type KeepAlive = Exchange<pb::LeaseKeepAliveRequest, pb::LeaseKeepAliveResponse>;

async fn keep_alive(channel: &Channel, metadata: Metadata<'_>) -> Result<KeepAlive, Status> {
    let method = "/etcdserverpb.Lease/LeaseKeepAlive";
    let first = pb::LeaseKeepAliveRequest { id: 1 };
    let mut stream = KeepAlive::begin(channel, method, metadata, first).await?;
    assert!(stream.next().await.ttl > 0);
    Ok(stream)
}

/// Cuts a machine off right after it has acknowledged a put, and heals the cluster again.
async fn check_without_majority(three: &Three, machine: usize) {
    let channel = &three.channels[machine];
    grant(channel, 1, 1_000).await;
    let first = write(channel, "k", "old").await;
    let mut strict = Watches::open(channel, HAS_LEADER, watch_of("later", 0)).await;
    let mut patient = Watches::open(channel, &[], watch_of("later", 0)).await;
    let mut strict_lease = keep_alive(channel, HAS_LEADER).await.unwrap();
    let mut patient_lease = keep_alive(channel, &[]).await.unwrap();
    let last = write(channel, "k", "new").await;
    three.signal_all_but(machine, Signal::STOP);

    let check_own_answers = async || {
        check_reads(channel, "k", last).await;
        assert_eq!(members(channel).await.unwrap().members.len(), 3);
        let mut past = Watches::open(channel, &[], watch_of("k", first)).await;
        assert_eq!(past.revisions_through(last).await, [first, last]);
    };
    // Check both before and after the machine has noticed that it has no majority.
    check_own_answers().await;
    assert_eq!(error(strict.try_next().await), no_leader());
    assert_eq!(error(strict_lease.try_next().await), no_leader());
    check_own_answers().await;

    assert_eq!(error(Watches::ask(channel, HAS_LEADER, watch_of("k", 0)).await), no_leader());
    assert_eq!(error(keep_alive(channel, HAS_LEADER).await), no_leader());
    let put = put_of("k", "refused");
    let put =
        Exchange::<_, pb::PutResponse>::begin(channel, "/etcdserverpb.KV/Put", HAS_LEADER, put);
    assert_eq!(error(put.await), no_leader());
    assert_eq!(status(channel).await.leader, 0);
    let paths = ["/health", "/readyz", "/livez", "/health?serializable=true"];
    assert_eq!(paths.map(|path| three.probe(machine, path)), [503, 503, 200, 200]);
    let mut begun_alone = Watches::open(channel, &[], watch_of("later", 0)).await;

    three.signal_all_but(machine, Signal::CONT);
    three.fleet.wait_whole(3);
    three.wait_healthy(machine);
    assert_ne!(status(channel).await.leader, 0);
    let later = write(channel, "later", "").await;
    assert_eq!(patient.revisions_through(later).await, [later]);
    assert_eq!(begun_alone.revisions_through(later).await, [later]);
    patient_lease.send(pb::LeaseKeepAliveRequest { id: 1 });
    assert!(patient_lease.next().await.ttl > 0);
    check_reads(channel, "k", last).await;
}

#[tokio::test]
async fn a_follower_without_a_majority_has_no_leader_and_still_shows_its_past() {
    let three = Three::found().await;
    check_without_majority(&three, (three.fleet.coordinator() + 1) % 3).await;
}

#[tokio::test]
async fn a_coordinator_without_a_majority_has_no_leader_and_still_shows_its_past() {
    let three = Three::found().await;
    check_without_majority(&three, three.fleet.coordinator()).await;
}

#[tokio::test]
async fn a_restarted_machine_shows_nothing_until_it_has_caught_up() {
    let mut three = Three::found().await;
    let machine = (three.fleet.coordinator() + 1) % 3;
    let revision = write(&three.channels[machine], "k", "").await;
    three.signal_all_but(machine, Signal::STOP);
    three.fleet.kill(machine);
    three.start_again(machine).await;
    let channel = &three.channels[machine];
    let (read, in_txn, past) = tokio::join!(
        range(channel, serializable("k")),
        txn(channel, txn_of([Operation::RequestRange(serializable("k"))])),
        Watches::ask(channel, &[], watch_of("k", 1)),
    );
    assert_eq!([error(read), error(in_txn), error(past)], [(); 3].map(|()| no_leader()));
    assert_eq!(three.probe(machine, "/health?serializable=true"), 503);

    three.signal_all_but(machine, Signal::CONT);
    let deadline = Instant::now() + TIMEOUT;
    let first_answer = loop {
        match range(channel, serializable("k")).await {
            Ok(answer) => break answer,
            Err(why) => assert!(Instant::now() < deadline, "{why}"),
        }
    };
    assert_eq!(first_answer.kvs[0].mod_revision, revision);
}

/// etcd's Go client repeats a change at another machine only after this code.
#[tokio::test]
async fn a_machine_without_a_majority_fails_a_change_before_it_sends_it() {
    let three = Three::found().await;
    three.wait_healthy(0);
    three.signal_all_but(0, Signal::STOP);
    let put = async |key: String| {
        let request = pb::PutRequest { key: key.into_bytes(), ..Default::default() };
        call::<_, pb::PutResponse>(&three.channels[0], "/etcdserverpb.KV/Put", request).await
    };
    wait_until("it is unhealthy", || three.probe(0, "/health") != 200);
    // A first change may leave before the machine has noticed, and then times out with an unknown outcome.
    drop(put("unknown".into()).await);
    assert_eq!(put("refused".into()).await.unwrap_err().code(), Code::DeadlineExceeded);
    three.signal_all_but(0, Signal::CONT);
    three.wait_healthy(0);
    let found = call::<_, pb::RangeResponse>(
        &three.channels[0],
        "/etcdserverpb.KV/Range",
        range_of("refused"),
    );
    assert_eq!(found.await.unwrap().count, 0);
}

#[tokio::test]
async fn a_grant_on_a_machine_that_lags_has_the_newest_revision_in_its_header() {
    let three = Three::found().await;
    let coordinator = three.fleet.coordinator();
    let lagging = (coordinator + 1) % 3;
    let value = "v".repeat(1 << 20);
    for _ in 0..3 {
        three.fleet.signal(lagging, Signal::STOP);
        let mut newest = 0;
        for _ in 0..8 {
            newest = write(&three.channels[coordinator], "k", value.as_str()).await;
        }
        three.fleet.signal(lagging, Signal::CONT);
        let request = pb::LeaseGrantRequest { ttl: 60, id: 0 };
        let granted: pb::LeaseGrantResponse =
            eventually("the machine has a majority", async || {
                call(&three.channels[lagging], "/etcdserverpb.Lease/LeaseGrant", request).await.ok()
            })
            .await;
        assert_eq!(granted.header.unwrap().revision, newest);
    }
}
