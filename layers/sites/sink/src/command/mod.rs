//! `quorate sink postgres`.

use quorate_http::{Gauges, serve_gauges};
use quorate_sink::{Config, Error, METRICS_PORT, Sink};
use rustix::process::Signal;
use tokio::net::TcpListener;

use crate::args::PostgresSink;
use quorate_cli_common::address::with_port;
use quorate_cli_common::connect::Target;
use quorate_cli_common::exit::{Code, Failure};
use quorate_cli_common::lifecycle::listen;
use quorate_cli_common::logging;
use quorate_cli_common::process::block_on;
use quorate_cli_common::signals::Signals;

pub(crate) fn sink(args: &PostgresSink) -> Result<Code, Failure> {
    let config = config(args)?;
    let _trace = logging::start_client("sink", &args.log, args.log_format, &args.connect.tracing)?;
    let cluster = Target::with_login(&args.connect)?;
    block_on(async {
        let mut signals = Signals::listen(&[Signal::TERM, Signal::INT])?;
        let mut sink = Sink::new(cluster.client_of(&cluster.addresses)?, config);
        if let Some(address) = &args.http {
            let (listener, _) = listen(&with_port(address, METRICS_PORT), "--http")?;
            let listener = TcpListener::from_std(listener).map_err(Failure::cannot("listen"))?;
            let metrics = sink.metrics();
            tokio::spawn(serve_gauges(listener, move || Gauges {
                prefix: "quorate_sink",
                values: metrics.values(),
                waits: (!metrics.is_up()).then_some("the sink waits; see its log"),
            }));
        }
        let ended = tokio::select! {
            ended = sink.run() => ended,
            _ = signals.next() => Ok(()),
        };
        tokio::select! {
            () = sink.close() => {}
            _ = signals.next() => {}
        }
        match ended {
            Ok(()) => Ok(Code::Done),
            Err(Error::Config(why)) => Err(Failure::usage(why)),
            Err(Error::Refused(why)) => Err(Failure::refused(why)),
        }
    })
}

fn config(args: &PostgresSink) -> Result<Config, Failure> {
    let siblings = args.fill_from.iter().filter(|url| !url.is_empty()).map(|url| url.parse());
    let siblings: Result<_, Error> = siblings.collect();
    Ok(Config {
        database: args.url.parse().map_err(Failure::usage)?,
        prefix: args.prefix.as_str().into(),
        siblings: siblings.map_err(|why| Failure::usage(format!("--fill-from: {why}")))?,
        time_field: args.time_field.clone(),
        keep: args.keep,
        once: args.once,
        adopt: args.adopt_cluster,
        database_timeout: args.database_timeout,
    })
}
