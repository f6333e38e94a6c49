//! Tests of the choice of a source, and of the predecessors.

use quorate_protocol::lineage::SavedPosition;
use quorate_protocol::rpc::recovery::AppliedRevision;

use super::*;

fn source(
    cluster: u128,
    revision: u64,
    (epoch, index): (u64, u64),
    last_write: u64,
) -> RecoverySource {
    let revision = Revision(revision);
    let end =
        SavedPosition { cluster: ClusterId(cluster), revision, entry: EntryId::new(epoch, index) };
    let last_write = Some(Timestamp(last_write));
    let has_writes = revision.0 > 1;
    let state = StateSummary {
        end,
        committed: revision,
        has_writes,
        last_write,
        ..StateSummary::default()
    };
    RecoverySource { state, ..RecoverySource::default() }
}

fn successor_of(old: &RecoverySource, cluster: u128) -> RecoverySource {
    let findings = Findings { sources: vec![old.clone()], ..Findings::default() };
    let settings = Some(findings.settings(Some(old), None, &[]));
    RecoverySource { settings, ..source(cluster, 5_000, (9, 5_000), 100) }
}

#[test]
fn a_source_is_proposed_only_if_it_has_the_writes_of_all_others() {
    let stale = source(1, 10, (2, 12), 10);
    let intact = source(1, 50, (2, 52), 50);
    let mut rolled_back = source(1, 60, (2, 62), 60);
    rolled_back.state.is_rolled_back = true;
    assert_eq!(stale.lacks(&successor_of(&intact, 2)), Some(Revision(10)));
    let mut corrupt = intact.clone();
    corrupt.state.fingerprint.0 = 1;
    let table = [
        (vec![intact.clone(), corrupt], Choice::Ambiguous, "the states differ"),
        (vec![intact.clone(), rolled_back], Choice::Ambiguous, "rolled back disks have overtaken"),
        (vec![stale.clone(), intact.clone()], Choice::Best(1), "the highest revision"),
        (vec![source(7, 1, (1, 1), 0), stale.clone()], Choice::Best(1), "an empty cluster"),
        (vec![source(7, 1, (1, 1), 0)], Choice::Nothing, "no write"),
        (vec![intact.clone(), source(1, 40, (3, 43), 40)], Choice::Ambiguous, "a later epoch"),
        (vec![intact.clone(), source(1, 40, (2, 42), 90)], Choice::Ambiguous, "a later write"),
        (vec![intact.clone(), source(7, 2, (1, 2), 90)], Choice::Ambiguous, "an unrelated cluster"),
        (vec![stale.clone(), successor_of(&stale, 2)], Choice::Best(1), "an interrupted recovery"),
        (vec![intact, successor_of(&stale, 2)], Choice::Ambiguous, "the lost disks have turned up"),
    ];
    for (sources, expected, why) in table {
        assert_eq!(Findings { sources, ..Findings::default() }.choose(), expected, "{why}");
    }
}

#[test]
fn revisions_that_a_rollback_has_used_again_do_not_count_as_kept() {
    let intact = source(1, 50, (2, 52), 50);
    let mut backup = RecoverySource { saved_at: Some(Timestamp(60)), ..source(1, 50, (0, 0), 0) };
    backup.state.last_write = None;
    let mut later = source(1, 20, (2, 22), 200);
    later.state.committed = Revision(1);
    let mut marked = source(1, 20, (2, 22), 70);
    marked.state.is_rolled_back = true;
    for kept in [successor_of(&intact, 2), intact, backup] {
        for other in [&later, &marked] {
            let findings =
                Findings { sources: vec![kept.clone(), other.clone()], ..Findings::default() };
            assert_eq!(findings.choose(), Choice::Ambiguous);
            let lineage = findings.settings(Some(&kept), None, &[]).lineage;
            assert_eq!(
                lineage.classify(ClusterId(3), other.state.end),
                Kinship::LostAfter(Revision(0))
            );
        }
    }
}

#[test]
fn a_successor_replaces_its_source_in_an_archive_that_was_not_read() {
    let lineage = successor_of(&source(1, 50, (2, 52), 50), 2).settings.unwrap().lineage;
    assert_eq!([50, 51].map(|it| lineage.has_replaced(ClusterId(1), Revision(it))), [true, false]);
}

#[test]
fn a_displaced_cluster_is_a_predecessor_of_which_nothing_is_kept() {
    let intact = source(1, 50, (2, 52), 50);
    let displaced = successor_of(&source(1, 10, (2, 12), 10), 2);
    let mut machine = MachineSurvey::default();
    machine.disk.cluster = ClusterId(2);
    let findings = Findings {
        machines: vec![machine],
        sources: vec![intact.clone(), displaced],
        ..Findings::default()
    };
    let lineage = findings.settings(Some(&intact), None, &[]).lineage;
    let kept: Vec<_> =
        lineage.predecessors.iter().map(|it| (it.cluster.0, it.revision.0)).collect();
    assert_eq!(kept, [(1, 50), (2, 0)]);
    let (jump, first) = findings.start(Timestamp(0));
    assert!(jump.revision.0 > 5_000 && first > EntryId::new(9, 5_000));
}

#[test]
fn every_listed_machine_must_be_named_and_only_named_machines_retire() {
    let [a, b, c] = ["a", "b", "c"].map(String::from);
    let machine = MachineSurvey {
        server: Some(c.clone()),
        node: Some(c.clone()),
        listed: vec![a.clone(), b.clone(), c.clone()],
        ..MachineSurvey::default()
    };
    let findings = Findings { machines: vec![machine], ..Findings::default() };
    let named = [a.clone(), "an alias of c".to_owned()];
    assert_eq!(findings.check(&named, &[]), Err(Obstacle::NotNamed(vec![b.clone()])));
    assert!(!findings.settings(None, None, &named).lineage.machines.contains(&b));
    assert_eq!(findings.check(&[a, b], &[]), Ok(()));
}

#[test]
fn a_named_machine_that_only_another_machine_reaches_is_not_called_unnamed() {
    let reaches = vec![("b:8".to_owned(), DiskId(2)), ("b:7".to_owned(), DiskId(2))];
    let machines = vec![MachineSurvey { reaches, ..MachineSurvey::default() }];
    let named = vec!["b:7".to_owned()];
    let findings = Findings { machines, ..Findings::default() };
    assert_eq!(findings.check(&named, &[]), Err(Obstacle::Unreachable(named.clone())));
}

#[test]
fn a_silent_node_must_be_named_unless_its_machine_is() {
    let node = |(id, address): (u32, &str)| {
        let address = address.to_owned();
        (NodeId(id), Registration { address, disk_id: DiskId(id.into()), ..Default::default() })
    };
    let nodes = [(1, "a:8"), (2, "b:8"), (3, "c:1")].map(node).into_iter().collect();
    let machine = MachineSurvey {
        server: Some("a:7".to_owned()),
        node: Some("a:8".to_owned()),
        registry: Some(RegistrySummary { nodes, ..RegistrySummary::default() }),
        ..MachineSurvey::default()
    };
    let findings = Findings { machines: vec![machine], ..Findings::default() };
    let missing = Obstacle::NotNamed(vec!["c:1".to_owned()]);
    assert_eq!(findings.check(&["b:7".to_owned()], &[]), Err(missing));
}

#[test]
fn a_log_of_an_earlier_epoch_does_not_hold_what_the_node_has_applied() {
    let saved = StateSummary { committed: Revision(3), ..source(1, 10, (2, 12), 10).state };
    let committed = |epoch, revision| {
        saved
            .knowing(AppliedRevision { epoch: Epoch(epoch), revision: Revision(revision) })
            .committed
            .0
    };
    assert_eq!(
        [committed(1, 5), committed(2, 8), committed(2, 11), committed(3, 8)],
        [5, 8, 10, 3]
    );
}

#[test]
fn a_cluster_that_only_a_retired_server_knows_is_a_predecessor() {
    let retired = vec![Retired { cluster: ClusterId(4), ..Retired::default() }];
    let machines = vec![MachineSurvey { retired, ..MachineSurvey::default() }];
    let findings = Findings { machines, ..Findings::default() };
    assert!(findings.settings(None, None, &[]).lineage.succeeds(ClusterId(4)));
}
