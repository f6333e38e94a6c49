use tokio::io::{AsyncReadExt, AsyncWriteExt, duplex};

use super::hello::HELLO_BYTES;
use super::*;
use quorate_protocol::since::PROTOCOL_VERSION_MIN;

fn origin() -> Origin {
    Origin::at(([127, 0, 0, 1], 1).into())
}

fn slot(table: &Arc<Table>) -> Slot {
    table.take(origin(), &NATIVE_PORT, Instant::now()).unwrap()
}

fn table() -> Arc<Table> {
    Arc::new(Table::new(TableLimits::new(1, 1)))
}

fn local() -> Acceptor {
    let cluster = KnownCluster::new(ClusterId(1));
    Acceptor {
        policy: HelloPolicy { cluster, disk_id: DiskId(3), served: Service::OF_NODE },
        turns: Arc::new(Turns::new(1, 1)),
        machines: Arc::new(Budget::new(2)),
        users: OnceLock::new(),
        relay: OnceLock::new(),
    }
}

type Outcome = Result<(Hello, DialPurpose), AcceptError>;

/// Sends `bytes` as a dialer. Returns the outcome, and the answer's version, status and cluster.
async fn dial(local: &Acceptor, bytes: &[u8]) -> (Outcome, Option<(u16, u8, u128)>) {
    dial_into(&table(), local, bytes).await
}

async fn dial_into(
    table: &Arc<Table>,
    local: &Acceptor,
    bytes: &[u8],
) -> (Outcome, Option<(u16, u8, u128)>) {
    let (mut dialer, mut acceptor) = duplex(1024);
    dialer.write_all(bytes).await.unwrap();
    let answering =
        local.answer_hello(&mut acceptor, origin(), Some(Principal::Unknown), slot(table));
    let outcome = in_time(origin(), answering).await.flatten();
    drop(acceptor);
    let mut answer = Vec::new();
    dialer.read_to_end(&mut answer).await.unwrap();
    let answer = <[u8; HELLO_BYTES]>::try_from(answer).ok().map(|bytes| {
        let cluster = bytes[16..32].try_into().unwrap();
        (u16::from_le_bytes([bytes[8], bytes[9]]), bytes[11], u128::from_le_bytes(cluster))
    });
    (outcome, answer)
}

fn assert_refused(outcome: Outcome, why: &str) {
    let error = outcome.unwrap_err();
    assert!(error.to_string().contains(why), "{error}");
}

fn from(service: Service, cluster: u128) -> Hello {
    Hello::new(service, ClusterId(cluster))
}

fn peer(service: Service) -> Hello {
    from(service, 1).with_disk(DiskId(3))
}

#[tokio::test(start_paused = true)]
async fn each_hello_gets_the_right_status() {
    let local = local();
    let of_version = |version| Hello { version, ..from(Service::Kv, 0) }.encode(Status::Welcome);
    let mut unknown = from(Service::Kv, 0).encode(Status::Welcome);
    unknown[10] = 99;
    let cases = [
        (of_version(1), "speaks protocol version 1", 1),
        (of_version(22), "`quorate backup FILE` with the old release", 1),
        (from(Service::Kv, 2).encode(Status::Welcome), "another cluster", 2),
        (from(Service::Registry, 1).encode(Status::Welcome), "does not provide", 3),
        (unknown, "does not provide", 3),
    ];
    for (bytes, expected, status) in cases {
        let (outcome, answer) = dial(&local, &bytes).await;
        assert_refused(outcome, expected);
        assert_eq!(answer, Some((PROTOCOL_VERSION, status, 1)));
    }
    let ours = PROTOCOL_VERSION;
    let oldest = PROTOCOL_VERSION_MIN;
    for (cluster, version) in [(0, ours), (1, ours), (1, oldest)] {
        let hello = Hello { version, ..from(Service::Kv, cluster) };
        let (outcome, answer) = dial(&local, &hello.encode(Status::Welcome)).await;
        assert_eq!(outcome.unwrap().0, hello);
        assert_eq!(answer, Some((version, 0, 1)));
    }
}

#[tokio::test(start_paused = true)]
async fn a_peer_is_served_only_if_it_names_this_disk_and_this_cluster() {
    let local = local();
    let peers = Service::ALL.into_iter().filter(|service| service.is_for_peers());
    for service in peers {
        assert!(dial(&local, &peer(service).encode(Status::Welcome)).await.0.is_ok());
        let cases = [
            (from(service, 1), "expected the node with disk"),
            (from(service, 1).with_disk(DiskId(4)), "expected the node with disk"),
            (from(service, 0).with_disk(DiskId(3)), "did not send a cluster id"),
        ];
        for (hello, expected) in cases {
            assert_refused(dial(&local, &hello.encode(Status::Welcome)).await.0, expected);
        }
    }
}

#[tokio::test(start_paused = true)]
async fn before_it_has_registered_a_process_serves_no_peer() {
    let mut local = local();
    local.policy.cluster = KnownCluster::default();
    let hello = peer(Service::Appoint).encode(Status::Welcome);
    assert_refused(dial(&local, &hello).await.0, "has not registered yet");
    // Even before the process has registered, a dialer that expects a different disk id is refused with the disk
    // mismatch as the reason.
    let other = peer(Service::Appoint).with_disk(DiskId(4)).encode(Status::Welcome);
    assert_refused(dial(&local, &other).await.0, "expected the node with disk");
    local.policy.cluster.set_id(ClusterId(1));
    assert!(dial(&local, &hello).await.0.is_ok());
}

#[tokio::test(start_paused = true)]
async fn clients_cannot_lock_the_cluster_out() {
    let local = local();
    let client = from(Service::Kv, 1).encode(Status::Welcome);
    let table = table();
    let connect = async |hello: &[u8]| match dial_into(&table, &local, hello).await.0 {
        Ok((_, DialPurpose::Calls(_, dialer))) => dialer,
        other => panic!("{other:?}"),
    };
    let machine = Hello { flags: Hello::IS_MACHINE, ..from(Service::Kv, 1) };
    let machine = connect(&machine.encode(Status::Welcome)).await;
    assert!(machine.slot.is_none() && machine.account.is_none());
    let held = connect(&client).await;
    let mut late = connect(&client).await;
    assert_eq!([true, false].map(|is_urgent| late.check_place(is_urgent)), [Ok(()), Err(Full)]);
    drop(late);
    connect(&peer(Service::Replica).encode(Status::Welcome)).await;
    let mut late = connect(&client).await;
    drop(held);
    assert!(late.check_place(false).is_ok() && late.unplaced.is_none());
}

#[tokio::test(start_paused = true)]
async fn garbage_silence_and_a_hang_up_are_refused() {
    let local = local();
    for garbage in [&b"GET / HTTP/1.1\r\n"[..], b"\0", b"QUORATE\r"] {
        let (outcome, answer) = dial(&local, garbage).await;
        assert_refused(outcome, "does not speak the Quorate protocol");
        assert_eq!(answer, None);
    }
    let part = &from(Service::Kv, 1).encode(Status::Welcome)[..HELLO_BYTES - 1];
    assert_refused(dial(&local, part).await.0, "no handshake within");
    assert_refused(dial(&local, b"").await.0, "no handshake within");
    let (dialer, mut acceptor) = duplex(1024);
    drop(dialer);
    let outcome =
        local.answer_hello(&mut acceptor, origin(), Some(Principal::Unknown), slot(&table())).await;
    assert_refused(outcome, "closed the connection");
}
