use quorate_protocol::ids::{ClusterId, DiskId, Epoch, Revision};
use quorate_protocol::rpc::kv::ObserverReport;
use quorate_protocol::rpc::registry::RegistryMemberStatus;
use quorate_protocol::time::Millis;
use quorate_protocol::view::Registration;
use serde_json::{Value as Json, json};

use super::*;
use crate::NoServer;
use quorate_client::ConnectError;
use quorate_client::router::EntryId;

fn view(epoch: u64, coordinator: u32) -> View {
    let members = [1, 2, 3].map(NodeId).into_iter().collect();
    let epoch = Epoch(epoch);
    let coordinator = NodeId(coordinator);
    View { epoch, coordinator, members }
}

fn no_listener() -> crate::NoStatus {
    use quorate_transport::{CallError, ConnectError};
    crate::NoStatus::Call(CallError::NotSent(ConnectError::NoListener {
        address: "old:4747".to_owned(),
    }))
}

fn node(id: u32, role: Role, known: Option<View>, index: u64) -> NodeReport {
    let position = EntryId::new(3, index);
    NodeReport {
        node: Some(NodeId(id)),
        address: format!("127.0.0.1:{id}"),
        status: Ok(NodeStatus {
            node: Some(NodeId(id)),
            role,
            view: known,
            position,
            applied: position,
            ..NodeStatus::default()
        }),
    }
}

fn health(active: Option<View>, proposed: Option<View>, nodes: Vec<NodeReport>) -> Health {
    let server = ServerStatus {
        cluster: ClusterId(7),
        active: active.clone(),
        proposed,
        heard_ms_ago: vec![(NodeId(2), 40)],
        ..ServerStatus::default()
    };
    let cluster = Some(server.cluster);
    let server = Ok(("127.0.0.1:4747".to_owned(), server));
    let found = ClusterStatus {
        cluster,
        server,
        nodes,
        silent: Default::default(),
        ..ClusterStatus::default()
    };
    Health {
        found,
        view: active,
        observers: Vec::new(),
        cursors: Vec::new(),
        may_lack_route: false,
    }
}

#[test]
fn neither_a_proposal_nor_a_deposed_coordinator_is_shown_as_the_view() {
    let roles = [(1, Role::Coordinator, 9), (2, Role::TakingOver, 7), (9, Role::Coordinator, 9)];
    let nodes = roles.map(|(id, role, index)| node(id, role, None, index)).to_vec();
    let health = health(Some(view(3, 1)), Some(view(4, 2)), nodes);
    let json = health.json(None);
    assert_eq!((&json["epoch"], &json["coordinator"]), (&json!(3), &json!(1)));
    assert_eq!(json["server"]["proposed"]["epoch"], json!(4));
    assert_eq!(json["nodes"][1]["role"], json!("taking over"));
    assert_eq!(json["nodes"][2]["role"], json!("learner"));
    assert_eq!(
        (&json["nodes"][1]["lag"], &json["nodes"][1]["last_heard_ms"]),
        (&json!(2), &json!(40))
    );
}

#[test]
fn the_newest_view_is_shown() {
    let newest = |server: Option<View>, node: View| {
        let found = health(server, None, vec![self::node(1, Role::Member, Some(node), 9)]).found;
        newest_view(&found).map(|view| view.epoch.0)
    };
    assert_eq!(newest(Some(view(3, 1)), view(4, 2)), Some(4));
    assert_eq!(newest(None, view(4, 2)), Some(4));
    assert_eq!(newest(Some(view(3, 1)), view(2, 2)), Some(3));
}

#[test]
fn every_member_is_listed_and_a_returning_one_is_joining() {
    let joining = node(1, Role::Joining, None, 9);
    let nodes = vec![joining, node(2, Role::Member, Some(view(3, 1)), 9)];
    let server =
        Err(NoServer::Unreachable(ConnectError::Unavailable { why: "nobody listens".to_owned() }));
    let cluster = None;
    let silent = Default::default();
    let health =
        Health::of(ClusterStatus { cluster, server, nodes, silent, ..ClusterStatus::default() });
    let json = health.json(None);
    let shown: Vec<_> =
        json["nodes"].as_array().unwrap().iter().map(|n| (&n["id"], &n["role"])).collect();
    let wanted =
        [(1, "joining"), (2, "member"), (3, "member")].map(|(id, r)| (json!(id), json!(r)));
    assert_eq!(shown, wanted.iter().map(|(id, role)| (id, role)).collect::<Vec<_>>());
    assert_eq!(json["nodes"][2]["address"], Json::Null);
    assert_eq!(json["nodes"][2]["reachable"], json!(false));
}

#[test]
fn it_serves_if_the_coordinator_of_the_active_view_serves() {
    let others = || [2, 3].map(|id| node(id, Role::Member, None, 9));
    let serves = |role, view: Option<View>| {
        let nodes = [node(1, role, None, 9)].into_iter().chain(others()).collect();
        let health = health(view, None, nodes);
        health.outage().is_none()
    };
    assert!(serves(Role::Coordinator, Some(view(3, 1))));
    assert!(!serves(Role::Coordinator, Some(view(3, 2))), "a deposed one");
    assert!(!serves(Role::TakingOver, Some(view(3, 1))));
    let changing =
        |view| health(Some(view), None, vec![node(1, Role::TakingOver, None, 9)]).takes_over();
    assert!(changing(view(3, 1)) && !changing(view(3, 2)), "it is looked at again");
    assert!(!serves(Role::Coordinator, None));
}

#[test]
fn it_does_not_serve_without_a_majority() {
    let outage = |change: fn(&mut [NodeStatus; 3])| {
        let mut statuses = [Role::Coordinator, Role::Member, Role::Member]
            .map(|role| NodeStatus { role, ..NodeStatus::default() });
        change(&mut statuses);
        let reports = (1..).zip(statuses).map(|(id, status)| NodeReport {
            node: Some(NodeId(id)),
            address: format!("127.0.0.1:{id}"),
            status: Ok(status),
        });
        let health = health(Some(view(3, 1)), None, reports.collect());
        assert!(health.outage().is_none() || health.degraded().is_none());
        health.outage()
    };
    let few = Some("a quorum requires 2 nodes, but the coordinator can use only 1".to_owned());
    assert_eq!(outage(|_| {}), None);
    assert_eq!(outage(|all| all[0].suspects = vec![NodeId(3)]), None);
    assert_eq!(outage(|all| all[0].suspects = vec![NodeId(2), NodeId(3)]), few);
    // Two nodes restarted with empty disks.
    assert_eq!(outage(|all| all[1..].iter_mut().for_each(|it| it.role = Role::Joining)), few);
    assert_eq!(outage(|all| all[1..].iter_mut().for_each(|it| it.lost_data = true)), few);
}

#[test]
fn it_does_not_serve_while_the_states_differ() {
    let differ = quorate_protocol::finding::kinds::STATES_DIFFER.found("reads and writes fail");
    let mut coordinator = node(1, Role::Coordinator, None, 9);
    coordinator.status.as_mut().unwrap().findings.push(differ.clone());
    let health = health(Some(view(3, 1)), None, vec![coordinator, node(2, Role::Member, None, 9)]);
    assert_eq!(health.outage().unwrap(), "no majority of the nodes has the same data");
    assert_eq!(health.findings(None)[0].remedy, differ.remedy);
}

#[test]
fn a_silent_coordinator_is_blamed_only_while_a_majority_answers() {
    let with = |ids: &[u32]| {
        let nodes = ids.iter().map(|id| node(*id, Role::Member, None, 9));
        Health::of(health(Some(view(3, 1)), None, nodes.collect()).found)
    };
    assert_eq!(with(&[2, 3]).outage().unwrap(), "the coordinator, n1, does not answer");
    assert_eq!(with(&[3]).outage().unwrap(), "quorum is lost: only 1 of 3 nodes answers");
    assert!(!with(&[3]).tolerance().contains("tolerates"));
}

#[test]
fn a_machine_with_a_new_disk_is_counted_once() {
    let at = |(id, port): (u32, u32)| {
        let address = format!("127.0.0.1:{port}");
        (NodeId(id), Registration { address, ..Registration::default() })
    };
    // n4 and n5 run on the machines of n1 and n2.
    let nodes = [3, 4, 5].map(|id| node(id, Role::Member, None, 9)).to_vec();
    let mut found = health(Some(view(3, 1)), None, nodes).found;
    let (_, server) = found.server.as_mut().unwrap();
    server.nodes = [(1, 4), (2, 5), (3, 3), (4, 4), (5, 5)].map(at).into_iter().collect();
    let health = Health::of(found);
    assert_eq!((health.found.nodes.len(), health.current_nodes().count()), (5, 3));
}

#[test]
fn a_cluster_without_a_view_has_no_known_size() {
    let health = health(None, None, vec![node(1, Role::Joining, None, 9)]);
    assert_eq!(health.tolerance(), "unknown until the cluster has a coordinator");
}

#[test]
fn it_is_degraded_if_it_would_not_survive_another_loss() {
    let degraded = |servers: [bool; 3], nodes: [bool; 3]| {
        let nodes = (1..).zip(nodes).map(|(id, answers)| {
            let mut node = node(id, Role::Member, None, 9);
            if id == 1 {
                node = self::node(id, Role::Coordinator, None, 9);
            }
            if !answers {
                node.status = Err(no_listener());
            }
            node
        });
        let mut health = health(Some(view(3, 1)), None, nodes.collect());
        let (_, server) = health.found.server.as_mut().unwrap();
        let member =
            |(id, votes)| RegistryMemberStatus { address: format!("s{id}"), heard: true, votes };
        server.servers = (1..).zip(servers).map(member).collect();
        health.degraded()
    };
    let all = [true; 3];
    assert_eq!(degraded(all, all), None);
    let no_server = degraded([true, true, false], all).unwrap();
    assert!(no_server.contains("the server at s3") && no_server.ends_with("of a registry member"));
    let no_node = degraded(all, [true, true, false]).unwrap();
    assert!(no_node.contains("n3") && no_node.ends_with("no further failure"));
    assert!(degraded(all, [true, false, false]).is_some(), "the coordinator hears them");

    let roles = [(1, Role::Coordinator), (2, Role::Member), (3, Role::Member)];
    let mut nodes = roles.map(|(id, role)| node(id, role, None, 9));
    nodes[1].status.as_mut().unwrap().suspects = vec![NodeId(3)];
    let cut = health(Some(view(3, 1)), None, nodes.to_vec());
    assert!(cut.degraded().unwrap().contains("n2 and n3 cannot reach each other"));

    // Right after a recovery, there is one member, and the others copy its data.
    let alone = View { members: [NodeId(1)].into_iter().collect(), ..view(3, 1) };
    let mut nodes = vec![node(1, Role::Coordinator, None, 9)];
    assert_eq!(health(Some(alone.clone()), None, nodes.clone()).degraded(), None);
    nodes.push(node(2, Role::Learner, None, 0));
    assert!(health(Some(alone), None, nodes).degraded().unwrap().contains("n2 is down or"));
}

#[test]
fn a_node_that_has_lost_the_servers_is_reported_and_is_no_spare() {
    let roles = [(1, Role::Coordinator), (2, Role::Member), (3, Role::Member)];
    let mut nodes = roles.map(|(id, role)| node(id, role, Some(view(3, 1)), 9));
    nodes[1].status.as_mut().unwrap().has_lost_servers = true;
    let findings = health(Some(view(3, 1)), None, nodes.to_vec()).findings(None);
    assert!(findings.iter().any(|it| it.code == "no_spare"), "{findings:?}");
    nodes[2].status.as_mut().unwrap().has_lost_servers = true;
    let findings = health(Some(view(3, 1)), None, nodes.to_vec()).findings(None);
    assert!(findings.iter().any(|it| it.what.starts_with("n2 and n3 cannot call the servers")));
}

#[test]
fn a_dead_node_outside_the_view_is_down() {
    let dead = NodeReport { status: Err(no_listener()), ..node(4, Role::Member, None, 0) };
    assert_eq!(health(Some(view(3, 1)), None, vec![dead]).nodes_json()[0]["role"], "down");
}

#[test]
fn a_silent_address_that_the_cluster_does_not_know_is_not_a_learner() {
    let mut found = health(Some(view(3, 1)), None, Vec::new()).found;
    found.silent.insert("old:4747".to_owned(), no_listener());
    let nodes = Health::of(found).nodes_json();
    let old = nodes.iter().find(|node| node["address"] == "old:4747").unwrap();
    assert_eq!(old["role"], "unknown");
}

/// Returns the status of three healthy machines, as seen through a tunnel to the registry leader. `answering` lists the
/// nodes that the client can also reach.
fn from_outside(answering: &[u32]) -> ClusterStatus {
    let report = |id| {
        let role = if id == 1 { Role::Coordinator } else { Role::Member };
        let report = node(id, role, Some(view(3, 1)), 9);
        let status = if answering.contains(&id) { report.status } else { Err(no_listener()) };
        NodeReport { status, ..report }
    };
    let mut found = health(Some(view(3, 1)), None, [1, 2, 3].map(report).to_vec()).found;
    let server = server_of(&mut found);
    let member =
        |id| RegistryMemberStatus { address: format!("m{id}:4747"), heard: true, votes: true };
    let register = |id| {
        (NodeId(id), Registration { address: format!("m{id}:4748"), ..Registration::default() })
    };
    server.servers = [1, 2, 3].map(member).to_vec();
    server.nodes = [1, 2, 3].map(register).into_iter().collect();
    server.heard_ms_ago = [1, 2, 3].map(|id| (NodeId(id), 300)).to_vec();
    server.leads = true;
    server.size = 3;
    server.copies = 2;
    ClusterStatus { is_outside: true, ..found }
}

fn server_of(found: &mut ClusterStatus) -> &mut ServerStatus {
    &mut found.server.as_mut().unwrap().1
}

fn as_follower(found: &mut ClusterStatus) {
    let server = server_of(found);
    server.leads = false;
    server.heard_ms_ago = Vec::new();
}

/// Makes every responding node suspect `nodes`.
fn suspect(found: &mut ClusterStatus, nodes: &[u32]) {
    for status in found.nodes.iter_mut().filter_map(|it| it.status.as_mut().ok()) {
        status.suspects = nodes.iter().copied().map(NodeId).collect();
    }
}

/// Summarizes the verdict, the reachability of each node, `may_lose`, and why a health check fails.
fn judged(found: ClusterStatus) -> String {
    let health = Health::of(found);
    let verdict = match health.outage() {
        _ if health.is_unknown() => "unknown".to_owned(),
        outage => outage.unwrap_or_else(|| "serving".to_owned()),
    };
    let reach = [1, 2, 3].map(|id| health.reach(NodeId(id)).name()).join(" ");
    let degraded = if health.degraded().is_some() { " degraded" } else { "" };
    let unconfirmed = if health.unconfirmed().is_some() { " unconfirmed" } else { "" };
    format!("{verdict}; {reach}; {}{degraded}{unconfirmed}", health.may_lose())
}

#[test]
fn from_outside_a_silent_node_is_judged_by_what_the_cluster_hears() {
    type Change = fn(&mut ClusterStatus);
    let table: [(&[u32], Change, &str); 12] = [
        (&[1, 2, 3], |_| {}, "serving; answers answers answers; 1"),
        (&[], |_| {}, "serving; unreachable unreachable unreachable; 0 unconfirmed"),
        (&[], as_follower, "unknown; unreachable unreachable unreachable; 0"),
        (&[2], as_follower, "serving; unreachable answers unreachable; 0 unconfirmed"),
        // n3 may have been killed a moment ago.
        (&[1, 2], |_| {}, "serving; answers answers unreachable; 0 unconfirmed"),
        (&[1, 2], |it| suspect(it, &[3]), "serving; answers answers down; 0 degraded"),
        (
            &[],
            |it| server_of(it).heard_ms_ago[2].1 = 9_000,
            "serving; unreachable unreachable down; 0 degraded unconfirmed",
        ),
        (
            &[2],
            |it| suspect(it, &[1]),
            "the coordinator, n1, does not answer; down answers unreachable; 0",
        ),
        (
            &[2],
            |it| suspect(it, &[1, 3]),
            "quorum is lost: only 1 of 3 nodes answers; down answers down; 0",
        ),
        (
            &[2],
            |it| {
                as_follower(it);
                it.nodes[1].status.as_mut().unwrap().is_behind = true;
            },
            "unknown; unreachable answers unreachable; 0",
        ),
        // The server runs separately from the nodes, and has had no report about them since it started.
        (
            &[],
            |it| {
                server_of(it).servers.clear();
                server_of(it).heard_ms_ago.clear();
            },
            "unknown; unknown unknown unknown; 0",
        ),
        // A client that uses the advertised addresses reports a killed machine as down, even before the other machines
        // notice.
        (&[1, 2], |it| it.is_outside = false, "serving; answers answers down; 0 degraded"),
    ];
    for (row, (answering, change, wanted)) in table.into_iter().enumerate() {
        let mut found = from_outside(answering);
        change(&mut found);
        assert_eq!(judged(found), wanted, "row {row}");
    }
}

#[test]
fn the_tolerance_distinguishes_servers_from_nodes() {
    // The three nodes are on the hosts m1, m2 and m3. The servers are on the given hosts.
    let tolerance = |hosts: &[&str]| {
        let mut found = ClusterStatus { is_outside: false, ..from_outside(&[1, 2, 3]) };
        let member = |host| RegistryMemberStatus {
            address: format!("{host}:4747"),
            heard: true,
            votes: true,
        };
        server_of(&mut found).servers = hosts.iter().map(member).collect();
        let health = Health::of(found);
        (health.may_lose(), health.tolerance())
    };
    let table: [(&[&str], usize, &str); 5] = [
        (&["m1", "m2", "m3"], 1, "3 machines; tolerates 1 failure"),
        (&["m1", "m2", "w"], 1, "3 machines with data and 1 witness; tolerates 1 failure"),
        (&["m1"], 0, "3 machines; tolerates 1 failure, but no failure of a registry member"),
        (
            &["s"],
            0,
            "3 nodes and 1 server; tolerates 1 node failure; if the server fails, reads and writes \
             continue, but no new coordinator can be elected",
        ),
        (
            &["s1", "s2", "s3"],
            1,
            "3 nodes and 3 servers; tolerates 1 node failure and 1 server failure",
        ),
    ];
    for (hosts, may_lose, text) in table {
        assert_eq!(tolerance(hosts), (may_lose, text.to_owned()));
    }
}

#[test]
fn an_unreachable_node_is_not_taken_for_one_that_the_cluster_can_do_without() {
    let mut found = from_outside(&[1]);
    suspect(&mut found, &[3]);
    let health = Health::of(found);
    assert!(!health.can_do_without(None, Some(NodeId(2))));
    assert!(health.can_do_without(None, Some(NodeId(3))));
}

/// Returns the report of an observer at revision 90, received `heard_s_ago` seconds ago.
fn report(observer: u128, heard_s_ago: u64) -> ObserverReport {
    ObserverReport {
        observer: NodeId::of_observer(DiskId(observer)),
        address: format!("site-{observer}"),
        revision: Revision(90),
        age: Some(Millis(30)),
        heard_ago: Millis(heard_s_ago * 1_000),
        ..ObserverReport::default()
    }
}

/// A node or an observer at revision 100, with these reports.
fn reporting(id: NodeId, role: Role, observers: Vec<ObserverReport>) -> NodeReport {
    let mut found = node(id.0, role, Some(view(3, 1)), 9);
    let status = found.status.as_mut().unwrap();
    status.revision = Revision(100);
    status.observers = observers;
    found
}

#[test]
fn each_observer_is_shown_once_by_its_newest_report_and_is_no_machine() {
    let stuck =
        ObserverReport { problem: Some("other state_machine_version".to_owned()), ..report(3, 0) };
    let new = ObserverReport { age: None, ..report(4, 0) };
    let nodes = vec![
        reporting(NodeId(1), Role::Coordinator, vec![report(1, 60), report(2, 9)]),
        reporting(NodeId(2), Role::Member, vec![report(1, 0), report(2, 70), stuck]),
        reporting(NodeId(3), Role::Member, vec![report(1, 30), new]),
        reporting(report(5, 0).observer, Role::Observer, vec![report(5, 0)]),
    ];
    let health = Health::of(health(Some(view(3, 1)), None, nodes).found);
    let json = health.json(None);
    let all = |field: &str| -> Json {
        json["observers"].as_array().unwrap().iter().map(|it| it[field].clone()).collect()
    };
    assert_eq!(all("state"), json!(["following", "silent", "behind", "catching up", "following"]));
    assert_eq!(all("source"), json!([2, 1, 2, 3, null]));
    assert_eq!(all("age_ms"), json!([30, null, 30, null, 30]));
    assert_eq!(all("lag"), json!([10, 10, 10, 10, 10]));
    assert_eq!((health.found.nodes.len(), health.outage(), health.degraded()), (3, None, None));
    let warnings: Vec<_> = health.findings(None).into_iter().map(|it| it.what).collect();
    assert!(warnings[0].starts_with("the observer o-00000002 at site-2 is silent"), "{warnings:?}");
    assert!(warnings[1].starts_with("the observer o-00000003 at site-3 is behind"), "{warnings:?}");
}

#[test]
fn an_observer_alone_says_whether_it_follows() {
    let alone = |problem: Option<&str>| {
        let report = ObserverReport { problem: problem.map(str::to_owned), ..report(1, 0) };
        let nodes = vec![reporting(report.observer, Role::Observer, vec![report])];
        let server = Err(NoServer::OnlyObservers);
        Health::of(ClusterStatus { server, ..health(None, None, nodes).found })
    };
    let following = alone(None);
    assert_eq!(following.outage(), None);
    assert_eq!((following.found.nodes.len(), following.observers[0].lag), (1, None));
    assert_eq!(alone(Some("nobody listens")).outage().as_deref(), Some("nobody listens"));
}

#[test]
fn lost_disks_are_diagnosed_only_if_too_many_servers_report_an_empty_registry() {
    let member =
        |host| RegistryMemberStatus { address: format!("{host}:4747"), heard: true, votes: false };
    let server = ServerStatus {
        servers: ["a", "b", "c"].map(member).to_vec(),
        nodes: [(NodeId(1), Registration::default())].into_iter().collect(),
        waiting_for: Some("the servers to elect a leader".to_owned()),
        ..ServerStatus::default()
    };
    let mut health = health(None, None, Vec::new());
    health.found.server = Ok(("a:4747".to_owned(), server));
    assert_eq!(health.majority_remedy(), None);

    health.found.without_registry.push("b:4747".to_owned());
    assert_eq!(health.obstacle_at("b:4748"), Some(Obstacle::EmptyDisk));
    assert_eq!(health.obstacle_at("c:4748"), None);
    assert_eq!(health.majority_remedy(), None);

    health.found.without_registry.push("c:4747".to_owned());
    assert!(health.majority_remedy().unwrap().contains("recover.md"));
}
