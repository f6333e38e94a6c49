//! `quorate ledger serve`: one machine of a ledger.

use std::net::ToSocketAddrs;

use quorate_cli_io::address::with_port;
use quorate_cli_io::exit::{Code, Failure};
use quorate_cli_io::logging;
use quorate_cli_io::output::print_message;
use quorate_http::{Gauges, serve_gauges};
use quorate_ledger::format::Member;
use quorate_ledger::shell::{Report, Server};
use quorate_process::port::Port;
use quorate_process::{Error, Options, Process, Role};
use quorate_protocol::time::Millis;

use crate::args::{LEDGER_PORT, LedgerServe};
use crate::files::read_file;

pub(crate) fn serve(args: LedgerServe) -> Result<Code, Failure> {
    let LedgerServe { log, log_format, tracing, child, .. } = args;
    let file = read_file(&args.ledger)?;
    let round_timeout = Millis(args.round_timeout.as_millis() as u64);
    let server = Server::open(&args.data, file, round_timeout).map_err(Failure::usage)?;
    let file = server.file().clone();
    let member = file.seat_of(&server.key()).and_then(|seat| file.member(seat));
    if file.seat_ever_of(&server.key()).is_none() {
        print_message(
            "this machine's key is not in the ledger file; the machine follows the ledger, and \
             starts voting once `quorate ledger replace` adds it",
        );
    }
    let address = address(args.listen.as_deref(), member)?;
    let role = Role { name: "ledger", listen: &address, certificate: None };
    let mode = logging::service(&log, log_format, &tracing, child);
    let (mut process, port) = Process::start(&role, mode, Options::default(), |bound| {
        Ok(member.map_or_else(|| bound.to_string(), |member| member.address.clone()))
    })?;
    if let Some(address) = &args.http {
        let port = Port::open(&with_port(address, quorate_http::PORT), "--http")?;
        let report = server.reporter();
        let quorum = file.strong_quorum();
        process.spawn("http", move || async move {
            match serve_gauges(port.into_listener()?, move || gauges(&report(), quorum)).await {}
        })?;
    }
    if let Some(lie) = args.lie {
        tracing::warn!(%lie, "this machine simulates a Byzantine fault, because of --lie");
    }
    process.serve("ledger machine", port.bound, |stop| async move {
        server.run(port.into_listener()?, args.lie, stop).await.map_err(|why| {
            Error::Unavailable(format!("cannot continue with {}: {why}", args.data.display()))
        })
    })?;
    Ok(Code::Done)
}

fn address(given: Option<&str>, member: Option<&Member>) -> Result<String, Failure> {
    let port =
        member.and_then(|it| it.address.rsplit_once(':')?.1.parse().ok()).unwrap_or(LEDGER_PORT);
    let is_loopback = |address: &str| {
        address.to_socket_addrs().is_ok_and(|mut found| found.all(|at| at.ip().is_loopback()))
    };
    match (given, member) {
        (Some(given), _) => Ok(with_port(given, port)),
        (None, Some(Member { address, .. })) if is_loopback(address) => Ok(address.clone()),
        _ => Err(Failure::usage(
            "specify where to listen, such as --listen 0.0.0.0; anybody who can reach the port can read all keys",
        )),
    }
}

fn gauges(Report { status, failed_rounds, replays }: &Report, quorum: usize) -> Gauges {
    let waits = match status {
        None => Some("the machine is replaying its blocks"),
        Some(status) if status.has_seen_fork => Some("the ledger has forked"),
        Some(status) if status.incoming.is_some() => {
            Some("the ledger waits for a replacement to be confirmed; see `quorate ledger status`")
        }
        Some(status) if status.round.is_none() => {
            Some("the machine is not a voting member, or has lost blocks and is fetching them")
        }
        Some(status) if status.is_behind => Some("the machine is catching up"),
        Some(status) if status.hears.len() + 1 < quorum => {
            Some("the machine is connected to too few others to decide a block")
        }
        Some(status) if status.is_stalled => {
            Some("requests are waiting, but no block is being decided")
        }
        Some(_) => None,
    };
    let mut values = vec![
        (
            "ready",
            "Whether this machine takes part in deciding blocks. If not, /readyz gives the reason.",
            u64::from(waits.is_none()),
        ),
        ("failed_rounds_total", "Number of rounds that ended without a block.", *failed_rounds),
        (
            "replays_total",
            "Number of times that this machine found that its own files were incorrect.",
            *replays,
        ),
    ];
    if let Some(status) = status {
        values.extend([
            ("height", "Height of this machine's last block.", status.height.0),
            ("requests_total", "Number of requests in all blocks.", status.head.size),
            (
                "chain_bytes",
                "Total size of the requests in all blocks. It never shrinks.",
                status.chain_bytes,
            ),
            ("revision", "Current revision of the keys.", status.revision.0),
            ("keys", "Number of keys.", status.keys),
            ("state_bytes", "Memory used by the keys. The limit is 1 GiB.", status.state_bytes),
            (
                "round",
                "Current consensus round for the next block. It increases while no block is \
                 decided.",
                status.round.unwrap_or(0).into(),
            ),
            ("waiting_requests", "Number of requests waiting for a block.", status.waiting),
            (
                "machines_heard",
                "Number of other machines that this machine is connected to.",
                status.hears.len() as u64,
            ),
            (
                "file_number",
                "Version of the ledger file: the number of amendments plus one.",
                status.amendments.file_number().into(),
            ),
            (
                "proven_liars",
                "Number of current machines with proof of misbehavior.",
                status.evidence.len() as u64,
            ),
        ]);
    }
    Gauges { prefix: "quorate_ledger", values, waits }
}
