//! The calls of a recovery to the named machines.

use std::time::{Duration, Instant};

use bytes::Bytes;
use futures::future::{join_all, try_join_all};
use quorate_cli_io::exit::{Code, Failure};
use quorate_cli_io::output::{print_message, progress};
use quorate_protocol::ids::ClusterId;
use quorate_protocol::metrics::now_ms;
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

    async fn found(&self, founding: &Founding) -> Result<(), Failure> {
        let call = self.keeper.found(
            within(RESTART_TIMEOUT),
            self.survey.disk,
            Box::new(founding.clone()),
        );
        answer(call.await).map_err(|why| self.failed("found the cluster", &why))?;
        match self.restarted().await?.cluster == founding.cluster {
            true => Ok(()),
            false => Err(self.failed("found the cluster", "another recovery has changed it")),
        }
    }
}

impl Machines {
    pub(super) async fn survey(
        named: &[String],
        credentials: &Credentials,
        deadline: Instant,
    ) -> Result<Self, Failure> {
        let mut all =
            Self { credentials: credentials.clone(), answered: Vec::new(), silent: Vec::new() };
        let found = join_all(
            named.iter().map(|address| SurveyedMachine::survey_by(address, credentials, deadline)),
        )
        .await;
        for (address, found) in named.iter().zip(found) {
            match found {
                // Two addresses can lead to one process.
                Ok(machine) if all.all().any(|it| it.survey.disk == machine.survey.disk) => {}
                Ok(machine) => all.answered.push(machine),
                Err(why) => all.silent.push((address.clone(), why)),
            }
        }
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

    /// Sends the first state to all nodes, and then starts all founders with it.
    pub(super) async fn found(
        &self,
        founding: &Founding,
        store: &mut Store,
    ) -> Result<(), Failure> {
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
        // Let every founder finish, even if another has failed.
        join_all(self.founders().map(|it| it.found(founding))).await.into_iter().collect()
    }
}
