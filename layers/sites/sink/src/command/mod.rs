//! `quorate sink postgres`.

mod args;

use quorate_cli_io::args::Child;
use quorate_cli_io::connect::ClusterTarget;
use quorate_cli_io::exit::{Code, Failure};
use quorate_cli_io::logging;
use quorate_http::{Gauges, serve_gauges};
use quorate_process::Process;
use quorate_process::port::{Port, with_port};
use quorate_process::signals::Signals;
use rustix::process::Signal;

pub use self::args::{PostgresSink, SinkCommand};
use crate::error::Error;
use crate::metrics::METRICS_PORT;
use crate::sink::{Config, Sink};

/// Runs a sink until it is stopped.
pub fn run(SinkCommand::Postgres(args): &SinkCommand) -> Result<Code, Failure> {
    let config = config(args)?;
    let mode =
        logging::service(&args.log, args.log_format, &args.connect.tracing, Child::default());
    let mut process = Process::start_client("sink", mode)?;
    let cluster = ClusterTarget::with_login(&args.connect)?;
    let (sink, signals) = process.enter(|| {
        let signals = Signals::listen(&[Signal::TERM, Signal::INT])?;
        let client = cluster.client_of(&cluster.addresses)?;
        client.connection().links().wait_for_transfers();
        Ok::<_, Failure>((Sink::new(client, config), signals))
    })?;
    if let Some(address) = &args.http {
        serve_metrics(&process, address, &sink)?;
    }
    match process.run(run_until_signal(sink, signals))? {
        Ok(()) => Ok(Code::Done),
        Err(Error::Config(why)) => Err(Failure::usage(why)),
        Err(Error::Refused(why)) => Err(Failure::refused(why)),
    }
}

/// Runs the sink until a signal arrives. The first signal shuts the sink down gracefully, and a second signal stops it
/// immediately.
async fn run_until_signal(mut sink: Sink, mut signals: Signals) -> Result<(), Error> {
    let ended = tokio::select! {
        ended = sink.run() => ended,
        _ = signals.next() => Ok(()),
    };
    tokio::select! {
        () = sink.close() => {}
        _ = signals.next() => {}
    }
    ended
}

/// Serves the metrics. The port exposes no keys or values, so it needs no authentication.
fn serve_metrics(process: &Process, address: &str, sink: &Sink) -> Result<(), Failure> {
    let port = Port::open(&with_port(address, METRICS_PORT), "--http")?;
    let metrics = sink.metrics();
    let progress = process.progress();
    let gauges = move || Gauges {
        prefix: "quorate_sink",
        values: metrics.values(),
        waits: match progress.check() {
            Err(_) => Some("the sink is not making progress"),
            Ok(()) => (!metrics.is_up()).then_some("the sink is waiting; its log gives the reason"),
        },
    };
    Ok(process.spawn("http", move || async move {
        match serve_gauges(port.into_listener()?, gauges).await {}
    })?)
}

fn config(args: &PostgresSink) -> Result<Config, Failure> {
    let siblings = args.fill_from.iter().filter(|url| !url.is_empty()).map(|url| url.parse());
    let siblings: Result<_, Error> = siblings.collect();
    Ok(Config {
        database: args.url.parse().map_err(Failure::usage)?,
        prefix: args.prefix.as_str().into(),
        siblings: siblings.map_err(|why| Failure::usage(format!("--fill-from: {why}")))?,
        time_field: args.time_field.clone(),
        writes_receipts: !args.no_receipts,
        keep: args.keep,
        once: args.once,
        adopt: args.adopt_cluster,
        database_timeout: args.database_timeout,
    })
}
