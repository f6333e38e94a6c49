//! Collects what the archive's tasks report, for the log and for the node's status.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use quorate_cli_io::data::time;
use quorate_protocol::finding::Finding;
use quorate_protocol::rpc::kv::{ArchiveStatus, NodeStatus};
use quorate_protocol::time::{Millis, Moment};
use tokio::sync::watch;

use super::findings::{ARCHIVE_FAILING, ARCHIVE_GAP, ARCHIVE_SHARED, ARCHIVE_STOPPED};
use crate::core::{Error, Event, Job};

/// The lag beyond the interval at which uploads count as late.
const LATE: Millis = Millis(30_000);

/// The time for which a gap is a finding.
const GAP_SHOWN: Duration = Duration::from_secs(3_600);

#[derive(Debug)]
pub(super) struct Monitor {
    address: String,
    interval: Millis,
    began: Instant,
    state: watch::Sender<State>,
}

#[derive(Debug, Default)]
struct State {
    key_id: Option<u32>,
    directory_id: Option<u64>,
    /// When this machine began to upload. `None` unless it is the coordinator.
    uploads_since: Option<Moment>,
    /// The archive has everything up to this moment, if that is known.
    current_at: Option<Moment>,
    /// The error of each job. `None` stands for the checks at the start.
    errors: BTreeMap<Option<Job>, Error>,
    gap: Option<(Instant, Finding)>,
}

impl Monitor {
    pub(super) fn new(address: String, interval: Millis) -> Self {
        Self { address, interval, began: Instant::now(), state: watch::Sender::default() }
    }

    pub(super) fn now(&self) -> Moment {
        Moment(self.began.elapsed().as_micros() as u64)
    }

    pub(super) fn set_key(&self, id: u32) {
        self.state.send_modify(|it| it.key_id = Some(id));
    }

    pub(super) fn set_directory(&self, id: Option<u64>) {
        self.state.send_modify(|it| it.directory_id = id);
    }

    pub(super) fn set_uploading(&self, is_uploading: bool) {
        self.state.send_modify(|it| {
            it.uploads_since = is_uploading.then(|| self.now());
            it.current_at = None;
            it.errors.retain(|job, _| job.is_none());
        });
    }

    /// Records the outcome of an attempt, and logs it if it differs from the last one.
    pub(super) fn note(&self, job: Option<Job>, outcome: Result<(), Error>) {
        let archive = &self.address;
        self.state.send_modify(|state| match (state.errors.remove(&job), outcome) {
            (None | Some(Error::Node(_)), Ok(())) => {}
            (Some(_), Ok(())) => tracing::info!(archive, "the archive works again"),
            (before, Err(error)) => {
                match &error {
                    _ if before.as_ref() == Some(&error) => {}
                    Error::Node(_) => tracing::info!(archive, "{error}; retrying"),
                    _ => tracing::error!(archive, "{error}"),
                }
                state.errors.insert(job, error);
            }
        });
    }

    pub(super) fn report(&self, event: Event) {
        match event {
            Event::Current(at) => self.state.send_modify(|it| it.current_at = Some(at)),
            Event::Ended(job, outcome) => self.note(Some(job), outcome),
            Event::Snapshot(name, bytes) => {
                tracing::info!(revision = %name.revision, bytes, "uploaded a snapshot to the archive");
                self.note(Some(Job::Snapshots), Ok(()));
            }
            Event::Gap(from, to) => {
                let [from, to] = [from, to].map(|it| time::local(it.time));
                let what = format!("the archive cannot restore the times between {from} and {to}");
                tracing::warn!("{what}");
                self.state
                    .send_modify(|it| it.gap = Some((Instant::now(), ARCHIVE_GAP.found(what))));
            }
        }
    }

    /// Returns when the archive has everything up to `at`, or when waiting for that is pointless.
    pub(super) async fn wait_until_current(&self, at: Moment) {
        let is_over = |it: &State| {
            it.uploads_since.is_none()
                || it.current_at >= Some(at)
                || it.errors.contains_key(&Some(Job::Segments))
        };
        drop(self.state.subscribe().wait_for(is_over).await);
    }

    pub(super) fn fill(&self, status: &mut NodeStatus) {
        let state = self.state.borrow();
        let lag = state.current_at.map(|at| self.now().since(at));
        status.archive = Some(ArchiveStatus {
            address: self.address.clone(),
            key_id: state.key_id,
            directory_id: state.directory_id,
            lag,
        });
        let waited = state.current_at.or(state.uploads_since).map(|at| self.now().since(at));
        let late = waited.filter(|lag| lag.0 > self.interval.0 + LATE.0);
        let before = status.findings.len();
        for (job, error) in &state.errors {
            let kind = match error {
                // The node is briefly unreadable around every failover.
                Error::Node(_) if *job == Some(Job::Segments) && late.is_none() => continue,
                Error::RolledBack => ARCHIVE_STOPPED,
                Error::OtherCluster(_) | Error::OtherMachines(_) => ARCHIVE_SHARED,
                _ => ARCHIVE_FAILING,
            };
            if !status.findings.iter().any(|it| it.is(&kind)) {
                let finding = kind.found(error.to_string());
                status.findings.push(match error {
                    Error::OtherMachines(_) => {
                        finding.remedy("give this cluster another path in --archive")
                    }
                    _ => finding,
                });
            }
        }
        if let Some(lag) = late.filter(|_| status.findings.len() == before) {
            let what = format!("an upload is slow, and the archive lags by {}", time::span(lag.0));
            status.findings.push(ARCHIVE_FAILING.found(what));
        }
        let gap = state.gap.iter().filter(|(at, _)| at.elapsed() < GAP_SHOWN);
        status.findings.extend(gap.map(|(_, finding)| finding.clone()));
    }
}
