//! The machine's dedicated thread, which handles a batch of events, writes to disk, and only then sends messages
//! (INV-18).

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::RwLock;
use quorate_protocol::time::Moment;
use quorate_transport::Responder;
use quorate_transport::sync::Mutex;
use quorate_transport::sync::essential;
use tokio::runtime::Handle;
use tokio::sync::Semaphore;
use tracing::{debug, error, info, warn};

use super::disk::Disk;
use super::inbox::{Handled, InboundConnection, Inbox, Queue};
use crate::core::{CallId, Config, Effect, Event, LedgerMachine};
use crate::format::{Ask, Decided, LedgerFile, Member, Message, PublicKey, Reply, Status};
use crate::lies::Liar;
use crate::links::{LedgerResponse, Links};

/// The maximum number of messages in flight to one machine. Further messages are dropped, and resent later if they are
/// still needed.
const SENDS_MAX: usize = 256;
const CALL_TIMEOUT: Duration = Duration::from_secs(10);

/// The maximum size of a reply after which the connection is closed. No budget counts such a reply.
const LAST_REPLY_BYTES_MAX: usize = 1 << 10;

const STATUS_INTERVAL: Duration = Duration::from_millis(200);

#[derive(Debug)]
pub(super) enum Arrival {
    /// A call, with the caller's key if the ledger knew it when the caller connected.
    Call(Option<PublicKey>, Ask, WaitingCall),
    Message(PublicKey, Message, Responder<LedgerResponse>),
    Fetched(PublicKey, Vec<Decided>),
}

impl Arrival {
    fn bytes(&self) -> usize {
        match self {
            Self::Call(.., WaitingCall { responder, .. }) | Self::Message(.., responder) => {
                responder.request_bytes()
            }
            Self::Fetched(_, blocks) => blocks.iter().map(|it| it.block.bytes()).sum(),
        }
    }
}

#[derive(Debug)]
pub(super) struct WaitingCall {
    /// The queue that pays for the reply.
    pub(super) queue: Queue,
    pub(super) responder: Responder<LedgerResponse>,
    /// Whether the connection is closed after the reply.
    pub(super) is_last: bool,
}

/// The state shared between the network thread and the machine's thread.
#[derive(Debug)]
pub(super) struct RunnerState {
    pub(super) inbox: Inbox<Arrival>,
    /// The keys of machines and writers.
    pub(super) keys: RwLock<BTreeMap<PublicKey, Queue>>,
    pub(super) report: Mutex<Report>,
}

impl RunnerState {
    pub(super) fn queue_of(&self, key: Option<&PublicKey>) -> Queue {
        key.and_then(|key| self.keys.read().get(key).copied()).unwrap_or(Queue::Unauthenticated)
    }
}

/// A machine's status, for metrics and health checks.
#[derive(Clone, Debug, Default)]
pub struct Report {
    /// `None` while the machine replays its blocks.
    pub status: Option<Status>,
    /// The number of rounds that ended without a block.
    pub failed_rounds: u64,
    /// The number of times that the machine found its own files invalid and replayed its blocks.
    pub replays: u64,
}

#[derive(Debug)]
pub(super) struct Runner {
    pub(super) shared: Arc<RunnerState>,
    pub(super) config: Config,
    pub(super) disk: Disk,
    pub(super) liar: Option<Liar>,
    pub(super) links: Links,
    pub(super) runtime: Handle,
    pub(super) started: Instant,
    pub(super) sends: BTreeMap<PublicKey, Arc<Semaphore>>,
    /// The calls that wait for a reply.
    pub(super) calls: BTreeMap<CallId, WaitingCall>,
    pub(super) last_call: u64,
}

/// The reason why the main loop ended.
#[derive(PartialEq, Eq)]
enum LoopExit {
    Stopped,
    /// A block cannot be read.
    Damaged,
    /// This machine's state differs from that of the other machines.
    Diverged,
}

impl Runner {
    /// Runs until the inbox is closed.
    pub(super) fn run(mut self) -> io::Result<()> {
        let mut diverged_at = None;
        loop {
            let recovered = self.disk.recover(&self.config.file)?;
            let mut machine = LedgerMachine::new(self.now(), self.config.clone(), recovered);
            info!(height = %machine.state().tip().height, "finished replaying the blocks");
            let end = self.serve(&mut machine)?;
            if end == LoopExit::Stopped {
                self.disk.finish_checkpoint();
                return Ok(());
            }
            let height = machine.state().tip().height;
            if end == LoopExit::Diverged && diverged_at.replace(height) == Some(height) {
                return Err(io::Error::other(format!(
                    "even after a replay, this machine's results up to block {height} differ from \
                     those that the other machines signed; run the same release as they do, and \
                     run `quorate ledger audit`"
                )));
            }
            warn!(%height, "this machine's files are wrong; replaying all blocks");
            self.calls.clear();
            self.update_report(|report| {
                report.status = None;
                report.replays += 1;
            });
            self.disk.remove_checkpoint()?;
        }
    }

    fn now(&self) -> Moment {
        Moment(self.started.elapsed().as_micros() as u64)
    }

    fn update_report(&self, update: impl FnOnce(&mut Report)) {
        update(&mut self.shared.report.lock());
    }

    fn serve(&mut self, machine: &mut LedgerMachine) -> io::Result<LoopExit> {
        let shared = Arc::clone(&self.shared);
        let mut status_at = Instant::now();
        let mut file_number = 0;
        let mut last_motion = machine.state().last_motion();
        self.publish_keys(machine);
        loop {
            let wake_at = self.started + Duration::from_micros(machine.wake_at().0);
            let Some(queues) = shared.inbox.wait(wake_at) else { return Ok(LoopExit::Stopped) };
            let mut damage = Ok(None);
            for queue in queues {
                shared.inbox.serve(queue, |arrival| {
                    let bytes = arrival.bytes();
                    let before = machine.progress();
                    if let Ok(None) = damage {
                        damage = self.take(machine, arrival);
                    }
                    Handled { bytes, was_useful: machine.progress() > before }
                });
            }
            let effects = machine.advance(self.now());
            if last_motion != machine.state().last_motion() {
                last_motion = machine.state().last_motion();
                self.publish_keys(machine);
            }
            if let Some(end) = self.carry_out(machine, effects)?.or(damage?) {
                return Ok(end);
            }
            let confirmed = machine.state().confirmed_file();
            if file_number != confirmed.number() {
                file_number = confirmed.number();
                self.log_seat(confirmed);
                if confirmed.extends(&self.config.file) {
                    self.config.file = confirmed.clone();
                }
                self.disk.save_file(&self.config.file)?;
            }
            if self.disk.is_checkpoint_due() {
                self.disk.save_checkpoint(machine.save());
            }
            if status_at <= Instant::now() {
                status_at = Instant::now() + STATUS_INTERVAL;
                self.publish_status(machine.status());
            }
        }
    }

    fn publish_status(&self, status: Status) {
        self.update_report(|report| {
            if status.has_seen_fork && !report.status.as_ref().is_some_and(|it| it.has_seen_fork) {
                error!(height = %status.height, "the ledger has forked, and other machines are \
                    continuing on the other branch; keep this directory, and run `quorate ledger \
                    audit`");
            }
            report.status = Some(status);
        });
    }

    fn log_seat(&self, file: &LedgerFile) {
        let key = self.config.key.public();
        let number = file.number();
        match (file.seat_of(&key), file.seat_ever_of(&key)) {
            (Some(seat), _) => {
                info!(file = number, %seat, "this machine is a voting member of the ledger");
            }
            (None, Some(_)) => {
                warn!(file = number, "this machine was replaced; stop it, and destroy its key");
            }
            (None, None) => info!(file = number, "this machine follows the ledger without voting"),
        }
    }

    fn take(
        &mut self,
        machine: &mut LedgerMachine,
        arrival: Arrival,
    ) -> io::Result<Option<LoopExit>> {
        let event = match arrival {
            Arrival::Message(from, message, responder) => {
                responder.send(LedgerResponse::Ask(Reply::Heard));
                Event::Message { from, message }
            }
            Arrival::Fetched(from, blocks) => Event::Fetched { from, blocks },
            // Drop the call if the caller has given up, or is not reading its replies.
            Arrival::Call(.., WaitingCall { responder, .. })
                if responder.deadline() < Instant::now() || !responder.has_room() =>
            {
                return Ok(None);
            }
            Arrival::Call(caller, ask, waiting) => {
                if let Some(why) = machine.denial(caller.as_ref(), &ask) {
                    // Close the connection, in case the key has been allowed since the caller connected.
                    self.reply(WaitingCall { is_last: true, ..waiting }, Reply::Denied(why));
                    return Ok(None);
                }
                self.last_call += 1;
                let call = CallId(self.last_call);
                self.calls.insert(call, waiting);
                match ask.blocks_needed() {
                    Some((first, count_max)) => match self.disk.load(first, count_max)? {
                        Some(blocks) => Event::Loaded { call, ask, blocks },
                        None => return Ok(Some(LoopExit::Damaged)),
                    },
                    None => Event::Ask { call, ask },
                }
            }
        };
        machine.handle(self.now(), event);
        Ok(None)
    }

    fn carry_out(
        &mut self,
        machine: &LedgerMachine,
        mut effects: Vec<Effect>,
    ) -> io::Result<Option<LoopExit>> {
        if let Some(liar) = &mut self.liar {
            effects = liar.falsify(machine.state(), effects);
        }
        self.disk.write(&effects)?;
        let mut end = None;
        for effect in effects {
            match effect {
                Effect::Send { to, message } => self.send(machine, to, message),
                Effect::Fetch { from, ask } => self.fetch(machine, from, ask),
                Effect::Reply { call, reply } => {
                    let waiting = self.calls.remove(&call).expect("each call gets one reply");
                    self.reply(waiting, reply);
                }
                Effect::Keep(decided) => self.note_block(&decided),
                Effect::Accuse(evidence) => {
                    let seat = machine.state().file().seat_ever_of(&evidence.key);
                    warn!(
                        machine = seat.map(|it| it.to_string()),
                        "a machine has lied: it {evidence}"
                    );
                }
                Effect::Diverged => end = Some(LoopExit::Diverged),
                Effect::Log(..) | Effect::Sync(_) => {}
            }
        }
        Ok(end)
    }

    fn reply(&self, WaitingCall { queue, responder, is_last }: WaitingCall, reply: Reply) {
        let bytes = postcard::serialized_size(&reply).unwrap_or_default();
        self.shared.inbox.charge_reply(queue, bytes);
        match is_last && bytes <= LAST_REPLY_BYTES_MAX {
            true => responder.send_and_close(LedgerResponse::Ask(reply)),
            false => responder.send(LedgerResponse::Ask(reply)),
        }
    }

    fn note_block(&self, Decided { block, precommits }: &Decided) {
        debug!(height = %block.height, round = precommits.round, requests = block.requests().len(), "decided");
        if precommits.round > 0 {
            self.update_report(|report| report.failed_rounds += u64::from(precommits.round));
        }
    }

    fn publish_keys(&self, machine: &LedgerMachine) {
        let administrators = &machine.newest_file().administrators().keys;
        let writers = machine.state().writers().keys().chain(administrators);
        let writers = writers.map(|key| (*key, Queue::Writer(*key)));
        let machines = members(machine).map(|it| (it.key, Queue::Machine(it.key)));
        *self.shared.keys.write() = writers.chain(machines).collect();
    }

    fn send(&mut self, machine: &LedgerMachine, to: PublicKey, message: Message) {
        let sends = self.sends.entry(to).or_insert_with(|| Arc::new(Semaphore::new(SENDS_MAX)));
        let Ok(permit) = Arc::clone(sends).try_acquire_owned() else { return };
        let Some(member) = members(machine).find(|it| it.key == to) else { return };
        let call = self.links.call(member, Ask::Tell(message), CALL_TIMEOUT);
        self.runtime.spawn(async move {
            // Ignore failures: a lost message is resent if it is still needed.
            let _ = call.await;
            drop(permit);
        });
    }

    fn fetch(&self, machine: &LedgerMachine, from: PublicKey, ask: Ask) {
        let Some(member) = members(machine).find(|it| it.key == from) else { return };
        let call = self.links.call(member, ask, CALL_TIMEOUT);
        let shared = Arc::clone(&self.shared);
        self.runtime.spawn(essential("a call for blocks", async move {
            let blocks =
                if let Ok(Reply::Blocks(blocks)) = call.await { blocks } else { Vec::new() };
            shared.inbox.push(
                Queue::Machine(from),
                InboundConnection::default(),
                Arrival::Fetched(from, blocks),
            );
        }));
    }
}

fn members(machine: &LedgerMachine) -> impl Iterator<Item = &Member> {
    machine.newest_file().members().map(|(_, it)| it)
}
