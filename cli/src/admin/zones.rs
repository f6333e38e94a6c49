//! Checks whether a cluster tolerates the outage of a zone or a provider, based on `serve --zone`.

use std::collections::BTreeMap;

use quorate_admin::health::Warning;
use quorate_protocol::rpc::registry::ServerStatus;

/// Returns a warning for each zone and provider whose outage would make the cluster unavailable. The provider is the
/// part of a zone name before `/`.
pub(super) fn warnings(server: &ServerStatus) -> Vec<Warning> {
    let mut held = BTreeMap::new();
    for zone in server.servers.iter().filter_map(|member| zone_of(server, &member.address)) {
        *held.entry(("zone", zone)).or_insert(0) += 1;
        if let Some((provider, _)) = zone.split_once('/') {
            *held.entry(("provider", provider)).or_insert(0) += 1;
        }
    }
    let registry_members = server.servers.len();
    // Exactly half of the registry members is also too many, because the other half is not a majority. Fewer than three
    // members cannot be spread safely, so they get no warning.
    let needed = held
        .into_iter()
        .filter(|(_, count)| registry_members >= 3 && count * 2 >= registry_members);
    let warning = |((kind, name), count)| Warning {
        what: format!(
            "{kind} {name} has {count} of {registry_members} registry members: if it fails, the cluster becomes \
             unavailable"
        ),
        remedy: format!(
            "spread the machines over three {kind}s with `quorate machine replace`; the third {kind} \
             needs only a witness"
        ),
    };
    needed.map(warning).collect()
}

/// Returns the registry members whose zone is unknown.
pub(super) fn unknown(server: &ServerStatus) -> Vec<String> {
    let registry_members = server.servers.iter().map(|member| &member.address);
    registry_members.filter(|address| zone_of(server, address).is_none()).cloned().collect()
}

fn zone_of<'a>(server: &'a ServerStatus, address: &str) -> Option<&'a str> {
    server.zones.iter().find(|(at, _)| at == address).map(|(_, zone)| zone.as_str())
}

#[cfg(test)]
mod tests {
    use quorate_protocol::rpc::registry::RegistryMemberStatus;

    use super::*;

    /// Returns the warnings for a registry with one member per entry in `zones`. `-` is a member without a zone.
    fn warned(zones: &str) -> Vec<String> {
        let mut server = ServerStatus::default();
        for (at, zone) in zones.split(' ').enumerate() {
            server.servers.push(RegistryMemberStatus {
                address: at.to_string(),
                ..RegistryMemberStatus::default()
            });
            server.zones.extend((zone != "-").then(|| (at.to_string(), zone.to_owned())));
        }
        let warnings = warnings(&server);
        warnings.iter().map(|it| it.what.split(':').next().unwrap().to_owned()).collect()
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
}
