//! Starts the gateways for HTTP and etcd's API. Each has its own thread, so that it never delays the node.

use std::sync::Arc;

use quorate_process::Error;
use quorate_transport::KnownCluster;

use crate::layer::Assembly;

pub(crate) fn start_http(
    address: &str,
    origins: Vec<String>,
    cluster_name: Option<String>,
    assembly: &Assembly<'_>,
    cluster: KnownCluster,
) -> Result<(), Error> {
    let process = assembly.process;
    let Some(port) = process.open_gateway_port(address, "--http")? else { return Ok(()) };
    process.say(&format!("the dashboard is at {address}, and the HTTP API is under /v1"));
    let config = quorate_http::Config {
        servers: assembly.servers.clone(),
        node: assembly.node.clone(),
        relay: assembly.relay.clone(),
        cluster,
        extensions: assembly.added.extensions.clone(),
        origins,
        hosts: assembly.hosts.clone(),
        cluster_name,
    };
    let connect = assembly.connector();
    process.spawn("http", move || async move {
        Ok(quorate_http::serve(port.into_listener()?, config, &connect()?).await?)
    })
}

pub(crate) fn start_etcd(
    address: &str,
    assembly: &Assembly<'_>,
    cluster: KnownCluster,
) -> Result<(), Error> {
    let process = assembly.process;
    let Some(port) = process.open_gateway_port(address, "--etcd")? else { return Ok(()) };
    process.say(&format!("etcd clients can connect to {address}"));
    let node = assembly.node.clone();
    let number = port.bound.port();
    node.add_status_hook(move |status| status.etcd_port = Some(number));
    let connect = assembly.connector();
    let extensions = assembly.added.extensions.clone();
    let relay = assembly.relay.clone();
    let hosts = assembly.hosts.clone();
    process.spawn("etcd", move || async move {
        let client = connect()?;
        let measured = Arc::new((client.clone(), node.clone(), relay, extensions));
        let metrics: quorate_etcd::Metrics = Box::new(move || {
            let measured = measured.clone();
            Box::pin(async move {
                let (client, node, relay, extensions) = &*measured;
                let sources =
                    quorate_http::Sources { client, node, relay: relay.as_ref(), extensions };
                quorate_http::scrape(sources, Some(quorate_etcd::VERSION), false).await
            })
        });
        quorate_etcd::serve(port.into_listener()?, cluster, client, node, hosts, metrics).await
    })
}
