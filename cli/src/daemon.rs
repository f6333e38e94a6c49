//! Runs a server or a node until it is stopped.
//!
//! SIGTERM and SIGINT request a planned stop. So does the end of standard input, for a child of `quorate up`. A second
//! signal, or [`STOP_TIMEOUT`], ends the process at once.

use std::net::{SocketAddr, ToSocketAddrs as _};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use quorate_client::{Client, DEFAULT_PORT, parse_address};
use quorate_node::OpenFailed;
use quorate_protocol::access::Peer;
use quorate_protocol::ids::ClusterId;
use quorate_protocol::rpc::registry::SERVERS_MAX;
use quorate_protocol::settings::Settings;
use quorate_transport::{Credentials, KnownCluster, Tls, trace_context};
use rustix::process::Signal;
use tokio::net::TcpListener;
use tokio::sync::oneshot;

use crate::args::{Child, Node, NodeOptions, ProcessArgs, Server, TlsArgs};
use crate::discover::{Target, nearest_dir};
use crate::exit::{Code, Failure};
use crate::output::{print_data, print_message};
use crate::signals::{self, Signals};
use crate::{http, logging};

/// Above the upper limit of the setting `stop_timeout`.
const STOP_TIMEOUT: Duration = Duration::from_secs(660);

/// The default port of etcd.
pub(crate) const ETCD_PORT: u16 = 2_379;

/// How many connections the system holds until they are accepted.
const BACKLOG: i32 = 1_024;

/// Runs a server.
pub(crate) fn server(typed: Server) -> Result<Code, Failure> {
    prepare_child(typed.process.child)?;
    let listen = with_port(&typed.listen, DEFAULT_PORT);
    let mut seats = seats(&typed.cluster)?;
    let address = own_seat(&typed, &listen, &seats)?;
    let known_as = address.as_deref().unwrap_or(&listen);
    let _trace = logging::start("server", known_as, &typed.process)?;
    if typed.alphanumeric {
        warn_existing_cluster(&typed.data);
    }
    if typed.rebuild && seats.is_empty() {
        seats.push(address.clone().unwrap_or_else(|| listen.clone()));
    }
    let tls = open_tls(&typed.secure, &typed.process, &listen)?;
    let (listener, bound) = self::listen(&listen, "--listen")?;
    let config = quorate_server::Config {
        data: typed.data,
        tls,
        alphanumeric: typed.alphanumeric,
        address: address.unwrap_or_else(|| bound.to_string()),
        servers: seats,
        // Any id here prevents the server from creating a new cluster.
        node_cluster: typed.rebuild.then(ClusterId::default),
        has_node: false,
    };
    server_alone(&config, listener, bound, typed.process.child)
}

/// Runs a server as the only role of this process.
pub(crate) fn server_alone(
    config: &quorate_server::Config,
    listener: std::net::TcpListener,
    bound: SocketAddr,
    child: Child,
) -> Result<Code, Failure> {
    crate::block_on(async {
        let server = quorate_server::Server::open(config).map_err(server_failure)?;
        if let Some(recorder) = trace_context::recorder() {
            let cluster = server.cluster().map(|cluster| cluster.to_string());
            recorder.record_identity(None, &cluster.unwrap_or_default());
        }
        let stop = stop(child)?;
        announce("server", bound, child)?;
        run_server(server, listener, stop).await
    })
}

/// Runs a server until `stop` completes.
pub(crate) async fn run_server(
    server: quorate_server::Server,
    listener: std::net::TcpListener,
    stop: impl Future<Output = ()>,
) -> Result<Code, Failure> {
    let listener = TcpListener::from_std(listener).map_err(Failure::unavailable)?;
    server.run(listener, stop).await.map_err(Failure::unavailable)?;
    Ok(Code::Done)
}

/// Parses the address of a server, and adds the default port if there is none.
pub(crate) fn server_address(typed: &str) -> Result<String, Failure> {
    parse_address(typed.trim()).map_err(Failure::usage)
}

/// Parses `--cluster`: the servers of a new cluster.
pub(crate) fn seats(cluster: &[String]) -> Result<Vec<String>, Failure> {
    let seats = cluster.iter().map(|typed| server_address(typed));
    let mut seats: Vec<String> = seats.collect::<Result<_, _>>()?;
    seats.sort();
    seats.dedup();
    if seats.len() > SERVERS_MAX {
        return Err(Failure::usage(format!(
            "--cluster names {} machines, and at most {SERVERS_MAX} can have a seat; name three or five. A \
             further machine needs only some of the others in its list",
            seats.len()
        )));
    }
    if !seats.is_empty() && seats.len().is_multiple_of(2) {
        print_message(&format!(
            "warning: --cluster names {} machines, which survive no more losses than one fewer",
            seats.len()
        ));
    }
    Ok(seats)
}

/// The address of this server for the others. It must be one of `seats`, unless that is empty.
fn own_seat(typed: &Server, listen: &str, seats: &[String]) -> Result<Option<String>, Failure> {
    let given = typed.process.advertise.as_deref().map(server_address).transpose()?;
    if seats.is_empty() {
        return Ok(given);
    }
    let address = given.unwrap_or_else(|| listen.to_owned());
    if seats.contains(&address) {
        return Ok(Some(address));
    }
    Err(Failure::usage(format!(
        "--cluster names {}, and this server is at {address}; name it there, or say with \
         --advertise which of them it is",
        seats.join(", ")
    )))
}

/// Runs a node.
pub(crate) fn node(typed: Node) -> Result<Code, Failure> {
    prepare_child(typed.process.child)?;
    // `--data` is the directory of this node here, not that of a local `quorate up`.
    let servers = Target::find(&typed.cluster, &nearest_dir())?.addresses;
    crate::block_on(async {
        let (listener, bound) = listen(&with_port(&typed.listen, 0), "--listen")?;
        let advertise = advertised(&typed.process, bound)?;
        let _trace = logging::start("node", &advertise, &typed.process)?;
        let tls = open_tls(&typed.cluster.secure, &typed.process, &bound.to_string())?;
        let mut config = quorate_node::Config {
            servers,
            advertise,
            public_address: public_address(&typed.options, bound.port())?,
            data: typed.data,
            cluster: KnownCluster::with_credentials(Credentials::machine(tls)),
            log_segment_bytes: typed.options.log_segment_bytes,
            etcd_port: None,
        };
        open_endpoints(&typed.options, &typed.cluster.secure, &typed.process, &mut config)?;
        let stop = stop(typed.process.child)?;
        announce("node", bound, typed.process.child)?;
        run_node(config, listener, stop).await
    })
}

/// Opens the endpoints given on the command line: HTTP, and the API of etcd. Each has its own thread, so that it never
/// delays the node.
pub(crate) fn open_endpoints(
    typed: &NodeOptions,
    secure: &TlsArgs,
    process: &ProcessArgs,
    node: &mut quorate_node::Config,
) -> Result<(), Failure> {
    if let Some(listen) = &typed.http {
        let listen = with_port(listen, http::PORT);
        // Only to refuse an unprotected address: the endpoint uses the certificates of the node.
        open_tls(secure, process, &listen)?;
        http::start(&listen, node)?;
    }
    if let Some(listen) = &typed.etcd {
        let listen = with_port(listen, ETCD_PORT);
        open_tls(secure, process, &listen)?;
        let (listener, bound) = match self::listen(&listen, "--etcd") {
            Ok(opened) => opened,
            // `quorate up` offers it only if the port is free.
            Err(failure) if process.child.announce => {
                print_message(&failure.to_string());
                return Ok(());
            }
            Err(failure) => return Err(failure),
        };
        print_message(&format!("etcd's clients reach it at {listen}"));
        node.etcd_port = Some(bound.port());
        let (servers, address, cluster) =
            (node.servers.clone(), node.advertise.clone(), node.cluster.clone());
        spawn_thread("etcd", async move {
            let listener = TcpListener::from_std(listener)?;
            let client = Client::connect_lazily(&servers, cluster.credentials().clone())?;
            let measured = (client.clone(), address.clone());
            let metrics: quorate_etcd::Metrics = Box::new(move || {
                let (client, node) = measured.clone();
                Box::pin(async move { http::metrics(&client, &node).await })
            });
            quorate_etcd::serve(listener, cluster, client, address, metrics).await
        })?;
    }
    Ok(())
}

/// Runs `work` on its own thread until the process ends.
pub(crate) fn spawn_thread(
    name: &'static str,
    work: impl Future<Output = Result<(), Box<dyn std::error::Error + Send + Sync>>> + Send + 'static,
) -> Result<(), Failure> {
    let run = move || {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        let ended = runtime.map_err(Into::into).and_then(|runtime| runtime.block_on(work));
        if let Err(error) = ended {
            tracing::error!(name, %error, "ended");
        }
    };
    let started = std::thread::Builder::new().name(name.to_owned()).spawn(run);
    started.map(drop).map_err(Failure::cannot("start a thread"))
}

/// Runs a node until `stop` completes.
pub(crate) async fn run_node(
    config: quorate_node::Config,
    listener: std::net::TcpListener,
    stop: impl Future<Output = ()> + Send + 'static,
) -> Result<Code, Failure> {
    let listener = TcpListener::from_std(listener).map_err(Failure::unavailable)?;
    // Spawned, because whenever the future of `block_on` itself wakes up, tokio first polls the sockets. That costs a
    // system call each time.
    match tokio::spawn(quorate_node::run(config, listener, stop)).await {
        Ok(ended) => ended.map_err(node_failure)?,
        Err(panicked) => std::panic::resume_unwind(panicked.into_panic()),
    }
    Ok(Code::Done)
}

/// Warns if `--alphanumeric` has no effect, because the cluster in `data` exists already with other patterns.
pub(crate) fn warn_existing_cluster(data: &Path) {
    // If it cannot be read, the start of the server reports the error.
    let Ok(Some(record)) = quorate_server::store::read(data) else { return };
    let Some(accepted) = record.accepted else { return };
    let wanted = Settings::alphanumeric();
    let has = &accepted.state.settings;
    if (&has.key_pattern, &has.value_pattern) != (&wanted.key_pattern, &wanted.value_pattern) {
        print_message(&format!(
            "warning: --alphanumeric is for new clusters, and this one keeps its patterns; change \
             them with `quorate settings set key_pattern '{}'`, and value_pattern likewise",
            wanted.key_pattern
        ));
    }
}

/// Errors at the start are for the user to fix. Later ones are outages.
pub(crate) fn server_failure(error: quorate_server::Error) -> Failure {
    match error {
        quorate_server::Error::Store(error) => Failure::usage(error),
        error => Failure::unavailable(error),
    }
}

fn node_failure(error: quorate_node::Error) -> Failure {
    match error {
        // Not a usage error: a running node reopens damaged files, and the disk may be full by then.
        quorate_node::Error::Open(error @ OpenFailed::Write { .. }) => Failure::unavailable(error),
        quorate_node::Error::Open(error) => Failure::usage(error),
        quorate_node::Error::Register(error) => Failure::refused(error),
        error => Failure::unavailable(error),
    }
}

/// Loads the certificates of a server or node. Without certificates it may only listen on this machine, unless
/// `--insecure` is given.
pub(crate) fn open_tls(
    typed: &TlsArgs,
    process: &ProcessArgs,
    listen: &str,
) -> Result<Option<Arc<Tls>>, Failure> {
    let Some(directory) = &typed.tls else {
        // An invalid address is reported when the process tries to listen.
        let mut found = listen.to_socket_addrs().into_iter().flatten();
        if found.all(|at| at.ip().is_loopback()) {
            return Ok(None);
        }
        if !process.insecure {
            return Err(Failure::usage(format!(
                "{listen} can be reached from other machines, and nothing protects it: give certificates \
                 with --tls DIR (see `quorate certs`), or add --insecure if the network is private"
            )));
        }
        tracing::warn!(listen, "not secure: anyone who can connect may read and change everything");
        return Ok(None);
    };
    let tls = Tls::open(directory).map_err(Failure::usage)?;
    if tls.owner() != Peer::Machine {
        return Err(Failure::usage(format!(
            "{} has no machine certificate; make one with `quorate certs issue NAME`",
            directory.display()
        )));
    }
    Ok(Some(tls))
}

/// Listens on an address that was given with `flag`. Not a listener of tokio, because that would belong to one runtime.
pub(crate) fn listen(
    address: &str,
    flag: &str,
) -> Result<(std::net::TcpListener, SocketAddr), Failure> {
    let listen = || {
        let listener = std::net::TcpListener::bind(address)?;
        listener.set_nonblocking(true)?;
        // The standard library's queue is too short for many clients that reconnect at once.
        socket2::SockRef::from(&listener).listen(BACKLOG)?;
        let bound = listener.local_addr()?;
        Ok((listener, bound))
    };
    listen().map_err(|error: std::io::Error| {
        Failure::usage(format!(
            "cannot listen at {address}: {error}; give another address with {flag} HOST:PORT"
        ))
    })
}

/// The address for others to connect to.
fn advertised(process: &ProcessArgs, bound: SocketAddr) -> Result<String, Failure> {
    match &process.advertise {
        Some(typed) => parse_address(&with_port(typed, bound.port())).map_err(Failure::usage),
        None if bound.ip().is_unspecified() => Err(Failure::usage(format!(
            "others cannot connect to {bound}; give their address for it with --advertise HOST:PORT"
        ))),
        None => Ok(bound.to_string()),
    }
}

/// The address of the node for clients outside the network of the machines.
pub(crate) fn public_address(typed: &NodeOptions, port: u16) -> Result<Option<String>, Failure> {
    let typed = typed.advertise_clients.as_deref();
    let address = typed.map(|typed| parse_address(&with_port(typed, port))).transpose();
    address.map_err(Failure::usage)
}

/// Adds a port to an address that has none.
pub(crate) fn with_port(typed: &str, port: u16) -> String {
    if let Ok(ip) = typed.trim_matches(['[', ']']).parse::<std::net::Ipv6Addr>() {
        return format!("[{ip}]:{port}");
    }
    if typed.contains(':') { typed.to_owned() } else { format!("{typed}:{port}") }
}

/// Prints the listening address, for people and for a parent process that waits for it.
pub(crate) fn announce(role: &str, bound: SocketAddr, child: Child) -> Result<(), Failure> {
    print_message(&format!("quorate {role} listens at {bound}"));
    if child.announce {
        print_data(format!("{bound}\n"))?;
    }
    Ok(())
}

/// Raises the soft limit of open files to the hard limit, because each connection needs one.
pub(crate) fn raise_open_files() {
    use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
    let Rlimit { maximum, .. } = getrlimit(Resource::Nofile);
    // If this fails, the connections above the limit fail with an error.
    let _ = setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum });
}

pub(crate) fn prepare_child(child: Child) -> Result<(), Failure> {
    raise_open_files();
    if child.own_session {
        rustix::process::setsid().map_err(Failure::cannot("start a session"))?;
    }
    Ok(())
}

/// A future that completes when the process should stop.
pub(crate) fn stop(child: Child) -> Result<impl Future<Output = ()> + Send + 'static, Failure> {
    let mut signals = Signals::listen(&[Signal::TERM, Signal::INT])?;
    // `parent_gone` completes when `alive` is dropped: when the parent's pipe closes, or never without one.
    let (alive, parent_gone) = oneshot::channel::<()>();
    let alive = match child.parent_pipe {
        true => {
            std::thread::spawn(move || {
                // The parent never writes: the pipe only closes when the parent ends.
                let _ = std::io::copy(&mut std::io::stdin(), &mut std::io::sink());
                drop(alive);
            });
            None
        }
        false => Some(alive),
    };
    Ok(async move {
        let _alive = alive;
        let why = tokio::select! {
            signal = signals.next() => signals::name(signal),
            _ = parent_gone => "the parent is gone",
        };
        print_message(&format!("stopping: {why}"));
        tokio::spawn(async move {
            let why = tokio::select! {
                signal = signals.next() => format!("{} again", signals::name(signal)),
                () = tokio::time::sleep(STOP_TIMEOUT) => {
                    format!("the stop took over {} s", STOP_TIMEOUT.as_secs())
                }
            };
            print_message(&format!("ending at once: {why}"));
            std::process::exit(i32::from(Code::Unavailable as u8));
        });
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_missing_port_is_added() {
        let table = [
            ("127.0.0.1", "127.0.0.1:9"),
            ("127.0.0.1:5", "127.0.0.1:5"),
            ("host", "host:9"),
            ("::1", "[::1]:9"),
            ("[::1]", "[::1]:9"),
            ("[::1]:5", "[::1]:5"),
        ];
        for (typed, meant) in table {
            assert_eq!(with_port(typed, 9), meant);
        }
    }
}
