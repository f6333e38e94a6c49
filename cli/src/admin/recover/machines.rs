//! The calls of `quorate init` and `quorate recover` to the named machines.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures::future::{join_all, try_join_all};
use quorate_cli_io::connect::ClusterTarget;
use quorate_cli_io::exit::{Code, Failure};
use quorate_cli_io::output::{print_message, progress};
use quorate_client::ErrorKind;
use quorate_protocol::ids::ClusterId;
use quorate_protocol::metrics::now_ms;
use quorate_protocol::rpc::kv::KvClient;
use quorate_protocol::rpc::recovery::{CHUNK_BYTES, Disk, Founding, MachineSurvey};
use quorate_protocol::units::size;
use quorate_store::Store;
use quorate_transport::Credentials;
use quorate_transport::dial::keeper::{IDENTIFY_TIMEOUT, KeeperClient, keeper_at};
use quorate_transport::dial::stub::within;

use crate::sources::{CALL_TIMEOUT, answer, is_observer, survey};

/// The time that a machine has to start again. It reads its whole state meanwhile.
const RESTART_TIMEOUT: Duration = Duration::from_secs(600);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The time that the founders have to load the state and elect a coordinator.
const AVAILABLE_TIMEOUT: Duration = Duration::from_secs(300);

/// The new revision comes from the clock, so the clocks must agree this closely.
const CLOCK_DIFFERENCE_MS_MAX: u64 = 60_000;

/// The space that a new node needs, besides its staged state and its checkpoint.
const LOG_BYTES: u64 = 16 << 20;

/// A process that has answered.
pub(super) struct SurveyedMachine {
    pub(super) address: String,
    pub(super) survey: MachineSurvey,
    /// How far the machine's clock is ahead of ours.
    clock_ms: i128,
    keeper: KeeperClient,
}

pub(super) struct Machines {
    pub(super) credentials: Credentials,
    answered: Vec<SurveyedMachine>,
    /// The addresses that did not answer, and why.
    pub(super) silent: Vec<(String, String)>,
}

impl SurveyedMachine {
    async fn survey(address: &str, credentials: &Credentials) -> Result<Self, String> {
        let survey = survey(address, credentials).await?;
        let clock_ms = i128::from(survey.time.0) - i128::from(now_ms());
        let credentials =
            Credentials { reads_observer: is_observer(&survey), ..credentials.clone() };
        Ok(Self {
            address: address.to_owned(),
            survey,
            clock_ms,
            keeper: keeper_at(address, &credentials),
        })
    }

    /// Asks until the deadline, because the process may still be starting.
    async fn survey_by(
        address: &str,
        credentials: &Credentials,
        deadline: Instant,
    ) -> Result<Self, String> {
        loop {
            let found = Self::survey(address, credentials).await.and_then(|it| {
                (it.survey.disk.id.0 != 0).then_some(it).ok_or("it is still starting".to_owned())
            });
            if found.is_ok() || Instant::now() >= deadline {
                return found;
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// An observer is only read. It retires its data by itself when it finds the new cluster.
    pub(super) fn is_observer(&self) -> bool {
        is_observer(&self.survey)
    }

    fn failed(&self, what: &str, why: &str) -> Failure {
        Failure::unavailable(format!("{} cannot {what}: {why}", self.address))
    }

    pub(super) async fn delete(&self, name: &str) -> Result<(), Failure> {
        let deleted = answer(self.keeper.delete(within(CALL_TIMEOUT), name.to_owned()).await);
        deleted.map_err(|why| self.failed("delete retired data", &why))
    }

    /// Returns the size of the live files, or zero if that is unknown.
    pub(super) async fn file_bytes(&self) -> u64 {
        let listed = answer(self.keeper.list(within(CALL_TIMEOUT), self.survey.disk.name()).await);
        listed.map_or(0, |files| files.0.iter().map(|(_, bytes)| bytes).sum())
    }

    /// Waits until the process runs again with another disk, and returns that disk.
    async fn restarted(&self) -> Result<Disk, Failure> {
        let deadline = Instant::now() + RESTART_TIMEOUT;
        while Instant::now() < deadline {
            progress(&format!("waiting for {} to start again", self.address));
            let disk = self.keeper.identify(within(IDENTIFY_TIMEOUT)).await.map(|it| it.disk);
            // A process that has not created its files yet has no disk id.
            if let Some(disk) = disk.ok().filter(|it| it.id != self.survey.disk.id && it.id.0 != 0)
            {
                progress("");
                return Ok(disk);
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        Err(self.failed("start again", "it does not answer; see its log"))
    }

    async fn retire(&self, credentials: &Credentials) -> Result<Self, Failure> {
        let retired = answer(self.keeper.retire(within(CALL_TIMEOUT), self.survey.disk).await);
        retired.map_err(|why| self.failed("retire its data", &why))?;
        self.restarted().await?;
        let waiting = Self::survey(&self.address, credentials)
            .await
            .map_err(|why| self.failed("answer", &why))?;
        match waiting.survey.disk.cluster == ClusterId::default() {
            true => Ok(waiting),
            false => Err(self.failed("wait for the recovery", "it has joined a cluster meanwhile")),
        }
    }

    async fn order(&self, founding: &Founding) -> Result<(), Failure> {
        let founding = Box::new(founding.clone());
        let call = self.keeper.found(within(RESTART_TIMEOUT), self.survey.disk, founding);
        answer(call.await).map_err(|why| self.failed("found the cluster", &why))
    }

    async fn wait_founded(&self, founding: &Founding) -> Result<(), Failure> {
        match self.restarted().await?.cluster == founding.cluster {
            true => Ok(()),
            false => Err(self.failed(
                "found the cluster",
                "another command has changed it, or it has lost its disk",
            )),
        }
    }
}

impl Machines {
    /// Surveys these addresses, and asks the silent ones until the deadline.
    pub(super) async fn ask(
        named: &[String],
        credentials: &Credentials,
        deadline: Instant,
    ) -> Self {
        let mut all =
            Self { credentials: credentials.clone(), answered: Vec::new(), silent: Vec::new() };
        let found = join_all(
            named.iter().map(|address| SurveyedMachine::survey_by(address, credentials, deadline)),
        )
        .await;
        for (address, found) in named.iter().zip(found) {
            match found {
                Ok(machine) => all.add(machine),
                Err(why) => all.silent.push((address.clone(), why)),
            }
        }
        all
    }

    fn add(&mut self, machine: SurveyedMachine) {
        let Some(same) = self.all().find(|it| it.survey.disk == machine.survey.disk) else {
            return self.answered.push(machine);
        };
        // Two addresses can lead to one process.
        if (&same.survey.server, &same.survey.node)
            != (&machine.survey.server, &machine.survey.node)
        {
            let why = format!(
                "its data directory is a copy of that of {}; start it with another one",
                same.address
            );
            self.silent.push((machine.address, why));
        }
    }

    /// Like [`ask`](Self::ask), but fails if nobody answers.
    pub(super) async fn survey(
        named: &[String],
        credentials: &Credentials,
        deadline: Instant,
    ) -> Result<Self, Failure> {
        let all = Self::ask(named, credentials, deadline).await;
        if all.answered.is_empty() {
            let reasons: Vec<_> =
                all.silent.iter().map(|(address, why)| format!("{address}: {why}")).collect();
            return Err(Failure::unavailable(format!(
                "no machine has answered\n{}",
                reasons.join("\n")
            ))
            .hint(
                "start the machines as usual, with their data or empty. If one does not start, move its data directory \
                 aside, start it empty, and add --from DIRECTORY",
            ));
        }
        Ok(all)
    }

    /// Surveys the observers that report to these machines, and were not named. Warns of each one that is silent.
    pub(super) async fn other_observers(&self, target: &ClusterTarget) -> Self {
        let mut addresses = BTreeSet::new();
        for machine in self.founders().filter(|it| !it.survey.is_empty) {
            let Some(node) = machine.survey.node.as_ref() else { continue };
            let Ok(client) = target.client_of(std::slice::from_ref(node)) else { continue };
            let node = KvClient::from(client.connection().links().status(node));
            let reports = node.status(within(IDENTIFY_TIMEOUT)).await.map(|it| it.observers);
            addresses.extend(reports.into_iter().flatten().map(|it| it.address));
        }
        let mut found =
            Self::ask(&Vec::from_iter(addresses), &self.credentials, Instant::now()).await;
        found.answered.retain(|it| {
            it.is_observer() && self.all().all(|named| named.survey.disk != it.survey.disk)
        });
        for (address, why) in &found.silent {
            print_message(&format!(
                "warning: the observer {address} may have later writes, but has not answered: {why}"
            ));
        }
        found
    }

    /// Returns the processes that have answered, including observers.
    pub(super) fn all(&self) -> impl Iterator<Item = &SurveyedMachine> {
        self.answered.iter()
    }

    /// Returns the processes that become the new cluster.
    pub(super) fn founders(&self) -> impl Iterator<Item = &SurveyedMachine> {
        self.all().filter(|it| !it.is_observer())
    }

    pub(super) fn surveys(&self) -> Vec<MachineSurvey> {
        self.founders().map(|it| it.survey.clone()).collect()
    }

    pub(super) fn server_addresses(&self) -> Vec<String> {
        self.founders()
            .filter(|it| it.survey.server.is_some())
            .map(|it| it.address.clone())
            .collect()
    }

    /// Fails unless the same disks have answered as for the plan.
    pub(super) fn check_unchanged(&self, planned: &Self) -> Result<(), Failure> {
        match self
            .founders()
            .map(|it| it.survey.disk)
            .eq(planned.founders().map(|it| it.survey.disk))
        {
            true => Ok(()),
            false => Err(Failure::new(
                Code::Unmet,
                "nothing was changed, because a machine has come, gone or changed since the plan; run the command again",
            )),
        }
    }

    /// Checks the clocks, and the free space for a state of this size.
    pub(super) fn check_resources(&self, state_bytes: u64) -> Result<(), Failure> {
        let needed = 2 * state_bytes + LOG_BYTES;
        for SurveyedMachine { address, survey, clock_ms, .. } in self.founders() {
            let why = match survey.free_bytes.filter(|free| survey.node.is_some() && *free < needed)
            {
                Some(free) => format!(
                    "{address} has {} of free space, and needs {} beside its old data; enlarge its disk",
                    size(free),
                    size(needed)
                ),
                None if clock_ms.unsigned_abs() > CLOCK_DIFFERENCE_MS_MAX.into() => format!(
                    "the clock of {address} differs from this machine's by {} s, and the new revision comes from \
                     the clock; set the clocks",
                    clock_ms.abs() / 1_000
                ),
                None => continue,
            };
            return Err(Failure::refused(format!("nothing was changed: {why}")));
        }
        Ok(())
    }

    /// Retires the data of all founders, and returns them as they are afterwards.
    pub(super) async fn retire(&self) -> Result<Self, Failure> {
        let answered = try_join_all(self.founders().map(|it| it.retire(&self.credentials))).await?;
        print_message("the machines have retired their data");
        Ok(Self { credentials: self.credentials.clone(), answered, silent: Vec::new() })
    }

    /// Returns the founders in the sequence of `founding`.
    fn in_turn(&self, founding: &Founding) -> impl Iterator<Item = &SurveyedMachine> {
        let find = |id| self.founders().find(|it| it.survey.disk.id == id);
        founding.founders.iter().filter_map(move |founder| find(founder.waits_as))
    }

    /// Reserves all founders, and sends the first state to all nodes. Once this has succeeded, no earlier command can
    /// give any of them an order.
    pub(super) async fn stage(
        &self,
        founding: &Founding,
        store: &mut Store,
    ) -> Result<(), Failure> {
        for machine in self.in_turn(founding) {
            let call =
                machine.keeper.reserve(within(CALL_TIMEOUT), machine.survey.disk, founding.cluster);
            answer(call.await).map_err(|why| machine.failed("found the cluster", &why))?;
        }
        let mut offset = 0;
        for part in store.encoded(CHUNK_BYTES).map(Bytes::from) {
            for chunk in part.chunks(CHUNK_BYTES).map(|chunk| part.slice_ref(chunk)) {
                let stage = async |machine: &SurveyedMachine| {
                    let seen = machine.survey.disk;
                    let call = machine.keeper.stage(
                        within(CALL_TIMEOUT),
                        seen,
                        founding.cluster,
                        offset,
                        chunk.clone(),
                    );
                    answer(call.await).map_err(|why| machine.failed("store the new state", &why))
                };
                try_join_all(self.founders().filter(|it| it.survey.node.is_some()).map(stage))
                    .await?;
                offset += chunk.len() as u64;
                progress(&format!("sending the new state: {}", size(offset)));
            }
        }
        progress("");
        Ok(())
    }

    /// Orders all founders at once. Each one finishes, even if another has failed.
    pub(super) async fn order_all(&self, founding: &Founding) -> Result<(), Failure> {
        let found = async |machine: &SurveyedMachine| {
            machine.order(founding).await?;
            machine.wait_founded(founding).await
        };
        join_all(self.founders().map(found)).await.into_iter().collect()
    }

    /// Orders the founders one at a time, and stops at the first refusal.
    pub(super) async fn order_in_turn(&self, founding: &Founding) -> Result<(), Failure> {
        for machine in self.in_turn(founding) {
            machine.order(founding).await?;
        }
        try_join_all(self.founders().map(|it| it.wait_founded(founding))).await.map(drop)
    }

    /// Waits until the new cluster has a coordinator.
    pub(super) async fn wait_available(&self, target: &ClusterTarget) -> Result<(), Failure> {
        let client = target.client_of(&self.server_addresses())?;
        match client.connection().committed(AVAILABLE_TIMEOUT).await {
            // The users need not include the operator. Only a node that has loaded them can say so.
            Err(error) if error.kind() != ErrorKind::PermissionDenied => Err(error.into()),
            _ => Ok(()),
        }
    }
}

/// Returns a fresh id for a cluster or a disk.
pub(super) fn random() -> u128 {
    let mut bytes = [0; 16];
    getrandom::fill(&mut bytes).expect("the system gives out randomness");
    u128::from_le_bytes(bytes)
}
