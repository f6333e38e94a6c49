//! The etcd port's side of [`web`](quorate_gateway::web): the limits of a connection, and the credentials and urgency of
//! a request.

use std::sync::Arc;
use std::time::Duration;

use hyper::Request;
use hyper::body::Incoming;
use hyper::header::AUTHORIZATION;
use hyper_util::rt::TokioTimer;
use hyper_util::server::conn::auto;
use quorate_gateway::web::{Executor, Head, Protocol};
use quorate_gateway::{Arrival, Credentials, Logins};
use quorate_transport::admission::account::Urgency;
use quorate_transport::admission::limits::{HEAD_BYTES_MAX, limits};

use crate::methods::{self, Port};
use crate::response::{Encoding, HttpResponse, ResponseBody, json_error_response};
use crate::rpc::ResponseFuture;
use crate::{errors, health};

/// The interval between pings on HTTP/2 connections.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(20);

impl Protocol for Port {
    type Body = ResponseBody;

    /// Clients keep idle connections open on purpose.
    const IDLE_TIMEOUT: Option<Duration> = None;

    fn configure(mut server: auto::Builder<Executor>) -> auto::Builder<Executor> {
        server.http1().header_read_timeout(None).max_buf_size(HEAD_BYTES_MAX);
        server
            .http2()
            .timer(TokioTimer::new())
            .keep_alive_interval(KEEPALIVE_INTERVAL)
            .initial_connection_window_size(limits().etcd_window_bytes);
        server
    }

    fn logins(&self) -> &Logins {
        &self.gateway.machine.logins
    }

    fn describe(request: &Request<Incoming>) -> Head {
        let headers = request.headers();
        let token = headers.get("token").or(headers.get(AUTHORIZATION));
        let token = token.and_then(|token| token.to_str().ok()).filter(|token| !token.is_empty());
        let path = request.uri().path();
        let is_renewal = path.ends_with("/LeaseKeepAlive") || path.ends_with("/lease/keepalive");
        let is_urgent = is_renewal || health::is_probe(path) || path.ends_with(".Health/Check");
        Head {
            credentials: token.map_or(Credentials::Certificate, Credentials::token),
            urgency: if is_urgent { Urgency::Urgent } else { Urgency::Ordinary },
            extra_bytes: 0,
        }
    }

    fn refuse(&self, request: &Request<Incoming>) -> HttpResponse {
        let error = errors::too_many_requests();
        match methods::is_grpc(request) {
            true => Encoding::Protobuf.error_response(&error),
            false => json_error_response(&error),
        }
    }

    fn respond(self: Arc<Self>, request: Request<Incoming>, arrival: Arrival) -> ResponseFuture {
        Box::pin(methods::answer(self, request, arrival))
    }
}
