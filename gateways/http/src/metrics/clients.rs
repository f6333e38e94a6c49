//! The metrics of the admission control and of the relay.

use quorate_metrics::Scrape;
use quorate_transport::admission::account::accounts;
use quorate_transport::admission::limits::limits;
use quorate_transport::admission::table::pool;
use quorate_transport::relay::forward::Relay;

pub(super) fn render(scrape: &mut Scrape, relay: Option<&Relay>) {
    let help = "Memory that the requests and responses of all clients hold.";
    scrape.gauge("quorate_client_bytes", help, accounts().held_bytes() as u64);
    let help = "Limit on the memory for the requests and responses of all clients.";
    scrape.gauge("quorate_client_bytes_max", help, limits().client_bytes as u64);
    let usage = pool().usage();
    let help = "Number of clients that have logged in, on all ports.";
    scrape.gauge("quorate_connections", help, usage.connections as u64);
    let help = "Memory that is set aside for those connections.";
    scrape.gauge("quorate_connection_bytes", help, usage.connection_bytes as u64);
    let help = "Limit on the memory for connections.";
    scrape.gauge("quorate_connection_bytes_max", help, usage.limits.connection_bytes as u64);
    let help = "Number of times that a client has found no room for its connection.";
    scrape.counter("quorate_connections_refused_total", help, usage.refusals);
    let Some(counts) = relay.map(Relay::counts) else { return };
    let help = "Number of connections that this machine is relaying.";
    scrape.gauge("quorate_relay_connections", help, counts.connections);
    let help = "Limit on the relayed connections, which depends on the open file limit.";
    scrape.gauge("quorate_relay_connections_max", help, counts.connections_max);
    let outcomes =
        [("relayed", counts.relayed), ("refused", counts.refused), ("failed", counts.failed)];
    scrape.counters(
        "quorate_relay_clients_total",
        "Number of clients that asked for the relay. It refuses a client when it has no room, and \
         fails if the target is unknown or unreachable.",
        outcomes.map(|(outcome, count)| (vec![("outcome", outcome.to_owned())], count)),
    );
    let help = "Bytes that the relay has copied, in both directions.";
    scrape.counter("quorate_relay_bytes_total", help, counts.bytes);
}
