//! Opens the ports for the protocols of others: HTTP, and the API of etcd.

use quorate_client::Client;
use tokio::net::TcpListener;

use crate::args::{NodeOptions, ProcessArgs, TlsArgs};
use crate::common::exit::Failure;
use crate::common::output::print_message;

use super::listen::{listen, open_tls};
use crate::common::address::{ETCD_PORT, with_port};

/// Opens the endpoints given on the command line: HTTP, and the API of etcd. Each has its own thread, so that it never
/// delays the node.
pub(crate) fn open_endpoints(
    args: &NodeOptions,
    secure: &TlsArgs,
    process: &ProcessArgs,
    node: &mut quorate_node::Config,
) -> Result<(), Failure> {
    if let Some(listen) = &args.http {
        let listen = with_port(listen, quorate_web::PORT);
        // Only to refuse an unprotected address: the endpoint uses the certificates of the node.
        open_tls(secure, process, &listen)?;
        match self::listen(&listen, "--http") {
            Ok((listener, _)) => {
                print_message(&format!("the dashboard is at {listen}"));
                let config = quorate_web::Config {
                    servers: node.servers.clone(),
                    node: node.own.address().to_owned(),
                    cluster: node.cluster.clone(),
                };
                spawn_thread("http", async move {
                    Ok(quorate_web::serve(TcpListener::from_std(listener)?, config).await?)
                })?;
            }
            // `quorate up` offers it only if the port is free.
            Err(failure) if process.child.announce => print_message(&failure.to_string()),
            Err(failure) => return Err(failure),
        }
    }
    if let Some(listen) = &args.etcd {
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
        let (servers, own, cluster) =
            (node.servers.clone(), node.own.clone(), node.cluster.clone());
        spawn_thread("etcd", async move {
            let listener = TcpListener::from_std(listener)?;
            let client = Client::for_gateway(&servers, cluster.credentials().clone(), &own)?;
            let measured = (client.clone(), own.address().to_owned());
            let metrics: quorate_etcd::Metrics = Box::new(move || {
                let (client, node) = measured.clone();
                let version = Some(quorate_etcd::VERSION);
                Box::pin(async move { quorate_web::metrics(&client, &node, version).await })
            });
            quorate_etcd::serve(listener, cluster, client, own, metrics).await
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
