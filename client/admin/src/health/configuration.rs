//! Findings about how a cluster is set up: its lists of machines, its zones, clocks, security and versions.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use quorate_protocol::finding::{Finding, kinds};
use quorate_protocol::rpc::kv::{ArchiveStatus, NodeStatus, Role};
use quorate_protocol::rpc::registry::ServerStatus;

use super::Health;
use crate::NodeReport;

/// The largest acceptable difference between two clocks.
const CLOCK_SKEW_MS_MAX: u64 = 1_000;

impl Health {
    pub(super) fn configuration_findings(&self) -> impl Iterator<Item = Finding> {
        let single = [
            self.alone_in_list(),
            self.outside_registry(),
            self.clock_skew(),
            self.security(),
            self.different_archives(),
            self.mixed_versions(),
            self.unfinished_upgrade(),
        ];
        single.into_iter().flatten().chain(self.server().into_iter().flat_map(zones))
    }

    /// Returns the newest state machine version that a responding node supports.
    #[must_use]
    pub fn newest_supported_version(&self) -> Option<u32> {
        self.answers().map(|(_, status)| status.supported_version).max()
    }

    fn answers(&self) -> impl Iterator<Item = (&NodeReport, &NodeStatus)> {
        self.found.nodes.iter().filter_map(|report| Some((report, report.status.as_ref().ok()?)))
    }

    fn alone_in_list(&self) -> Option<Finding> {
        let alone = self.found.trials.join(" and ");
        let members: Vec<_> = self.registry_members().iter().map(|it| &*it.address).collect();
        (members.len() > 1 && !alone.is_empty()).then(|| {
            let what = format!(
                "{alone} has no --cluster list, so it would create a second cluster if \
                 it started with an empty disk"
            );
            let remedy = format!("restart it with --cluster {}", members.join(","));
            kinds::ALONE_IN_LIST.found(what).remedy(remedy)
        })
    }

    /// Reports machines that should be registry members but are not.
    fn outside_registry(&self) -> Option<Finding> {
        let server = self.server().filter(|server| !server.is_leaderless())?;
        let is_outside = |at: &&String| server.servers.iter().all(|member| member.address != **at);
        let outside: Vec<_> = server.listed.iter().filter(is_outside).cloned().collect();
        if !outside.is_empty() {
            let finding = kinds::NOT_IN_REGISTRY.found(format!(
                "--cluster lists machines that are not registry members: {}",
                outside.join(" ")
            ));
            return Some(match outside.iter().any(|at| server.applicants.contains(at)) {
                true => finding,
                false => finding.remedy(
                    "remove them from --cluster at the next restart; if they are new machines, start \
                     them and run `quorate machine add`",
                ),
            });
        }
        // More than five registry members are rarely worth their cost.
        let tolerates = |members: usize| members.min(5).saturating_sub(1) / 2;
        let members = server.servers.len();
        let applicants = server.applicants.join(" ");
        (tolerates(members + server.applicants.len()) > tolerates(members)).then(|| {
            let what = format!("these running machines are not registry members: {applicants}");
            let remedy =
                format!("to tolerate more failures, run `quorate machine add {applicants}`");
            kinds::NOT_IN_REGISTRY.found(what).remedy(remedy)
        })
    }

    /// Compares the machines with each other, so that the client's own clock does not matter.
    fn clock_skew(&self) -> Option<Finding> {
        let offset =
            |report: &NodeReport| self.found.clock_offsets_ms.get(&report.address).copied();
        let mut clocks: Vec<_> =
            self.answers().filter_map(|(it, _)| Some((offset(it)?, it.name()))).collect();
        clocks.sort();
        let ((earliest, behind), (latest, ahead)) = clocks.first().zip(clocks.last())?;
        let skew_ms = Some(latest.abs_diff(*earliest)).filter(|ms| *ms > CLOCK_SKEW_MS_MAX)?;
        let what =
            format!("the clock of {ahead} is {} s ahead of that of {behind}", skew_ms / 1_000);
        Some(kinds::CLOCK_SKEW.found(what))
    }

    fn security(&self) -> Option<Finding> {
        let state = self.newest_state()?;
        if state.certificate.is_none() {
            let servers = self.registry_members().iter().map(|member| &member.address);
            let mut all = servers.chain(self.answers().map(|(report, _)| &report.address));
            let is_exposed = all.any(|address| !is_loopback(address));
            return is_exposed.then(|| kinds::UNENCRYPTED.found("connections are not encrypted"));
        }
        let what = "access control is off: every client with a certificate has full access";
        (!state.access_is_on && self.outage().is_none()).then(|| kinds::ACCESS_OFF.found(what))
    }

    /// Returns the archive of the machine that uploads, or else that of any machine.
    #[must_use]
    pub fn archive(&self) -> Option<&ArchiveStatus> {
        let all =
            self.answers().filter_map(|(_, it)| Some((it.promised.epoch, it.archive.as_ref()?)));
        all.max_by_key(|(epoch, it)| (it.lag.is_some(), *epoch)).map(|(_, it)| it)
    }

    fn different_archives(&self) -> Option<Finding> {
        let wanted = self.archive()?;
        let mut nodes = self.answers().filter(|(_, it)| it.role != Role::Observer);
        let what = nodes.find_map(|(report, status)| {
            let name = report.name();
            let Some(own) = &status.archive else { return Some(format!("{name} has no archive")) };
            if own.address != wanted.address {
                return Some(format!(
                    "{name} has the archive {}, and not {}",
                    own.address, wanted.address
                ));
            }
            if own.directory_id.zip(wanted.directory_id).is_some_and(|(own, wanted)| own != wanted)
            {
                return Some(format!(
                    "{} is another directory at {name}; it must be shared",
                    own.address
                ));
            }
            let has_other_key =
                own.key_id.zip(wanted.key_id).is_some_and(|(own, wanted)| own != wanted);
            has_other_key.then(|| format!("{name} has another key for the archive"))
        })?;
        Some(kinds::ARCHIVE_DIFFERS.found(what))
    }

    fn mixed_versions(&self) -> Option<Finding> {
        let one_each: BTreeMap<_, _> =
            self.answers().map(|(it, status)| (&status.version, it.name())).collect();
        let versions: Vec<_> =
            one_each.iter().map(|(version, name)| format!("{name} {version}")).collect();
        let what = format!("nodes run different versions: {}", versions.join(", "));
        (versions.len() > 1).then(|| kinds::MIXED_VERSIONS.found(what))
    }

    fn unfinished_upgrade(&self) -> Option<Finding> {
        // A node that has restarted without a majority may not have applied its log yet.
        self.serving_view()?;
        let version = self.newest_state()?.state_machine_version;
        let known = self.newest_supported_version()?;
        (0 < version && version < known).then(|| {
            kinds::UPGRADE_UNFINISHED.found(format!(
                "the cluster uses state machine version {version}, but version {known} is available"
            ))
        })
    }
}

fn is_loopback(address: &str) -> bool {
    address.starts_with("localhost:")
        || address.parse::<SocketAddr>().is_ok_and(|at| at.ip().is_loopback())
}

/// Reports each zone and provider whose outage would make the cluster unavailable. The provider is the part of a zone
/// name before `/`. Reports nothing unless a machine has `--zone`.
fn zones(server: &ServerStatus) -> Vec<Finding> {
    let mut held = BTreeMap::new();
    let mut unknown = Vec::new();
    for member in server.servers.iter().filter(|_| !server.zones.is_empty()) {
        let Some((_, zone)) = server.zones.iter().find(|(at, _)| *at == member.address) else {
            unknown.push(&*member.address);
            continue;
        };
        *held.entry(("zone", &**zone)).or_insert(0) += 1;
        if let Some((provider, _)) = zone.split_once('/') {
            *held.entry(("provider", provider)).or_insert(0) += 1;
        }
    }
    let members = server.servers.len();
    // Exactly half is also too many, because the other half is not a majority. Fewer than three members cannot be
    // spread safely.
    held.retain(|_, count| members >= 3 && *count * 2 >= members);
    let needed = held.into_iter().map(|((kind, name), count)| {
        let what = format!(
            "{kind} {name} has {count} of {members} registry members: if it fails, the cluster becomes \
             unavailable"
        );
        kinds::ZONE_HAS_MAJORITY.found(what).remedy(kinds::ZONE_HAS_MAJORITY.remedy.replace("zone", kind))
    });
    let what = format!("the zone of {} is unknown", unknown.join(" and "));
    needed.chain((!unknown.is_empty()).then(|| kinds::ZONE_UNKNOWN.found(what))).collect()
}

#[cfg(test)]
mod tests {
    use quorate_protocol::rpc::registry::RegistryMemberStatus;

    use super::*;

    /// Checks a registry with one member per entry in `names`. `-` is a member without a zone.
    fn warned(names: &str) -> Vec<String> {
        let mut server = ServerStatus::default();
        for (at, zone) in names.split(' ').enumerate() {
            let member = RegistryMemberStatus { address: at.to_string(), ..Default::default() };
            server.servers.push(member);
            server.zones.extend((zone != "-").then(|| (at.to_string(), zone.to_owned())));
        }
        let needed = zones(&server).into_iter().filter(|it| it.is(&kinds::ZONE_HAS_MAJORITY));
        needed.map(|it| it.what.split(':').next().unwrap().to_owned()).collect()
    }

    #[test]
    fn no_zone_or_provider_may_hold_half_of_the_registry_members() {
        for zones in ["a", "a b c", "a a b b c", "- - a", "x/a y/a z/a"] {
            assert_eq!(warned(zones), [""; 0], "{zones}");
        }
        assert_eq!(warned("a - a"), ["zone a has 2 of 3 registry members"]);
        assert_eq!(warned("a a b c"), ["zone a has 2 of 4 registry members"]);
        assert_eq!(warned("x/a x/b y/a"), ["provider x has 2 of 3 registry members"]);
    }

    #[test]
    fn only_loopback_addresses_need_no_encryption() {
        for address in ["127.0.0.1:4747", "[::1]:4747", "localhost:4747"] {
            assert!(is_loopback(address), "{address}");
        }
        for address in ["10.0.0.1:4747", "localhost.example:4747", ""] {
            assert!(!is_loopback(address), "{address}");
        }
    }
}
