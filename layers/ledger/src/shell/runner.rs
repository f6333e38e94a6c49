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
use super::inbox::{Inbox, Queue};
use crate::core::{CallId, Config, Effect, Event, Machine};
use crate::format::{Ask, Decided, Height, LedgerFile, Member, Message, PublicKey, Reply, Status};
use crate::lies::Liar;
use crate::links::{LedgerResponse, Links};

/// The maximum number of messages in flight to one machine. Further messages are dropped, and resent later if they are
/// still needed.
const SENDS_MAX: usize = 256;
const CALL_TIMEOUT: Duration = Duration::from_secs(10);

const STATUS_INTERVAL: Duration = Duration::from_millis(200);

#[derive(Debug)]
pub(super) enum Arrival {
    Call(Ask, Responder<LedgerResponse>),
    /// A call whose connection is closed after the reply.
    LastCall(Ask, Responder<LedgerResponse>),
    Message(PublicKey, Message, Responder<LedgerResponse>),
    Fetched(PublicKey, Vec<Decided>),
}

/// The state shared between the network thread and the machine's thread.
#[derive(Debug)]
pub(super) struct Shared {
    pub(super) inbox: Inbox<Arrival>,
    /// The keys of machines and writers, indexed by their first 16 bytes.
    pub(super) keys: RwLock<BTreeMap<[u8; 16], Queue>>,
    pub(super) report: Mutex<Report>,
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
    pub(super) shared: Arc<Shared>,
    pub(super) config: Config,
    pub(super) disk: Disk,
    pub(super) liar: Option<Liar>,
    pub(super) links: Links,
    pub(super) runtime: Handle,
    pub(super) started: Instant,
    pub(super) sends: BTreeMap<PublicKey, Arc<Semaphore>>,
    /// The calls that wait for a reply. The flag is set if the connection must be closed after the reply.
    pub(super) calls: BTreeMap<CallId, (Responder<LedgerResponse>, bool)>,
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
            let mut machine = Machine::new(self.now(), self.config.clone(), recovered);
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

    fn serve(&mut self, machine: &mut Machine) -> io::Result<LoopExit> {
        let shared = Arc::clone(&self.shared);
        let mut status_at = Instant::now();
        let mut file_number = 0;
        self.publish_keys(machine);
        loop {
            let wake_at = self.started + Duration::from_micros(machine.wake_at().0);
            let Some(queues) = shared.inbox.wait(wake_at) else { return Ok(LoopExit::Stopped) };
            let mut damage = Ok(None);
            for queue in queues {
                shared.inbox.serve(queue, |arrival| {
                    if let Ok(None) = damage {
                        damage = self.take(machine, arrival);
                    }
                });
            }
            let effects = machine.advance(self.now());
            if let Some(end) = self.carry_out(machine, effects)?.or(damage?) {
                return Ok(end);
            }
            if file_number != machine.state().file().number() {
                file_number = machine.state().file().number();
                self.log_seat(machine.state().file());
                if self.config.file != *machine.newest_file() {
                    self.config.file = machine.newest_file().clone();
                    self.disk.save_file(&self.config.file)?;
                }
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

    fn take(&mut self, machine: &mut Machine, arrival: Arrival) -> io::Result<Option<LoopExit>> {
        let is_last = matches!(arrival, Arrival::LastCall(..));
        let event = match arrival {
            Arrival::Message(from, message, responder) => {
                responder.send(LedgerResponse::Ask(Reply::Heard));
                Event::Message { from, message }
            }
            Arrival::Fetched(from, blocks) => Event::Fetched { from, blocks },
            // Drop the call if the caller has given up, or is not reading its replies.
            Arrival::Call(_, responder)
                if responder.deadline() < Instant::now() || !responder.has_room() =>
            {
                return Ok(None);
            }
            Arrival::Call(ask, responder) | Arrival::LastCall(ask, responder) => {
                self.last_call += 1;
                let call = CallId(self.last_call);
                self.calls.insert(call, (responder, is_last));
                match ask {
                    Ask::Blocks(height) => match self.disk.load(height)? {
                        Some(blocks) => Event::Loaded { call, blocks },
                        None => return Ok(Some(LoopExit::Damaged)),
                    },
                    ask => Event::Ask { call, ask },
                }
            }
        };
        machine.handle(self.now(), event);
        Ok(None)
    }

    fn carry_out(
        &mut self,
        machine: &Machine,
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
                Effect::Fetch { from, height } => self.fetch(machine, from, height),
                Effect::Reply { call, reply } => match self.calls.remove(&call) {
                    Some((responder, true)) => responder.send_and_close(LedgerResponse::Ask(reply)),
                    Some((responder, false)) => responder.send(LedgerResponse::Ask(reply)),
                    None => unreachable!("each call gets one reply"),
                },
                Effect::Keep(decided) => self.note_block(machine, &decided),
                Effect::Accuse(evidence) => {
                    let seat = machine.state().file().seat_ever_of(&evidence.key);
                    warn!(
                        machine = seat.map(|it| it.to_string()),
                        "a machine has lied: it {evidence}"
                    );
                }
                Effect::Diverged => end = Some(LoopExit::Diverged),
                Effect::Log(..) | Effect::Sync => {}
            }
        }
        Ok(end)
    }

    fn note_block(&self, machine: &Machine, Decided { block, precommits }: &Decided) {
        debug!(height = %block.height, round = precommits.round, requests = block.requests().len(), "decided");
        if precommits.round > 0 {
            self.update_report(|report| report.failed_rounds += u64::from(precommits.round));
        }
        let administrator = machine.state().file().administrator();
        if block.requests().iter().any(|request| request.writer == *administrator) {
            self.publish_keys(machine);
        }
    }

    fn publish_keys(&self, machine: &Machine) {
        let writers = machine.state().writers().keys().map(|key| (key, Queue::Writer(*key)));
        let machines = members(machine).map(|it| (&it.key, Queue::Machine(it.key)));
        let keys = writers.chain(machines).map(|(key, queue)| (super::first_half(&key.0), queue));
        *self.shared.keys.write() = keys.collect();
    }

    fn send(&mut self, machine: &Machine, to: PublicKey, message: Message) {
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

    fn fetch(&self, machine: &Machine, from: PublicKey, height: Height) {
        let Some(member) = members(machine).find(|it| it.key == from) else { return };
        let call = self.links.call(member, Ask::Blocks(height), CALL_TIMEOUT);
        let shared = Arc::clone(&self.shared);
        self.runtime.spawn(essential("a call for blocks", async move {
            let blocks =
                if let Ok(Reply::Blocks(blocks)) = call.await { blocks } else { Vec::new() };
            shared.inbox.push(Queue::Machine(from), Arrival::Fetched(from, blocks));
        }));
    }
}

/// Returns the machines of the newest ledger file, followed by the machines of the file in the state. A search by key
/// therefore finds the newest address first.
fn members(machine: &Machine) -> impl Iterator<Item = &Member> {
    machine.newest_file().members().chain(machine.state().file().members()).map(|(_, it)| it)
}
