//! Routes requests to methods, by their gRPC or JSON gateway paths.

use std::sync::Arc;
use std::time::Instant;

use hyper::body::Incoming;
use hyper::header::{CONTENT_TYPE, HOST, HeaderValue, ORIGIN};
use hyper::http::uri::Authority;
use hyper::{Request, StatusCode, Version};
use quorate_gateway::Arrival;
use quorate_protocol::access::Principal;
use quorate_transport::admission::turns::Turns;
use quorate_transport::listen::browser::{self, Hosts};
use serde_json::json;

use crate::caller::EtcdCaller;
use crate::counts::Counts;
use crate::response::{
    Encoding, GRPC_STATUS, HttpResponse, json_error_response, json_response, text_response,
};
use crate::rpc::{Call, ResponseFuture};
use crate::status::{Code, Status};
use crate::{Metrics, cluster, errors, gateway, health, kv, lease, lock, range, users, watch};

/// The room that is reserved for the response to `/metrics`.
const SCRAPE_BYTES: usize = 32 << 10;

/// The accepted path prefixes of the JSON gateway. Older etcd releases had only `/v3beta/` and `/v3alpha/`.
const GATEWAY_PREFIXES: [&str; 3] = ["/v3/", "/v3beta/", "/v3alpha/"];

/// A method's gRPC path, its JSON gateway paths below `/v3/`, and its handler.
type Method = (&'static str, &'static [&'static str], fn(Call) -> ResponseFuture);

const METHODS: &[Method] = &[
    ("/etcdserverpb.KV/Range", &["kv/range"], |it| it.unary(range::range)),
    ("/etcdserverpb.KV/RangeStream", &[], |it| it.stream(range::range_stream)),
    ("/etcdserverpb.KV/Put", &["kv/put"], |it| it.unary(kv::put)),
    ("/etcdserverpb.KV/Txn", &["kv/txn"], |it| it.counting_operations().unary(kv::txn)),
    ("/etcdserverpb.KV/DeleteRange", &["kv/deleterange"], |it| it.unary(kv::delete_range)),
    ("/etcdserverpb.KV/Compact", &["kv/compaction"], |it| it.unary(kv::compact)),
    ("/etcdserverpb.Watch/Watch", &["watch"], |it| it.stream(watch::watch)),
    ("/etcdserverpb.Lease/LeaseGrant", &["lease/grant"], |it| it.unary(lease::grant)),
    ("/etcdserverpb.Lease/LeaseRevoke", &["lease/revoke", "kv/lease/revoke"], |it| {
        it.unary(lease::revoke)
    }),
    ("/etcdserverpb.Lease/LeaseKeepAlive", &["lease/keepalive"], |it| it.stream(lease::keep_alive)),
    ("/etcdserverpb.Lease/LeaseTimeToLive", &["lease/timetolive", "kv/lease/timetolive"], |it| {
        it.unary(lease::time_to_live)
    }),
    ("/etcdserverpb.Lease/LeaseLeases", &["lease/leases", "kv/lease/leases"], |it| {
        it.unary(lease::leases)
    }),
    ("/v3lockpb.Lock/Lock", &["lock/lock"], |it| it.unary(lock::lock)),
    ("/v3lockpb.Lock/Unlock", &["lock/unlock"], |it| it.unary(lock::unlock)),
    ("/v3electionpb.Election/Campaign", &["election/campaign"], |it| it.unary(lock::campaign)),
    ("/v3electionpb.Election/Proclaim", &["election/proclaim"], |it| it.unary(lock::proclaim)),
    ("/v3electionpb.Election/Leader", &["election/leader"], |it| it.unary(lock::leader)),
    ("/v3electionpb.Election/Observe", &["election/observe"], |it| it.stream(lock::observe)),
    ("/v3electionpb.Election/Resign", &["election/resign"], |it| it.unary(lock::resign)),
    ("/etcdserverpb.Cluster/MemberList", &["cluster/member/list"], |it| it.unary(cluster::list)),
    ("/etcdserverpb.Cluster/MemberRemove", &["cluster/member/remove"], |it| {
        it.unary(cluster::remove)
    }),
    ("/etcdserverpb.Cluster/MemberAdd", &["cluster/member/add"], |it| it.unary(cluster::add)),
    ("/etcdserverpb.Cluster/MemberUpdate", &["cluster/member/update"], |it| {
        it.unary(cluster::update)
    }),
    ("/etcdserverpb.Cluster/MemberPromote", &["cluster/member/promote"], |it| {
        it.unary(cluster::promote)
    }),
    ("/etcdserverpb.Maintenance/Alarm", &["maintenance/alarm"], |it| it.unary(cluster::alarm)),
    ("/etcdserverpb.Maintenance/Status", &["maintenance/status"], |it| it.public(cluster::status)),
    ("/etcdserverpb.Maintenance/Defragment", &["maintenance/defragment"], |it| {
        it.unary(cluster::defragment)
    }),
    ("/etcdserverpb.Maintenance/Hash", &[], |it| it.unary(cluster::hash)),
    ("/etcdserverpb.Maintenance/HashKV", &["maintenance/hash", "maintenance/hashkv"], |it| {
        it.unary(cluster::hash_kv)
    }),
    ("/etcdserverpb.Maintenance/Snapshot", &["maintenance/snapshot"], |it| {
        it.stream(cluster::snapshot)
    }),
    ("/etcdserverpb.Maintenance/MoveLeader", &["maintenance/transfer-leadership"], |it| {
        it.unary(cluster::move_leader)
    }),
    ("/grpc.health.v1.Health/Check", &[], |it| it.public(health::check)),
    ("/grpc.health.v1.Health/Watch", &[], |it| it.without_login().stream(health::watch)),
    ("/etcdserverpb.Auth/AuthEnable", &["auth/enable"], |it| it.unary(users::enable)),
    ("/etcdserverpb.Auth/AuthDisable", &["auth/disable"], |it| it.unary(users::disable)),
    ("/etcdserverpb.Auth/AuthStatus", &["auth/status"], |it| it.public(users::status)),
    ("/etcdserverpb.Auth/Authenticate", &["auth/authenticate"], |it| {
        it.public(users::authenticate)
    }),
    ("/etcdserverpb.Auth/UserAdd", &["auth/user/add"], |it| it.unary(users::add_user)),
    ("/etcdserverpb.Auth/UserGet", &["auth/user/get"], |it| it.unary(users::get_user)),
    ("/etcdserverpb.Auth/UserList", &["auth/user/list"], |it| it.unary(users::list_users)),
    ("/etcdserverpb.Auth/UserDelete", &["auth/user/delete"], |it| it.unary(users::delete_user)),
    ("/etcdserverpb.Auth/UserChangePassword", &["auth/user/changepw"], |it| {
        it.unary(users::change_password)
    }),
    ("/etcdserverpb.Auth/UserGrantRole", &["auth/user/grant"], |it| it.unary(users::grant_role)),
    ("/etcdserverpb.Auth/UserRevokeRole", &["auth/user/revoke"], |it| it.unary(users::revoke_role)),
    ("/etcdserverpb.Auth/RoleAdd", &["auth/role/add"], |it| it.unary(users::add_role)),
    ("/etcdserverpb.Auth/RoleGet", &["auth/role/get"], |it| it.unary(users::get_role)),
    ("/etcdserverpb.Auth/RoleList", &["auth/role/list"], |it| it.unary(users::list_roles)),
    ("/etcdserverpb.Auth/RoleDelete", &["auth/role/delete"], |it| it.unary(users::delete_role)),
    ("/etcdserverpb.Auth/RoleGrantPermission", &["auth/role/grant"], |it| it.unary(users::allow)),
    ("/etcdserverpb.Auth/RoleRevokePermission", &["auth/role/revoke"], |it| {
        it.unary(users::disallow)
    }),
];

/// The state that all requests share.
pub(crate) struct Port {
    /// The gateway itself, with a machine's permissions.
    pub(crate) gateway: Arc<EtcdCaller>,
    pub(crate) hosts: Hosts,
    pub(crate) metrics: Metrics,
    pub(crate) scrapes: Turns,
    pub(crate) counts: Counts,
}

pub(crate) fn is_grpc(request: &Request<Incoming>) -> bool {
    request
        .headers()
        .get(CONTENT_TYPE)
        .is_some_and(|it| it.as_bytes().starts_with(b"application/grpc"))
}

/// Handles a gRPC or JSON gateway request.
pub(crate) async fn answer(
    port: Arc<Port>,
    request: Request<Incoming>,
    arrival: Arrival,
) -> HttpResponse {
    let machine = port.gateway.machine.clone();
    let kind = request.headers().get(CONTENT_TYPE).map(HeaderValue::as_bytes).unwrap_or_default();
    let path = request.uri().path();
    // gRPC over HTTP/2 needs no browser check. Browsers send this content type only to a page's own origin, and never
    // use HTTP/2 without TLS.
    let is_grpc = is_grpc(&request);
    if !(is_grpc && request.version() == Version::HTTP_2)
        && let Err(why) = check_browser(&request, &port.hosts)
    {
        return json_error_response(&Status::new(Code::PermissionDenied, why));
    }
    if is_grpc {
        let Some((path, _, method)) = METHODS.iter().find(|(grpc, _, _)| *grpc == path) else {
            let status = Status::new(Code::Unimplemented, format!("{path} was not found"));
            return Encoding::Protobuf.error_response(&status);
        };
        let began = Instant::now();
        let response = method(Call::new(machine, arrival, request, Encoding::Protobuf)).await;
        let code =
            response.headers().get(GRPC_STATUS).and_then(|it| it.to_str().ok()?.parse().ok());
        port.counts.note(path, code.unwrap_or(0), began.elapsed());
        return response;
    }
    match path {
        "/version" => {
            let version = json!({ "etcdserver": machine.version, "etcdcluster": machine.version });
            json_response(StatusCode::OK, &version)
        }
        path if path == "/metrics" || health::is_probe(path) => {
            let uri = request.uri().clone();
            // While the request waits, each unread frame of its body would keep an uncharged buffer alive.
            drop(request);
            match uri.path() {
                "/metrics" => Box::pin(metrics(&port, arrival)).await,
                _ => Box::pin(health::probe(&port.gateway, &uri)).await,
            }
        }
        path => {
            let named = GATEWAY_PREFIXES.iter().find_map(|prefix| path.strip_prefix(prefix));
            let found = METHODS.iter().find(|it| named.is_some_and(|path| it.1.contains(&path)));
            let Some((grpc, _, method)) = found else {
                return json_error_response(&Status::new(
                    Code::NotFound,
                    format!("{path} was not found"),
                ));
            };
            // Reject the methods and content types that a web page can send without a CORS preflight. The form content
            // type is an exception, because `curl -d` sends it.
            let kind = kind.to_ascii_lowercase();
            if request.method() != hyper::Method::POST
                || kind.starts_with(b"text/")
                || kind.starts_with(b"multipart/")
            {
                let why = "send a POST with the content type application/json";
                return json_error_response(&Status::new(Code::InvalidArgument, why));
            }
            method(Call::new(machine, arrival, request, Encoding::Json(gateway::method(grpc))))
                .await
        }
    }
}

fn check_browser(request: &Request<Incoming>, hosts: &Hosts) -> Result<(), &'static str> {
    let header = |name| request.headers().get(name).map(|it| it.to_str().unwrap_or_default());
    // Ignore the authority of an HTTP/2 request, because it has been replaced. This is safe because
    // browsers use HTTP/2 only with TLS, and no web page has this port as its origin.
    let authority = request.uri().authority().filter(|_| request.version() != Version::HTTP_2);
    let host = header(HOST).or(authority.map(Authority::as_str));
    if browser::is_cross_origin(host, header(ORIGIN)) {
        return Err("cross-origin requests are not allowed");
    }
    // A load balancer may check the health under any name.
    if health::is_probe(request.uri().path()) { Ok(()) } else { hosts.check(host) }
}

async fn metrics(port: &Port, arrival: Arrival) -> HttpResponse {
    let Some(_room) = arrival.ticket.account().try_reserve_response(SCRAPE_BYTES) else {
        return json_error_response(&errors::too_many_requests());
    };
    let _turn = port.scrapes.take(arrival.ticket.owner(&Principal::Unauthenticated)).await;
    let mut scrape = (port.metrics)().await;
    port.counts.render(&mut scrape, |path| {
        let method = gateway::method(path);
        match (method.is_client_streaming(), method.is_server_streaming()) {
            (true, _) => "bidi_stream",
            (false, true) => "server_stream",
            (false, false) => "unary",
        }
    });
    let name = "etcd_debugging_mvcc_watcher_total";
    let watches = port.gateway.machine.feed.watches();
    scrape.gauge(name, "Number of watches on this port that have caught up.", watches as u64);
    text_response(StatusCode::OK, scrape.encode())
}
