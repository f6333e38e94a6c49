//! The machine of a node: a disk that tears writes, a clock of its own, and at most one process.

pub(crate) mod data;
pub(crate) mod process;
pub(crate) mod saver;

use std::collections::BTreeMap;

use quorate_faulty_disk::TornDisk;
use quorate_node::checkpoint;
use quorate_node::core::{Core, NodeIdentity};
use quorate_node::driver::InitialState;
use quorate_node::log::Meta;
use quorate_node::log::disk::{DiskLog, DiskOptions, SEGMENT_BYTES_MIN};
use quorate_protocol::entry_id::EntryId;
use quorate_protocol::ids::{ClusterId, DiskId, Index, NodeId, ProcessId};
use quorate_protocol::seeded::SeededRng;
use quorate_protocol::settings::Settings;
use quorate_protocol::time::{Moment, Timestamp};
use quorate_store::Store;

use crate::address::address;
use crate::check::spec::Start;
use crate::fault::Fault;
use crate::plan::Plan;
use crate::rng::RngExt;
use process::Process;

/// One in every `LOG_LOST_ONE_IN` log corruption faults deletes the whole log.
const LOG_LOST_ONE_IN: usize = 16;

/// The true time of day at which a run begins.
const BEGIN_MS: u64 = 1_800_000_000_000;

pub(crate) fn time_of_day(now: Moment) -> Timestamp {
    Timestamp(BEGIN_MS + now.0 / 1_000)
}

/// A clock with its own rate and offset. It may jump forward, never back.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Clock {
    rate_permille: u64,
    offset_us: u64,
}

impl Clock {
    pub(crate) fn new(plan: &Plan, rng: &mut SeededRng) -> Self {
        let rate_permille =
            if plan.clocks_drift { rng.one_of(&[500, 900, 1_000, 1_100, 1_700]) } else { 1_000 };
        Self { rate_permille, offset_us: rng.below(1_000_000_000) }
    }

    pub(crate) fn now(&self, at: Moment) -> Moment {
        Moment(at.0 * self.rate_permille / 1_000 + self.offset_us)
    }

    pub(crate) fn jump(&mut self, ms: u64) {
        self.offset_us += ms * 1_000;
    }
}

pub(crate) struct Host {
    pub(crate) name: u32,
    pub(crate) address: String,
    pub(crate) clock: Clock,
    pub(crate) process: Option<Process>,
    /// The number of processes that have run on this machine. Events for an earlier process are dropped.
    pub(crate) life: u64,
    /// Whether the machine has no power. Connections to such a machine get no response, not even a refusal.
    pub(crate) is_off: bool,
    /// The time until which the process is paused.
    pub(crate) paused_until: Option<Moment>,
    /// Multiplies the duration of syncs.
    pub(crate) slowness: u64,
    /// The time before which no sync completes.
    pub(crate) stalled_until: Moment,
    /// The newest state machine version that the installed release supports.
    pub(crate) supported_version: u32,
    /// The data that recoveries have set aside, with its cluster. `None` if it is unreadable.
    pub(crate) retired: Vec<(ClusterId, Option<data::Data>)>,
    disk: TornDisk,
    checkpoint: Option<Vec<u8>>,
    /// The previous checkpoint, which a fault may restore.
    old_checkpoint: Option<Vec<u8>>,
    disk_id: DiskId,
    identity: Option<(ClusterId, NodeId)>,
    /// Set if a sync will fail, or the disk is full.
    disk_fails: bool,
    /// The metadata of the log when the last process ended. The next start checks the log against it.
    last_meta: Option<Meta>,
    /// A copy of the disk, which a fault may restore.
    image: Option<Image>,
    /// Whether the copy was restored, and no process has started on it yet.
    is_rolled_back: bool,
    /// Whether the operator has yet to see that this machine has replaced the one at its other address.
    pub(crate) is_replacing: bool,
}

/// A copy of a stopped node's files.
struct Image {
    files: BTreeMap<String, Vec<u8>>,
    checkpoint: Option<Vec<u8>>,
    /// The last entry of the log.
    last: EntryId,
}

/// The state that a process found on disk when it started.
pub(crate) struct Started {
    pub(crate) process: Start,
    /// Whether the log is corrupted.
    pub(crate) rot: bool,
    /// The metadata of the log when the last process ended, and now.
    pub(crate) metas: Option<(Meta, Meta)>,
    /// The entries of the log.
    pub(crate) entries: Vec<EntryId>,
    /// The last entry included in the checkpoint.
    pub(crate) applied: EntryId,
}

impl Host {
    pub(crate) fn set_wall_clock(&mut self, now: Moment, time: Timestamp) {
        if let Some(process) = &mut self.process {
            process.driver.set_clock(self.clock.now(now), time);
        }
    }

    pub(crate) fn new(name: u32, plan: &Plan, rng: &mut SeededRng) -> Self {
        Self {
            name,
            address: address(name),
            clock: Clock::new(plan, rng),
            process: None,
            life: 0,
            is_off: false,
            paused_until: None,
            slowness: 1,
            stalled_until: Moment(0),
            supported_version: if plan.is_upgrading {
                rng.between((plan.supported_version - 1).into(), plan.supported_version.into())
                    as u32
            } else {
                plan.supported_version
            },
            retired: Vec::new(),
            disk: TornDisk::default(),
            checkpoint: None,
            old_checkpoint: None,
            disk_id: new_disk_id(rng),
            identity: None,
            disk_fails: false,
            last_meta: None,
            image: None,
            is_rolled_back: false,
            is_replacing: false,
        }
    }

    pub(crate) fn disk_id(&self) -> DiskId {
        self.disk_id
    }

    /// The id of the node, once it has registered.
    pub(crate) fn node(&self) -> Option<NodeId> {
        self.identity.map(|(_, node)| node)
    }

    pub(crate) fn set_identity(&mut self, cluster: ClusterId, node: NodeId) {
        self.identity = Some((cluster, node));
    }

    pub(crate) fn save_checkpoint(&mut self, checkpoint: Vec<u8>) {
        self.old_checkpoint = self.checkpoint.replace(checkpoint);
    }

    pub(crate) fn discard_checkpoints(&mut self) {
        self.checkpoint = None;
        self.old_checkpoint = None;
    }

    // Disk faults.

    /// Lets `syncs` more syncs succeed, and then one fail.
    pub(crate) fn fail_sync_after(&mut self, syncs: u64) {
        self.disk_fails = true;
        self.disk.fail_sync_after(syncs);
    }

    /// Fills the disk, so that no more files can be created.
    pub(crate) fn fill_disk(&mut self) {
        self.disk_fails = true;
        self.disk.set_room(Some(0));
    }

    pub(crate) fn disk_is_healthy(&self) -> bool {
        !self.disk_fails
    }

    pub(crate) fn repair_disk(&mut self) {
        self.disk_fails = false;
        self.disk.set_room(None);
        self.disk.fail_sync_after(u64::MAX);
    }

    /// Starts a process on the data of this machine.
    ///
    /// # Errors
    /// Fails if the log cannot be opened, which only a disk fault may cause.
    pub(crate) fn start(&mut self, now: Moment, plan: &Plan) -> Result<Started, String> {
        self.life += 1;
        let options = DiskOptions { segment_bytes: plan.disk.segment_bytes, ..self.log_options() };
        let opened = DiskLog::open(self.disk.files(), options);
        let (mut log, report) = opened.map_err(|why| why.to_string())?;
        // A damaged checkpoint is ignored.
        let state = self.checkpoint.as_deref().and_then(|bytes| crate::snapshot::load(bytes).ok());
        let state = state.unwrap_or_else(|| Store::with_limits(plan.session_limits));
        let recovered =
            checkpoint::reconcile_log(&mut log, &state).map_err(|why| why.to_string())?;
        let epochs = log.epochs();
        let meta = *log.meta();
        let name = ProcessId(u128::from(self.name) << 64 | u128::from(self.life));
        let started = Started {
            process: Start {
                host: self.name,
                process: name,
                disk_id: self.disk_id,
                node: self.node(),
                meta,
                last: epochs.last(),
                is_rolled_back: std::mem::take(&mut self.is_rolled_back),
            },
            rot: report.rot.is_some(),
            metas: self.last_meta.take().map(|last| (last, meta)),
            entries: (epochs.base().index.0 + 1..=epochs.last().index.0)
                .filter_map(|index| epochs.id_at(Index(index)))
                .collect(),
            applied: state.applied(),
        };
        if self.image.is_none() && plan.faults.contains(&Fault::RollBackDisk) {
            let checkpoint = self.checkpoint.clone();
            self.image =
                Some(Image { files: self.disk.contents(), checkpoint, last: epochs.last() });
        }
        let address = self.address.clone();
        let disk_id = self.disk_id;
        let identity = self.identity;
        let certificate = plan.certificate_of(self.name);
        let myself = NodeIdentity { address, public_address: None, disk_id, certificate, identity };
        let settings = Settings { version: 0, ..plan.settings.clone() };
        let found = InitialState {
            node: Core::new(myself, settings, recovered),
            store: state,
            state_bytes_max: u64::MAX,
            log_bytes: log.bytes(),
            part_bytes: plan.part_bytes,
            supported_version: self.supported_version,
            transfers_from: self.life << 32,
        };
        let local = self.clock.now(now);
        // Without synchronized clocks, each machine has its own time of day, so entry timestamps jump back and forth.
        let time =
            if plan.knows_time_of_day { time_of_day(now) } else { Timestamp(local.0 / 1_000) };
        self.process = Some(Process::new((local, time), name, found, log, plan.habits));
        Ok(started)
    }

    fn log_options(&self) -> DiskOptions {
        // A registered node must have a log.
        DiskOptions { begun: self.identity.is_some(), ..DiskOptions::new(self.disk_id) }
    }

    /// Kills the process. Its log writes in flight may be lost or torn.
    pub(crate) fn kill(&mut self, rng: &mut SeededRng) {
        self.end_mid_write(rng);
        self.disk.kill();
    }

    /// Cuts the power: what was not synced may be lost as well.
    pub(crate) fn cut_power(&mut self, rng: &mut SeededRng) {
        self.end_mid_write(rng);
        self.disk.crash(rng);
    }

    /// Ends the process after it has completed only some of its pending log writes. The last write can be torn.
    fn end_mid_write(&mut self, rng: &mut SeededRng) {
        self.paused_until = None;
        let Some(mut process) = self.process.take() else { return };
        self.last_meta = Some(*process.log.meta());
        if rng.percent(50) {
            self.disk.fail_power_after(rng.below(4));
            process.write_some(rng);
        }
    }

    /// Records that the process exited by itself, as planned or because of an error.
    pub(crate) fn exited(&mut self) {
        if let Some(process) = self.process.take() {
            self.last_meta = Some(*process.log.meta());
        }
        self.disk.kill();
    }

    // Damage to the data of a stopped node.

    /// Replaces the disk by an empty one. The next process is a new node.
    pub(crate) fn wipe(&mut self, rng: &mut SeededRng) {
        self.disk = TornDisk::default();
        self.discard_checkpoints();
        self.disk_id = new_disk_id(rng);
        self.identity = None;
        self.last_meta = None;
        self.image = None;
        self.is_rolled_back = false;
        self.retired.clear();
    }

    /// Restores the copy of the disk, which the log cannot notice. Returns `false` unless the copy ends below `floor`,
    /// because only then does Quorate promise to detect the loss.
    pub(crate) fn restore_image(&mut self, floor: EntryId) -> bool {
        let Some(image) = self.image.take_if(|image| image.last < floor) else { return false };
        self.disk = TornDisk::default();
        image.files.iter().for_each(|(name, bytes)| self.disk.put(name, bytes));
        self.checkpoint = image.checkpoint;
        self.old_checkpoint = None;
        self.last_meta = None;
        self.is_rolled_back = true;
        true
    }

    /// Flips a bit of the checkpoint. Returns `false` if there is no checkpoint.
    pub(crate) fn corrupt_checkpoint(&mut self) -> bool {
        let Some(checkpoint) = &mut self.checkpoint else { return false };
        let middle = checkpoint.len() / 2;
        checkpoint[middle] ^= 1;
        true
    }

    /// Replaces the newest checkpoint with the previous one. Returns `false` if there is no previous checkpoint.
    pub(crate) fn revert_checkpoint(&mut self) -> bool {
        let old = self.old_checkpoint.take();
        let exists = old.is_some();
        if exists {
            self.checkpoint = old;
        }
        exists
    }

    /// Flips a bit of the log, or sometimes deletes all of it. Returns whether the log will notice.
    ///
    /// A bit flip that looks like a torn write is undone. No log can detect such a flip, so Quorate guarantees nothing
    /// after it (see `quorate_node::log`).
    pub(crate) fn flip_log(&mut self, rng: &mut SeededRng) -> bool {
        let names: Vec<(String, usize)> = self
            .disk
            .contents()
            .into_iter()
            .filter(|(name, _)| name.starts_with("log-"))
            .map(|(name, bytes)| (name, written_bytes(&bytes)))
            .collect();
        if names.is_empty() {
            return false;
        }
        let (name, bytes) = rng.one_of(&names);
        let offset = usize::try_from(rng.below(bytes.max(1) as u64)).unwrap_or(0);
        let bits = 1 << rng.below(8);
        if offset % LOG_LOST_ONE_IN == 0 && self.identity.is_some() {
            return self.disk.contents().keys().all(|name| self.disk.remove(name));
        }
        let before = self.look_at_log();
        if !self.disk.flip(&name, offset, bits) {
            return false;
        }
        let after = self.look_at_log();
        let noticed = after.as_ref().is_some_and(|(_, rot)| *rot);
        let harmless = matches!((&before, &after), (Some(a), Some(b)) if a == b);
        if !noticed && !harmless {
            let _ = self.disk.flip(&name, offset, bits);
            return false;
        }
        noticed
    }

    /// Returns the log's last entry id and metadata, and whether opening the log detects corruption.
    fn look_at_log(&self) -> Option<((EntryId, Meta), bool)> {
        // Opening a log repairs its files, so open a copy.
        let copy = TornDisk::default();
        self.disk.contents().iter().for_each(|(name, bytes)| copy.put(name, bytes));
        let options = DiskOptions { segment_bytes: SEGMENT_BYTES_MIN, ..self.log_options() };
        let (log, report) = DiskLog::open(copy.files(), options).ok()?;
        Some(((log.epochs().last(), *log.meta()), report.rot.is_some()))
    }
}

/// The length of a segment without the zeros at its end.
fn written_bytes(bytes: &[u8]) -> usize {
    bytes.iter().rposition(|byte| *byte != 0).map_or(0, |at| at + 1)
}

fn new_disk_id(rng: &mut SeededRng) -> DiskId {
    DiskId(u128::from(rng.next_u64()) << 64 | u128::from(rng.next_u64()))
}
