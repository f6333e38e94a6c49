//! Starts the gateways for HTTP and etcd's API. Each has its own thread, so that it never delays the node.

use std::sync::Arc;

use quorate_gateway::user_name::derived;
use quorate_process::Error;
use quorate_process::port::Port;
use quorate_protocol::access::Name;
use quorate_transport::KnownCluster;
use quorate_transport::listen::certificate::{CertificateFiles, PortTls};

use crate::certificate::open_certificate;
use crate::layer::Assembly;

/// The port for etcd's API.
#[derive(Clone, Debug, Default)]
pub struct EtcdOptions {
    /// The address, as `HOST:PORT`.
    pub address: String,
    /// A certificate to use instead of the machine's.
    pub certificate: Option<CertificateFiles>,
    /// A version of etcd to report instead of the default.
    pub version: Option<String>,
}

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
    EtcdOptions { address, certificate, version }: EtcdOptions,
    assembly: &Assembly<'_>,
    cluster: KnownCluster,
) -> Result<(), Error> {
    let process = assembly.process;
    let (port, tls) = if let Some(files) = certificate {
        let own = open_certificate(assembly, "--etcd", files, user_of_common_name)?;
        // This port is encrypted and requires a login even without --tls, so it needs no --insecure.
        (Port::open(&address, "--etcd")?, Some(PortTls::Own(own)))
    } else {
        let Some(port) = process.open_gateway_port(&address, "--etcd")? else { return Ok(()) };
        // Local clients need no certificate.
        let tls = process.tls().filter(|_| !port.bound.ip().is_loopback());
        (port, tls.map(PortTls::Cluster))
    };
    let with_tls = if tls.is_some() { ", with TLS" } else { "" };
    process.say(&format!("etcd clients can connect to {address}{with_tls}"));
    let version = version.unwrap_or_else(|| quorate_etcd::VERSION.to_owned());
    let node = assembly.node.clone();
    let number = port.bound.port();
    node.add_status_hook(move |status| status.etcd_port = Some(number));
    let connect = assembly.connector();
    let extensions = assembly.added.extensions.clone();
    let relay = assembly.relay.clone();
    let hosts = assembly.hosts.clone();
    process.spawn("etcd", move || async move {
        let client = connect()?;
        let measured = Arc::new((client.clone(), node.clone(), relay, extensions, version.clone()));
        let metrics: quorate_etcd::Metrics = Box::new(move || {
            let measured = measured.clone();
            Box::pin(async move {
                let (client, node, relay, extensions, version) = &*measured;
                let sources =
                    quorate_http::Sources { client, node, relay: relay.as_ref(), extensions };
                quorate_http::scrape(sources, Some(version), false).await
            })
        });
        let config = quorate_etcd::Config { cluster, node, tls, hosts, version, metrics };
        quorate_etcd::serve(port.into_listener()?, config, client).await
    })
}

/// Root is mapped too, because its certificates cannot be revoked like those of other users.
fn user_of_common_name(name: &str) -> Name {
    name.parse().ok().filter(|it: &Name| !it.is_root()).unwrap_or_else(|| derived(name))
}
