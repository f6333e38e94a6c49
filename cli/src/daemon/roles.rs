//! Runs a server or a node that is configured already.

use std::net::SocketAddr;
use std::path::Path;

use quorate_client::shards::run_steward;
use quorate_machine::{Fault, Supervisor};
use quorate_node::OpenFailed;
use quorate_protocol::settings::Settings;
use quorate_transport::trace_context;
use tokio::net::TcpListener;

use quorate_cli_common::args::Child;
use quorate_cli_common::exit::{Code, Failure};
use quorate_cli_common::output::print_message;
use quorate_cli_common::process::block_on;

use quorate_cli_common::lifecycle::{announce, stop};

/// Runs a server as the only role of this process.
pub(crate) fn server_alone(
    config: &quorate_server::Config,
    listener: std::net::TcpListener,
    bound: SocketAddr,
    child: Child,
) -> Result<Code, Failure> {
    block_on(async {
        let server = quorate_server::Server::open(config).map_err(server_failure)?;
        if let Some(recorder) = trace_context::recorder() {
            let cluster = server.cluster().map(|cluster| cluster.to_string());
            recorder.record_identity(None, &cluster.unwrap_or_default());
        }
        let stop = stop(child)?;
        announce("server", bound, child)?;
        let ended = Supervisor::default().supervise(run_server(server, listener, stop)).await;
        ended.map_err(|it| fault_failure(&it))?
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

/// Runs a node until `stop` completes.
pub(crate) async fn run_node(
    config: quorate_node::Config,
    listener: std::net::TcpListener,
    supervisor: Supervisor,
    stop: impl Future<Output = ()> + Send + 'static,
) -> Result<Code, Failure> {
    let listener = TcpListener::from_std(listener).map_err(Failure::unavailable)?;
    let (servers, credentials, own) =
        (config.servers.clone(), config.cluster.credentials().clone(), config.own.clone());
    let started = supervisor.spawn("shard-recovery", move || async move {
        match run_steward(servers, credentials, own).await? {}
    });
    started.map_err(Failure::cannot("start a thread"))?;
    run_spawned(supervisor, quorate_node::run(config, listener, stop)).await
}

/// Runs an observer until `stop` completes.
pub(crate) async fn run_observer(
    config: quorate_node::Config,
    listener: std::net::TcpListener,
    supervisor: Supervisor,
    stop: impl Future<Output = ()> + Send + 'static,
) -> Result<Code, Failure> {
    let listener = TcpListener::from_std(listener).map_err(Failure::unavailable)?;
    run_spawned(supervisor, quorate_node::shell::observer::run(config, listener, stop)).await
}

/// Whenever the future of `block_on` itself wakes up, tokio first polls the sockets. That costs a system call each time.
async fn run_spawned(
    supervisor: Supervisor,
    role: impl Future<Output = Result<(), quorate_node::Error>> + Send + 'static,
) -> Result<Code, Failure> {
    match supervisor.supervise(tokio::spawn(role)).await.map_err(|it| fault_failure(&it))? {
        Ok(ended) => ended.map_err(node_failure)?,
        Err(panicked) => std::panic::resume_unwind(panicked.into_panic()),
    }
    Ok(Code::Done)
}

/// Warns if `--alphanumeric` has no effect, because the cluster in `data` exists already with other patterns.
pub(crate) fn warn_existing_cluster(data: &Path) {
    // If it cannot be read, the start of the server reports the error.
    let Ok(Some(record)) = quorate_server::shell::state_file::read(data) else { return };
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
        quorate_server::Error::StateFile(error) => Failure::usage(error),
        error => Failure::unavailable(error),
    }
}

fn fault_failure(fault: &Fault) -> Failure {
    Failure::unavailable(format!("{fault}; restart this process, and report the bug with its log"))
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
