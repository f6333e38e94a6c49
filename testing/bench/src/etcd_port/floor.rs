//! Compares the etcd gateway with the least that a gRPC call can cost: a service on the same HTTP/2 library that reads
//! the request, and returns a fixed response.


use anyhow::Result;
use bytes::Bytes;
use http_body_util::{BodyExt as _, Full};
use hyper::body::Incoming;
use hyper::header::{CONTENT_TYPE, HeaderMap, HeaderName, HeaderValue};
use hyper::service::service_fn;
use hyper::{Request, Response};
use hyper_util::rt::{TokioExecutor, TokioIo};
use tokio::net::TcpListener;

use super::cluster::{Cluster, ETCD, Program};
use super::table::Table;
use crate::data::VALUE_BYTES;
use crate::load::{Action, Load, Times};

pub(super) const NAME: &str = "floor";

/// The name of the gateway's thread in Quorate.
const GATEWAY_THREAD: &str = "etcd";

/// Runs the empty service.
pub(crate) async fn serve(port: u16) -> Result<()> {
    let listener = TcpListener::bind(("127.0.0.1", port)).await?;
    let message = range_response();
    loop {
        let (socket, _) = listener.accept().await?;
        socket.set_nodelay(true)?;
        let message = message.clone();
        let service = service_fn(move |request: Request<Incoming>| {
            let message = message.clone();
            async move {
                request.into_body().frame().await;
                let status =
                    (HeaderName::from_static("grpc-status"), HeaderValue::from_static("0"));
                let trailers = std::future::ready(Some(Ok(HeaderMap::from_iter([status]))));
                let mut response = Response::new(Full::new(message).with_trailers(trailers));
                let grpc = HeaderValue::from_static("application/grpc");
                response.headers_mut().insert(CONTENT_TYPE, grpc);
                Ok::<_, !>(response)
            }
        });
        let server = hyper::server::conn::http2::Builder::new(TokioExecutor::new());
        tokio::spawn(server.serve_connection(TokioIo::new(socket), service));
    }
}

/// Returns the gRPC frame of a `RangeResponse` with one value.
fn range_response() -> Bytes {
    // All lengths are between 128 and 16,383, so each takes two bytes.
    let field = |number: u8, body: &[u8]| {
        [&[number << 3 | 2, body.len() as u8 | 0x80, (body.len() >> 7) as u8], body].concat()
    };
    let message = field(2, &field(5, &[b'v'; VALUE_BYTES]));
    [&[0][..], &(message.len() as u32).to_be_bytes(), &message].concat().into()
}

pub(super) async fn measure(
    program: &Program,
    (rounds, times): (u32, Times),
    table: &mut Table,
) -> Result<()> {
    if program.name == ETCD {
        return Ok(());
    }
    let mut gateway = program.start(NAME).await?;
    gateway.processes.count_only_thread(GATEWAY_THREAD);
    let mut empty = program.start_empty_service().await?;
    let us_per_get = async |cluster: &mut Cluster| {
        let load = Load { connections: 100, in_flight: 10, ..Load::separate(Action::Read) };
        let measured = cluster.drive(load, 0, times).await?;
        anyhow::Ok(measured.servers_cpu.as_secs_f64() * 1e6 / measured.operations as f64)
    };
    for _ in 0..rounds {
        let own = us_per_get(&mut gateway).await?;
        let floor = us_per_get(&mut empty).await?;
        let figures = [
            ("gateway us per get", own),
            ("empty service us per call", floor),
            ("gateway / empty service", own / floor),
        ];
        table.add(NAME, program.name, &figures);
    }
    Ok(())
}
