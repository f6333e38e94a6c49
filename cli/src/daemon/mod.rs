//! The commands that a service manager runs: `serve`, `server`, `node`, `observe` and `ready`.
//!
//! They only turn their arguments into a configuration for [`quorate_machine`].

mod addresses;
mod placement;

use std::path::Path;
use std::time::Duration;

use quorate_archive::layer::Archiver;
use quorate_cli_io::address::{ETCD_PORT, OBSERVER_PORT, server_address, with_port};
use quorate_cli_io::args::{ProcessArgs, TlsArgs};
use quorate_cli_io::connect::{ClusterTarget, nearest_dir};
use quorate_cli_io::exit::{Code, Failure};
use quorate_cli_io::logging;
use quorate_cli_io::output::{print_data, print_message};
use quorate_client::DEFAULT_PORT;
use quorate_machine::{
    CertificateFiles, EtcdOptions, Layer, Machine, Node, NodeOptions, Observer, Options,
    ProcessMode, Server,
};
use quorate_process::port::is_loopback;
use quorate_protocol::settings::Settings;
use quorate_transport::Tls;
use tokio::time::timeout;

use self::addresses::{own_address, registry_members};
use self::placement::{Placement, wait_for_placement};
use crate::args;

/// The timeout of `quorate ready`. It exceeds the total time of the `/readyz` checks.
const READY_TIMEOUT: Duration = Duration::from_secs(4);

/// Returns the layers of a machine or an observer. This is the only place where layers are plugged in.
fn layers(args: &args::NodeOptions, archiver: Option<Archiver>) -> Vec<Box<dyn Layer>> {
    let mut all: Vec<Box<dyn Layer>> =
        vec![Box::new(args.mqtt.clone()), Box::new(quorate_shards::Recovery)];
    all.extend(archiver.map(|it| Box::new(it) as _));
    all
}

pub(crate) fn serve(args: &args::Serve) -> Result<Code, Failure> {
    if args.witness && args.options.mqtt.mqtt.is_some() {
        print_message("warning: a witness has no node, so --mqtt has no effect");
    }
    let archiver = Archiver::of(&args.archive).map_err(Failure::usage)?;
    let Some(Placement { cluster, address }) = wait_for_placement(args)? else {
        return Ok(Code::Done);
    };
    let machine = Machine {
        address,
        listen: args.listen.clone(),
        cluster,
        data: args.data.clone(),
        witness: args.witness,
        zone: args.zone.clone(),
        alphanumeric: args.alphanumeric,
        relay: !args.relay.no_relay,
        node: node_options(&args.options, archiver),
        options: options(&args.secure, &args.process),
    };
    finish(machine.run(mode(&args.process)))
}

/// Starts the process again if a recovery has asked for that.
fn finish(ended: Result<(), quorate_machine::Error>) -> Result<Code, Failure> {
    match ended {
        Ok(()) => Ok(Code::Done),
        Err(quorate_machine::Error::Restart(bound)) => {
            Err(quorate_machine::exec_again(bound).into())
        }
        Err(error) => Err(error.into()),
    }
}

pub(crate) fn server(args: args::Server) -> Result<Code, Failure> {
    let listen = with_port(&args.listen, DEFAULT_PORT);
    let cluster = registry_members(&args.cluster)?;
    let address = own_address(&args, &listen, &cluster)?;
    if args.alphanumeric {
        warn_existing_cluster(&args.data);
    }
    let server = Server {
        listen,
        address,
        cluster,
        data: args.data,
        first_nodes: args.nodes.into(),
        alphanumeric: args.alphanumeric,
        relay: !args.relay.no_relay,
        options: options(&args.secure, &args.process),
    };
    finish(server.run(mode(&args.process)))
}

pub(crate) fn node(args: args::Node) -> Result<Code, Failure> {
    let node = Node {
        listen: with_port(&args.listen, 0),
        address: args.process.advertise.clone(),
        // Do not look for a local `quorate up` cluster in `--data`. For this command, `--data` is the node's own
        // directory.
        servers: ClusterTarget::find(&args.cluster, &nearest_dir())?.addresses,
        data: args.data,
        relay: !args.relay.no_relay,
        node: node_options(&args.options, Archiver::of(&args.archive).map_err(Failure::usage)?),
        options: options(&args.cluster.secure, &args.process),
    };
    finish(node.run(mode(&args.process)))
}

pub(crate) fn observe(args: args::Observe) -> Result<Code, Failure> {
    let machines = args.machines.iter().map(|address| server_address(address));
    let observer = Observer {
        listen: with_port(&args.listen, OBSERVER_PORT),
        address: args.process.advertise.clone(),
        machines: machines.collect::<Result<_, _>>()?,
        data: args.data,
        node: node_options(&args.options, None),
        options: options(&args.secure, &args.process),
    };
    finish(observer.run(mode(&args.process)))
}

/// Queries `/readyz`. Intended for containers without `curl`.
pub(crate) async fn ready(args: &args::Ready) -> Result<Code, Failure> {
    let address = with_port(&args.http, quorate_http::PORT);
    let tls = args.secure.tls.as_deref().filter(|_| !is_loopback(&address));
    let tls = tls.map(Tls::open).transpose().map_err(Failure::usage)?;
    // On Linux, connecting to a wildcard address reaches the local machine.
    let asked = timeout(READY_TIMEOUT, quorate_http::ask_ready(&address, tls.as_deref())).await;
    match asked.unwrap_or_else(|late| Err(late.into())) {
        Ok(None) => print_data("ready\n").map(|()| Code::Done),
        Ok(Some(why)) => Err(Failure::unavailable(format!("not ready: {why}"))),
        Err(error) => Err(Failure::unavailable(format!(
            "cannot reach {address}: {error}; use the same --http and --tls options as the machine"
        ))),
    }
}

fn node_options(args: &args::NodeOptions, archiver: Option<Archiver>) -> NodeOptions {
    NodeOptions {
        public_address: args.advertise_clients.clone(),
        http: args.http.as_deref().map(|at| with_port(at, quorate_http::PORT)),
        http_origins: args.http_origin.clone(),
        http_hosts: args.http_host.clone(),
        cluster_name: args.cluster_name.clone(),
        etcd: args.etcd.as_deref().map(|at| EtcdOptions {
            address: with_port(at, ETCD_PORT),
            certificate: args.etcd_cert.clone().zip(args.etcd_key.clone()).map(|(chain, key)| {
                CertificateFiles { chain, key, authority: args.etcd_ca.clone() }
            }),
            version: Some(args.etcd_version.clone()),
        }),
        log_segment_bytes: args.log_segment_bytes,
        layers: layers(args, archiver),
    }
}

fn options(secure: &TlsArgs, process: &ProcessArgs) -> Options {
    Options { tls: secure.tls.clone(), insecure: process.insecure, ..Options::default() }
}

fn mode(args: &ProcessArgs) -> ProcessMode {
    logging::service(&args.log, args.log_format, &args.tracing, args.child)
}

/// Warns if `--alphanumeric` has no effect, because the cluster in `data` exists already with other patterns.
pub(crate) fn warn_existing_cluster(data: &Path) {
    // If the state file is unreadable, the server reports the error when it starts.
    let Ok(Some(record)) = quorate_server::shell::state_file::read(data) else { return };
    let Some(accepted) = record.accepted else { return };
    let wanted = Settings::alphanumeric();
    let has = &accepted.state.settings;
    if (&has.key_pattern, &has.value_pattern) != (&wanted.key_pattern, &wanted.value_pattern) {
        print_message(&format!(
            "warning: --alphanumeric applies only to new clusters, so this cluster keeps its current \
             patterns; change them with `quorate settings set key_pattern '{}'`, and the same for \
             value_pattern",
            wanted.key_pattern
        ));
    }
}
