//! Runs the golden scripts in `testscripts/`. Each file tests one behaviour, which the file name describes.
//!
//! A script simulates everything around one node (n2 by default): the server, the coordinators, and the node's log,
//! state and clock. Calls are named `c1`, `c2`, ..., and so are their responses. An entry is written as `3.6`, and a
//! range of entries as `3.6..3.8`. Times are in milliseconds. A list that contains a comma must be quoted.
//!
//! ```text
//! new [node=n2] [base=1.3] [log="1.4..1.5,2.6"] [applied=] [promised=e1/n1]
//!     [remembered=] [needs-copy=] [marked=] [unknown=] [catching-up=]
//!                                 starts a node with this disk state; `remembered`: the checkpoint recorded
//!                                 in the log; `unknown`: the node has never registered
//! registered [newest=e3/n1] [active="e3/n1 n1,n2,n3"] [nodes="n1,n2"] [marked=]
//! prepare CALL e4/n3
//! append CALL e3/n1 prev=3.6 [3.7..3.8] [committed=3.6] [round=]
//!     [full=]                     `full`: our log has no space left
//! committed 3.6                   a gateway knows that this entry is committed
//! pull CALL e4/n1 after=3.5
//! copy-from CALL e3/n1 source=n3 [differs=]
//! copied VERSION | failed
//! persisted [STEP], applied [VERSION], checkpoint VERSION, dropped VERSION, damaged
//! beat NODE [position=] [view="e3/n1 n1,n2"] [settings=2] [leaving=] [lost=] [address=] [disk=] [call=] [catching-up=]
//!                                 `call`: it arrives in a call, and not in an answer
//!     [limit=]                    `limit`: the sender's `state_bytes_max`
//! refused NODE
//! appoint CALL e4/n2 MEMBER... [active="n1,n2"] [cluster=]
//! announce e4/n1 MEMBER... [nodes="n1,n2"], activated e4/n1 MEMBER..., survey CALL
//! set NAME VALUE                  the server changes a setting
//! wait MS                         ticks every 10 ms
//! check-in                        asks whether a check-in with the server is due
//! introduce                       prints the node's registration request and its heartbeat
//! peers                           prints what the node concludes from the heartbeats of others
//! stop, state, staleness
//! ```
//!
//! Without an argument, `persisted` and `applied` complete everything that was requested.  

mod print;

use std::fmt::Write as _;

use bytes::{Bytes, BytesMut};
use goldenscript::{Command, Context};
use quorate_golden_scripts::{
    Args, ScriptResult, directory, list, members, parse, promise, run_all, view,
};
use quorate_protocol::entry::{Entry, Frame, decode_batch};
use quorate_protocol::entry_id::{EntryId, Promise};
use quorate_protocol::ids::{ClusterId, DiskId, Index, NodeId};
use quorate_protocol::rpc::appoint::{Announcement, Appointment};
use quorate_protocol::rpc::heartbeat::Beat;
use quorate_protocol::rpc::registry::Registered;
use quorate_protocol::rpc::replica::{Append, Prepare, Pull, TransferOrder};
use quorate_protocol::settings::Settings;
use quorate_protocol::time::{Millis, Moment};
use quorate_protocol::view::View;

use super::effect::Effect;
use super::event::{Arrival, CallId, Event, Ticket};
use super::replica::Recovered;
use super::{Core, NodeIdentity};
use crate::log::epoch_index::EpochIndex;
use crate::log::{LogState, Meta};

const TICK_MS: u64 = 10;
const CLUSTER: u128 = 7;
const ME: NodeId = NodeId(2);

struct Runner {
    core: Core,
    now: Moment,
    settings: Settings,
    rounds: u64,
    /// The newest `Persist` and `Apply` that the core asked for.
    step: Ticket,
    apply: EntryId,
}

impl Runner {
    fn new() -> Self {
        let settings = Settings::default();
        Self {
            core: Core::new(myself(ME, true), settings.clone(), Recovered::default()),
            now: Moment(0) + Millis(10_000),
            settings,
            rounds: 0,
            step: Ticket(0),
            apply: EntryId::ZERO,
        }
    }

    /// Steps the core, and prints the effects.
    fn take(&mut self, event: Event) -> String {
        let mut effects = Vec::new();
        self.core.step(self.now, event, &mut effects);
        let mut output = String::new();
        for effect in effects {
            writeln!(output, "{}", print::effect(&effect)).unwrap();
            match effect {
                Effect::Persist { ticket, .. } => self.step = ticket,
                Effect::Apply(through) => self.apply = through,
                _ => {}
            }
        }
        output
    }

    /// Starts a new node with the disk contents that the arguments describe.
    fn start(&mut self, args: &mut Args<'_>) -> ScriptResult<()> {
        let me = args.key("node")?.unwrap_or(ME);
        let base = args.key("base")?.unwrap_or_default();
        let applied = args.key("applied")?.unwrap_or(base);
        let mut epochs = EpochIndex::empty(base);
        for entry_id in args.key_as("log", entry_ids)?.unwrap_or_default() {
            epochs.extend(entry_id);
        }
        let meta = Meta {
            promised: args.key_as("promised", promise)?.unwrap_or_default(),
            durable_applied: args.key("remembered")?.unwrap_or(applied),
            lost_data: args.flag("marked"),
        };
        let log = LogState { meta, epochs };
        let found = Recovered { log, applied, needs_snapshot: args.flag("needs-copy") };
        let known = !args.flag("unknown");
        self.core = Core::new(myself(me, known), self.settings.clone(), found);
        if !args.flag("catching-up") {
            self.core.freshness.complete_at = Some(self.now);
        }
        Ok(())
    }

    fn registered(&self, args: &mut Args<'_>) -> ScriptResult<Event> {
        let node = self.core.node().unwrap_or(ME);
        let active = args.key_as("active", one_view)?;
        let of_view = active.as_ref().map(|view| view.members.with(node)).unwrap_or_default();
        Ok(Event::Registered(Box::new(Registered {
            cluster: ClusterId(CLUSTER),
            node,
            settings: self.settings.clone(),
            nodes: directory(&args.key_as("nodes", members)?.unwrap_or(of_view)),
            newest: args.key_as("newest", promise)?.unwrap_or(self.core.replica().promised()),
            active,
            lost_data: args.flag("marked"),
        })))
    }

    fn append(&mut self, args: &mut Args<'_>) -> ScriptResult<Event> {
        let call = call(args)?;
        let promise = args.take_as(promise)?;
        let prev = args.key("prev")?.ok_or("after what?")?;
        let round = args.flag("round").then(|| {
            self.rounds += 1;
            self.rounds
        });
        let committed = args.key("committed")?.unwrap_or_default();
        let room = !args.flag("full");
        let mut entries = Vec::new();
        while let Some(text) = args.word() {
            entries.extend(entry_ids(text)?);
        }
        let (batch, frames) = batch(prev, &entries)?;
        let append = Append { promise, prev, batch, committed, round };
        Ok(Event::Append { call, append, frames, room })
    }

    fn beat(&self, args: &mut Args<'_>) -> ScriptResult<Event> {
        let node: NodeId = args.take()?;
        let view = args.key_as("view", one_view)?.unwrap_or_default();
        let arrival = if args.flag("call") { Arrival::Call } else { Arrival::Answer };
        Ok(Event::Heard(
            Box::new(Beat {
                node,
                disk_id: DiskId(args.key("disk")?.unwrap_or(u128::from(node.0))),
                address: args.text("address").map_or(format!("host{}", node.0), str::to_owned),
                promised: view.promise(),
                view,
                position: args.key("position")?.unwrap_or_default(),
                leaving: args.flag("leaving"),
                settings: args.key("settings")?.unwrap_or_default(),
                state_bytes_max: args.key("limit")?.unwrap_or(u64::MAX),
                lost_server: args.flag("lost"),
                is_catching_up: args.flag("catching-up"),
            }),
            arrival,
        ))
    }

    fn appoint(&self, args: &mut Args<'_>) -> ScriptResult<Event> {
        let call = call(args)?;
        let active = args.key_as("active", members)?.unwrap_or_default();
        let cluster = ClusterId(args.key("cluster")?.unwrap_or(CLUSTER));
        let view = self.view(args)?;
        let nodes = directory(&view.members.union(&active));
        let settings = self.settings.clone();
        let appointment = Box::new(Appointment { cluster, view, active, nodes, settings });
        Ok(Event::Appoint(call, appointment))
    }

    /// Parses a view that is given as separate arguments, such as `e4/n1 n1 n2`.
    fn view(&self, args: &mut Args<'_>) -> ScriptResult<View> {
        Ok(view(args.take_as(promise)?, args.rest()?))
    }

    /// Parses a coordinator's call into an event.
    fn call(&mut self, name: &str, args: &mut Args<'_>) -> ScriptResult<Event> {
        if name == "append" {
            return self.append(args);
        }
        let call = call(args)?;
        let promise: Promise = args.take_as(promise)?;
        Ok(match name {
            "prepare" => Event::Prepare(call, Prepare { promise }),
            "pull" => {
                let after = args.key("after")?.ok_or("after what?")?;
                Event::Pull(call, Pull { promise, after, bytes_max: 1 })
            }
            _ => {
                let source = args.key("source")?.ok_or("from whom?")?;
                let address = String::new();
                let differs = args.flag("differs");
                Event::TransferFrom(call, TransferOrder { promise, source, address, differs })
            }
        })
    }

    fn event(&mut self, name: &str, args: &mut Args<'_>) -> ScriptResult<Event> {
        Ok(match name {
            "registered" => self.registered(args)?,
            "prepare" | "append" | "pull" | "copy-from" => self.call(name, args)?,
            "persisted" => {
                Event::Persisted(args.word().map(parse).transpose()?.map_or(self.step, Ticket))
            }
            "applied" => Event::Applied(args.word().map(parse).transpose()?.unwrap_or(self.apply)),
            "checkpoint" => Event::Checkpointed(args.take()?),
            "committed" => Event::Committed(args.take()?),
            "damaged" => Event::Damaged,
            "dropped" => Event::LogDropped(args.take()?),
            "copied" => Event::Copied(match args.word().ok_or("up to where?")? {
                "failed" => None,
                snapshot => Some(parse(snapshot)?),
            }),
            "beat" => self.beat(args)?,
            "refused" => Event::RefusedBy(args.take()?),
            "appoint" => self.appoint(args)?,
            "announce" => {
                let nodes = args.key_as("nodes", members)?.map(|nodes| directory(&nodes));
                let view = self.view(args)?;
                Event::Announce(Box::new(Announcement {
                    newest: view.promise(),
                    nodes: nodes.unwrap_or_else(|| self.core.nodes().clone()),
                    active: Some(view),
                    drained: None,
                }))
            }
            "activated" => Event::Activated(self.view(args)?),
            "set" => {
                self.settings.set(&args.take::<String>()?, &args.take::<String>()?)?;
                Event::Settings(Box::new(self.settings.clone()))
            }
            "stop" => Event::Stop,
            other => return Err(format!("no command {other}").into()),
        })
    }

    fn wait(&mut self, span: u64) -> String {
        let mut output = String::new();
        for _ in 0..span / TICK_MS {
            self.now = self.now + Millis(TICK_MS);
            output += &self.take(Event::Tick);
        }
        output
    }
}

impl goldenscript::Runner for Runner {
    type Command = Command;

    fn run(&mut self, command: &Command, _: &Context) -> ScriptResult<String> {
        let mut args = Args::of(command);
        let output = match command.name.as_str() {
            "new" => {
                self.start(&mut args)?;
                String::new()
            }
            "wait" => self.wait(args.take()?),
            "state" => print::core(&self.core),
            "introduce" => print::introduction(&self.core),
            "peers" => print::peers(&self.core, self.now),
            "staleness" => match self.core.staleness(self.now) {
                Some(age) => format!("at most {age} old\n"),
                None => "never up to date\n".to_owned(),
            },
            "check-in" => match self.core.check_in(self.now) {
                Some(request) => format!("{}\n", print::effect(&Effect::AskServer(request))),
                None => "no check-in\n".to_owned(),
            },
            "survey" => {
                format!("c{}: {}\n", call(&mut args)?.0, print::survey(&self.core.survey(self.now)))
            }
            name => {
                let event = self.event(name, &mut args)?;
                self.take(event)
            }
        };
        args.finish()?;
        Ok(output)
    }
}

fn myself(node: NodeId, known: bool) -> NodeIdentity {
    NodeIdentity {
        certificate: None,
        public_address: None,
        address: format!("host{}", node.0),
        disk_id: DiskId(node.0.into()),
        identity: known.then_some((ClusterId(CLUSTER), node)),
    }
}

fn call(args: &mut Args<'_>) -> ScriptResult<CallId> {
    args.take_as(|text| Ok(CallId(parse(text.trim_start_matches('c'))?)))
}

/// Parses a view that is given as one argument, such as `e3/n1 n1,n2,n3`.
fn one_view(text: &str) -> ScriptResult<View> {
    let (by, of) = text.split_once(' ').ok_or("a view is EPOCH/NODE MEMBERS")?;
    Ok(view(promise(by)?, members(of)?))
}

/// Parses `3.6`, `3.6..3.8`, or a list of such items.
fn entry_ids(text: &str) -> ScriptResult<Vec<EntryId>> {
    let mut entry_ids = Vec::new();
    for run in list::<String, Vec<_>>(text)? {
        let (first, last) = run.split_once("..").unwrap_or((&run, &run));
        let (first, last): (EntryId, EntryId) = (parse(first)?, parse(last)?);
        let entry = |index| EntryId { index: Index(index), ..first };
        entry_ids.extend((first.index.0..=last.index.0).map(entry));
    }
    Ok(entry_ids)
}

/// Returns a batch of entries that change nothing.
fn batch(prev: EntryId, entry_ids: &[EntryId]) -> ScriptResult<(Bytes, Vec<Frame>)> {
    let mut bytes = BytesMut::new();
    for entry_id in entry_ids {
        Entry::barrier(*entry_id).encode(&mut bytes);
    }
    let bytes = bytes.freeze();
    let frames = decode_batch(prev, &bytes)?;
    Ok((bytes, frames))
}

#[test]
fn scripts() {
    run_all(concat!(env!("CARGO_MANIFEST_DIR"), "/src/core/testscripts"), Runner::new);
}
