//! Tests the MQTT broker's guarantees, with [devices](super::devices) at all three machines while those machines fail.

use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Duration;

use quorate_client::router::ReadOptions;
use quorate_client::router::command::{CommandError, Get, Operation, Range, Txn};
use quorate_client::{Client, Error, Revision};
use quorate_harness::{mqtt_client, quorate_command, within};
use quorate_mqtt::core::Version;
use rmqtt_codec::types::QoS;
use tokio::task::JoinHandle;

use super::address::Host;
use super::cluster::HEAL_TIMEOUT;
use super::devices::{Device, Kind, RETAINED_EVERY, State, parse_numbered, status_topic};
use super::promises::{Fault, inject, repair};
use super::scene::{Scene, hold_fault};

const FAULTS: [Fault; 4] = [Fault::Killed, Fault::Hangs, Fault::CutFromMachines, Fault::CutFromAll];

/// The maximum duration of a fault, which is longer than the lease of a gateway.
const FAULT_MS_MAX: u64 = 7_000;

pub(crate) async fn the_promise_to_devices_holds_through_a_kill_a_pause_and_a_partition(
    scene: &mut Scene,
) {
    run(scene, 3).await;
}

pub(crate) async fn devices_lose_nothing_through_fifty_faults(scene: &mut Scene) {
    run(scene, 50).await;
}

async fn run(scene: &mut Scene, faults: usize) {
    let hosts = scene.cluster.nodes();
    let client = scene.cluster.client().await;
    for (name, value) in [("history_keep", "1s"), ("history_bytes_min", "0B")] {
        let set = ["settings", "set", name, value, "--server", &hosts[0].address()];
        let output = quorate_command(set).output().unwrap();
        assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    }

    let devices = Devices::start(&hosts);
    devices.go_home().await;
    devices.sleepers().for_each(|state| state.stays_away.set(true));
    devices
        .until("the sleepers leave", devices.sleepers(), |_, it| it.online_at.get().is_none())
        .await;
    devices.publishers().for_each(|state| state.publishes.set(true));
    devices.progress().await;
    let first_missed = client.write("missed", "yes").await.unwrap();

    for round in 0..faults {
        let host = match scene.rng.below(2) {
            0 => scene.cluster.coordinator().await,
            _ => scene.follower().await,
        };
        let fault = FAULTS[round % FAULTS.len()];
        inject(scene, fault, host).await;
        // In every third round, the devices must continue without the failed machine. In the other rounds, the machine
        // returns at a random moment during the devices' failover.
        if round % 3 == 0 {
            hold_fault(Duration::from_millis(500)).await;
            devices.progress().await;
        } else {
            hold_fault(Duration::from_millis(scene.rng.below(FAULT_MS_MAX))).await;
        }
        repair(scene, fault, host).await;
        devices.progress().await;
        devices.go_home().await;
    }

    devices.publishers().for_each(|state| state.publishes.set(false));
    wait_until_forgotten(&client, first_missed).await;
    devices.sleepers().for_each(|state| state.stays_away.set(false));
    devices.check_messages().await;
    for host in hosts {
        devices.check_retained(host).await;
    }
    devices.check_status(&client, "online").await;
    devices.report();
    devices.states.iter().for_each(|state| state.stays_away.set(true));
    devices.check_status(&client, "offline").await;
    devices.tasks.iter().for_each(JoinHandle::abort);
}

/// Waits until the store has compacted `revision` out of its history.
async fn wait_until_forgotten(client: &Client, revision: Revision) {
    within(HEAL_TIMEOUT, "the history is compacted", async || {
        let get = Get { at: Some(revision), ..Get::of(Range::Key("missed".into())) };
        match client.router().query(Txn::of([Operation::Get(get)]), ReadOptions::default()).await {
            Err(Error::Failed(CommandError::Compacted { .. })) => Ok(()),
            other => Err(format!("{other:?}")),
        }
    })
    .await;
}

/// All devices: one publisher for each machine, version and QoS, followed by the *sleepers*, which are offline during
/// all faults.
struct Devices {
    kinds: Vec<Kind>,
    states: Vec<Rc<State>>,
    tasks: Vec<JoinHandle<()>>,
    publishers: usize,
}

impl Devices {
    fn start(hosts: &[Host]) -> Self {
        let kinds_at = |home| {
            let of = move |version| {
                [QoS::AtLeastOnce, QoS::ExactlyOnce].map(|qos| Kind { home, version, qos })
            };
            [Version::V3, Version::V5].into_iter().flat_map(of)
        };
        let mut kinds: Vec<_> = hosts.iter().copied().flat_map(kinds_at).collect();
        let publishers = kinds.len();
        kinds.extend(kinds_at(hosts[0]));
        let states: Vec<Rc<State>> = kinds.iter().map(|_| Rc::default()).collect();
        let spawn = |name: usize| {
            let device = Device::new(name, kinds[name], states[name].clone());
            tokio::task::spawn_local(device.run(hosts.to_vec()))
        };
        let tasks = (0..kinds.len()).map(spawn).collect();
        Self { kinds, states, tasks, publishers }
    }

    fn publishers(&self) -> impl Iterator<Item = &Rc<State>> + Clone {
        self.states[..self.publishers].iter()
    }

    fn sleepers(&self) -> impl Iterator<Item = &Rc<State>> + Clone {
        self.states[self.publishers..].iter()
    }

    /// Waits until a condition holds for each of these devices. The condition also receives the device's index in
    /// `states`.
    async fn until(
        &self,
        what: &str,
        states: impl Iterator<Item = &Rc<State>> + Clone,
        holds: impl Fn(usize, &State) -> bool,
    ) {
        within(HEAL_TIMEOUT, what, async || {
            assert!(!self.tasks.iter().any(JoinHandle::is_finished), "a device has failed");
            match states.clone().enumerate().find(|(index, state)| !holds(*index, state)) {
                None => Ok(()),
                Some((index, state)) => {
                    let State { online_at, published, acknowledged, received, .. } = &**state;
                    Err(format!(
                        "{index}: {online_at:?}, {acknowledged:?} of {published:?}, {received:?}"
                    ))
                }
            }
        })
        .await;
    }

    /// Reconnects each device to its preferred machine, so that every machine has devices when the next fault is
    /// injected.
    async fn go_home(&self) {
        self.states.iter().for_each(|state| state.goes_home.set(true));
        let is_home = |name: usize, state: &State| {
            state.stays_away.get() || state.online_at.get() == Some(self.kinds[name].home)
        };
        self.until("every device is at its machine", self.states.iter(), is_home).await;
        self.states.iter().for_each(|state| state.goes_home.set(false));
    }

    /// Waits until every publisher has received a new message from every publisher.
    async fn progress(&self) {
        let old: Vec<_> = self.publishers().map(|state| state.published.get()).collect();
        self.until("new messages arrive", self.publishers(), |_, state| {
            let received = state.received.borrow();
            old.iter().enumerate().all(|(from, old)| received.get(&from) > Some(old))
        })
        .await;
    }

    /// Checks that every device receives every message, and that all receive the QoS 2 messages in the same order.
    async fn check_messages(&self) {
        let is_acknowledged = |_, state: &State| state.acknowledged == state.published;
        self.until("every message is acknowledged", self.publishers(), is_acknowledged).await;
        let all = self.publishers().map(|state| state.published.get()).enumerate().collect();
        let has_all = |_, state: &State| *state.received.borrow() == all;
        self.until("every message arrives", self.states.iter(), has_all).await;
        let with_qos_2 = self.kinds.iter().zip(&self.states);
        let orders: BTreeSet<_> = with_qos_2
            .filter(|(kind, _)| kind.qos == QoS::ExactlyOnce)
            .map(|(_, state)| state.order.borrow().clone())
            .collect();
        assert!(orders.len() == 1, "the messages of QoS 2 came in {} orders", orders.len());
    }

    /// Checks that a new subscriber at this machine receives every retained message.
    async fn check_retained(&self, host: Host) {
        let mut missing = BTreeSet::new();
        for (name, state) in self.publishers().enumerate() {
            let numbers = (0..state.published.get()).step_by(RETAINED_EVERY as usize);
            missing.extend(numbers.map(|number| (name, number)));
        }
        let address = host.mqtt_address();
        let connect = mqtt_client::clean("reader");
        let mut reader = mqtt_client::Client::connect(&address, Version::V5, connect).await;
        reader.subscribe("data/#", QoS::AtLeastOnce).await;
        while !missing.is_empty() {
            let message = reader.message().await;
            assert!(message.retain && missing.remove(&parse_numbered(&message)), "{message:?}");
        }
        reader.disconnect().await;
    }

    /// Waits until the retained status of every device begins with this word.
    async fn check_status(&self, client: &Client, word: &str) {
        for name in 0..self.states.len() {
            let key = format!("mqtt/{}", status_topic(name));
            within(HEAL_TIMEOUT, &format!("{key} is {word}"), async || {
                let reading = client.read(key.as_str()).await.map_err(|error| error.to_string())?;
                match reading {
                    Some(value) if value.as_bytes().starts_with(word.as_bytes()) => Ok(()),
                    other => Err(format!("it is {other:?}")),
                }
            })
            .await;
        }
    }

    fn report(&self) {
        let sum = |count: fn(&State) -> u64| self.states.iter().map(|it| count(it)).sum::<u64>();
        eprintln!(
            "  {} messages for {} devices; {} connections, {} wills, {} repeats of QoS 1",
            sum(|state| state.published.get()),
            self.states.len(),
            sum(|state| state.connections.get()),
            sum(|state| state.wills.get()),
            sum(|state| state.repeats.get()),
        );
    }
}
