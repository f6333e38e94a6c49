//! `quorate observe`: a copy of the data that has no vote.

use quorate_client::parse_address;
use quorate_machine::Supervisor;
use quorate_protocol::access::Principal;
use quorate_protocol::command::RULES;
use quorate_transport::{Credentials, KnownCluster, OwnNode};

use super::gateways::{open_endpoints, stop_gateway};
use super::listen::{open_tls_of, public_address};
use super::roles::run_observer;
use crate::args::Observe;
use quorate_cli_common::address::{OBSERVER_PORT, server_address, with_port};
use quorate_cli_common::exit::{Code, Failure};
use quorate_cli_common::lifecycle::{announce, listen, prepare_child, stop};
use quorate_cli_common::logging;
use quorate_cli_common::process::block_on;

pub(crate) fn observe(args: Observe) -> Result<Code, Failure> {
    prepare_child(args.process.child)?;
    let machines = args.machines.iter().map(|address| server_address(address));
    let machines = machines.collect::<Result<Vec<_>, _>>()?;
    let at = with_port(&args.listen, OBSERVER_PORT);
    let tls = open_tls_of(&Principal::Observer, &args.secure, &args.process, &at)?;
    block_on(async {
        let (listener, bound) = listen(&at, "--listen")?;
        let advertised =
            args.process.advertise.as_deref().map(|at| parse_address(&with_port(at, bound.port())));
        let advertised = advertised.transpose().map_err(Failure::usage)?;
        let shown = public_address(&args.options, bound.port())?.or(advertised);
        let own = bound.to_string();
        let _trace = logging::start("observer", shown.as_ref().unwrap_or(&own), &args.process)?;
        let mut config = quorate_node::Config {
            // Its gateways know only the observer itself.
            servers: vec![own.clone()],
            own: OwnNode::new(own),
            public_address: shown,
            data: args.data,
            cluster: KnownCluster::with_credentials(Credentials::machine(tls)),
            log_segment_bytes: args.options.log_segment_bytes,
            rules_known: RULES,
        };
        let supervisor = Supervisor::default();
        let mqtt =
            open_endpoints(&args.options, &args.secure, &args.process, &config, &supervisor)?;
        config.servers = machines;
        let stop = stop(args.process.child)?;
        announce("observer", bound, args.process.child)?;
        run_observer(config, listener, supervisor, stop_gateway(mqtt, stop)).await
    })
}
