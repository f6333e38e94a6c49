//! Tests the client against processes that misbehave on purpose.

#![allow(clippy::unwrap_used, reason = "test helpers may panic, like tests")]

mod fake;

use std::sync::{Arc, Mutex};
use std::time::Duration;

use fake::{Do, Seen, applied, coordinates, electing, found, page, refused, usual};
use quorate_admin::{NoServer, Operator};
use quorate_client::connection::NodeLink;
use quorate_client::router::{
    Changes, EntryId, Level, Listing, POLL_TIMEOUT, ReadOptions, Refused,
};
use quorate_client::{Client, ConnectError, ConnectOptions, Error, WriteOptions};
use quorate_protocol::command::{Answer, Get, GetResult, Operation, Range, Txn};
use quorate_protocol::entry::Token;
use quorate_protocol::ids::{ClientId, ClusterId, Index, NodeId, RequestNumber, Revision};
use quorate_protocol::record::Key;
use quorate_protocol::rpc::kv::{ChangeReply, KvRequest, KvResponse};
use quorate_protocol::rpc::registry::CoordinatorInfo;

/// The coordinator and the nodes, as all processes of a test report them.
type Known = Arc<Mutex<CoordinatorInfo>>;

fn known() -> Known {
    Arc::new(Mutex::new(electing(1)))
}

fn set(known: &Known, said: CoordinatorInfo) {
    *known.lock().unwrap() = said;
}

async fn server(known: &Known) -> fake::Fake {
    let known = known.clone();
    fake::server(move || known.lock().unwrap().clone()).await
}

/// A node that reacts to its n-th change with `change(n)`.
async fn node(
    known: &Known,
    seen: &Seen,
    change: impl Fn(usize) -> Do<KvResponse> + Send + Sync + 'static,
) -> fake::Fake {
    let known = known.clone();
    let seen = seen.clone();
    fake::node(move |request| {
        if let Some(usual) = usual(&request, &known.lock().unwrap()) {
            return usual;
        }
        match request {
            KvRequest::Change { change: asked, .. } => change(seen.note(&asked)),
            KvRequest::Read { .. } => found(1),
            _ => Do::Hold,
        }
    })
    .await
}

/// Starts a server that reports this coordinator, and connects a client that knows only the server.
async fn connect(known: &Known, said: CoordinatorInfo) -> (Client, fake::Fake) {
    set(known, said);
    let server = server(known).await;
    (Client::connect([&server.address]).await.unwrap(), server)
}

/// A client of a server and a node. The node reacts to its n-th change with `change(n)`.
async fn cluster(
    change: impl Fn(usize) -> Do<KvResponse> + Send + Sync + 'static,
) -> (Client, Seen, [fake::Fake; 2]) {
    let known = known();
    let seen = Seen::default();
    let node = node(&known, &seen, change).await;
    let (client, server) = connect(&known, coordinates(1, &node.address, 1)).await;
    (client, seen, [node, server])
}

fn short(client: &Client) -> Client {
    client.with_timeout(Duration::from_millis(300))
}

/// Writes a key, and returns the node that answered.
async fn write_by(client: &Client) -> NodeId {
    client.router().txn(Txn::put("k", "v")).await.unwrap().by
}

async fn lazy(addresses: &[&String]) -> Client {
    Client::connect_with(addresses, ConnectOptions::default().lazy()).await.unwrap()
}

#[tokio::test]
async fn a_write_follows_the_hint_to_the_coordinator() {
    let known = known();
    let seen = Seen::default();
    let right = node(&known, &seen, |_| applied(7)).await;
    let hint = Some((NodeId(2), right.address.clone()));
    let wrong = node(&known, &Seen::default(), move |_| {
        refused(Refused::NotCoordinator { hint: hint.clone() })
    })
    .await;
    let (client, _server) = connect(&known, coordinates(1, &wrong.address, 1)).await;
    let changed = client.router().txn(Txn::put("k", "v")).await.unwrap();
    assert_eq!((changed.entry_id, changed.by), (EntryId::new(1, 7), NodeId(2)));
    let token = client.router().token(Duration::from_secs(1)).await.unwrap();
    assert_eq!(Token::from(&token).start_index, Index(7));
}

#[tokio::test]
async fn the_coordinator_is_found_over_a_slow_link() {
    let known = known();
    let node = node(&known, &Seen::default(), |_| applied(7)).await;
    set(&known, coordinates(1, &node.address, 1));
    let server = server(&known).await;
    let far = fake::far_away(&server.address, Duration::from_millis(300)).await;
    let client = lazy(&[&far.address]).await;
    let patient = client.with_timeout(Duration::from_secs(30));
    patient.write("k", "v").await.unwrap();
}

#[tokio::test]
async fn a_request_cut_off_is_sent_again_under_its_token() {
    let (client, seen, _fakes) = cluster(|n| match n {
        0 => Do::Cut,
        1 => Do::Answer(KvResponse::Change(ChangeReply::Unknown)),
        2 => refused(Refused::NotServing),
        _ => applied(9),
    })
    .await;
    client.write("k", "v").await.unwrap();
    let tokens = seen.tokens();
    assert_eq!(tokens, [tokens[0]; 4]);
    assert_eq!(
        tokens[0].start_index,
        Index(1),
        "the coordinator was asked before the first change"
    );
}

#[tokio::test]
async fn a_request_on_a_dead_connection_is_sent_again_on_a_new_one() {
    let known = known();
    let seen = Seen::default();
    let node = node(&known, &seen, |_| applied(9)).await;
    let gateway = fake::Gateway::before(&node.address).await;
    let (client, _server) = connect(&known, coordinates(1, &gateway.address, 1)).await;
    client.write("k", "v").await.unwrap();
    gateway.forget();
    let patient = client.with_timeout(Duration::from_secs(120));
    let write = patient.write("k", "w");
    let written = tokio::time::timeout(Duration::from_secs(30), write).await;
    written.expect("long before its deadline").unwrap();
    assert_eq!(seen.tokens().len(), 2, "it did not arrive the first time");
}

/// Probes use only the newest connection, so they cannot notice that an older one has died.
#[tokio::test]
async fn a_watch_follows_its_link_to_a_new_connection() {
    let known = known();
    let (polled, mut polls) = tokio::sync::mpsc::unbounded_channel();
    let shared = known.clone();
    let node = fake::node(move |request| {
        if matches!(request, KvRequest::Watch { .. }) {
            polled.send(()).unwrap();
        }
        usual(&request, &shared.lock().unwrap()).unwrap_or(Do::Hold)
    })
    .await;
    let (client, _server) = connect(&known, coordinates(1, &node.address, 1)).await;
    let mut changes = Changes::new(client.router(), Range::Key("k".into()), Revision(1));
    let reconnect = async {
        polls.recv().await;
        let NodeLink::Socket(link) = client.router().connection().links().node(&node.address)
        else {
            panic!("the node is in another process");
        };
        link.reconnect();
        tokio::time::timeout(POLL_TIMEOUT / 2, polls.recv()).await
    };
    tokio::select! {
        changes = changes.next() => panic!("the node does not answer: {changes:?}"),
        again = reconnect => assert!(again.is_ok(), "the poll stayed on the old connection"),
    }
}

#[tokio::test]
async fn a_refusal_is_certain() {
    let why = || Refused::Invalid { why: "too long".to_owned() };
    let (client, _, _fakes) = cluster(move |_| refused(why())).await;
    assert_eq!(client.write("k", "v").await, Err(Error::Refused(why())));
}

#[tokio::test]
async fn a_refusal_after_an_unanswered_attempt_is_unknown() {
    let (client, seen, _fakes) = cluster(|n| match n {
        0 => Do::Cut,
        _ => refused(Refused::Invalid { why: "too long".to_owned() }),
    })
    .await;
    let error = client.write("k", "v").await.unwrap_err();
    let Error::Unknown { token, why } = error else { panic!("{error:?}") };
    assert_eq!(token, seen.tokens()[0].into());
    assert!(why.contains("too long"), "{why}");
}

#[tokio::test]
async fn a_refusal_of_a_request_sent_before_is_unknown() {
    let (client, _, _fakes) =
        cluster(|_| refused(Refused::Invalid { why: "off".to_owned() })).await;
    let token = client.router().token(Duration::from_secs(1)).await.unwrap();
    let again = client.settle(token.clone()).await;
    assert!(matches!(again, Err(Error::Unknown { token: named, .. }) if named == token));
    let fresh = client.write_with("k", "v", WriteOptions::default().token(token.clone())).await;
    assert!(matches!(fresh, Err(Error::Refused(_))), "{fresh:?}");
}

#[tokio::test]
async fn an_answer_of_the_wrong_type_leaves_the_outcome_unknown() {
    let (client, _, _fakes) = cluster(|n| match n {
        0 => {
            let entry_id = EntryId::new(1, 7);
            let answer = Answer::Done;
            Do::Answer(KvResponse::Change(ChangeReply::Applied {
                entry_id,
                answer,
                timing: Default::default(),
            }))
        }
        _ => applied(8),
    })
    .await;
    let write = client.write("k", "v").await;
    assert!(matches!(write, Err(Error::Unknown { .. })), "{write:?}");
    let lease = client.lease(Duration::from_secs(1)).await;
    assert!(matches!(lease, Err(Error::Unknown { .. })), "{lease:?}");
}

#[tokio::test]
async fn a_silent_coordinator_leaves_writes_unknown_and_reads_unavailable() {
    let known = known();
    let seen = Seen::default();
    let fake = {
        let known = known.clone();
        let seen = seen.clone();
        fake::node(move |request| {
            if let KvRequest::Change { change, .. } = &request {
                seen.note(change);
            }
            usual(&request, &known.lock().unwrap()).unwrap_or(Do::Hold)
        })
        .await
    };
    let (client, _server) = connect(&known, coordinates(1, &fake.address, 1)).await;
    let write = short(&client).write("k", "v").await;
    assert!(matches!(write, Err(Error::Unknown { .. })), "{write:?}");
    assert_eq!(seen.tokens().len(), 1, "the same coordinator is not asked twice");
    let hurried = client.with_timeout(Duration::from_millis(100));
    let error = hurried.read("k").await.unwrap_err();
    assert!(matches!(error, Error::Unavailable { .. }), "{error:?}");
    let why = error.to_string();
    assert!(why.contains("no response") && !why.contains("may or may not"), "{why}");
}

#[tokio::test]
async fn without_a_coordinator_nothing_was_sent() {
    let (client, _server) = connect(&known(), electing(1)).await;
    let write = short(&client).write("k", "v").await;
    assert!(matches!(&write, Err(Error::Unavailable { why }) if why.contains("no coordinator")));
}

#[tokio::test]
async fn a_dead_coordinator_leaves_new_writes_unavailable() {
    let (client, _, [node, _server]) = cluster(|_| applied(2)).await;
    client.write("k", "v").await.unwrap();
    drop(node);
    // The first write might still be sent before the client notices that the connection is closed. The second write
    // cannot be sent.
    let _ = short(&client).write("k", "v").await;
    let write = short(&client).write("k", "v").await;
    assert!(matches!(&write, Err(Error::Unavailable { .. })), "{write:?}");
}

#[tokio::test]
async fn a_request_waiting_at_one_coordinator_moves_to_the_next() {
    let known = known();
    let seen = Seen::default();
    let hung = node(&known, &seen, |_| Do::Hold).await;
    let next = node(&known, &seen, |_| applied(5)).await;
    let (client, _server) = connect(&known, coordinates(1, &hung.address, 1)).await;
    let writing = tokio::spawn({
        let client = client.clone();
        async move { write_by(&client).await }
    });
    while seen.tokens().is_empty() {
        tokio::task::yield_now().await;
    }
    set(&known, coordinates(2, &next.address, 2));
    assert_eq!(writing.await.unwrap(), NodeId(2));
    let tokens = seen.tokens();
    assert_eq!(tokens[0], tokens[1]);
}

#[tokio::test]
async fn the_nodes_are_asked_when_the_server_is_away() {
    let known = known();
    let seen = Seen::default();
    let first = node(&known, &seen, |_| applied(5)).await;
    let second = node(&known, &seen, |_| applied(6)).await;
    let mut both = coordinates(1, &first.address, 1);
    both.nodes.push((NodeId(2), second.address.clone()));
    let (client, server) = connect(&known, both.clone()).await;
    assert_eq!(write_by(&client).await, NodeId(1));
    drop(server);
    drop(first);
    set(&known, CoordinatorInfo { nodes: both.nodes, ..coordinates(2, &second.address, 2) });
    assert_eq!(write_by(&client).await, NodeId(2));
}

#[tokio::test]
async fn expired_at_the_first_attempt_gets_a_new_token() {
    let expired = || Do::Answer(KvResponse::Change(ChangeReply::Expired { now: Index(3) }));
    let (client, seen, _fakes) = cluster(move |n| match n {
        0 | 2 => expired(),
        1 => applied(4),
        _ => Do::Hold,
    })
    .await;
    client.write("k", "v").await.unwrap();
    let tokens = seen.tokens();
    assert!(tokens[0].request < tokens[1].request, "a new token, since the first was not applied");
    assert_eq!(tokens[1].start_index, Index(3), "the reply has the newest index");
    let named = client.settle(tokens[0].into()).await;
    assert_eq!(named, Err(Error::Expired { token: tokens[0].into() }));
}

#[tokio::test]
async fn an_index_of_an_abandoned_history_is_forgotten() {
    let (client, seen, _fakes) = cluster(|n| match n {
        0 => applied(50),
        1 => Do::Answer(KvResponse::Change(ChangeReply::Expired { now: Index(3) })),
        _ => applied(4),
    })
    .await;
    client.write("k", "v").await.unwrap();
    client.write("k", "v").await.unwrap();
    let start_index: Vec<_> = seen.tokens().iter().map(|token| token.start_index.0).collect();
    assert_eq!(start_index, [1, 50, 3]);
}

#[tokio::test]
async fn a_stale_read_finds_a_live_node() {
    let known = known();
    let seen = Seen::default();
    let alive = node(&known, &seen, |_| Do::Hold).await;
    let dead = node(&known, &seen, |_| Do::Hold).await;
    let mut said = electing(1);
    said.nodes.push((NodeId(1), alive.address.clone()));
    said.nodes.push((NodeId(2), dead.address.clone()));
    drop(dead);
    let (client, _server) = connect(&known, said).await;
    for _ in 0..10 {
        let reading =
            client.router().query(Txn::get("k"), ReadOptions::default().level(Level::Stale)).await;
        assert_eq!(reading.unwrap().by, NodeId(1));
    }
}

#[tokio::test]
async fn a_list_goes_on_after_an_empty_page_at_the_key_that_it_names() {
    let known = known();
    let said = known.clone();
    let node = fake::node(move |request| {
        let KvRequest::Read { read, .. } = &request else {
            return usual(&request, &said.lock().unwrap()).unwrap();
        };
        let [Operation::Get(get)] = &read.txn.then[..] else { panic!("{read:?}") };
        let rest = Range::Span(Key::from("m"), None);
        match get.at {
            None => page(
                1,
                GetResult { count: Some(2), next: Some(Key::from("m")), ..GetResult::default() },
            ),
            Some(Revision(3)) if get.range == rest => {
                page(1, GetResult { count: Some(5), ..GetResult::default() })
            }
            Some(_) => panic!("{get:?}"),
        }
    })
    .await;
    let (client, _server) = connect(&known, coordinates(1, &node.address, 1)).await;
    let mut listing = Listing::new(
        client.router(),
        Get { count: true, ..Get::of(Range::all()) },
        ReadOptions::default(),
    );
    while listing.next().await.unwrap().is_some() {}
    assert_eq!(listing.count(), Some(7));
}

#[tokio::test]
async fn a_request_too_long_for_a_frame_is_refused_at_once() {
    let (client, seen, _fakes) = cluster(|_| applied(5)).await;
    let huge = vec![0_u8; quorate_transport::FRAME_BYTES_MAX + 1];
    let error = client.write("k", huge).await.unwrap_err();
    let bound = quorate_transport::FRAME_BYTES_MAX.to_string();
    assert!(matches!(error, Error::Refused(_)) && error.to_string().contains(&bound), "{error}");
    assert!(seen.tokens().is_empty());
}

#[tokio::test]
async fn a_coordinator_that_had_no_time_is_not_reported_as_unable() {
    let (client, _, _fakes) = cluster(|_| refused(Refused::NotServing)).await;
    client.router().token(Duration::from_secs(1)).await.unwrap();
    let hurried = client.with_timeout(Duration::from_millis(4));
    let error = hurried.write("k", "v").await.unwrap_err().to_string();
    assert!(!error.contains("not accepting requests"), "{error}");
}

#[tokio::test]
async fn a_node_that_has_not_registered_does_not_hide_the_coordinator() {
    let known = known();
    let seen = Seen::default();
    let member = node(&known, &seen, |_| applied(5)).await;
    set(&known, coordinates(1, &member.address, 1));
    // The new node knows no other nodes, and has promised a newer epoch than any other node.
    let knows_nobody = CoordinatorInfo { electing: false, ..electing(9) };
    let newcomer =
        fake::node(move |request| usual(&request, &knows_nobody).unwrap_or(Do::Hold)).await;
    let client = Client::connect([&newcomer.address, &member.address]).await.unwrap();
    client.write("k", "v").await.unwrap();
}

#[tokio::test]
async fn a_silent_process_does_not_hide_the_status_of_the_others() {
    let known = known();
    let seen = Seen::default();
    let member = node(&known, &seen, |_| applied(5)).await;
    set(&known, coordinates(1, &member.address, 1));
    // This listener accepts connections and never responds.
    let hole = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let hole = hole.local_addr().map(|at| (hole, at.to_string())).unwrap();
    let client = Client::connect([&hole.1, &member.address]).await.unwrap();
    let found = Operator::new(client.router()).status(Duration::from_secs(2)).await;
    let named: Vec<_> = found.nodes.iter().map(|node| node.address.as_str()).collect();
    assert_eq!(named, [member.address.as_str()]);
    assert!(found.silent.contains_key(&hole.1), "{found:?}");
    assert!(matches!(found.server, Err(NoServer::Unreachable(_))), "{found:?}");
    let node = Client::connect([&member.address]).await.unwrap();
    let found = Operator::new(node.router()).status(Duration::from_secs(2)).await;
    assert_eq!(found.server.unwrap_err(), NoServer::OnlyNodes);
}

#[tokio::test]
async fn a_silent_address_does_not_hide_the_server() {
    let hole = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let at = hole.local_addr().unwrap().to_string();
    let server = server(&known()).await;
    let client = lazy(&[&at, &server.address]).await;
    Operator::new(client.router()).settings(Duration::from_secs(5)).await.unwrap();
}

#[tokio::test]
async fn connecting_without_a_cluster_reports_why() {
    let gone = server(&known()).await.address.clone();
    let error = Client::connect([gone.as_str()]).await.unwrap_err();
    assert!(matches!(&error, ConnectError::Unavailable { why } if why.contains(&gone)), "{error}");
    let error = Client::connect(["not an address"]).await.unwrap_err();
    assert!(matches!(error, ConnectError::BadAddress(_)));
    let none: [&str; 0] = [];
    assert_eq!(Client::connect(none).await.unwrap_err(), ConnectError::AddressCount(0));
}

#[tokio::test]
async fn a_process_of_another_cluster_or_of_none_gets_no_request() {
    for cluster in [ClusterId(2), ClusterId(0)] {
        let foreign = fake::node_of(cluster, |request| panic!("it got {request:?}")).await;
        let (client, _server) = connect(&known(), coordinates(1, &foreign.address, 1)).await;
        // Supply a token so that the write is the first request. If it were sent and not answered, its outcome would be
        // unknown.
        let token = Token {
            client: ClientId(1 << 16),
            request: RequestNumber(1),
            done: RequestNumber(1),
            start_index: Index(1),
        };
        let write =
            short(&client).write_with("k", "v", WriteOptions::default().token(token.into())).await;
        assert!(matches!(write, Err(Error::Unavailable { .. })), "{write:?}");
    }
}
