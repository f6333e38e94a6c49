//! Checks for every finding that all front ends agree, and generates the table in the troubleshooting page.
//!
//! Each scenario is a set of status reports. A finding that a process makes about itself is put into its report here.
//! The node, the MQTT layer and the system tests check that processes make those findings.

use std::fmt::Write as _;

use quorate_admin::health::{Health, ShardHealth, ShardsHealth};
use quorate_admin::{ClusterStatus, NoServer, NodeReport, Usage};
use quorate_cli_io::exit::Code;
use quorate_client::{ConnectError, Error};
use quorate_gateway::health::{fails_readiness, verdict};
use quorate_protocol::access::Serial;
use quorate_protocol::command::Range;
use quorate_protocol::finding::{Kind, Severity, kinds};
use quorate_protocol::ids::{DiskId, NodeId, ShardId};
use quorate_protocol::rpc::kv::{NodeStatus, ObserverReport, Role};
use quorate_protocol::rpc::registry::{RegistryMemberStatus, ServerStatus};
use quorate_protocol::rpc::shard_recovery::ShardStatus;
use quorate_protocol::time::Millis;
use quorate_protocol::view::{Registration, View};

use super::{doctor, status};

const PAGE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/runbooks/troubleshooting.md");
const ALERTS: &str = include_str!("../../../deploy/prometheus/alerts.yaml");

/// The rest of the page after this line is generated.
const GENERATED: &str = "<!-- The rest of this page is generated from the table of findings. -->\n";

fn all_kinds() -> impl Iterator<Item = &'static Kind> {
    kinds::ALL
        .iter()
        .chain(quorate_mqtt::findings::ALL)
        .chain(quorate_archive::layer::findings::ALL)
}

fn address(machine: u32, port: u16) -> String {
    format!("127.0.0.{machine}:{port}")
}

/// The reports of three healthy machines.
fn healthy() -> ClusterStatus {
    let ids = [1, 2, 3];
    let members = ids.map(NodeId).into_iter().collect();
    let view = Some(View { coordinator: NodeId(1), members, ..View::default() });
    let node = |id| {
        let role = if id == 1 { Role::Coordinator } else { Role::Member };
        let status = NodeStatus {
            role,
            view: view.clone(),
            state_machine_version: 1,
            supported_version: 1,
            shard: Some(ShardId(1)),
            ..NodeStatus::default()
        };
        NodeReport { node: Some(NodeId(id)), address: address(id, 4748), status: Ok(status) }
    };
    let member = |id| RegistryMemberStatus { address: address(id, 4747), heard: true, votes: true };
    let register =
        |id| (NodeId(id), Registration { address: address(id, 4748), ..Default::default() });
    let server = ServerStatus {
        active: view.clone(),
        servers: ids.map(member).to_vec(),
        nodes: ids.map(register).into_iter().collect(),
        leads: true,
        size: 3,
        copies: 2,
        ..ServerStatus::default()
    };
    let server = Ok((address(1, 4747), server));
    ClusterStatus { server, nodes: ids.map(node).to_vec(), ..ClusterStatus::default() }
}

fn server(found: &mut ClusterStatus) -> &mut ServerStatus {
    &mut found.server.as_mut().unwrap().1
}

/// The status of the third node. Of equally recent states, the last one counts as the newest.
fn node(found: &mut ClusterStatus) -> &mut NodeStatus {
    found.nodes[2].status.as_mut().unwrap()
}

fn silence(found: &mut ClusterStatus, indexes: &[usize]) {
    for index in indexes {
        found.nodes[*index].status = Err(quorate_admin::NoStatus::NoAddress);
    }
}

fn lose_leader(found: &mut ClusterStatus) {
    server(found).leads = false;
    server(found).waiting_for = Some("the servers to elect a leader".to_owned());
    server(found).servers.iter_mut().for_each(|member| member.votes = false);
}

fn observer(change: fn(&mut ObserverReport)) -> Vec<ObserverReport> {
    let observer = NodeId::of_observer(DiskId(1));
    let mut report = ObserverReport {
        observer,
        age: Some(Millis(1)),
        supported_version: 1,
        ..Default::default()
    };
    change(&mut report);
    vec![report]
}

/// Changes the reports so that they have this finding.
fn cause(kind: &Kind, it: &mut ClusterStatus) {
    match kind.code {
        "cluster_unavailable" => silence(it, &[0, 1]),
        "cluster_unknown" => {
            silence(it, &[0, 1, 2]);
            it.is_outside = true;
        }
        "no_server" => {
            it.server =
                Err(NoServer::Unreachable(ConnectError::Unavailable { why: String::new() }));
        }
        "registry_leaderless" => lose_leader(it),
        "no_spare" | "machine_down" => silence(it, &[2]),
        "machine_rejected" => {
            silence(it, &[2]);
            it.rejected.push(address(3, 4748));
        }
        "machine_disk_empty" => {
            silence(it, &[2]);
            lose_leader(it);
            it.without_registry.push(address(3, 4747));
        }
        "machine_unreachable" | "machine_unconfirmed" => {
            silence(it, &[2]);
            it.is_outside = true;
        }
        "server_down" => server(it).servers[2].votes = false,
        "one_copy" => {
            let members = [NodeId(1)].into_iter().collect();
            let view = server(it).active.as_mut().unwrap();
            *view = View { members, epoch: view.epoch.next(), ..view.clone() };
            server(it).copies = 1;
        }
        "unknown_address" => {
            drop(it.silent.insert("old:4747".to_owned(), quorate_admin::NoStatus::NoAddress));
        }
        "alone_in_list" => it.trials.push(address(1, 4747)),
        "not_in_registry" => server(it).listed.push(address(4, 4747)),
        "zone_has_majority" => {
            server(it).zones = [1, 2, 3].map(|id| (address(id, 4747), "a".to_owned())).to_vec();
        }
        "zone_unknown" => server(it).zones.push((address(1, 4747), "a".to_owned())),
        "clock_skew" => {
            it.clock_offsets_ms = [(address(1, 4748), -900), (address(2, 4748), 900)].into();
        }
        "unencrypted" => it.nodes[2].address = "10.0.0.3:4748".to_owned(),
        "access_off" => node(it).certificate = Some(Serial([1; 16])),
        "mixed_versions" => node(it).version = "2.1.0".to_owned(),
        "archive_differs" => node(it).archive = Some(Default::default()),
        "upgrade_unfinished" => node(it).supported_version = 2,
        "cursor_far_behind" => node(it).cursors.far_behind = 1,
        "cursor_lost" => node(it).cursors.lost = 1,
        "observer_silent" => node(it).observers = observer(|it| it.heard_ago = Millis(60_000)),
        "observer_behind" => node(it).observers = observer(|it| it.age = Some(Millis(60_000))),
        "observer_outdated" => node(it).observers = observer(|it| it.supported_version = 0),
        "observer_not_following" => {
            let observers = observer(|it| it.problem = Some("nobody listens".to_owned()));
            let id = Some(observers[0].observer);
            let findings = vec![kinds::NODE_ISOLATED.found("")];
            let status = Ok(NodeStatus {
                role: Role::Observer,
                observers,
                findings,
                ..NodeStatus::default()
            });
            it.nodes = vec![NodeReport { node: id, address: address(9, 4748), status }];
            it.server = Err(NoServer::OnlyObservers);
        }
        code if code.starts_with("shard")
            && !matches!(code, "shard_suspended" | "shard_displaced") => {}
        _ => node(it).findings.push(kind.found("something is wrong")),
    }
}

/// Returns two shards that have this finding, if it is about shards.
fn shards(kind: &Kind) -> Option<ShardsHealth> {
    let (own, other) = (ShardId(1), ShardId(2));
    let mut status = ShardStatus::default();
    let mut found = healthy();
    match kind.code {
        "shards_not_checked" => {
            return Some(ShardsHealth { own, all: Err(Error::Unavailable { why: String::new() }) });
        }
        "shard_unavailable" => {}
        "shard_joining" => node(&mut found).shard = None,
        "shards_cut_off" => status.stalls.unreachable.push(other),
        "shard_keys_locked" => status.prepared.push((other, 1)),
        "shard_user_blocks" => status.stalls.blocking_users.push("alice".parse().unwrap()),
        "shard_move_waits" => status.order = Some((Range::all(), other)),
        "shard_revocation_missing" => node(&mut found).revoked.push(Serial([1; 16])),
        _ => return None,
    }
    if matches!(kind.code, "shard_unavailable" | "shard_keys_locked" | "shard_move_waits") {
        silence(&mut found, &[0, 1]);
    }
    let shard = |id, found, status| ShardHealth {
        id,
        addresses: Vec::new(),
        health: Health::of(found),
        status,
        ranges: Vec::new(),
        other_cluster: None,
        is_recovered: false,
    };
    Some(ShardsHealth {
        own,
        all: Ok(vec![shard(own, healthy(), Some(status)), shard(other, found, None)]),
    })
}

#[test]
fn a_healthy_cluster_has_no_findings() {
    assert_eq!(Health::of(healthy()).findings(None), []);
}

#[test]
fn status_doctor_the_dashboard_and_readyz_agree_on_every_finding() {
    for kind in all_kinds() {
        let Kind { code, severity, .. } = *kind;
        let mut found = healthy();
        cause(kind, &mut found);
        let own: Vec<_> = found
            .nodes
            .iter()
            .flat_map(|it| &it.status)
            .flat_map(|it| it.findings.clone())
            .collect();
        let (health, shards) = (Health::of(found), shards(kind));
        let shards = shards.as_ref();
        let findings = health.findings(shards);
        let tag = format!("[{code}]");

        // The dashboard displays this list.
        let json = health.json(shards);
        let listed = json["findings"].as_array().unwrap().iter().find(|it| it["code"] == code);
        assert_eq!(
            listed.unwrap_or_else(|| panic!("{code}: {findings:#?}"))["severity"],
            severity.name()
        );

        assert!(doctor::text(&health, shards, &findings).contains(&tag), "{code}");
        let is_outage = severity == Severity::Unavailable;
        assert_eq!(json["serves"], !is_outage, "{code}");
        let exit = if is_outage { Code::Unavailable } else { Code::Degraded };
        assert_eq!(doctor::verdict(&findings).0, exit, "{code}");

        let text = status::text(&health, shards, &Usage::default());
        assert_eq!(text.contains(&tag), severity >= Severity::Warning, "{code}: {text}");
        // Some scenarios have a more severe finding too.
        match status::judge(&health, shards) {
            Ok(()) => assert!(severity < Severity::Degraded, "{code}"),
            Err(failure) => {
                assert!(failure.is(exit) && findings[0].severity >= Severity::Degraded, "{code}");
            }
        }

        // A machine is unready for exactly the findings that its own process makes with that severity. A drained one
        // is unready too, but that is planned, and no problem of the cluster.
        let readyz = verdict(&own, fails_readiness).err().unwrap_or_default();
        let is_own = own.iter().any(|it| it.is(kind));
        let is_unready = severity >= Severity::Unready || code == kinds::MACHINE_DRAINED.code;
        assert_eq!(readyz.contains(&tag), is_own && is_unready, "{code}");
    }
}

#[test]
fn a_witness_reports_its_findings_and_a_machine_reports_them_once() {
    let mut found = healthy();
    let hung = kinds::THREAD_HUNG.found("it hangs");
    node(&mut found).findings.push(hung.clone());
    server(&mut found).findings = [3, 4].map(|id| (address(id, 4747), hung.clone())).to_vec();
    let said: Vec<_> = Health::of(found).findings(None).into_iter().map(|it| it.what).collect();
    assert_eq!(said, ["n3: it hangs", "the server at 127.0.0.4:4747: it hangs"]);
}

#[test]
fn the_alerts_use_only_known_codes() {
    let lists = ALERTS.split("code=").skip(1).map(|rest| rest.split('"').nth(1).unwrap());
    let used: Vec<_> = lists.flat_map(|list| list.split('|')).collect();
    assert!(used.len() > 10);
    for code in used {
        assert!(all_kinds().any(|kind| kind.code == code), "{code}");
    }
}

#[test]
fn the_troubleshooting_page_lists_every_finding() {
    let old = std::fs::read_to_string(PAGE).unwrap();
    let mut page = old.split_once(GENERATED).unwrap().0.to_owned() + GENERATED;
    let mut sorted: Vec<_> = all_kinds().collect();
    sorted.sort_by_key(|kind| kind.code);
    for Kind { code, severity, meaning, remedy, .. } in sorted {
        let severity = severity.name();
        writeln!(page, "\n### {code}\n\n{meaning} Severity: {severity}.\n\nTo do: {remedy}.")
            .unwrap();
    }
    if std::env::var_os("UPDATE_GOLDENFILES").is_some() {
        return std::fs::write(PAGE, page).unwrap();
    }
    assert!(old == page, "run this test with UPDATE_GOLDENFILES=1");
}
