//! Tests for cases that the simulator does not reach or does not check.

use quorate_protocol::command::{Answer, Command, CommandError, Txn};
use quorate_protocol::entry_id::EntryId;
use quorate_protocol::ids::{Epoch, Index};
use quorate_protocol::rpc::kv::{
    Agreement, ChangeReply, KvRequest, KvResponse, ReadReply, Refused, WatchReply,
};
use quorate_protocol::rpc::registry::CoordinatorInfo;

use quorate_protocol::lineage::{Lineage, Predecessor};

use super::*;
use crate::error::{ConnectError, Error};

const TIMEOUT: Millis = Millis(5_000);
const OBSERVER: NodeId = NodeId(u32::MAX);

/// A core, and the effects of its last step.
struct Shell {
    core: Core,
    now: Moment,
    effects: Vec<Effect>,
    requests: u64,
}

impl Shell {
    fn new(given: &[&str]) -> Self {
        let core = Core::new(Config {
            given: given.iter().copied().map(Address::from).collect(),
            cluster: None,
            own_node: None,
            client: ClientId(1),
            rng: SeededRng::new(1),
        });
        Self { core, now: Moment(0), effects: Vec::new(), requests: 0 }
    }

    /// Creates a shell that has discovered cluster 1, whose coordinator is `a:2`, and has issued a token.
    fn connected() -> (Self, Delivery) {
        let mut shell = Self::new(&["a:1"]);
        shell.begin(Request::Token);
        shell.found("a:1", Ok(FindAnswer { is_node: false, ..machine(1, &["a:2", "b:2"]) }));
        shell.answer(KvResponse::Committed(Ok(Index(5))));
        let Some(Ok(Outcome::Token(token))) = shell.outcome() else { panic!("no token") };
        let delivery = Delivery::First(*token);
        (shell, delivery)
    }

    fn step(&mut self, event: Event) {
        self.effects.clear();
        self.core.step(self.now, event, &mut self.effects);
    }

    fn begin(&mut self, request: Request) {
        self.requests += 1;
        let id = RequestId(self.requests);
        let deadline = self.now + TIMEOUT;
        self.step(Event::Begin { id, request, deadline });
    }

    fn found(&mut self, address: &str, found: Result<FindAnswer, Failure>) {
        self.step(Event::Found(address.into(), found));
    }

    fn answer(&mut self, response: KvResponse) {
        let (call, _) = self.call().expect("a call was made");
        self.step(Event::Answered(call, Ok(response)));
    }

    fn run_timer(&mut self) {
        self.now = self.now.max(self.core.next_timer().expect("a timer is set"));
        self.step(Event::Timer);
    }

    fn call(&self) -> Option<(CallId, &str)> {
        self.effects.iter().find_map(|effect| match effect {
            Effect::Call { call, to, .. } => Some((*call, &**to)),
            _ => None,
        })
    }

    fn asked(&self) -> Vec<&str> {
        let asked = self.effects.iter().filter_map(|effect| match effect {
            Effect::Find { to, .. } => Some(&**to),
            _ => None,
        });
        asked.collect()
    }

    fn identified(&self) -> Option<ClusterId> {
        self.effects.iter().find_map(|effect| match effect {
            Effect::Identify(cluster) => Some(*cluster),
            _ => None,
        })
    }

    fn outcome(&self) -> Option<&Result<Outcome, Error>> {
        self.effects.iter().find_map(|effect| match effect {
            Effect::Finish(_, outcome) => Some(outcome),
            _ => None,
        })
    }

    /// Fails each round in the same way, until the request ends.
    fn fail_discovery(&mut self, failure: &Failure) -> ConnectError {
        self.begin(Request::Discover { refusals_for: Millis(300) });
        loop {
            if let Some(outcome) = self.outcome() {
                let Ok(Outcome::Discovered(Err(error))) = outcome else { panic!("{outcome:?}") };
                return error.clone();
            }
            match self.asked().is_empty() {
                true => self.run_timer(),
                false => self.found("a:1", Err(failure.clone())),
            }
        }
    }
}

/// The answer of a node. The first address is the coordinator's.
fn machine(cluster: u128, addresses: &[&str]) -> FindAnswer {
    let nodes = (1..).map(NodeId).zip(addresses.iter().map(ToString::to_string));
    let nodes: Vec<_> = nodes.collect();
    let coordinator = nodes.first().cloned();
    let info = CoordinatorInfo { coordinator, epoch: Epoch(1), electing: false, nodes };
    FindAnswer { cluster: ClusterId(cluster), is_node: true, info, lineages: Vec::new() }
}

fn observer(cluster: u128) -> FindAnswer {
    let me = (OBSERVER, "0.0.0.0:2".to_owned());
    let coordinator = Some(me.clone());
    let nodes = vec![me];
    let info = CoordinatorInfo { coordinator, epoch: Epoch(9), electing: false, nodes };
    FindAnswer { cluster: ClusterId(cluster), is_node: true, info, lineages: Vec::new() }
}

fn write(delivery: Delivery) -> Request {
    Request::Change { command: Command::Txn(Txn::put("k", "v")), user: None, delivery }
}

#[test]
fn of_two_shards_the_first_address_decides() {
    let mut shell = Shell::new(&["z:2", "a:2"]);
    shell.begin(Request::Token);
    let mut other = machine(2, &["a:2", "b:2"]);
    other.info.epoch = Epoch(9);
    shell.found("a:2", Ok(other));
    shell.found("z:2", Ok(machine(1, &["z:2"])));
    assert_eq!(shell.identified(), Some(ClusterId(1)));
    assert_eq!(shell.call().unwrap().1, "z:2");
    assert_eq!(shell.core.nodes().len(), 1);
}

#[test]
fn a_client_that_reaches_a_cluster_and_its_successor_follows_only_if_the_recovery_named_the_old_one()
 {
    for (named, is_followed) in [("old:1", true), ("other:1", false)] {
        let mut lineage = Lineage { machines: vec![named.to_owned()], ..Lineage::default() };
        lineage.add(Predecessor { cluster: ClusterId(1), ..Predecessor::default() });
        let successor = Failure::Succeeded(ClusterId(2), lineage.machines.clone());

        let mut new = Shell::new(&["old:2", "new:2"]);
        new.begin(Request::Token);
        new.found("old:2", Ok(machine(1, &["old:2"])));
        new.found(
            "new:2",
            Ok(FindAnswer { lineages: vec![(ClusterId(2), lineage)], ..machine(2, &["new:2"]) }),
        );
        assert_eq!(new.identified(), is_followed.then_some(ClusterId(2)));

        let mut running = Shell::new(&["old:2", "new:2"]);
        running.begin(Request::Token);
        running.found("old:2", Ok(machine(1, &["old:2"])));
        running.found("new:2", Err(successor));
        assert_eq!(running.call().is_none(), is_followed);
    }
}

#[test]
fn an_observer_of_an_older_cluster_does_not_decide() {
    let mut shell = Shell::new(&["o:2", "a:2"]);
    shell.begin(Request::Token);
    shell.found("o:2", Ok(observer(1)));
    shell.found("a:2", Ok(machine(2, &["a:2"])));
    assert_eq!(shell.identified(), Some(ClusterId(2)));
    assert_eq!(shell.call().unwrap().1, "a:2");
    assert!(!shell.core.nodes().contains_key(&OBSERVER));
}

#[test]
fn a_near_observer_that_is_cut_off_decides_only_after_a_long_silence_of_the_machines() {
    let mut cut_off = observer(1);
    cut_off.info.electing = true;
    let silent = || Err(Failure::Silent("no answer".to_owned()));
    for (answer, cluster) in [(Ok(machine(2, &["a:2"])), 2), (silent(), 1)] {
        let mut shell = Shell::new(&["o:2", "a:2"]);
        shell.begin(Request::Token);
        shell.found("o:2", Ok(cut_off.clone()));
        shell.found("a:2", silent());
        assert_eq!((shell.identified(), shell.call()), (None, None));
        shell.run_timer();
        shell.found("o:2", Ok(cut_off.clone()));
        shell.found("a:2", answer);
        assert_eq!(shell.identified(), Some(ClusterId(cluster)));
    }
}

#[test]
fn a_call_leaves_a_node_to_which_discovery_cannot_connect() {
    let mut shell = Shell::new(&["a:1"]);
    let route = Route::AnyNode { timeout: TIMEOUT, max_age: None };
    shell.begin(Request::Call { request: KvRequest::Coordinator {}, route });
    shell.found("a:1", Ok(FindAnswer { is_node: false, ..machine(1, &["a:2", "b:2", "c:2"]) }));
    shell.now = shell.now + Millis(1_000);
    shell.step(Event::Stalled(shell.call().unwrap().0));
    let second = shell.call().unwrap().1.to_owned();
    shell.found(&second, Err(Failure::Silent("no answer".to_owned())));
    assert_ne!(shell.call().unwrap().1, second);
}

#[test]
fn a_node_that_is_behind_is_suspected_as_a_relay_once_and_before_the_next_call() {
    let (mut shell, _) = Shell::connected();
    let route = Route::AnyNode { timeout: TIMEOUT, max_age: None };
    shell.begin(Request::Call { request: KvRequest::Coordinator {}, route });
    let first = Address::from(shell.call().unwrap().1);
    let behind = || KvResponse::Watch(WatchReply::Refused(Refused::Behind));
    shell.answer(behind());
    assert!(matches!(&shell.effects[0], Effect::SuspectRelay(suspect) if *suspect == first));
    shell.answer(behind());
    assert!(!shell.effects.iter().any(|effect| matches!(effect, Effect::SuspectRelay(_))));
}

#[test]
fn a_node_with_stale_data_is_suspected_as_a_relay_but_not_by_every_read() {
    let (mut shell, _) = Shell::connected();
    // Returns the number of suspicions during one stale read that finds every node stale.
    let mut read = || {
        let route = Route::AnyNode { timeout: TIMEOUT, max_age: None };
        shell.begin(Request::Call { request: KvRequest::Coordinator {}, route });
        let mut suspicions = 0;
        while shell.call().is_some() {
            shell.answer(KvResponse::Read(ReadReply::Served {
                answer: Answer::Done,
                applied: EntryId::ZERO,
                by: NodeId(1),
                heard_ms_ago: Some(1_001),
                agreement: Agreement::default(),
            }));
            suspicions += usize::from(matches!(shell.effects[0], Effect::SuspectRelay(_)));
        }
        suspicions
    };
    assert_eq!([read(), read()], [1, 0]);
}

#[test]
fn an_answer_without_a_cluster_gives_no_addresses() {
    let mut shell = Shell::new(&["a:2"]);
    shell.begin(Request::Token);
    shell.found("a:2", Ok(machine(0, &["x:2"])));
    assert_eq!((shell.identified(), shell.call()), (None, None));
    assert!(shell.core.nodes().is_empty());
    shell.run_timer();
    assert_eq!(shell.asked(), ["a:2"]);
}

#[test]
fn discovery_waits_only_while_an_answer_may_come() {
    let took = |failure: fn(String) -> Failure| {
        let mut shell = Shell::new(&["a:1"]);
        let error = shell.fail_discovery(&failure("no".to_owned()));
        assert_eq!(error, ConnectError::Unavailable { why: "a:1: no".to_owned() });
        shell.now.since(Moment(0))
    };
    assert_eq!(took(Failure::Rejected), Millis(0));
    assert_eq!(took(Failure::NotSent), Millis(300));
    for failure in [Failure::Silent, Failure::Busy, Failure::Lost] {
        assert_eq!(took(failure), TIMEOUT);
    }
}

#[test]
fn discovery_needs_a_round_that_began_after_it() {
    let (mut shell, _) = Shell::connected();
    let discover = || Request::Discover { refusals_for: Millis(0) };
    shell.begin(discover());
    shell.run_timer();
    shell.begin(discover());
    let server = FindAnswer { is_node: false, ..machine(1, &["a:2"]) };
    let is_only_end_of = |shell: &Shell, request| match shell.effects[..] {
        [Effect::Finish(id, Ok(Outcome::Discovered(Ok(()))))] => id == RequestId(request),
        _ => false,
    };
    shell.found("a:1", Ok(server.clone()));
    assert!(is_only_end_of(&shell, 2));
    shell.run_timer();
    shell.found("a:1", Ok(server));
    assert!(is_only_end_of(&shell, 3));
}

#[test]
fn an_idle_core_has_no_timer() {
    let (mut shell, _) = Shell::connected();
    // The timer that checks the last call for slowness is still set.
    shell.run_timer();
    assert!(shell.effects.is_empty());
    assert_eq!(shell.core.next_timer(), None);
}

/// Without a newer start index, an application that only sends its own tokens would get `Expired` forever.
#[test]
fn the_token_after_an_expired_one_starts_from_a_newer_index() {
    let (mut shell, delivery) = Shell::connected();
    shell.begin(write(delivery));
    shell.answer(KvResponse::Change(ChangeReply::Expired { now: Index(90) }));
    assert!(matches!(shell.outcome(), Some(Err(Error::Expired { .. }))));
    shell.begin(Request::Token);
    assert!(
        matches!(shell.outcome(), Some(Ok(Outcome::Token(token))) if token.start_index == Index(90))
    );
}

#[test]
fn the_round_for_a_slow_call_does_not_wait_for_the_same_node() {
    let (mut shell, delivery) = Shell::connected();
    shell.begin(write(delivery));
    shell.run_timer();
    assert_eq!(shell.asked(), ["a:1", "b:2"]);
}

/// Behind a load balancer, a hung coordinator may be the relay to a healthy node. A watch that leaves that node can move
/// to the coordinator itself, and relies on the round to notice.
#[test]
fn a_slow_call_does_not_hide_the_coordinator_from_a_call_that_leaves_a_silent_node() {
    let (mut shell, delivery) = Shell::connected();
    let route = Route::AnyNode { timeout: TIMEOUT, max_age: None };
    shell.begin(Request::Call { request: KvRequest::Coordinator {}, route });
    let (watch, _) = shell.call().unwrap();
    shell.begin(write(delivery));
    shell.run_timer();
    shell.step(Event::Stalled(watch));
    // The write is still slow, and requests the next round too.
    shell.run_timer();
    let node = machine(1, &["a:2", "b:2"]);
    shell.found("a:1", Ok(FindAnswer { is_node: false, ..node.clone() }));
    shell.found("b:2", Ok(node));
    shell.run_timer();
    assert_eq!(shell.asked(), ["a:1", "a:2", "b:2"]);
}

#[test]
fn a_new_coordinator_is_found_while_a_vanished_machine_keeps_the_round_open() {
    let (mut shell, delivery) = Shell::connected();
    shell.begin(write(delivery));
    shell.run_timer();
    shell.found("b:2", Ok(machine(1, &["a:2", "b:2"])));
    shell.run_timer();
    assert_eq!(shell.asked(), ["b:2"]);
    let mut newer = machine(1, &["a:2", "b:2"]);
    newer.info.coordinator = newer.info.nodes.last().cloned();
    newer.info.epoch = Epoch(2);
    shell.found("b:2", Ok(newer));
    assert_eq!(shell.call().unwrap().1, "b:2");
}

#[test]
fn a_caller_that_gives_up_early_starts_a_round() {
    let (mut shell, delivery) = Shell::connected();
    shell.begin(write(delivery));
    shell.now = shell.now + Millis(50);
    shell.step(Event::Cancel(RequestId(2)));
    assert_eq!(shell.asked(), ["a:1", "b:2"]);
}

#[test]
fn a_locked_key_is_not_tried_again_just_before_the_deadline() {
    let (mut shell, _) = Shell::connected();
    // The delays are random, so the last attempt of each request starts at a different time.
    for _ in 0..10 {
        let deadline = shell.now + TIMEOUT;
        shell.begin(write(Delivery::NewToken));
        while shell.outcome().is_none() {
            if shell.call().is_none() {
                shell.run_timer();
                continue;
            }
            assert!(shell.now + context::TIME_MIN <= deadline);
            let answer = Answer::Failed(CommandError::Locked);
            let entry_id = EntryId::ZERO;
            shell.answer(KvResponse::Change(ChangeReply::Applied {
                entry_id,
                answer,
                timing: Default::default(),
            }));
        }
        let Some(Err(error)) = shell.outcome() else { panic!("{:?}", shell.outcome()) };
        assert_eq!(*error, Error::unavailable(CommandError::Locked.to_string()));
    }
}
