//! Small behaviours of etcd that its clients rely on.

use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::time::{Duration, Instant};

use quorate_etcd::pb;
use quorate_harness::{Fleet, TIMEOUT, free_pair, succeeds, wait_until};
use tonic::Code;
use tonic::transport::Channel;

use super::calls::{
    Watches, compact, connect, error, grant, http, put_of, range_of, watch_of, write,
};
use super::{call, call_with_token};

/// Starts all machines. The first has an etcd port.
async fn start(machines: usize) -> (Fleet, u16, Channel) {
    let mut fleet = Fleet::new(machines);
    let port = free_pair();
    fleet.start(0, machines, &["--etcd", &format!("127.0.0.1:{port}")]);
    (1..machines).for_each(|machine| fleet.start(machine, machines, &[]));
    fleet.wait_whole(machines);
    (fleet, port, connect(port).await)
}

#[tokio::test]
async fn an_alarm_is_refused_and_leases_are_listed_by_expiry() {
    let (_fleet, _, channel) = start(1).await;
    let action = pb::alarm_request::AlarmAction::Activate.into();
    let raise = pb::AlarmRequest { action, ..Default::default() };
    let raised: Result<pb::AlarmResponse, _> =
        call(&channel, "/etcdserverpb.Maintenance/Alarm", raise).await;
    assert_eq!(error(raised).0, Code::Unimplemented);

    for (id, ttl) in [(1, 9_000), (2, 1_000), (3, 5_000)] {
        grant(&channel, id, ttl).await;
    }
    let listed: pb::LeaseLeasesResponse =
        call(&channel, "/etcdserverpb.Lease/LeaseLeases", pb::LeaseLeasesRequest {}).await.unwrap();
    assert_eq!(listed.leases.iter().map(|it| it.id).collect::<Vec<_>>(), [2, 3, 1]);
}

#[tokio::test]
async fn a_watch_from_the_compacted_revision_has_no_previous_value_for_it() {
    let (_fleet, _, channel) = start(1).await;
    write(&channel, "k", "1").await;
    let compacted = write(&channel, "k", "2").await;
    let last = write(&channel, "k", "3").await;
    compact(&channel, compacted).await;
    let watch = pb::WatchCreateRequest { prev_kv: true, ..watch_of("k", compacted) };
    let events = Watches::open(&channel, &[], watch).await.events_through(last).await;
    assert_eq!(events.iter().map(|it| it.prev_kv.is_some()).collect::<Vec<_>>(), [false, true]);
}

#[tokio::test]
async fn an_idle_http_1_connection_stays_open() {
    let (_fleet, port, _) = start(1).await;
    let mut stream = TcpStream::connect(("127.0.0.1", port)).unwrap();
    stream.write_all(b"GET /version HTTP/1.1\r\nHost: localhost\r\n\r\n").unwrap();
    // If the server closed the connection, this read would end without an error.
    stream.set_read_timeout(Some(Duration::from_secs(12))).unwrap();
    let mut answer = Vec::new();
    stream.read_to_end(&mut answer).unwrap_err();
    assert!(answer.starts_with(b"HTTP/1.1 200"));
}

#[tokio::test]
async fn a_restarted_machine_reports_no_old_revision_and_holds_a_write_until_it_can_be_done() {
    let (mut fleet, port, channel) = start(3).await;
    write(&channel, "k", "1").await;
    (0..3).for_each(|machine| fleet.kill(machine));
    fleet.start(0, 3, &["--etcd", &format!("127.0.0.1:{port}")]);
    let channel = connect(port).await;
    let waiting = channel.clone();
    let put = tokio::spawn(async move {
        call::<_, pb::PutResponse>(&waiting, "/etcdserverpb.KV/Put", put_of("k", "2")).await
    });
    // Regression test: a write used to give up after two seconds.
    let begun = Instant::now();
    while begun.elapsed() < Duration::from_secs(3) {
        let status: Result<pb::StatusResponse, _> =
            call(&channel, "/etcdserverpb.Maintenance/Status", pb::StatusRequest {}).await;
        assert_eq!(error(status).0, Code::Unavailable);
    }
    assert!(!put.is_finished());
}

#[tokio::test]
async fn without_a_majority_a_password_still_gives_serializable_reads() {
    let (mut fleet, port, channel) = start(3).await;
    write(&channel, "k", "1").await;
    succeeds(fleet.command(&["user", "add", "root"]).env("QUORATE_NEW_PASSWORD", "p"));
    let log_in = async || {
        let login = pb::AuthenticateRequest { name: "root".to_owned(), password: "p".to_owned() };
        let answer =
            call::<_, pb::AuthenticateResponse>(&channel, "/etcdserverpb.Auth/Authenticate", login);
        tokio::time::timeout(TIMEOUT, answer).await.unwrap().unwrap().token
    };
    let read = async |token: &str, serializable| {
        let range = pb::RangeRequest { serializable, ..range_of("k") };
        call_with_token::<_, pb::RangeResponse>(&channel, token, "/etcdserverpb.KV/Range", range)
            .await
    };
    // Log in and read once, to make sure that this machine has applied the creation of the user.
    read(&log_in().await, false).await.unwrap();
    (1..3).for_each(|machine| fleet.kill(machine));
    let is_leaderless =
        || http(port, "POST", "/v3/maintenance/status", "{}").1.contains("no leader");
    wait_until("it knows that it has no majority", is_leaderless);
    assert_eq!(read(&log_in().await, true).await.unwrap().kvs.len(), 1);
}
