//! Runs the golden scripts in `testscripts/`. Each file tests one behaviour, which the file name describes.
//!
//! A script simulates all processes around one coordinator, which is n1 by default. The runner simulates the
//! coordinator's own replica: entries sent to the replica are in its log immediately, are acknowledged by `held n1`,
//! and are in its state after `applied`. Times are in milliseconds. Every command ends with `Drained`, unless it is
//! tagged `[more]`.
//!
//! ```text
//! own NODE [log=1.1,1.2] [base=1.0] [applied=1.2]     the coordinator's node id, log and state
//! appoint EPOCH MEMBER… [active=n1,n2] [nodes=n1,n2]  appoints the coordinator
//! serve EPOCH MEMBER… [nodes=]    runs a complete takeover or membership change, in which all nodes respond
//! prepared NODE POSITION | fenced=e2/n2 | marked | notready | lost [epoch=]
//! held NODE [LAST] [all=] [full=] acknowledges the oldest unanswered append, or all of them;
//!                                 `full`: the node's log has no space left
//! applying NODE…                  acknowledges all appends except the rounds
//! gap NODE HINT, refused NODE fenced=e2/n2|marked|notready, lost NODE
//! answers NODE [other|unknown|nothing] [epoch=] [number=]  answers the oldest unanswered round; by default with the
//!                                 fingerprint of our own state
//! pulled NODE [FIRST LAST] [gap=1.2] [old=1.2] [lost=] [epoch=]   `epoch`, here and elsewhere: the call was made in
//!                                 this earlier epoch
//! copied [VERSION]                our own snapshot transfer ended; without an entry id it failed
//! copies NODE                     more bytes of a snapshot, an append or a pull have crossed the link to a node
//! applied [VERSION]               our own state applies what is committed; after `serve` it does so by itself
//! lags                            stops our own state from applying entries automatically
//! notices                         lets the coordinator send commit notices before the next tick
//! promised e2/n2                  our own replica promises to follow another coordinator
//! damaged KEY                     flips a bit in our own state, which is detected when the key is read
//! write CALL KEY VALUE [lease=] [token=c1.1] [for=MS] [times=]  `times`: repeats the value
//! delete CALL KEY, grant CALL LEASE MS, revoke CALL LEASE, raise CALL VERSION [token=] [for=]
//!                                 `key=` gives a lease a key
//! publish CALL KEY VALUE          `layer=` makes any transaction a layer's; `room=`: it needs free capacity;
//!                                 `prepare=` makes it a part of a cross-shard transaction
//! barrier CALL                    a client sends a barrier
//! cursor CALL NAME LEASE [to=], remove-cursor CALL NAME
//! clear CALL PREFIX               deletes a range
//! scan CALL PREFIX [times=]       a change with `times` conditions on a range
//! compare CALL KEY [times=]       a change with `times` conditions on one key
//! users CALL NAME…                turns access control on; each user may read and write `NAME/…`
//! remove CALL NAME                removes a user
//! read CALL KEY [times=] [keys=], keep CALL LEASE [ask=], confirm CALL [for=]   `ask`: does not renew
//! by NAME | machine | unauthenticated | unknown     sets the caller; initially a client without a login
//! knows VERSION [except=n2]       the state machine version that the nodes support; initially 1
//! time MS                         sets the wall-clock time
//! activated [refused=] [lost=] [members=] [epoch=], proposed EPOCH MEMBER… | refused | lost [epoch=]
//! resigned [newest=e2/n2]         the server refuses a resignation as stale
//! checked-in [newest=e2/n2]       the server responds to our node's check-in
//! live [newest=e2/n2] [nodes=n1,n2] [instead=n2,n4] [removed=n3] [marked=n3] [refused=] [lost=] [epoch=]
//!                                 `instead`: these nodes have the same address
//! report REPORTER SILENT [epoch=], leaving NODE [back=], stop
//! set NAME VALUE                  changes a setting; the next `live` notifies the coordinator
//! shard ID VERSION                the registry belongs to this shard, which has this state machine version
//! settings [version=]             the server sends the settings to this node; prints the coordinator's version
//! wait MS                         ticks every 10 ms
//! own-log-lost VERSION            our own log lacks everything after this entry
//! own-log-dropped VERSION         a checkpoint drops our own log up to this entry
//! full, room                      sets whether our own log has space for another batch
//! state-full, state-room [BYTES]  sets whether our own state has free capacity
//! state                           prints the coordinator's role, view and last committed entry
//! expiry [LEASE]                  prints when this lease expires, or else the next one
//! needs-reply VERSION             prints whether the coordinator wants the result of this entry
//! ```

mod print;
mod requests;
mod world;

use std::fmt::Write as _;

use goldenscript::{Command, Context};
use quorate_golden_scripts::{Args, ScriptResult, directory, members, parse, promise, run_all};
use quorate_protocol::access::{Author, Principal};
use quorate_protocol::entry::Token;
use quorate_protocol::entry_id::EntryId;
use quorate_protocol::events::TakeoverReason;
use quorate_protocol::ids::{ClientId, Epoch, Fingerprint, Index, NodeId, RequestNumber, ShardId};
use quorate_protocol::record::Key;
use quorate_protocol::rpc::ReplicaRefused;
use quorate_protocol::rpc::appoint::{Announcement, Appointment};
use quorate_protocol::rpc::kv;
use quorate_protocol::rpc::registry::{
    Live, LiveReply, Proposal, RegistryError, RegistryRequest, RegistryResponse, Resignation,
};
use quorate_protocol::rpc::replica::{Appended, Holds, NodeReport, Prepared, Pulled, RoundReply};
use quorate_protocol::settings::Settings;
use quorate_protocol::shard::ShardIdentity;
use quorate_protocol::time::{Millis, Moment, Timestamp};
use quorate_protocol::view::{Directory, Members, View};

use super::Core;
use super::event::{CallId, Event};
use world::{Sent, World};

const TICK_MS: u64 = 10;

struct Runner {
    core: Core,
    world: World,
    now: Moment,
    settings: Settings,
    requests: u64,
    caller: Principal,
    /// Whether the local state applies committed entries immediately.
    keeps_up: bool,
    sends_notices: bool,
    /// The nodes that have been members, as the server counts them.
    counted: Members,
}

impl Runner {
    fn new() -> Self {
        let settings = Settings::default();
        Self {
            core: Core::new(NodeId(1), settings.clone()),
            world: World::new(NodeId(1)),
            now: Moment(0),
            settings,
            requests: 0,
            caller: Principal::Unknown,
            keeps_up: false,
            sends_notices: false,
            counted: Members::default(),
        }
    }

    /// Handles one event. Returns the effects as text.
    fn step(&mut self, event: Event) -> String {
        let mut effects = Vec::new();
        let log = self.world.epochs();
        self.core.step(self.now, event, &self.world.replica(&log), &mut effects);
        let mut output = String::new();
        for effect in effects {
            if let Some(line) = print::effect(&effect, self.core.me()) {
                writeln!(output, "{line}").unwrap();
            }
            self.world.carry_out(effect);
        }
        output
    }

    /// Delivers `Drained`. Unless the script asks for commit notices, they are suppressed, so that the script need not
    /// answer them. The next tick then sends the commit position, as it does while requests are waiting.
    fn drained(&mut self) -> String {
        if self.sends_notices {
            return self.step(Event::Drained);
        }
        let everything = EntryId::new(u64::MAX, u64::MAX);
        let before = self.core.streams.peers.clone();
        self.core.streams.peers.values_mut().for_each(|it| it.committed_sent = everything);
        let output = self.step(Event::Drained);
        for (node, stream) in &mut self.core.streams.peers {
            if stream.committed_sent == everything {
                stream.committed_sent = before[node].committed_sent;
            }
        }
        output
    }

    fn view(&self, epoch: Epoch, members: &Members) -> View {
        View { epoch, coordinator: self.world.me, members: members.clone() }
    }

    /// Returns the epoch in which a call was made. By default, that is the current epoch.
    fn epoch(&self, args: &mut Args<'_>) -> ScriptResult<Epoch> {
        Ok(args.key("epoch")?.unwrap_or(self.core.view().epoch))
    }

    fn directory(&self, nodes: &Members) -> Directory {
        let mut nodes = directory(nodes);
        nodes.activate(&self.counted, &Members::default());
        nodes
    }

    fn appoint(
        &mut self,
        epoch: Epoch,
        members: &Members,
        active: &Members,
        nodes: &Members,
    ) -> String {
        let view = self.view(epoch, members);
        self.counted = self.counted.union(active);
        self.step(Event::Appointed(Box::new(Appointment {
            cluster: quorate_protocol::ids::ClusterId(7),
            view,
            active: active.clone(),
            nodes: self.directory(nodes),
            settings: self.settings.clone(),
        })))
    }

    /// Runs a takeover in which every node responds immediately and has the same log as the coordinator.
    fn serve(&mut self, args: &mut Args<'_>) -> ScriptResult<String> {
        let epoch = args.take()?;
        let nodes = args.key_as("nodes", members)?;
        let members: Members = args.rest()?;
        let active =
            if self.core.view().epoch.0 == 0 { &members } else { &self.core.view().members };
        let active = active.clone();
        let mut output = self.appoint(epoch, &members, &active, &nodes.unwrap_or(members.clone()));
        let position = self.world.last();
        for node in members.union(&active).iter() {
            output += &self.prepared(node, epoch, Some(Ok(position)));
        }
        for _ in 0..2 {
            output += &self.drained();
            for node in members.iter() {
                output += &self.held(node, None, true, true)?;
            }
        }
        output += &self.server_answers("activated", args)?;
        for node in members.iter() {
            output += &self.held(node, None, true, true)?;
        }
        output += &self.applied(None);
        Ok(output)
    }

    fn prepared(
        &mut self,
        from: NodeId,
        epoch: Epoch,
        answer: Option<Result<EntryId, ReplicaRefused>>,
    ) -> String {
        let supported_version =
            self.world.supported_version - u32::from(self.world.older.contains(from));
        let log_base = EntryId::ZERO;
        let applied = EntryId::ZERO;
        let full = |position| Prepared { position, log_base, applied, supported_version };
        self.step(Event::Prepared { from, epoch, answer: answer.map(|it| it.map(full)) })
    }

    /// Answers the oldest unanswered append of a node, or all of them.
    fn held(
        &mut self,
        from: NodeId,
        last: Option<EntryId>,
        all: bool,
        room: bool,
    ) -> ScriptResult<String> {
        let mut output = String::new();
        while let Some(sent) = self.world.oldest(from) {
            let last = last.unwrap_or(sent.last);
            output += &self.appended(from, sent, Some(Appended::Held { last, round: None, room }));
            if !all {
                return Ok(output);
            }
        }
        if all { Ok(output) } else { Err("nothing is unanswered".into()) }
    }

    /// Simulates nodes that are applying a slow entry: they acknowledge appends, but respond to no read round.
    fn applying(&mut self, args: &mut Args<'_>) -> ScriptResult<String> {
        let mut output = String::new();
        while let Some(from) = args.word().map(parse).transpose()? {
            while let Some(sent) = self.world.oldest_of_kind(from, false) {
                let held = Appended::Held { last: sent.last, round: None, room: true };
                output += &self.appended(from, sent, Some(held));
            }
        }
        Ok(output)
    }

    fn appended(&mut self, from: NodeId, sent: Sent, answer: Option<Appended>) -> String {
        let Sent { sequence, epoch, .. } = sent;
        self.step(Event::Appended { from, sequence, epoch, answer })
    }

    /// Answers the oldest unanswered round of a node.
    fn answers(&mut self, args: &mut Args<'_>) -> ScriptResult<String> {
        let from: NodeId = args.take()?;
        let epoch = args.key("epoch")?;
        let number = args.key("number")?;
        let sent = self.world.oldest_of_kind(from, true).ok_or("no round is unanswered")?;
        let ours = self.world.store.fingerprint_at(sent.committed.index);
        let holds = match args.word() {
            None => Holds::State(ours.ok_or("ours is not known")?),
            Some("other") => Holds::State(Fingerprint(7 << 100)),
            Some("unknown") => Holds::Unknown,
            Some(_) => Holds::Nothing,
        };
        let epoch = epoch.unwrap_or(sent.epoch);
        let number = number.or(sent.round).ok_or("it is a round")?;
        let round = Some(RoundReply { epoch, number, holds });
        let held = Appended::Held { last: sent.last, round, room: true };
        Ok(self.appended(from, sent, Some(held)))
    }

    fn pulled(&mut self, args: &mut Args<'_>) -> ScriptResult<String> {
        let from = args.take()?;
        let epoch = self.epoch(args)?;
        let answer = if args.flag("lost") {
            None
        } else if let Some(hint) = args.text("gap") {
            Some(Pulled::Gap { hint: parse(hint)? })
        } else if let Some(base) = args.text("old") {
            Some(Pulled::TooOld { base: parse(base)? })
        } else {
            let batch = world::batch(args.take()?, args.take()?);
            if batch.len() > self.world.pull_bytes_max {
                return Err("the pull did not ask for so many entries".into());
            }
            Some(Pulled::Entries { batch })
        };
        Ok(self.step(Event::Pulled { from, epoch, answer }))
    }

    fn applied(&mut self, through: Option<EntryId>) -> String {
        let (through, replies) = self.world.apply(through);
        self.step(Event::Applied { through, replies })
    }

    fn change(&mut self, command: &str, args: &mut Args<'_>) -> ScriptResult<String> {
        self.requests += 1;
        let (client, request) = match args.text("token") {
            Some(token) => token.split_once('.').ok_or("a token is CLIENT.REQUEST")?,
            None => (&*requests::client(&self.caller).to_string(), &*self.requests.to_string()),
        };
        let token = Token {
            client: ClientId(parse(client.trim_start_matches('c'))?),
            request: RequestNumber(parse(request)?),
            done: RequestNumber(0),
            start_index: Index(0),
        };
        let (call, deadline) = self.request(args)?;
        let command = requests::command(command, args)?;
        let author = Author::of(&self.caller, None);
        let change = kv::Change { token, command, shard: None };
        Ok(self.step(Event::Change { call, author, change, deadline }))
    }

    fn request(&self, args: &mut Args<'_>) -> ScriptResult<(CallId, Moment)> {
        let timeout = args.key("for")?.unwrap_or(60_000);
        let call = args.word().ok_or("no call")?;
        Ok((CallId(parse(call.trim_start_matches('t'))?), self.now + Millis(timeout)))
    }

    /// Simulates the server's response to the coordinator's last request of this kind.
    fn server_answers(&mut self, name: &str, args: &mut Args<'_>) -> ScriptResult<String> {
        use {RegistryRequest as Asked, RegistryResponse as Answer};
        let epoch = self.epoch(args)?;
        let view = View { epoch, ..self.core.view().clone() };
        let coordinator = view.coordinator;
        let claim = view.promise();
        let newest = args.key_as("newest", promise)?.unwrap_or(claim);
        let lost = args.flag("lost");
        let refused = args.flag("refused");
        let refusal = RegistryError::Stale { epoch, newest };
        let (request, answer) = match name {
            "activated" => {
                self.counted = self.counted.union(&view.members);
                let members = args.key_as("members", members)?.unwrap_or(view.members);
                let answer = if refused { Err(refusal) } else { Ok(View { members, ..view }) };
                (Asked::Activate { view: claim }, Answer::Activate(answer))
            }
            "resigned" => {
                let resignation =
                    Resignation { epoch, node: coordinator, reason: TakeoverReason::Stuck };
                (Asked::Resign { resignation }, Answer::Resign(Err(refusal)))
            }
            "checked-in" => {
                let known = Announcement {
                    active: None,
                    newest,
                    nodes: Directory::default(),
                    drained: None,
                };
                (Asked::CheckIn { node: coordinator }, Answer::CheckIn(Ok(known)))
            }
            "proposed" => {
                let members = Members::default();
                let evicted = Members::default();
                let proposal =
                    Proposal { epoch, coordinator, members, evicted, stalled: Members::default() };
                let answer = match lost || refused {
                    true => Err(refusal),
                    false => Ok(self.view(args.take()?, &args.rest()?)),
                };
                (Asked::ProposeMembers { proposal }, Answer::ProposeMembers(answer))
            }
            _ => {
                let nodes = args.key_as("nodes", members)?;
                let mut nodes = self.directory(&nodes.unwrap_or(view.members));
                let removed = args.key_as("removed", members)?.unwrap_or_default();
                let lost_data = args.key_as("marked", members)?.unwrap_or_default();
                for (node, known) in nodes.iter_mut() {
                    known.removed = removed.contains(*node);
                    known.lost_data = lost_data.contains(*node);
                }
                let instead = args.key_as("instead", members)?.unwrap_or_default();
                if let Some(first) = instead.iter().next() {
                    let address = nodes[&first].address.clone();
                    for node in instead.iter() {
                        nodes.entry(node).and_modify(|known| known.address.clone_from(&address));
                    }
                }
                let answer = LiveReply { settings: self.settings.clone(), nodes, newest };
                let live = Live { claim, positions: Vec::new(), shard: None, worked_at: None };
                let answer = if refused { Err(refusal) } else { Ok(answer) };
                (Asked::ReportLive { live }, Answer::ReportLive(answer))
            }
        };
        Ok(self.step(Event::ServerAnswered(request, (!lost).then(|| Box::new(answer)))))
    }

    /// Changes the server's data. The coordinator learns of the change from the server's next message.
    fn change_registry(&mut self, name: &str, args: &mut Args<'_>) -> ScriptResult<()> {
        match name {
            "shard" => {
                self.settings.shard = Some(ShardIdentity {
                    id: ShardId(args.take()?),
                    state_machine_version: args.take()?,
                });
                self.settings.version += 1;
            }
            _ => {
                let name = args.word().ok_or("name")?;
                let value = args.word().ok_or("value")?;
                self.settings.set(name, value)?;
            }
        }
        Ok(())
    }

    /// Simulates the server's response to this node's request for the settings.
    fn settings(&mut self, args: &mut Args<'_>) -> ScriptResult<String> {
        let version = args.key("version")?.unwrap_or(self.settings.version);
        let answer = RegistryResponse::Settings(Ok(Settings { version, ..self.settings.clone() }));
        let event = Event::ServerAnswered(RegistryRequest::Settings {}, Some(Box::new(answer)));
        let output = self.step(event);
        Ok(format!("{output}settings version {}\n", self.core.settings().version))
    }

    fn expiry(&self, args: &mut Args<'_>) -> ScriptResult<String> {
        let expiry = match args.word() {
            Some(lease) => self.core.expiry_of(parse(lease)?),
            None => self.core.next_expiry(),
        };
        Ok(expiry.map_or("no expiry\n".into(), |at| format!("expires in {}\n", at.since(self.now))))
    }

    fn wait(&mut self, span: u64) -> String {
        let mut output = String::new();
        for _ in 0..span / TICK_MS {
            self.now = self.now + Millis(TICK_MS);
            output += &self.step(Event::Tick);
            output += &self.drained();
        }
        output
    }

    fn dispatch(&mut self, name: &str, args: &mut Args<'_>) -> ScriptResult<String> {
        let mut output = String::new();
        match name {
            "own" => {
                let me = args.take()?;
                self.core = Core::new(me, self.settings.clone());
                self.world = World::with(me, args)?;
            }
            "appoint" => {
                let epoch = args.take()?;
                let active = args.key_as("active", members)?;
                let nodes = args.key_as("nodes", members)?;
                let members: Members = args.rest()?;
                let active = active.unwrap_or(members.clone());
                let nodes = nodes.unwrap_or(members.union(&active));
                output = self.appoint(epoch, &members, &active, &nodes);
            }
            "serve" => {
                self.keeps_up = true;
                output = self.serve(args)?;
            }
            "notices" => self.sends_notices = true,
            "lags" => self.keeps_up = false,
            "applied" => {
                let through = args.word().map(parse).transpose()?;
                output = self.applied(through);
            }
            "promised" => self.world.promised = args.take_as(promise)?,
            "by" => self.caller = args.take_as(requests::principal)?,
            "knows" => {
                self.world.supported_version = args.take()?;
                self.world.older = args.key_as("except", members)?.unwrap_or_default();
            }
            "time" => self.world.time = Timestamp(args.take()?),
            "write" | "delete" | "clear" | "scan" | "compare" | "grant" | "revoke" | "raise"
            | "users" | "remove" | "publish" | "cursor" | "remove-cursor" | "barrier" | "add" => {
                output = self.change(name, args)?;
            }
            "read" | "keep" | "confirm" => {
                let (call, deadline) = self.request(args)?;
                let query = requests::query(name, self.caller.clone(), args)?;
                output = self.step(Event::Query { call, query, deadline });
            }
            "damaged" => {
                let key = args.word().ok_or("no key")?;
                self.world.store.damage(&Key::from(key));
            }
            "state-full" => self.world.state_bytes_max = 0,
            "state-room" => {
                self.world.state_bytes_max = args.word().map_or(Ok(u64::MAX), parse)?;
            }
            "report" => {
                let reporter = args.take()?;
                let silent = args.take()?;
                let epoch = self.epoch(args)?;
                output = self.step(Event::Reported(NodeReport { epoch, reporter, silent }));
            }
            "leaving" => {
                let node = args.take()?;
                let leaving = !args.flag("back");
                output = self.step(Event::Leaving { node, leaving });
            }
            "copies" => output = self.step(Event::Transferring { node: args.take()? }),
            "stop" => output = self.step(Event::Stop),
            "activated" | "proposed" | "resigned" | "checked-in" | "live" => {
                output = self.server_answers(name, args)?;
            }
            "set" | "shard" => self.change_registry(name, args)?,
            "settings" => output = self.settings(args)?,
            "wait" => output = self.wait(args.take()?),
            "own-log-lost" => self.world.truncate(args.take()?),
            "own-log-dropped" => self.world.drop_through(args.take()?),
            "full" | "room" => self.world.room = name == "room",
            "state" => output = print::core(&self.core),
            "expiry" => output = self.expiry(args)?,
            "needs-reply" => output = format!("{}\n", self.core.needs_reply(args.take()?)),
            other => output = self.node_answers(other, args)?,
        }
        Ok(output)
    }

    /// Simulates the responses of nodes to the coordinator's calls.
    fn node_answers(&mut self, name: &str, args: &mut Args<'_>) -> ScriptResult<String> {
        Ok(match name {
            "prepared" => {
                let from = args.take()?;
                let answer = if let Some(answer) = refused(args)? {
                    Some(Err(answer))
                } else {
                    let position = args.word().ok_or("no position")?;
                    if position == "lost" { None } else { Some(Ok(parse(position)?)) }
                };
                self.prepared(from, self.epoch(args)?, answer)
            }
            "held" => {
                let from = args.take()?;
                let all = args.flag("all");
                let room = !args.flag("full");
                let last = args.word().map(parse).transpose()?;
                self.held(from, last, all, room)?
            }
            "applying" => self.applying(args)?,
            "gap" | "refused" | "lost" => {
                let from = args.take()?;
                let answer = match name {
                    "gap" => Some(Appended::Gap { hint: args.take()? }),
                    "refused" => Some(Appended::Refused(refused(args)?.ok_or("refused how?")?)),
                    _ => None,
                };
                let sent = self.world.oldest(from).ok_or("nothing is unanswered")?;
                self.appended(from, sent, answer)
            }
            "answers" => self.answers(args)?,
            "pulled" => self.pulled(args)?,
            "copied" => {
                // The argument is the last entry of the snapshot. Without an argument, the transfer was abandoned.
                let to = args.word().map(parse).transpose()?;
                if let Some(to) = to {
                    self.world.copied(to);
                }
                self.step(Event::Copied { done: to.is_some() })
            }
            other => return Err(format!("no command {other}").into()),
        })
    }
}

impl goldenscript::Runner for Runner {
    type Command = Command;

    fn run(&mut self, command: &Command, context: &Context) -> ScriptResult<String> {
        let mut args = Args::of(command);
        let mut output = self.dispatch(&command.name, &mut args)?;
        args.finish()?;
        if self.keeps_up && self.world.lags() {
            output += &self.applied(None);
        }
        if !context.tags.contains("more") {
            output += &self.drained();
        }
        Ok(output)
    }
}

fn refused(args: &mut Args<'_>) -> ScriptResult<Option<ReplicaRefused>> {
    Ok(if let Some(promised) = args.text("fenced") {
        Some(ReplicaRefused::Fenced { promised: promise(promised)? })
    } else if args.flag("marked") {
        Some(ReplicaRefused::LostData)
    } else if args.flag("notready") {
        Some(ReplicaRefused::NotReady)
    } else {
        None
    })
}

#[test]
fn scripts() {
    run_all(concat!(env!("CARGO_MANIFEST_DIR"), "/src/testscripts"), Runner::new);
}
