//! Runs the golden scripts in `testscripts/`. Each file tests one behaviour, which the file name describes.
//!
//! A script simulates everything around one observer. A real node responds at every address. Check-ins and checkpoint
//! steps complete immediately, and other calls wait for the script. An entry is written as `1.3`, and a range of
//! entries as `1.3..1.5`. The first entry of an epoch is its barrier, and every other entry writes its id to the key
//! `k`.
//!
//! ```text
//! source ENTRIES... [committed=] [base=]  [cluster=] [coordinator=n1] [raise=1.4] [prefix=] [small-pages=]
//!                               a new node with this log; `raise`: that entry raises the state machine version;
//!                               `prefix`: a prefix for the values, so that equal ids give different fingerprints;
//!                               `access=1.4`: the entries from there on add roles
//! gone                          all nodes stop responding
//! answer [age=MS|none] [waited=MS]     the node answers the oldest call; its state has this age
//! follow                        repeats `answer` until the observer has nothing more to fetch
//! lose, unsent                  the oldest call fails: after it may have run (`lose`), or before it was sent
//! read CALL [majority=], write CALL
//! coordinator applied|other|lose|unsent    the outcome of the oldest forwarded call
//! disk full|free, wait MS, stop, restart, state
//! ```

mod source;

use std::collections::VecDeque;
use std::fmt::Write as _;

use goldenscript::{Command, Context};
use quorate_golden_scripts::{Args, ScriptResult, parse, print, run_all};
use quorate_protocol::access::Author;
use quorate_protocol::command::{self, Answer, Txn};
use quorate_protocol::entry::Token;
use quorate_protocol::entry_id::EntryId;
use quorate_protocol::ids::{ClientId, Index, RequestNumber};
use quorate_protocol::rpc::kv::{
    Change, ChangeReply, KvRequest, KvResponse, Read, ReadReply, Refused,
};
use quorate_protocol::rpc::source::SourceRequest;
use quorate_store::Loading;

use super::*;
use crate::driver::{CheckpointReply, CheckpointStep, PART_BYTES};
use source::{TestSource, Unwatched};

const TICK_MS: u64 = 50;

type Call = (SourceRequest, Purpose);

struct Runner {
    driver: Driver,
    now: Moment,
    source: Option<TestSource>,
    /// Calls to the source, and calls to the coordinator, that wait for the script.
    calls: VecDeque<Call>,
    forwarded: VecDeque<Call>,
    disk: Disk,
    printed: String,
}

#[derive(Default)]
struct Disk {
    is_full: bool,
    news: Option<News>,
    checkpoint: Vec<u8>,
    next: Vec<u8>,
    is_copy: bool,
}

fn load(checkpoint: &[u8]) -> Store {
    if checkpoint.is_empty() {
        return Store::new();
    }
    let mut loading = Loading::default();
    loading.take(checkpoint).unwrap();
    loading.finish().unwrap()
}

impl Disk {
    fn start(&self, now: Moment) -> Driver {
        let initial = InitialState {
            disk_id: DiskId(9),
            address: "observer".to_owned(),
            news: self.news.clone(),
            store: load(&self.checkpoint),
            state_bytes_max: u64::MAX,
            part_bytes: PART_BYTES,
            supported_version: 2,
        };
        Driver::new(now, initial)
    }

    fn step(&mut self, step: CheckpointStep, printed: &mut String) -> Option<CheckpointReply> {
        match step {
            CheckpointStep::GiveUp | CheckpointStep::Discard => {
                writeln!(printed, "disk: {step:?}").unwrap();
                return None;
            }
            _ if self.is_full => return Some(CheckpointReply::Failed("full".to_owned())),
            CheckpointStep::Begin => (self.next, self.is_copy) = (Vec::new(), false),
            CheckpointStep::Part { part, .. } => part.encode(&mut self.next),
            CheckpointStep::Copied(parts) => {
                self.next.extend_from_slice(&parts);
                self.is_copy = true;
            }
            CheckpointStep::End(at) => {
                writeln!(printed, "disk: checkpoint {at}").unwrap();
                self.checkpoint = std::mem::take(&mut self.next);
                let copied = self.is_copy.then(|| Box::new(load(&self.checkpoint)));
                return Some(CheckpointReply::Done { at, copied });
            }
        }
        Some(CheckpointReply::More)
    }
}

impl Runner {
    fn new() -> Self {
        let now = Moment(0);
        let disk = Disk::default();
        Self {
            driver: disk.start(now),
            now,
            source: None,
            calls: VecDeque::new(),
            forwarded: VecDeque::new(),
            disk,
            printed: String::new(),
        }
    }

    /// Gives the driver an input, followed by all inputs that result from it immediately.
    fn take(&mut self, input: Input) {
        let mut inputs = VecDeque::from([input]);
        while let Some(input) = inputs.pop_front() {
            self.driver.take(self.now, input, &mut Unwatched);
            for output in self.driver.outputs() {
                inputs.extend(self.carry_out(output));
            }
        }
    }

    fn carry_out(&mut self, output: Output) -> Option<Input> {
        let line = match output {
            Output::Answer { call, response } => format!("c{}: {}", call.0, describe(&response)),
            Output::Call { address, request, purpose, .. } => {
                return self.call(&address, (request, purpose));
            }
            Output::Find => return Some(Input::Found(Ok(vec!["host2".to_owned()]))),
            Output::Remember(news) => {
                self.disk.news = Some(*news);
                return None;
            }
            Output::CheckpointStep(number, step) => {
                let reply = self.disk.step(step, &mut self.printed)?;
                return Some(Input::CheckpointReply(number, reply));
            }
            Output::ApplyMore => return Some(Input::ApplyMore),
            Output::Fail(why) | Output::Reopen(why) => format!("ends: {why}"),
        };
        writeln!(self.printed, "{line}").unwrap();
        None
    }

    fn call(&mut self, address: &str, call: Call) -> Option<Input> {
        let what = match &call.0 {
            SourceRequest::CheckIn { .. } | SourceRequest::Close { .. } => {
                let answer = self.source.as_mut().map(|source| source.answer(call.0));
                return Some(Input::Answered(call.1, answer.ok_or_else(unsent)));
            }
            SourceRequest::Follow { follow } => format!("entries after {}", follow.after.applied),
            SourceRequest::Open { .. } => "a snapshot".to_owned(),
            SourceRequest::Page { page, .. } => format!("page {page}"),
            SourceRequest::Confirm {} => "a confirmation".to_owned(),
            SourceRequest::Forward { .. } => "a change".to_owned(),
        };
        writeln!(self.printed, "asks {address} for {what}").unwrap();
        match call.1 {
            Purpose::Confirm(_) | Purpose::Forward(_) => self.forwarded.push_back(call),
            _ => self.calls.push_back(call),
        }
        None
    }

    fn wait(&mut self, ms: u64) {
        for _ in 0..ms / TICK_MS {
            self.now = self.now + Millis(TICK_MS);
            self.take(Input::Tick);
        }
    }

    /// Lets the source respond to the oldest call. Returns a description of the response.
    fn answer(&mut self, age: Option<Millis>, waited: Millis) -> ScriptResult<String> {
        let (request, purpose) = self.calls.pop_front().ok_or("no call waits")?;
        let mut answer = self.source.as_mut().ok_or("there is no source")?.answer(request);
        if let SourceResponse::Follow(Ok(followed)) = &mut answer {
            followed.age = age;
            followed.waited = waited;
        }
        let said = source::describe(&answer);
        writeln!(self.printed, "source: {said}")?;
        self.take(Input::Answered(purpose, Ok(answer)));
        Ok(said)
    }

    fn follow(&mut self) -> ScriptResult<()> {
        for _ in 0..40 {
            if self.calls.is_empty() {
                self.wait(TICK_MS);
            } else if self.answer(Some(Millis(0)), Millis(0))? == source::NO_ENTRIES {
                self.wait(TICK_MS);
                return Ok(());
            }
        }
        Err("it does not catch up".into())
    }

    fn request(&mut self, name: &str, args: &mut Args<'_>) -> ScriptResult<()> {
        let call = CallId(args.take_as(|word| parse(word.trim_start_matches('c')))?);
        let request = if name == "write" {
            let client = ClientId(1);
            let request = RequestNumber(1);
            let token = Token { client, request, done: request, start_index: Index(1) };
            let command = command::Command::Txn(Txn::put("k", "v"));
            KvRequest::Change { change: Change::new(token, command), user: None }
        } else {
            let level = if args.flag("majority") { Read::linearizable } else { Read::stale };
            KvRequest::Read { read: level(Txn::get("k")), user: None }
        };
        let deadline = self.now + Millis(10_000);
        self.take(Input::Request { call, author: Author::default(), request, deadline });
        Ok(())
    }

    fn coordinator(&mut self, outcome: &str) -> ScriptResult<()> {
        let (_, purpose) = self.forwarded.pop_front().ok_or("nothing was forwarded")?;
        let reply = |reply| Ok(SourceResponse::Forward(Box::new(KvResponse::Change(reply))));
        let answer = match outcome {
            "applied" => reply(ChangeReply::Applied {
                entry_id: EntryId::new(1, 9),
                answer: Answer::Done,
                timing: Default::default(),
            }),
            "other" => reply(ChangeReply::Refused(Refused::NotCoordinator { hint: None })),
            "unsent" => Err(unsent()),
            "lose" => Err(lost()),
            _ => return Err("no such outcome".into()),
        };
        self.take(Input::Answered(purpose, answer));
        Ok(())
    }

    fn state(&mut self) -> ScriptResult<()> {
        let checkpoint = load(&self.disk.checkpoint);
        let applied = self.driver.store().applied();
        write!(self.printed, "state {applied}, checkpoint {}", checkpoint.applied())?;
        let problem = self.driver.following.problem().map(|why| format!("\nproblem: {why}"));
        Ok(writeln!(self.printed, "{}", problem.unwrap_or_default())?)
    }
}

fn unsent() -> CallFailed {
    CallFailed::NotSent("no connection".to_owned())
}

fn lost() -> CallFailed {
    CallFailed::Unanswered("no answer".to_owned())
}

fn describe(response: &KvResponse) -> String {
    match response {
        _ if let Some(refused) = response.refused() => format!("refused: {refused:?}"),
        KvResponse::Read(ReadReply::Served { answer, heard_ms_ago, .. }) => {
            let age = heard_ms_ago.filter(|ms| *ms != AGE_UNKNOWN.0).map(|ms| format!("{ms} ms"));
            format!("{}, age {}", print::answer(answer), age.as_deref().unwrap_or("unknown"))
        }
        KvResponse::Change(ChangeReply::Applied { entry_id, .. }) => {
            format!("applied as {entry_id}")
        }
        KvResponse::Change(ChangeReply::Unknown) => "unknown".to_owned(),
        other => format!("{other:?}"),
    }
}

impl goldenscript::Runner for Runner {
    type Command = Command;

    fn run(&mut self, command: &Command, _: &Context) -> ScriptResult<String> {
        let mut args = Args::of(command);
        match command.name.as_str() {
            "source" => self.source = Some(TestSource::new(&mut args, self.driver.report())?),
            "gone" => self.source = None,
            "answer" => {
                let age = args.text("age").unwrap_or("0").parse().ok().map(Millis);
                self.answer(age, Millis(args.key("waited")?.unwrap_or(0)))?;
            }
            "follow" => self.follow()?,
            name @ ("lose" | "unsent") => {
                let (_, purpose) = self.calls.pop_front().ok_or("no call waits")?;
                let failed = if name == "lose" { lost() } else { unsent() };
                self.take(Input::Answered(purpose, Err(failed)));
            }
            name @ ("read" | "write") => self.request(name, &mut args)?,
            "coordinator" => self.coordinator(args.word().unwrap_or_default())?,
            "disk" => self.disk.is_full = args.word() == Some("full"),
            "wait" => self.wait(args.take()?),
            "stop" => {
                self.driver.stop(self.now);
                self.take(Input::Tick);
                writeln!(self.printed, "may end: {}", self.driver.may_end())?;
            }
            "restart" => {
                self.driver = self.disk.start(self.now);
                self.calls.clear();
            }
            "state" => self.state()?,
            name => return Err(format!("no such command: {name}").into()),
        }
        args.finish()?;
        Ok(std::mem::take(&mut self.printed))
    }
}

#[test]
fn scripts() {
    run_all(concat!(env!("CARGO_MANIFEST_DIR"), "/src/observer/testscripts"), Runner::new);
}
