//! Runs the golden scripts in `testscripts`: four machines, two spares (`n5`, `n6`) and clients, on a network without delay.
//!
//! ```text
//! write KEY VALUE | read KEY | allow | revoke | replace SEAT     starts a call; by=alice, weak=, to="1,2"
//! resend             sends the last signed request again, to n1
//! run MS             advances time, and prints blocks, evidence and call results; votes= also prints votes
//! drop KIND          drops prevotes, precommits, proposals or all messages until `heal`; from="1,2" to=3
//! kill N | start N   start takes blocks=COUNT to lose later blocks, and full= for a state with different results,
//!                    damaged=COUNT to lose the last records of the vote log, and newest= for the newest ledger file
//! forge N KEY...     makes N send a first block that these keys have certified
//! mislead N KEY...   makes N send, and answer from, a history without writes that these keys have certified;
//!                    with other= it has an approved change of an address instead of the real motions
//! lie N HOW | status
//! ```

use std::collections::{BTreeMap, VecDeque};
use std::fmt::Write as _;

use goldenscript::{Command, Context, Runner};
use quorate_golden_scripts::{Args, ScriptResult, list, run_all};
use quorate_protocol::command::{Txn, TxnResult};
use quorate_protocol::ids::Revision;
use quorate_protocol::time::{Millis, Moment};

use super::{CallId, Config, Effect, Event, Input, LedgerMachine, ROUND_TIMEOUT, Recovered, Voted};
use crate::caller::{Call, CallResult, LedgerSession, Strength, Task};
use crate::format::{
    Action, AdminAction, Administrators, Ask, Block, Body, Certificate, Decided, Found, Gossip,
    Header, Height, LedgerFile, Member, Motion, Outcome, PublicKey, Reply, Request, Seat,
    SecretKey, Setup, SignedMotion, Statement, VoteKind, WriterPermissions, encode,
};
use crate::lies::Liar;
use crate::state::{Limits, State};

const HOSTS: u8 = 6;
const WRITER: u8 = 7;
const ADMINISTRATOR: u8 = 8;
const ALICE: u8 = 9;

#[test]
fn scripts() {
    run_all(concat!(env!("CARGO_MANIFEST_DIR"), "/src/core/testscripts"), Stage::new);
}

fn key(number: u8) -> SecretKey {
    SecretKey::from_seed([number; 32])
}

fn member(number: u8) -> Member {
    Member { key: key(number).public(), address: format!("n{number}") }
}

fn approve(state: &State, action: AdminAction) -> SignedMotion {
    let motion = Motion { file: state.file().digest(), after: state.last_motion().request, action };
    SignedMotion::new(motion).approved_by(state.file().id(), &key(ADMINISTRATOR))
}

fn allow(number: u8, name: &str, prefix: &str, quota_bytes: u64) -> AdminAction {
    let permissions = WriterPermissions {
        name: name.parse().unwrap(),
        prefixes: vec![prefix.into()],
        quota_bytes,
    };
    AdminAction::Allow(key(number).public(), permissions)
}

/// Certifies a block with the keys of these founding machines.
fn certify(file: &LedgerFile, block: Block, keys: &[u8]) -> Decided {
    let kind = VoteKind::Precommit;
    let vote = Statement::Vote { height: block.height, round: 9, kind, block: Some(*block.hash()) };
    let signatures = keys.iter().map(|it| (Seat(*it), vote.sign(file.id(), &key(*it))));
    Decided { block, precommits: Certificate { round: 9, signatures: signatures.collect() } }
}

#[derive(Default)]
struct Host {
    machine: Option<LedgerMachine>,
    liar: Option<Liar>,
    blocks: Vec<Decided>,
    log: Vec<(Height, Input)>,
    voted: Voted,
    forged: Option<Vec<Decided>>,
}

/// The party that waits for a reply.
enum Asker {
    Client { call: usize, question: u32 },
    Host(u8),
    Script,
}

struct Client {
    name: String,
    by: u8,
    call: Option<Call>,
    only: Option<Vec<u8>>,
}

struct Loss {
    kind: String,
    from: Option<Vec<u8>>,
    to: Option<Vec<u8>>,
}

struct Stage {
    file: LedgerFile,
    numbers: BTreeMap<PublicKey, u8>,
    now: Moment,
    hosts: BTreeMap<u8, Host>,
    sessions: BTreeMap<u8, LedgerSession>,
    clients: Vec<Client>,
    askers: Vec<Option<Asker>>,
    queue: VecDeque<(u8, Event)>,
    losses: Vec<Loss>,
    last_request: Option<Request>,
    shows_votes: bool,
    /// The output lines. Each is printed once per `run`, with the machines that it applies to.
    lines: Vec<(String, Vec<u8>)>,
}

impl Stage {
    fn new() -> Self {
        let setup = Setup {
            machines: (1..=4).map(member).collect(),
            administrators: Administrators::only(key(ADMINISTRATOR).public()),
        };
        let file = LedgerFile::found("test", setup).unwrap();
        let session = |by| (by, LedgerSession::new(file.clone(), Some(key(by))));
        let mut stage = Self {
            sessions: [WRITER, ADMINISTRATOR, ALICE].map(session).into(),
            file,
            numbers: (1..=HOSTS).map(|number| (key(number).public(), number)).collect(),
            now: Moment(0),
            hosts: (1..=HOSTS).map(|number| (number, Host::default())).collect(),
            clients: Vec::new(),
            askers: Vec::new(),
            queue: VecDeque::new(),
            losses: Vec::new(),
            last_request: None,
            shows_votes: false,
            lines: Vec::new(),
        };
        (1..=4).for_each(|number| stage.start(number, Limits::REAL, stage.file.clone()));
        stage
    }

    /// Returns the state at block 0. It already has one writer, so that the scripts need no block for that.
    fn first_state(&self, limits: Limits) -> State {
        let mut state = State::new(&self.file, limits);
        let motion = approve(&state, allow(WRITER, "writer", "", u64::MAX));
        let writer = key(ADMINISTRATOR).public();
        let body = Body {
            writer,
            since: Height(0),
            anchor: state.tip(),
            nonce: 0,
            actions: Vec::new().into(),
        };
        let request = Request::sign(body, self.file.id(), &key(ADMINISTRATOR));
        state.administer(Height(0), &request, motion).unwrap();
        state
    }

    fn newest_state(&self) -> &State {
        let states = self.hosts.values().filter_map(|host| Some(host.machine.as_ref()?.state()));
        states.max_by_key(|state| state.next_height()).unwrap()
    }

    /// Makes a host send a copy of the first block that was never decided.
    fn forge(&mut self, number: u8, keys: &[u8]) {
        let host = self.hosts.get_mut(&number).unwrap();
        let real = &host.blocks[0].block;
        let block = Block::new(Header { round: 9, ..**real }, real.requests().to_vec());
        host.forged = Some(vec![certify(&self.file, block, keys)]);
    }

    /// Restarts a host with a copy of its chain that has the motions, but no writes.
    fn mislead(&mut self, number: u8, keys: &[u8], has_other_motion: bool) {
        let mut state = self.first_state(Limits::REAL);
        let host = self.hosts.get_mut(&number).unwrap();
        for decided in &mut host.blocks {
            let motions = decided.block.requests().iter().filter(|it| it.motion().is_some());
            let copy = |real: &Request| {
                if !has_other_motion {
                    return real.clone();
                }
                let member = Member { address: "moved".to_owned(), ..member(2) };
                let motion = approve(&state, AdminAction::Replace { seat: Seat(2), member });
                let actions = encode(&vec![Action::Administer(motion)]).into();
                let body = Body { actions, ..(**real).clone() };
                Request::sign(body, self.file.id(), &key(ADMINISTRATOR))
            };
            let block = Block::new(state.header(9), motions.map(copy).collect());
            state.apply(&block);
            *decided = certify(&self.file, block, keys);
        }
        host.log.clear();
        self.start(number, Limits::REAL, self.file.clone());
    }

    fn start(&mut self, number: u8, limits: Limits, file: LedgerFile) {
        let mut state = self.first_state(limits);
        let host = self.hosts.get_mut(&number).unwrap();
        host.blocks.iter().for_each(|decided| _ = state.apply(&decided.block));
        let config = Config { key: key(number), file, round_timeout: ROUND_TIMEOUT };
        let recovered =
            Recovered { state, log: host.log.clone(), voted: host.voted, evidence: Vec::new() };
        host.machine = Some(LedgerMachine::new(self.now, config, recovered));
    }

    fn say(&mut self, number: Option<u8>, line: String) {
        match self.lines.iter_mut().find(|(known, _)| *known == line) {
            Some((_, numbers)) => numbers.extend(number.filter(|it| !numbers.contains(it))),
            None => self.lines.push((line, number.into_iter().collect())),
        }
    }

    fn is_lost(&self, kind: &str, from: u8, to: u8) -> bool {
        let has = |numbers: &Option<Vec<u8>>, number| {
            numbers.as_ref().is_none_or(|it| it.contains(&number))
        };
        self.losses
            .iter()
            .any(|it| [kind, "all"].contains(&&*it.kind) && has(&it.from, from) && has(&it.to, to))
    }

    fn ask(&mut self, to: u8, asker: Asker, ask: Ask) {
        let call = CallId(self.askers.len() as u64);
        self.askers.push(Some(asker));
        match ask {
            _ if self.hosts[&to].machine.is_none() => {
                self.reply(to, call, Err("it is down".to_owned()));
            }
            Ask::Blocks { first, .. } => {
                let Host { blocks, forged, .. } = &self.hosts[&to];
                let blocks = forged.as_ref().unwrap_or(blocks).iter().skip(first.0 as usize - 1);
                let blocks = blocks.cloned().collect();
                self.queue.push_back((to, Event::Loaded { call, ask, blocks }));
            }
            ask => self.queue.push_back((to, Event::Ask { call, ask })),
        }
    }

    fn reply(&mut self, from: u8, call: CallId, reply: Result<Reply, String>) {
        match (self.askers[call.0 as usize].take().unwrap(), reply) {
            (Asker::Host(to), reply) => {
                let reply = reply.ok().filter(|_| !self.is_lost("blocks", from, to));
                let blocks =
                    if let Some(Reply::Blocks(blocks)) = reply { blocks } else { Vec::new() };
                self.queue.push_back((to, Event::Fetched { from: key(from).public(), blocks }));
            }
            (Asker::Script, Ok(Reply::Executed(it))) => {
                self.say(Some(from), format!("answers from block {}", it.height));
            }
            (Asker::Script, reply) => self.say(Some(from), format!("answers {:?}", reply.unwrap())),
            (Asker::Client { call, question }, reply) => {
                let client = &mut self.clients[call];
                let session = self.sessions.get_mut(&client.by).unwrap();
                let seat = session.file().seat_ever_of(&key(from).public()).unwrap();
                let ended = client
                    .call
                    .as_mut()
                    .and_then(|it| it.receive(session, self.now, (question, seat), reply));
                if let Some(ended) = ended {
                    client.call = None;
                    let line = format!(
                        "{}: {}",
                        client.name,
                        ended.map_or_else(|why| why.to_string(), |it| describe(&it))
                    );
                    self.say(None, line);
                }
            }
        }
    }

    fn step(&mut self, number: u8, event: Option<Event>) {
        let host = self.hosts.get_mut(&number).unwrap();
        let Some(machine) = &mut host.machine else { return };
        event.into_iter().for_each(|event| machine.handle(self.now, event));
        let mut effects = machine.advance(self.now);
        if let Some(liar) = &mut host.liar {
            effects = liar.falsify(machine.state(), effects);
        }
        effects.into_iter().for_each(|effect| self.carry_out(number, effect));
    }

    fn carry_out(&mut self, number: u8, effect: Effect) {
        match effect {
            Effect::Keep(decided) => {
                let Decided { block, precommits } = &decided;
                let height = block.height;
                let hash = block.hash();
                let count = block.requests().len();
                let line = format!(
                    "block {height} is {hash:.4}, with {count} request(s), from round {}",
                    precommits.round
                );
                self.say(Some(number), line);
                self.hosts.get_mut(&number).unwrap().blocks.push(decided);
            }
            Effect::Log(height, input) => {
                self.hosts.get_mut(&number).unwrap().log.push((height, input));
            }
            Effect::Sync(voted) => self.hosts.get_mut(&number).unwrap().voted = voted,
            Effect::Accuse(evidence) => {
                self.say(Some(number), format!("n{} has {evidence}", self.numbers[&evidence.key]));
            }
            Effect::Diverged => self.say(Some(number), "has diverged".to_owned()),
            Effect::Reply { call, reply } => self.reply(number, call, Ok(reply)),
            Effect::Fetch { from, ask } => self.ask(self.numbers[&from], Asker::Host(number), ask),
            Effect::Send { to, message } => {
                let (kind, line) = name(&message.gossip);
                let is_resent = matches!(&message.gossip, Gossip::Votes(votes, _) if votes.iter().any(|it| it.seat.0 != number));
                if let Some(line) = line.filter(|_| self.shows_votes && !is_resent) {
                    self.say(Some(number), line);
                }
                if !self.is_lost(kind, number, self.numbers[&to]) {
                    self.queue.push_back((
                        self.numbers[&to],
                        Event::Message { from: key(number).public(), message },
                    ));
                }
            }
        }
    }

    fn drive_clients(&mut self) {
        for at in 0..self.clients.len() {
            let client = &mut self.clients[at];
            let Some(call) = client.call.as_mut().filter(|call| call.wake_at() <= self.now) else {
                continue;
            };
            let session = &self.sessions[&client.by];
            let round = call.next_round(session, self.now).unwrap();
            let mut to: Vec<_> =
                session.file().members().map(|(_, it)| self.numbers[&it.key]).collect();
            if let Ask::Submit { request, .. } = &round.ask {
                self.last_request = Some(request.clone());
                to = client.only.clone().unwrap_or(to);
            }
            for to in to {
                self.ask(
                    to,
                    Asker::Client { call: at, question: round.question },
                    round.ask.clone(),
                );
            }
        }
    }

    fn run_for(&mut self, time: Millis) {
        let end = self.now + time;
        while self.now <= end {
            (1..=HOSTS).for_each(|number| self.step(number, None));
            self.drive_clients();
            while let Some((number, event)) = self.queue.pop_front() {
                self.step(number, Some(event));
            }
            self.now = self.now + Millis(10);
        }
    }

    fn begin(&mut self, command: &str, args: &mut Args<'_>) -> ScriptResult<()> {
        let strength = if args.flag("weak") { Strength::Weak } else { Strength::Strong };
        let by = match command {
            _ if args.text("by").is_some() => ALICE,
            "write" | "read" => WRITER,
            _ => ADMINISTRATOR,
        };
        let only = args.key_as("to", list)?;
        let words: Vec<String> = args.rest()?;
        let submit = |action| Task::Submit(vec![action], strength);
        let state = self.newest_state();
        let administer = |action| submit(Action::Administer(approve(state, action)));
        let task = match (command, &words[..]) {
            ("write", [key, value]) => submit(Action::Txn(Txn::put(key.as_str(), value.as_str()))),
            ("read", [key]) => Task::Read(Txn::get(key.as_str()), strength),
            ("allow", [prefix, quota]) => administer(allow(ALICE, "alice", prefix, quota.parse()?)),
            ("revoke", []) => administer(AdminAction::Revoke(key(ALICE).public())),
            ("replace", [seat]) => {
                let member = member(4 + state.file().number() as u8);
                administer(AdminAction::Replace { seat: seat.parse()?, member })
            }
            _ => return Err(format!("there is no command {command} with these words").into()),
        };
        let call =
            Call::new(&self.sessions[&by], task, (self.clients.len() as u128) << 8, Revision(0));
        let name = format!("{command} {}", words.join(" ")).trim_end().to_owned();
        self.clients.push(Client { name, by, call: Some(call), only });
        Ok(())
    }

    fn status(&mut self) {
        for number in 1..=HOSTS {
            let Some(machine) = &mut self.hosts.get_mut(&number).unwrap().machine else { continue };
            let status = machine.status();
            let proposers = machine.state().proposers();
            let round =
                status.round.map_or("does not vote".to_owned(), |round| format!("round {round}"));
            let height = status.height;
            let file = status.amendments.file_number();
            self.say(
                Some(number),
                format!("block {height}, file {file}, {round}, proposers {}", seats(proposers)),
            );
        }
        for client in &self.clients {
            let Some(call) = &client.call else { continue };
            let why = call.give_up(&self.sessions[&client.by]).to_string().replace('\n', "; ");
            self.lines.push((format!("{} waits: {why}", client.name), Vec::new()));
        }
    }
}

impl Runner for Stage {
    type Command = Command;

    fn run(&mut self, command: &Command, _: &Context) -> ScriptResult<String> {
        let mut args = Args::of(command);
        match command.name.as_str() {
            "run" => {
                self.shows_votes = args.flag("votes");
                self.run_for(Millis(args.take()?));
            }
            "drop" => {
                let (from, to) = (args.key_as("from", list)?, args.key_as("to", list)?);
                self.losses.push(Loss { kind: args.take()?, from, to });
            }
            "heal" => self.losses.clear(),
            "kill" => self.hosts.get_mut(&args.take()?).unwrap().machine = None,
            "start" => {
                let kept = args.key("blocks")?;
                let is_full = args.flag("full");
                let lost_inputs = args.key("damaged")?.unwrap_or(0);
                let file =
                    if args.flag("newest") { self.newest_state().file() } else { &self.file };
                let file = file.clone();
                let number = args.take()?;
                let host = self.hosts.get_mut(&number).unwrap();
                host.blocks.truncate(kept.unwrap_or(usize::MAX));
                host.log.truncate(host.log.len() - lost_inputs);
                let state_bytes = if is_full { 0 } else { Limits::REAL.state_bytes };
                self.start(number, Limits { state_bytes, ..Limits::REAL }, file);
            }
            "forge" => self.forge(args.take()?, &args.rest::<u8, Vec<_>>()?),
            "mislead" => {
                let has_other_motion = args.flag("other");
                self.mislead(args.take()?, &args.rest::<u8, Vec<_>>()?, has_other_motion);
            }
            "lie" => {
                let number = args.take()?;
                let lie = args.take::<String>()?.parse()?;
                self.hosts.get_mut(&number).unwrap().liar = Some(Liar::new(lie, key(number), 1));
            }
            "resend" => self.ask(
                1,
                Asker::Script,
                Ask::Submit {
                    file: self.file.digest(),
                    request: self.last_request.clone().unwrap(),
                },
            ),
            "status" => self.status(),
            call => self.begin(call, &mut args)?,
        }
        args.finish()?;
        let mut text = String::new();
        for (line, mut numbers) in self.lines.drain(..) {
            numbers.sort_unstable();
            let who = if numbers.is_empty() {
                String::new()
            } else {
                seats(numbers.into_iter().map(Seat)) + ": "
            };
            writeln!(text, "{who}{line}")?;
        }
        Ok(text)
    }
}

fn seats(seats: impl IntoIterator<Item = Seat>) -> String {
    seats.into_iter().map(|seat| seat.to_string()).collect::<Vec<_>>().join(" ")
}

/// Returns the name of a message's kind. For a proposal or a single vote, also returns a line of output that describes
/// the message.
fn name(gossip: &Gossip) -> (&'static str, Option<String>) {
    match gossip {
        Gossip::Proposal(it, polka) => {
            let polka =
                polka.as_ref().map(|it| format!(", with the polka of round {}", it.prevotes.round));
            (
                "proposals",
                Some(format!(
                    "round {}: propose {:.4}{}",
                    it.round,
                    it.block.hash(),
                    polka.unwrap_or_default()
                )),
            )
        }
        Gossip::Votes(votes, polka) if let [vote] = votes[..] => {
            let block = vote.block.map_or("nil".to_owned(), |hash| format!("{hash:.4}"));
            let polka = if polka.is_some() { ", with its polka" } else { "" };
            let kind = if vote.kind == VoteKind::Prevote { "prevotes" } else { "precommits" };
            (
                kind,
                Some(format!(
                    "round {}: {} {block}{polka}",
                    vote.round,
                    kind.trim_end_matches('s')
                )),
            )
        }
        Gossip::Votes(..) => ("resends", None),
        Gossip::Heartbeat { .. } | Gossip::Requests(_) => ("other", None),
    }
}

fn describe(done: &CallResult) -> String {
    let result = |result: &TxnResult| {
        let value =
            result.item().map(|item| format!("{} ", item.value.escaped())).unwrap_or_default();
        format!("{value}at revision {}", result.revision)
    };
    match done {
        CallResult::Ordered(receipt) => {
            let outcome = match &receipt.decode_outcomes()[0] {
                Outcome::Txn(txn) => result(txn),
                Outcome::Done => "done".to_owned(),
                Outcome::Failed(why) => why.to_string(),
            };
            let signers = seats(receipt.signatures.iter().map(|it| it.0));
            let file = receipt.file.number();
            format!("{outcome}; in block {}, signed by {signers} of file {file}", receipt.height)
        }
        CallResult::Found(Found::Read(_, Ok(txn)), agreed) => {
            format!("{}; not ordered, from {}", result(txn), seats(agreed.clone()))
        }
        CallResult::Found(found, _) => format!("{found:?}"),
    }
}
