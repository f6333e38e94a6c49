//! The machine of an observer: the real driver, a clock of its own, and a disk for checkpoints.

use quorate_node::driver::CheckpointReply;
use quorate_node::observer::{Driver, InitialState, Input, Output};
use quorate_protocol::entry_id::EntryId;
use quorate_protocol::ids::DiskId;
use quorate_protocol::rpc::source::News;
use quorate_protocol::seeded::SeededRng;
use quorate_protocol::time::Moment;
use quorate_store::Store;

use crate::check::{Checks, ObserverProbe};
use crate::host::Clock;
use crate::host::data::Data;
use crate::host::saver::{Saver, Stepped};
use crate::plan::{NEXT_VERSION, Plan};
use crate::snapshot::load;

pub(crate) struct Observer {
    name: u32,
    pub(crate) clock: Clock,
    /// `None` while no process runs.
    pub(crate) driver: Option<Driver>,
    /// The number of processes that have run on this machine. Events for an earlier process are dropped.
    pub(crate) life: u64,
    /// Whether the machine has no power. Connections to such a machine get no response, not even a refusal.
    pub(crate) is_off: bool,
    /// The time until which the process is paused.
    pub(crate) paused_until: Moment,
    /// The time until which the disk is full, so that every checkpoint step fails.
    pub(crate) full_until: Moment,
    pub(crate) saver: Saver,
    pub(crate) disk: Disk,
}

/// The files of an observer.
#[derive(Default)]
pub(crate) struct Disk {
    pub(crate) news: Option<News>,
    checkpoint: Option<(EntryId, Vec<u8>)>,
}

impl Observer {
    pub(crate) fn new(name: u32, plan: &Plan, rng: &mut SeededRng) -> Self {
        Self {
            name,
            clock: Clock::new(plan, rng),
            driver: None,
            life: 0,
            is_off: false,
            paused_until: Moment(0),
            full_until: Moment(0),
            saver: Saver::default(),
            disk: Disk::default(),
        }
    }

    /// Starts a process on the data of this machine.
    pub(crate) fn start(&mut self, now: Moment, plan: &Plan) {
        self.life += 1;
        self.is_off = false;
        let store = match &self.disk.checkpoint {
            Some((_, bytes)) => load(bytes).expect("an observer's checkpoint loads"),
            None => Store::with_limits(plan.session_limits),
        };
        let initial = InitialState {
            disk_id: DiskId(self.name.into()),
            address: format!("o{}:2", self.name),
            news: self.disk.news.clone(),
            store,
            state_bytes_max: u64::MAX,
            part_bytes: plan.part_bytes,
            supported_version: NEXT_VERSION,
        };
        self.driver = Some(Driver::new(self.clock.now(now), initial));
    }

    /// Reads the saved state as the source of a recovery.
    pub(crate) fn read(&self) -> Option<Data> {
        let (_, bytes) = self.disk.checkpoint.as_ref()?;
        Some(Data::of_state(self.disk.news.as_ref()?.cluster, &mut load(bytes).ok()?))
    }

    /// Ends the process. A step of a checkpoint that is under way may still reach the disk.
    pub(crate) fn end(&mut self, finishes_step: bool, checks: &mut Checks) {
        if finishes_step {
            self.save(checks);
        }
        self.driver = None;
        self.saver = Saver::default();
        self.paused_until = Moment(0);
    }

    /// Passes one input to the process, and returns the resulting outputs.
    pub(crate) fn take(&mut self, input: Input, checks: &mut Checks) -> Vec<Output> {
        let Some(driver) = &mut self.driver else { return Vec::new() };
        let name = self.name;
        let now = checks.now;
        if !matches!(input, Input::Tick) {
            checks.trace.log(|| format!("{now} o{name} <- {input:?}"));
        }
        let is_copied = matches!(
            input,
            Input::CheckpointReply(_, CheckpointReply::Done { copied: Some(_), .. })
        );
        let before = driver.store().position();
        let has_served = driver.age().is_some();
        driver.take(self.clock.now(now), input, &mut ObserverProbe(checks));
        driver.settle();
        let after = driver.store().position();
        checks.observers.moved(name, before.applied, after.applied);
        if is_copied && has_served && before.applied != EntryId::ZERO {
            checks.observers.seen.count("copied by an observer");
        }
        let outputs = driver.outputs();
        for output in &outputs {
            checks.trace.log(|| format!("    o{name} -> {output:?}"));
        }
        outputs
    }

    /// Does the next step of a checkpoint. Returns the reply, if the step has one.
    pub(crate) fn save(&mut self, checks: &mut Checks) -> Option<Input> {
        let (number, stepped) = self.saver.step(checks.now < self.full_until)?;
        let saved = self.disk.checkpoint.as_ref().map(|(at, _)| *at);
        let reply = match stepped {
            Stepped::Nothing => return None,
            Stepped::Reply(reply) => reply,
            Stepped::Complete { bytes, at, copied } => {
                checks.observers.saved(self.name, saved, at, &load(&bytes).map(|it| it.applied()));
                self.disk.checkpoint = Some((at, bytes));
                CheckpointReply::Done { at, copied }
            }
            Stepped::Discard => unreachable!("an observer never gives up its checkpoint"),
        };
        Some(Input::CheckpointReply(number, reply))
    }

    pub(crate) fn describe(&self) -> String {
        let Some(driver) = &self.driver else { return format!("o{} is down", self.name) };
        format!("o{} {:?} {:?}", self.name, driver.store().position(), driver.status().observers)
    }
}
