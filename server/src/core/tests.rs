//! Runs the golden scripts in `testscripts/`. Each file tests one behaviour, which the file name describes.
//!
//! A script simulates all processes around the server. Times are in milliseconds. Disks are letters, and a node's
//! address starts with the letter of its first disk. By default, each `persist` is durable before the next command.
//! After `hold`, only `persisted` makes it durable. The invariants are checked at every step.
//!
//! ```text
//! cluster N                     N nodes, registered and active as e2 (as e1 for one)
//! founded SERVER…               a registry without a view, which expects a node beside each server
//! servers SERVER…               the addresses of the registry members change
//! register DISK_ID [address=A] [as=n1 position=1.2 promised=e1/n1  cluster=7
//!                             marked=] [process=9] [certificate=1] [gone=]
//! report EPOCH REPORTER VOTE    resign EPOCH NODE [leaving=]
//! propose EPOCH NODE MEMBER… [stalled=n3]
//! progress EPOCH NODE           activate EPOCH NODE
//! pause EPOCH NODE (MS [ABSENT…] | unmeasured=) [began=]
//! live EPOCH NODE [shard=2] [n1=1.5 …]
//! set NAME VALUE                revoke CERTIFICATE
//! remove NODE…                  replace SERVER SERVER
//! drain NODE [to=n2]            
//! nodes, coordinator, settings, status, events, check-in NODE
//! answer NODE… [position=1.2 promised=e1/n1 marked= leaving= catching-up= unregistered=
//!               disk=z survey=3]
//! no_listener NODE…             the address refuses connections
//! timeout NODE…                 no answer in time
//! accept EPOCH                  the appointed node accepts
//! refuse EPOCH no_listener|timeout|marked|stopping|promised=e9/n1
//! wait MS                       ticks every 10 ms
//! hold, persisted [TICKET]      restart (from what is durable), state
//! activity                      whether the core is electing, is at rest, or reaches too few nodes
//! ```

mod explore;
mod invariants;
mod requests;

use std::collections::BTreeSet;
use std::fmt::Write as _;

use goldenscript::{Command, Context};
use quorate_golden_scripts::{Args, ScriptResult, parse, promise, run_all};
use quorate_protocol::access::Serial;
use quorate_protocol::entry_id::{EntryId, Promise};
use quorate_protocol::events::{ClusterEvent, Pause, TakeoverReason};
use quorate_protocol::ids::{ClusterId, DiskId, Epoch, NodeId, ProcessId, ShardId};
use quorate_protocol::rpc::appoint::{AppointRefused, Survey};
use quorate_protocol::rpc::registry::{
    AdminCommand, Identity, Live, PauseReport, Proposal, RegisterRequest, RegistryError,
    RegistryRequest, RegistryResponse, Report, Resignation, SettingChange,
};
use quorate_protocol::seeded::SeededRng;
use quorate_protocol::settings::Settings;
use quorate_protocol::shard::ShardIdentity;
use quorate_protocol::time::{Millis, Moment, Timestamp};
use quorate_protocol::view::{Members, Registration};

use self::invariants::{Sent, check_change};
use super::Core;
use super::effect::Effect;
use super::event::{CallId, Event, NotAppointed, Silence, SurveyId, Ticket};
use super::state::{Kind, State};
use crate::core::state::RegistryMembers;

const CLUSTER: ClusterId = ClusterId(7);
const TICK: Millis = Millis(10);
const CLOCK_AT_START: u64 = 1_000_000;

/// The simulated environment of one server.
struct Runner {
    core: Core,
    now: Moment,
    calls: u64,
    /// The last process that was started.
    process: u128,
    /// The newest survey.
    survey: SurveyId,
    hold: bool,
    /// The number that a new process must repeat to prove that it is running.
    proof: Option<u64>,
    /// Whether the calling process is gone, so that it cannot repeat the number.
    is_gone: bool,
    issued: Vec<(Ticket, State)>,
    durable: State,
    sent: Sent,
}

impl Runner {
    fn new() -> Self {
        let state = State::new(CLUSTER, Settings::default());
        Self {
            core: Core::new(state.clone(), SeededRng::new(1), Moment(0)),
            now: Moment(0),
            calls: 0,
            process: 0,
            survey: SurveyId(0),
            hold: false,
            proof: None,
            is_gone: false,
            issued: Vec::new(),
            durable: state,
            sent: Sent::default(),
        }
    }

    /// Handles one event. Returns the effects as text.
    fn step(&mut self, event: Event) -> String {
        if let Event::Call(call, _) = &event {
            self.sent.calls.push(*call);
        }
        let mut effects = Vec::new();
        self.core.set_time(self.time());
        self.core.step(self.now, event, &mut effects);
        let mut output = String::new();
        for effect in effects {
            let line = self.take(&effect);
            writeln!(output, "{line}").unwrap();
        }
        if !self.hold
            && let Some((ticket, _)) = self.issued.last()
        {
            let ticket = *ticket;
            output.push_str(&self.persisted(ticket));
        }
        output
    }

    fn time(&self) -> Timestamp {
        Timestamp(CLOCK_AT_START + self.now.0 / 1_000)
    }

    fn persisted(&mut self, ticket: Ticket) -> String {
        for (_, state) in self.issued.extract_if(.., |(issued, _)| *issued <= ticket) {
            self.durable = state;
        }
        self.step(Event::Persisted(ticket))
    }

    fn next_process(&mut self) -> ProcessId {
        self.process += 1;
        ProcessId(self.process)
    }

    /// Makes a call. A process that is asked to echo a number does so immediately, and the script shows only what
    /// follows.
    fn call(&mut self, request: RegistryRequest) -> String {
        self.calls += 1;
        let call = CallId(self.calls);
        let output = self.step(Event::Call(call, request.clone()));
        let is_gone = std::mem::take(&mut self.is_gone);
        match (self.proof.take(), request) {
            (Some(proof), RegistryRequest::Register { registering }) if !is_gone => {
                let request = RegistryRequest::Register {
                    registering: RegisterRequest { proof, ..registering },
                };
                self.step(Event::Call(call, request))
            }
            _ => output,
        }
    }

    fn take(&mut self, effect: &Effect) -> String {
        self.sent.check(&self.durable, effect);
        if let Effect::Reply(_, answer) = effect
            && let RegistryResponse::Register(Err(RegistryError::Prove { proof })) = **answer
        {
            self.proof = Some(proof);
        }
        match effect {
            Effect::Persist(ticket, state) => {
                let before = self.issued.last().map_or(&self.durable, |(_, state)| state);
                check_change(before, state);
                let text = format!("persist t{}{}", ticket.0, difference(before, state));
                self.issued.push((*ticket, (**state).clone()));
                text
            }
            Effect::Survey(id, nodes) => {
                self.survey = *id;
                format!("survey s{} {}", id.0, places(nodes))
            }
            Effect::Reply(call, answer) => format!("reply #{} {}", call.0, describe(answer)),
            Effect::Appoint(node, address, appointment) => format!(
                "appoint {node}@{address} {} reading from {}",
                appointment.view, appointment.active
            ),
            Effect::Announce(nodes, announcement) => {
                let active = show(announcement.active.as_ref());
                let newest = announcement.newest;
                format!("announce to {}: active {active}, newest {newest}", places(nodes))
            }
            Effect::Stop(reason) => format!("stop: {reason}"),
        }
    }

    /// Sets up a whole cluster in one step, without output.
    fn cluster(&mut self, args: &mut Args<'_>) -> ScriptResult<String> {
        let size: u8 = args.take()?;
        let nodes = |of: &str| (1..=size).map(|node| format!(" n{node}{of}")).collect::<String>();
        let disk_ids = (b'a'..).take(size.into()).map(char::from);
        let mut script: String = disk_ids.map(|disk_id| format!("register {disk_id}\n")).collect();
        script += "accept e1\nactivate e1 n1\n";
        if size > 1 {
            script += &format!("propose e1 n1{}\nactivate e2 n1\n", nodes(""));
        }
        script += &format!("live e{} n1{}\n---\n", size.min(2), nodes("=0.0"));
        goldenscript::generate(self, &script)?;
        Ok(format!("active {}", show(self.core.state().active.as_ref())))
    }

    fn answer(&mut self, args: &mut Args<'_>) -> ScriptResult<String> {
        let position = args.key("position")?;
        let promised = args.key_as("promised", promise)?.unwrap_or_default();
        let lost_data = args.flag("marked");
        let leaving = args.flag("leaving");
        let is_catching_up = args.flag("catching-up");
        let unregistered = args.flag("unregistered");
        let disk_id = args.key_as("disk", disk_id)?;
        let late = args.key("survey")?.map(SurveyId);
        let mut output = String::new();
        for node in args.rest::<NodeId, Vec<_>>()? {
            let known = self.core.state().directory.get(&node);
            let floor = known.map(|it| it.floor);
            let survey = Survey {
                node: (!unregistered).then_some(node),
                disk_id: disk_id.or(known.map(|known| known.disk_id)).unwrap_or_default(),
                promised,
                position: position.or(floor).unwrap_or_default(),
                lost_data,
                leaving,
                is_catching_up,
            };
            let id = late.unwrap_or(self.survey);
            output += &self.step(Event::SurveyAnswer(id, node, Ok(survey)));
        }
        Ok(output)
    }

    fn silent(&mut self, args: &mut Args<'_>, silence: Silence) -> ScriptResult<String> {
        let mut output = String::new();
        for node in args.rest::<NodeId, Vec<_>>()? {
            let id = self.survey;
            output += &self.step(Event::SurveyAnswer(id, node, Err(silence)));
        }
        Ok(output)
    }

    fn wait(&mut self, span: Millis) -> String {
        let until = self.now + span;
        let mut output = String::new();
        while self.now < until {
            self.now = until.min(self.now + TICK);
            let stepped = self.step(Event::Tick);
            if !stepped.is_empty() {
                write!(output, "at {}ms:\n{stepped}", self.now.0 / 1_000).unwrap();
            }
        }
        output
    }

    fn restart(&mut self) -> String {
        self.issued.clear();
        self.hold = false;
        self.core = Core::new(self.durable.clone(), SeededRng::new(1), self.now);
        self.step(Event::Tick)
    }

    fn state(&self) -> String {
        let state = self.core.state();
        let mut text = format!(
            "next {} newest {}\nactive {} proposed {} ended {}\n",
            state.next_node,
            state.newest,
            show(state.active.as_ref()),
            show(state.proposed.as_ref().map(|it| &it.view)),
            ended(state),
        );
        for (node, known) in state.directory.iter() {
            let lost_data = if known.lost_data { " marked" } else { "" };
            let removed = if known.removed { " removed" } else { "" };
            let address = &known.address;
            let floor = known.floor;
            writeln!(text, "{node}@{address} floor {floor}{lost_data}{removed}").unwrap();
        }
        text
    }

    fn request(
        &mut self,
        name: &str,
        args: &mut Args<'_>,
    ) -> ScriptResult<Option<RegistryRequest>> {
        Ok(Some(match name {
            "register" => {
                // By default each registration comes from a new process.
                let process = args.key("process")?.map(ProcessId);
                let process = process.unwrap_or_else(|| self.next_process());
                self.is_gone = args.flag("gone");
                RegistryRequest::Register { registering: registering(args, process)? }
            }
            "nodes" => RegistryRequest::Nodes {},
            "coordinator" => RegistryRequest::Coordinator {},
            "report" => RegistryRequest::ReportCoordinator {
                report: Report { epoch: args.take()?, reporter: args.take()?, vote: args.take()? },
            },
            "resign" => RegistryRequest::Resign {
                resignation: Resignation {
                    epoch: args.take()?,
                    node: args.take()?,
                    reason: match args.flag("leaving") {
                        true => TakeoverReason::Stopping,
                        false => TakeoverReason::Stuck,
                    },
                },
            },
            "propose" => RegistryRequest::ProposeMembers {
                proposal: Proposal {
                    epoch: args.take()?,
                    coordinator: args.take()?,
                    evicted: Members::default(),
                    stalled: args.key("stalled")?.into_iter().collect(),
                    members: args.rest()?,
                },
            },
            "progress" => RegistryRequest::Progress { view: claim(args)? },
            "activate" => RegistryRequest::Activate { view: claim(args)? },
            "live" => {
                let claim = claim(args)?;
                let shard = args
                    .key("shard")?
                    .map(|id| ShardIdentity { id: ShardId(id), state_machine_version: 2 });
                RegistryRequest::ReportLive {
                    live: Live {
                        claim,
                        positions: positions(args)?,
                        shard,
                        worked_at: Some(self.time()),
                    },
                }
            }
            "pause" => {
                let claim = claim(args)?;
                let began_epoch = args.flag("began");
                let pause = if args.flag("unmeasured") {
                    None
                } else {
                    let length = Millis(args.take()?);
                    Some(Pause { length, is_bound: false, absent: args.rest()? })
                };
                let report = PauseReport { claim, began_epoch, pause, ended_at: self.time() };
                RegistryRequest::ReportPause { report }
            }
            "settings" => RegistryRequest::Settings {},
            "set" => RegistryRequest::Set {
                change: SettingChange { name: args.take()?, value: args.take()? },
            },
            "status" => RegistryRequest::Status {},
            "check-in" => RegistryRequest::CheckIn { node: args.take()? },
            "remove" => RegistryRequest::Admin {
                command: AdminCommand::RemoveMachine { server: None, nodes: args.rest()? },
            },
            "revoke" => RegistryRequest::Admin {
                command: AdminCommand::Revoke { serial: serial(args.take()?) },
            },
            "drain" => RegistryRequest::Admin {
                command: AdminCommand::DrainNode { node: args.take()?, to: args.key("to")? },
            },
            "replace" => RegistryRequest::Admin {
                command: AdminCommand::ReplaceServer { old: args.take()?, new: args.take()? },
            },
            _ => return Ok(None),
        }))
    }

    fn event(&mut self, name: &str, args: &mut Args<'_>) -> ScriptResult<String> {
        Ok(match name {
            "cluster" => self.cluster(args)?,
            "answer" => self.answer(args)?,
            "no_listener" => self.silent(args, Silence::NoListener)?,
            "timeout" => self.silent(args, Silence::Timeout)?,
            "accept" => self.step(Event::AppointAnswer(args.take()?, Ok(()))),
            "refuse" => self.step(Event::AppointAnswer(args.take()?, Err(not_appointed(args)?))),
            "wait" => self.wait(Millis(args.take()?)),
            "hold" => {
                self.hold = true;
                String::new()
            }
            "persisted" => {
                let newest = self.issued.last().map(|(ticket, _)| ticket.0);
                let ticket = args.take().ok().or(newest).ok_or("nothing waits")?;
                self.persisted(Ticket(ticket))
            }
            "restart" => self.restart(),
            "founded" => {
                let servers: BTreeSet<String> = args.rest()?;
                for address in
                    servers.iter().filter_map(|server| quorate_protocol::view::node_beside(server))
                {
                    let expected = quorate_protocol::view::Registration {
                        address,
                        counted: true,
                        ..Default::default()
                    };
                    self.durable.add_node(expected);
                }
                self.restart()
            }
            "servers" => self.step(Event::RegistryMembers(args.rest()?, RegistryMembers::new())),
            "activity" => format!(
                "electing {}, at rest {}, reaches too few nodes {}",
                self.core.is_electing(),
                self.core.is_at_rest(),
                self.core.reaches_too_few_nodes()
            ),
            "state" => self.state(),
            "events" => self.core.state().journal.events.iter().map(describe_event).collect(),
            other => return Err(format!("no command {other}").into()),
        })
    }
}

impl goldenscript::Runner for Runner {
    type Command = Command;

    fn run(&mut self, command: &Command, _: &Context) -> ScriptResult<String> {
        let mut args = Args::of(command);
        let output = match self.request(&command.name, &mut args)? {
            Some(request) => self.call(request),
            None => self.event(&command.name, &mut args)?,
        };
        args.finish()?;
        Ok(output)
    }
}

fn claim(args: &mut Args<'_>) -> ScriptResult<Promise> {
    Ok(Promise { epoch: args.take()?, coordinator: args.take()? })
}

fn positions(args: &mut Args<'_>) -> ScriptResult<Vec<(NodeId, EntryId)>> {
    std::iter::from_fn(|| args.pair())
        .map(|(node, version)| Ok((parse(node)?, parse(version)?)))
        .collect()
}

fn not_appointed(args: &mut Args<'_>) -> ScriptResult<NotAppointed> {
    if let Some(promised) = args.key_as("promised", promise)? {
        return Ok(NotAppointed::Refused(AppointRefused::Promised { promised }));
    }
    Ok(match args.take::<String>()?.as_str() {
        "no_listener" => NotAppointed::Unreachable(Silence::NoListener),
        "timeout" => NotAppointed::Unreachable(Silence::Timeout),
        "marked" => NotAppointed::Refused(AppointRefused::LostData),
        "stopping" => NotAppointed::Refused(AppointRefused::Stopping),
        other => return Err(format!("no way to refuse: {other}").into()),
    })
}

fn registering(args: &mut Args<'_>, process: ProcessId) -> ScriptResult<RegisterRequest> {
    let name: String = args.take()?;
    let identity = match args.key("as")? {
        None => None,
        Some(node) => Some(Identity {
            node,
            cluster: args.key::<u128>("cluster")?.map_or(CLUSTER, ClusterId),
            promised: args.key_as("promised", promise)?.unwrap_or_default(),
            position: args.key("position")?.unwrap_or_default(),
            lost_data: args.flag("marked"),
        }),
    };
    Ok(RegisterRequest {
        address: args.key("address")?.unwrap_or_else(|| format!("{name}:1")),
        disk_id: disk_id(&name)?,
        process,
        identity,
        certificate: args.key("certificate")?.map(serial),
        ..RegisterRequest::default()
    })
}

fn serial(number: u128) -> Serial {
    Serial(number.to_be_bytes())
}

fn disk_id(text: &str) -> ScriptResult<DiskId> {
    let letter = text.chars().next().ok_or("a disk is a letter")?;
    Ok(DiskId(u128::from(u32::from(letter))))
}

fn show<T: std::fmt::Display>(view: Option<T>) -> String {
    view.map_or("none".to_owned(), |view| view.to_string())
}

fn places(nodes: &[(NodeId, String)]) -> String {
    nodes.iter().map(|(node, address)| format!("{node}@{address}")).collect::<Vec<_>>().join(" ")
}

fn ended(state: &State) -> String {
    state.ended.map_or("none".to_owned(), |ended| format!("{ended:?}").to_lowercase())
}

/// The relevant changes from one snapshot to the next.
fn difference(before: &State, after: &State) -> String {
    let mut text = String::new();
    if before.active != after.active {
        write!(text, " active {}", show(after.active.as_ref())).unwrap();
    }
    if before.proposed.as_ref().map(|it| &it.view) != after.proposed.as_ref().map(|it| &it.view) {
        write!(text, " proposed {}", show(after.proposed.as_ref().map(|it| &it.view))).unwrap();
        match &after.proposed {
            Some(it) if !it.clears.is_empty() => write!(text, " (clears {})", it.clears).unwrap(),
            Some(it) if it.kind == Kind::Restored => text.push_str(" (back)"),
            _ => {}
        }
    }
    if before.ended != after.ended {
        write!(text, " ended {}", ended(after)).unwrap();
    }
    let lost_data = |state: &State| -> Members {
        state.directory.iter().filter(|(_, known)| known.lost_data).map(|(node, _)| *node).collect()
    };
    if lost_data(before) != lost_data(after) {
        write!(text, " marked {}", lost_data(after)).unwrap();
    }
    text
}

fn describe_event(event: &ClusterEvent) -> String {
    let ClusterEvent { at, epoch, kind, pause, times, .. } = event;
    let pause = pause.as_ref().map(|Pause { length, is_bound, absent }| {
        format!("{}{length} without {absent}", if *is_bound { "at most " } else { "" })
    });
    let kind = format!("{kind:?}").replace("NodeId", "n").replace(['(', ')'], "");
    format!("{}ms {epoch} {kind} x{times}, pause {}\n", at.0 - CLOCK_AT_START, show(pause))
}

fn describe_settings(settings: &Settings) -> String {
    let mut text = format!("settings version {}", settings.version);
    if let Some(shard) = settings.shard {
        write!(text, ", shard {}", shard.id.0).unwrap();
    }
    for serial in &settings.revoked {
        write!(text, ", revoked {}", u128::from_be_bytes(serial.0)).unwrap();
    }
    text
}

fn describe(answer: &RegistryResponse) -> String {
    use RegistryResponse as Answer;
    fn or_error<T, E: std::fmt::Display>(
        result: &Result<T, E>,
        text: impl FnOnce(&T) -> String,
    ) -> String {
        result.as_ref().map_or_else(|error| format!("error: {error}"), text)
    }
    match answer {
        Answer::Register(result) => or_error(result, |it| {
            let lost_data = if it.lost_data { " marked" } else { "" };
            let active = show(it.active.as_ref());
            let nodes = it.nodes.len();
            format!("{}{lost_data} of {nodes}, active {active} newest {}", it.node, it.newest)
        }),
        Answer::Nodes(nodes) => {
            let nodes: Vec<_> = nodes.iter().map(|(id, it)| (*id, it.address.clone())).collect();
            places(&nodes)
        }
        Answer::Coordinator(it) => {
            let who = it.coordinator.as_ref().map(|(node, address)| format!("{node}@{address}"));
            let electing = if it.electing { " electing" } else { "" };
            format!("{} {}{electing}", show(who), it.epoch)
        }
        Answer::ReportCoordinator(result)
        | Answer::Resign(result)
        | Answer::Progress(result)
        | Answer::ReportPause(result)
        | Answer::Admin(result) => or_error(result, |()| "done".to_owned()),
        Answer::ProposeMembers(result) | Answer::Activate(result) => {
            or_error(result, ToString::to_string)
        }
        Answer::Trace(reply) => format!("{reply:?}"),
        Answer::CheckIn(result) => {
            or_error(result, |it| format!("active {}", show(it.active.as_ref())))
        }
        Answer::ReportLive(result) => or_error(result, |it| format!("newest {}", it.newest)),
        Answer::Settings(result) | Answer::Set(result) => or_error(result, describe_settings),
        Answer::Status(it) => {
            let heard = it.heard_ms_ago.iter().map(|(node, ago)| format!(" {node}:{ago}ms"));
            let reporters: Members = it.reporters.iter().copied().collect();
            format!(
                "active {}, proposed {}, reporters {reporters}, heard{}\nwaiting for {}",
                show(it.active.as_ref()),
                show(it.proposed.as_ref()),
                heard.collect::<String>(),
                show(it.waiting_for.as_ref()),
            )
        }
    }
}

#[test]
fn scripts() {
    run_all(concat!(env!("CARGO_MANIFEST_DIR"), "/src/core/testscripts"), Runner::new);
}

#[test]
fn the_status_does_not_claim_that_a_replaced_disk_still_has_its_data() {
    let script = "cluster 3\nregister d address=\"b:1\"\nregister e address=\"c:1\"\nwait 60000\nstatus\n---\n";
    let output = goldenscript::generate(&mut Runner::new(), script).unwrap();
    assert!(output.contains("bring back n2 and n3 with their original disks"), "{output}");
    assert!(!output.contains("n3 are running"), "{output}");
}
