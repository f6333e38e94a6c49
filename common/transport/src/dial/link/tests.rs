//! Unit tests of [`Link`](super::Link).

use bytes::Bytes;
use futures::{SinkExt, StreamExt};
use quorate_protocol::rpc::registry::{RegistryClient, RegistryRequest, RegistryResponse};
use quorate_protocol::view::Directory;

use super::*;
use crate::dial::stub::{unwrap_error, within};
use crate::listen::accept::Listener;
use crate::listen::serve::serve_channel;
use crate::wire::frame::IN_FLIGHT_MAX;
use crate::wire::{Call, Reply};
use quorate_protocol::ids::ClusterId;

#[tokio::test]
async fn the_answer_to_another_method_is_an_error_and_no_panic() {
    let cluster = KnownCluster::default();
    let mut listener =
        Listener::bind("127.0.0.1:0", Service::OF_SERVER, cluster.clone()).await.unwrap();
    let address = listener.local_address().unwrap().to_string();
    tokio::spawn(async move {
        let connection = listener.accept().await.unwrap().into_connection();
        serve_channel(connection, |_: RegistryRequest, responder| {
            responder.send(RegistryResponse::Nodes(Directory::default()));
        })
        .await
    });
    let registry = RegistryClient::from(Link::new(address, Service::Registry, cluster));
    assert!(registry.nodes(within(TIMEOUT_MAX)).await.unwrap().is_empty());
    let error: CallError = unwrap_error(registry.status(within(TIMEOUT_MAX)).await.unwrap_err());
    assert!(error.to_string().contains("a different call") && !error.is_undelivered(), "{error}");
}

#[tokio::test]
async fn requests_over_the_bound_wait_and_dropped_ones_are_never_sent() {
    let cluster = KnownCluster::new(ClusterId(1));
    let mut listener =
        Listener::bind("127.0.0.1:0", Service::OF_NODE, cluster.clone()).await.unwrap();
    let address = listener.local_address().unwrap().to_string();
    let link = Link::<Bytes, Bytes>::new(address, Service::Kv, cluster);
    let mut calls: Vec<_> =
        (0..IN_FLIGHT_MAX + 3).map(|_| Box::pin(link.call(Bytes::new(), TIMEOUT_MAX))).collect();
    for call in &mut calls {
        assert!(futures::poll!(call).is_pending());
    }
    let accepted = listener.accept().await.unwrap();
    let mut acceptor = accepted.into_connection::<Bytes, Bytes>();
    for expected in 0..IN_FLIGHT_MAX as u64 {
        let request = acceptor.next().await;
        assert!(matches!(request, Some(Ok(Call::Request { id, .. })) if id == expected));
    }
    assert_eq!(link.shared.state().queue.len(), 3);

    // A response frees capacity for the next request.
    drop(calls.remove(IN_FLIGHT_MAX));
    acceptor.send(Reply::Done { id: 0, body: Bytes::new() }).await.unwrap();
    assert_eq!(calls.remove(0).await, Ok(Bytes::new()));
    let expected = IN_FLIGHT_MAX as u64 + 1;
    let request = acceptor.next().await;
    assert!(matches!(request, Some(Ok(Call::Request { id, .. })) if id == expected));

    // The connection closes once all calls and all clones of the link are dropped.
    drop(calls);
    assert!(link.shared.state().queue.is_empty());
    drop(link);
    assert!(acceptor.next().await.is_none());
}

#[tokio::test]
async fn one_late_response_is_skipped_and_an_unrequested_one_ends_the_connection() {
    let cluster = KnownCluster::new(ClusterId(1));
    let mut listener =
        Listener::bind("127.0.0.1:0", Service::OF_NODE, cluster.clone()).await.unwrap();
    let address = listener.local_address().unwrap().to_string();
    let link = Link::<Bytes, u32>::new(address, Service::Kv, cluster);
    let abandoned = tokio::spawn(link.call(Bytes::new(), TIMEOUT_MAX));
    // These responses would not decode as numbers.
    let mut acceptor = listener.accept().await.unwrap().into_connection::<Bytes, Bytes>();
    let garbage = |id| Reply::Done { id, body: Bytes::from_static(b"garbage") };
    acceptor.next().await.unwrap().unwrap();
    abandoned.abort();
    assert!(abandoned.await.is_err());

    let second = tokio::spawn(link.call(Bytes::new(), TIMEOUT_MAX));
    acceptor.next().await.unwrap().unwrap();
    acceptor.send(garbage(0)).await.unwrap();
    acceptor.send(Reply::Done { id: 1, body: Bytes::new() }).await.unwrap();
    assert_eq!(second.await.unwrap(), Ok(0));

    let third = tokio::spawn(link.call(Bytes::new(), TIMEOUT_MAX));
    acceptor.next().await.unwrap().unwrap();
    acceptor.send(garbage(0)).await.unwrap();
    let error = third.await.unwrap().unwrap_err().to_string();
    assert!(error.contains("not a response to any request"), "{error}");
}

/// A message of any length. Like those of tarpc, it starts with the index of its method.
#[derive(Clone, Debug, PartialEq, serde::Serialize, serde::Deserialize)]
enum Payload {
    Transfer(Bytes),
}

impl crate::Traced for Payload {}

fn payload(length: usize) -> Payload {
    Payload::Transfer(vec![7; length].into())
}

#[tokio::test]
async fn a_download_outlasts_its_timeout_while_it_makes_progress() {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    const TIMEOUT: Duration = Duration::from_secs(2);
    const CHUNKS: usize = 30;
    const CHUNK_BYTES: usize = 8 << 10;

    let cluster = KnownCluster::new(ClusterId(1));
    let mut listener =
        Listener::bind("127.0.0.1:0", Service::OF_NODE, cluster.clone()).await.unwrap();
    let source = listener.local_address().unwrap();
    let slow = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let link =
        Link::<Payload, Payload>::new(slow.local_addr().unwrap().to_string(), Service::Kv, cluster);
    tokio::spawn(async move {
        let (mut from_link, mut to_link) = slow.accept().await.unwrap().0.into_split();
        let (mut from, mut to) = tokio::net::TcpStream::connect(source).await.unwrap().into_split();
        tokio::spawn(async move { tokio::io::copy(&mut from_link, &mut to).await });
        let mut chunk = [0; CHUNK_BYTES];
        while let Ok(read @ 1..) = from.read(&mut chunk).await {
            to_link.write_all(&chunk[..read]).await.unwrap();
            sleep(TIMEOUT / 20).await;
        }
    });
    let body = payload(CHUNKS * CHUNK_BYTES);
    let download = tokio::spawn(link.transfer(payload(0), TIMEOUT));
    let mut acceptor = listener.accept().await.unwrap().into_connection::<Payload, Payload>();
    acceptor.next().await.unwrap().unwrap();
    acceptor.send(Reply::Done { id: 0, body: body.clone() }).await.unwrap();
    // A call that times out behind the download does not make the link give up the connection.
    assert!(link.call(payload(0), TIMEOUT / 2).await.is_err());
    assert_eq!(download.await.unwrap(), Ok(body));
    assert_eq!(link.abandoned_connections().dead, 0);
}

#[tokio::test]
async fn an_opened_link_connects_before_its_first_call() {
    let cluster = KnownCluster::default();
    let mut listener =
        Listener::bind("127.0.0.1:0", Service::OF_SERVER, cluster.clone()).await.unwrap();
    let link = Link::new(listener.local_address().unwrap().to_string(), Service::Registry, cluster);
    link.open();
    let timeout = Duration::from_secs(20);
    let accepted = tokio::time::timeout(timeout, listener.accept()).await.unwrap().unwrap();
    drop(listener);
    tokio::spawn(serve_channel(accepted.into_connection(), |_: RegistryRequest, responder| {
        responder.send(RegistryResponse::Nodes(Directory::default()));
    }));
    RegistryClient::from(link).nodes(within(timeout)).await.unwrap();
}

#[tokio::test]
async fn an_upload_and_the_call_behind_it_outlast_their_timeout_while_the_peer_confirms_bytes() {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    const TIMEOUT: Duration = Duration::from_secs(2);
    const CHUNK_BYTES: usize = 8 << 10;

    let cluster = KnownCluster::new(ClusterId(1));
    let mut listener =
        Listener::bind("127.0.0.1:0", Service::OF_NODE, cluster.clone()).await.unwrap();
    let target = listener.local_address().unwrap();
    let slow = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let link =
        Link::<Payload, Payload>::new(slow.local_addr().unwrap().to_string(), Service::Kv, cluster);
    tokio::spawn(async move {
        let (mut from_link, mut to_link) = slow.accept().await.unwrap().0.into_split();
        let (mut from, mut to) = tokio::net::TcpStream::connect(target).await.unwrap().into_split();
        tokio::spawn(async move { tokio::io::copy(&mut from, &mut to_link).await });
        let mut chunk = [0; CHUNK_BYTES];
        while let Ok(read @ 1..) = from_link.read(&mut chunk).await {
            to.write_all(&chunk[..read]).await.unwrap();
            sleep(TIMEOUT / 20).await;
        }
    });
    tokio::spawn(async move {
        let connection = listener.accept().await.unwrap().into_connection();
        crate::serve_channel(connection, |_: Payload, responder| responder.send(payload(0))).await
    });
    let upload = link.transfer(payload(30 * CHUNK_BYTES), TIMEOUT);
    let both = tokio::join!(biased; upload, link.transfer(payload(0), TIMEOUT));
    assert_eq!(both, (Ok(payload(0)), Ok(payload(0))));
    assert!(link.take_progress() && !link.take_progress());
}

#[tokio::test]
async fn a_peer_cannot_confirm_more_bytes_than_were_sent() {
    let cluster = KnownCluster::new(ClusterId(1));
    let mut listener =
        Listener::bind("127.0.0.1:0", Service::OF_NODE, cluster.clone()).await.unwrap();
    let address = listener.local_address().unwrap().to_string();
    let link = Link::<Bytes, Bytes>::new(address, Service::Kv, cluster);
    let call = tokio::spawn(link.transfer(Bytes::new(), TIMEOUT_MAX));
    let mut acceptor = listener.accept().await.unwrap().into_connection::<Bytes, Bytes>();
    acceptor.next().await.unwrap().unwrap();
    acceptor.send(Reply::Arriving { id: 0 }).await.unwrap();
    assert!(matches!(call.await.unwrap(), Err(CallError::Lost { .. })));
}
