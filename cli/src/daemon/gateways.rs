//! Opens the ports for the protocols of others: HTTP, the API of etcd, and MQTT.

use std::net::ToSocketAddrs as _;

use quorate_client::Client;
use quorate_machine::Supervisor;
use rustix::process::{Resource, getrlimit};
use tokio::net::TcpListener;

use crate::args::NodeOptions;
use quorate_cli_common::args::{ProcessArgs, TlsArgs};
use quorate_cli_common::exit::Failure;
use quorate_cli_common::lifecycle::listen;
use quorate_cli_common::output::print_message;

use super::listen::check_protected;
use quorate_cli_common::address::{ETCD_PORT, with_port};

/// Opens the endpoints given on the command line: HTTP, the API of etcd, and MQTT. Each has its own thread, so that it never
/// delays the node. Returns the MQTT gateway, for [`stop_gateway`].
pub(crate) fn open_endpoints(
    args: &NodeOptions,
    secure: &TlsArgs,
    process: &ProcessArgs,
    node: &quorate_node::Config,
    supervisor: &Supervisor,
) -> Result<Option<quorate_mqtt::Monitor>, Failure> {
    let mqtt = open_mqtt(args, secure, process, node, supervisor)?;
    if let Some(listen) = &args.http {
        let listen = with_port(listen, quorate_http::PORT);
        check_protected(secure, process, &listen)?;
        match self::listen(&listen, "--http") {
            Ok((listener, _)) => {
                print_message(&format!("the dashboard is at {listen}"));
                let config = quorate_http::Config {
                    servers: node.servers.clone(),
                    node: node.own.address().to_owned(),
                    cluster: node.cluster.clone(),
                    mqtt: mqtt.clone(),
                };
                let started = supervisor.spawn("http", move || async move {
                    Ok(quorate_http::serve(TcpListener::from_std(listener)?, config).await?)
                });
                started.map_err(Failure::cannot("start a thread"))?;
            }
            // `quorate up` offers it only if the port is free.
            Err(failure) if process.child.announce => print_message(&failure.to_string()),
            Err(failure) => return Err(failure),
        }
    }
    if let Some(listen) = &args.etcd {
        let listen = with_port(listen, ETCD_PORT);
        check_protected(secure, process, &listen)?;
        let (listener, bound) = match self::listen(&listen, "--etcd") {
            Ok(opened) => opened,
            // `quorate up` offers it only if the port is free.
            Err(failure) if process.child.announce => {
                print_message(&failure.to_string());
                return Ok(mqtt);
            }
            Err(failure) => return Err(failure),
        };
        print_message(&format!("etcd's clients reach it at {listen}"));
        node.own.add_status_hook(move |status| status.etcd_port = Some(bound.port()));
        let (servers, own, cluster) =
            (node.servers.clone(), node.own.clone(), node.cluster.clone());
        let mqtt = mqtt.clone();
        let started = supervisor.spawn("etcd", move || async move {
            let listener = TcpListener::from_std(listener)?;
            let client = Client::for_gateway(&servers, cluster.credentials().clone(), &own)?;
            let measured = (client.clone(), own.address().to_owned(), mqtt);
            let metrics: quorate_etcd::Metrics = Box::new(move || {
                let (client, node, mqtt) = measured.clone();
                let version = Some(quorate_etcd::VERSION);
                Box::pin(async move {
                    quorate_http::metrics(&client, &node, mqtt.as_ref(), version).await
                })
            });
            quorate_etcd::serve(listener, cluster, client, own, metrics).await
        });
        started.map_err(Failure::cannot("start a thread"))?;
    }
    Ok(mqtt)
}

/// Completes after `stop`, once the MQTT gateway has sent its devices away. It needs the node for that.
pub(crate) async fn stop_gateway(
    mqtt: Option<quorate_mqtt::Monitor>,
    stop: impl Future<Output = ()>,
) {
    stop.await;
    if let Some(gateway) = mqtt {
        gateway.leave().await;
    }
}

/// The most MQTT connections of one port.
const MQTT_CONNECTIONS_MAX: usize = 32_768;

/// Opens the MQTT ports. Returns what shows the gateway's measurements, if there is one.
fn open_mqtt(
    args: &NodeOptions,
    secure: &TlsArgs,
    process: &ProcessArgs,
    node: &quorate_node::Config,
    supervisor: &Supervisor,
) -> Result<Option<quorate_mqtt::Monitor>, Failure> {
    let Some(address) = &args.mqtt else { return Ok(None) };
    let tls = node.cluster.credentials().tls.clone();
    // Local clients need no certificate.
    let is_local = |address: &str| {
        address.to_socket_addrs().into_iter().flatten().all(|at| at.ip().is_loopback())
    };
    let first_tls = tls.clone().filter(|_| !is_local(&with_port(address, quorate_mqtt::PORT)));
    let address = with_port(
        address,
        if first_tls.is_some() { quorate_mqtt::TLS_PORT } else { quorate_mqtt::PORT },
    );
    check_protected(secure, process, &address)?;
    let (first, bound) = match listen(&address, "--mqtt") {
        Ok(opened) => opened,
        // `quorate up` offers it only if the port is free.
        Err(failure) if process.child.announce => {
            print_message(&failure.to_string());
            return Ok(None);
        }
        Err(failure) => return Err(failure),
    };
    print_message(&format!(
        "MQTT clients reach it at {address}{}",
        if first_tls.is_some() { ", with TLS" } else { "" }
    ));
    node.own.add_status_hook(move |status| status.mqtt_port = Some(bound.port()));
    let mut ports = vec![(first, first_tls, false)];
    if let Some(address) = &args.mqtt_plain {
        if tls.is_none() {
            return Err(Failure::usage(
                "--mqtt-plain is for a machine with --tls; without that, --mqtt is plain",
            ));
        }
        let address = with_port(address, quorate_mqtt::PORT);
        ports.push((listen(&address, "--mqtt-plain")?.0, None, true));
        print_message(&format!(
            "MQTT clients with a password also reach it at {address}, without TLS"
        ));
    }
    // The node and the other ports need their files, too.
    let files = getrlimit(Resource::Nofile).current.map_or(usize::MAX, |files| files as usize);
    let spare = files.saturating_sub(4_096).max(files / 4);
    let connections_max = (spare / ports.len()).min(MQTT_CONNECTIONS_MAX);
    let (servers, own, cluster) = (node.servers.clone(), node.own.clone(), node.cluster.clone());
    let monitor = quorate_mqtt::Monitor::default();
    let shown = monitor.clone();
    let started = supervisor.spawn("mqtt", move || async move {
        let mut listeners = Vec::new();
        for (socket, tls, needs_login) in ports {
            let socket = TcpListener::from_std(socket)?;
            listeners.push(quorate_mqtt::Listener { socket, tls, needs_login, connections_max });
        }
        let client = Client::for_gateway(&servers, cluster.credentials().clone(), &own)?;
        match quorate_mqtt::serve(listeners, client, own, monitor).await? {}
    });
    started.map_err(Failure::cannot("start a thread"))?;
    Ok(Some(shown))
}
