//! Chooses the ports of the etcd, MQTT and HTTP gateways of a local cluster.
//!
//! A cluster takes the ports of one kind only if they are free for all of its machines. A single free port may belong to a
//! stopped machine of another cluster, whose clients would then read and write here.

use std::collections::BTreeMap;
use std::path::Path;

use quorate_cli_io::address::{ETCD_PORT, MQTT_PORT};
use quorate_cli_io::exit::Failure;
use quorate_cli_io::output::print_message;

use crate::ports::is_port_free;

/// The ports that the last start of the cluster has chosen. Its machines take them again when they restart.
const FILE: &str = "gateways.json";

/// The number of clusters that can have gateways at once.
const CLUSTERS_MAX: u16 = 10;

/// For each option of `quorate serve`, the ports of the machines in the order of their slots.
pub(crate) type GatewayPorts = BTreeMap<String, Vec<u16>>;

/// The ports that one kind of gateway can have.
#[derive(Clone, Copy)]
struct Kind {
    option: &'static str,
    /// The port of the first machine of the first cluster.
    first: u16,
    machine_step: usize,
    cluster_step: u16,
}

const ETCD: Kind =
    Kind { option: "--etcd", first: ETCD_PORT, machine_step: 10_000, cluster_step: 20 };
const MQTT: Kind = Kind { option: "--mqtt", first: MQTT_PORT, ..ETCD };
const HTTP: Kind =
    Kind { option: "--http", first: quorate_http::PORT, machine_step: 1, cluster_step: 100 };

impl Kind {
    /// Returns the etcd ports of an additional shard, which begin at 2381 for the second and at 2383 for the third.
    fn etcd_of(shard: u32) -> Option<Self> {
        let first = u16::try_from(u64::from(ETCD_PORT) + 2 * u64::from(shard) - 2).ok()?;
        Some(Self { first, ..ETCD })
    }

    /// Returns the ports of each possible cluster. A list is shorter than `machines` if the port numbers run out.
    fn candidates(self, machines: u32) -> impl Iterator<Item = Vec<u16>> {
        let firsts =
            (0..CLUSTERS_MAX).filter_map(move |it| self.first.checked_add(it * self.cluster_step));
        firsts.map(move |first| {
            (first..=u16::MAX).step_by(self.machine_step).take(machines as usize).collect()
        })
    }
}

/// Chooses the ports and saves them in `dir`. Prefers the former ports, and leaves out a kind that has no free ones.
///
/// `shard` is the number of an additional shard. Only the first shard runs MQTT.
pub(crate) fn choose(
    dir: &Path,
    machines: u32,
    shard: Option<u32>,
    has_http: bool,
) -> Result<(), Failure> {
    let etcd = shard.map_or(Some(ETCD), Kind::etcd_of);
    let kinds = [etcd, shard.is_none().then_some(MQTT), has_http.then_some(HTTP)];
    let before = load(dir);
    let mut chosen = GatewayPorts::new();
    for kind in kinds.into_iter().flatten() {
        let former = before.get(kind.option).and_then(|ports| ports.first());
        // A smaller cluster must also notice the running machines of one with the default size.
        let mut candidates = Vec::from_iter(kind.candidates(machines.max(3)));
        candidates.sort_by_key(|ports| ports.first() != former);
        let ports = candidates.into_iter().find(|ports| ports.iter().copied().all(is_port_free));
        if let Some(former) = former
            && ports.as_ref().is_none_or(|ports| !ports.contains(former))
        {
            print_message(&format!(
                "warning: another cluster or program has taken a port of {}, so this cluster is no \
                 longer at 127.0.0.1:{former}; update the addresses in your clients",
                kind.option
            ));
        }
        chosen.extend(ports.map(|ports| (kind.option.to_owned(), ports)));
    }
    let path = dir.join(FILE);
    let text = serde_json::to_string(&chosen).expect("plain data");
    std::fs::write(&path, text).map_err(Failure::cannot(format!("write {}", path.display())))
}

pub(crate) fn load(dir: &Path) -> GatewayPorts {
    let text = std::fs::read_to_string(dir.join(FILE));
    text.ok().and_then(|text| serde_json::from_str(&text).ok()).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use quorate_cli_io::args::NODES_MAX;

    use super::*;
    use crate::ports::PORTS;

    #[test]
    fn no_two_gateways_share_a_port_and_no_machine_may_choose_one() {
        let kinds = (1..=NODES_MAX).filter_map(Kind::etcd_of).chain([MQTT, HTTP]);
        let mut seen = std::collections::BTreeSet::new();
        for port in kinds.flat_map(|kind| kind.candidates(NODES_MAX)).flatten() {
            assert!(seen.insert(port) && !PORTS.contains(&port), "{port}");
        }
    }
}
