//! `status`: the state of all machines.

use std::time::Duration;

use quorate_ledger::format::{Evidence, Height, Member, Seat, Status};
use quorate_ledger::survey::{LedgerSurvey, SurveyedMachine};
use quorate_ledger::{Ledger, PublicKey};
use quorate_protocol::units::counted;
use serde::Serialize;

use quorate_cli_io::args::Format;
use quorate_cli_io::exit::{Code, Failure};
use quorate_cli_io::output::{json_line, print_data, size, table};

use crate::args::LedgerStatus;
use crate::connect::FoundLedger;

/// A machine that lags by more blocks than this is reported as catching up.
const LAG_BLOCKS_MAX: u64 = 200;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
enum State {
    Ok,
    Down,
    Behind,
    Isolated,
    Differs,
    Forked,
    Lied,
}

pub(crate) async fn status(args: &LedgerStatus) -> Result<Code, Failure> {
    let ledger = FoundLedger::require(&args.which)?.connect()?;
    show(&ledger, args.timeout, args.output.format()).await.map(|()| Code::Done)
}

/// Prints the status. Returns an error unless the ledger is healthy.
async fn show(ledger: &Ledger, timeout: Duration, format: Format) -> Result<(), Failure> {
    let given = ledger.file().number();
    let survey = ledger.survey(timeout).await;
    let file = &survey.file;
    let height = survey.vouched().map(|(height, _)| height);
    let states: Vec<_> =
        survey.machines.iter().map(|it| state(&survey, it, height.unwrap_or_default())).collect();
    let count = |wanted: &[State]| states.iter().filter(|(word, _)| wanted.contains(word)).count();
    let answering = survey.statuses().count();
    let lying = count(&[State::Lied, State::Differs]);
    let faulty = file.machines() - count(&[State::Ok]);
    let is_stalled = survey.vouched_by(|status| status.is_stalled) == Some(true);
    let able = answering - count(&[State::Behind, State::Forked]);
    // The ledger is available even if only one machine can reach a quorum. That machine decides blocks, and the other
    // machines fetch the blocks from it.
    let serves = incoming(&survey).is_none()
        && able >= file.strong_quorum()
        && able > count(&[State::Isolated])
        && !is_stalled;
    print_data(match format {
        Format::Json => json_line(status_json(&survey, &states, serves)),
        Format::Text => to_text(&survey, &states, given),
    })?;
    if let Some(Member { key, address }) = incoming(&survey) {
        return Err(Failure::unavailable(format!(
            "the ledger waits for a replacement: {} of its machines, with {key:.16} at {address} instead of the replaced \
             one, must decide a block", file.strong_quorum()))
        .hint("start the machines that are down, or connect the new one with the others; a replacement cannot be cancelled"));
    }
    if !serves {
        let weak =
            if survey.answers_weak_reads { "; reads with --level weak still work" } else { "" };
        let all = file.machines();
        let quorum = file.strong_quorum();
        let few = match (answering < quorum, is_stalled) {
            (true, _) => format!("only {answering} responded"),
            (false, true) => {
                "no block is being decided; some of the responding machines may not be voting"
                    .to_owned()
            }
            (false, false) => "too few are connected to each other or have caught up".to_owned(),
        };
        return Err(Failure::unavailable(format!(
            "deciding a block needs {quorum} of the {all} machines, but {few}{weak}"
        )));
    }
    if count(&[State::Forked]) > 0 {
        return Err(Failure::new(
            Code::Degraded,
            "a machine reports that the ledger has forked; run `quorate ledger audit`",
        ));
    }
    match (lying, faulty >= file.liars_max()) {
        (0, false) => Ok(()),
        (0, true) => Err(Failure::new(
            Code::Degraded,
            "the ledger is available, but tolerates no further faulty machine",
        )),
        _ if lying > file.liars_max() => Err(Failure::new(
            Code::Degraded,
            "more machines are faulty than the ledger tolerates; run `quorate ledger audit`",
        )),
        _ => Err(Failure::new(
            Code::Degraded,
            "the ledger is outvoting a machine that has lied or disagrees with the others; run \
             `quorate ledger audit`, then `quorate ledger replace`",
        )),
    }
}

/// Returns the new machine of a replacement for which `f + 1` machines wait.
fn incoming(survey: &LedgerSurvey) -> Option<&Member> {
    let all = || survey.statuses().filter_map(|(_, it)| it.incoming.as_ref());
    all().find(|new| all().filter(|it| it == new).count() >= survey.file.weak_quorum())
}

/// Returns whether healthy machines that hear each other can decide blocks without this seat.
pub(super) fn can_spare(survey: &LedgerSurvey, seat: Seat) -> bool {
    let (height, _) = survey.vouched().unwrap_or_default();
    let others = survey
        .statuses()
        .filter(|(it, _)| it.seat != seat && state(survey, it, height).0 == State::Ok);
    let mut able: Vec<_> = others.map(|(it, status)| (it.member.key, &status.hears)).collect();
    while let Some(at) = able.iter().position(|(own, hears)| {
        let reached = able.iter().filter(|(key, _)| key == own || hears.contains(key));
        reached.count() < survey.file.strong_quorum()
    }) {
        able.remove(at);
    }
    !able.is_empty()
}

/// Returns a machine's state for programs, and an explanation for people.
fn state(survey: &LedgerSurvey, machine: &SurveyedMachine, height: Height) -> (State, String) {
    match (survey.evidence.get(&machine.member.key), machine.differs, &machine.status) {
        (Some(evidence), ..) => (State::Lied, format!("there is proof that it has {evidence}")),
        (_, Some(how), _) => (State::Differs, how.to_owned()),
        (.., Err(why)) => (State::Down, why.to_string()),
        (.., Ok(status)) if status.has_seen_fork => (
            State::Forked,
            "it reports that the other machines have a different history".to_owned(),
        ),
        (.., Ok(status)) if status.amendments.file_number() < survey.file.number() => {
            let why = "it has an old ledger file; if it does not catch up, restart it with the \
                current one";
            (State::Behind, why.to_owned())
        }
        (.., Ok(status))
            if status.round.is_none()
                || status.is_behind
                || status.height.plus(LAG_BLOCKS_MAX) < height =>
        {
            (State::Behind, "it is catching up".to_owned())
        }
        (.., Ok(status)) if status.hears.len() + 1 < survey.file.strong_quorum() => (
            State::Isolated,
            format!("it is connected to only {} of the other machines", status.hears.len()),
        ),
        _ => (State::Ok, String::new()),
    }
}

fn to_text(survey: &LedgerSurvey, states: &[(State, String)], given: u32) -> String {
    let file = &survey.file;
    let name = file.name();
    let fingerprint = file.fingerprint();
    let all = file.machines();
    let mut text = format!(
        "ledger '{name}', file version {} ({fingerprint}): {all} machines, tolerates {}\n",
        file.number(),
        counted(file.liars_max(), "faulty machine")
    );
    if let Some((height, revision)) = survey.vouched() {
        // Show the values that `f + 1` machines have reached. At least one of those machines is honest, so lying
        // machines cannot inflate a value.
        let vouched = |figure: fn(&Status) -> u64| survey.vouched_by(figure).unwrap_or(0);
        let keys = counted(vouched(|it| it.keys), "key");
        let state = size(vouched(|it| it.state_bytes));
        let chain = size(vouched(|it| it.chain_bytes));
        text += &format!(
            "block {height}, revision {revision}; {keys} in {state} of memory, {chain} of requests\n"
        );
    }
    if given < file.number() {
        text += &format!("your ledger file is version {given}; run `quorate ledger update`\n");
    }
    let mut rows = vec![["MACHINE", "ADDRESS", "KEY", "BLOCK", "STATE"].map(str::to_owned)];
    for (SurveyedMachine { seat, member, status, .. }, (word, detail)) in
        survey.machines.iter().zip(states)
    {
        let block = status.as_ref().map_or("-".to_owned(), |it| it.height.to_string());
        let word = format!("{word:?}").to_lowercase();
        let state = if detail.is_empty() { word } else { format!("{word}: {detail}") };
        rows.push([
            seat.to_string(),
            member.address.clone(),
            format!("{:.16}", member.key),
            block,
            state,
        ]);
    }
    format!("{text}\n{}", table(&rows))
}

#[derive(Serialize)]
struct MachineJson<'a> {
    machine: String,
    address: &'a str,
    key: PublicKey,
    state: State,
    detail: &'a str,
    block: Option<u64>,
    round: Option<u32>,
    waiting: Option<u64>,
    evidence: Option<&'a Evidence>,
}

#[derive(Serialize)]
struct StatusJson<'a> {
    ledger: String,
    name: &'a str,
    file: u32,
    fingerprint: String,
    liars_max: usize,
    serves: bool,
    waits_for: Option<&'a Member>,
    block: Option<u64>,
    revision: Option<u64>,
    machines: Vec<MachineJson<'a>>,
}

fn status_json<'a>(
    survey: &'a LedgerSurvey,
    states: &'a [(State, String)],
    serves: bool,
) -> StatusJson<'a> {
    let machines = survey.machines.iter().zip(states).map(|(sighting, (state, detail))| {
        let SurveyedMachine { seat, member, status, .. } = sighting;
        let status = status.as_ref().ok();
        MachineJson {
            machine: seat.to_string(),
            address: &member.address,
            key: member.key,
            state: *state,
            detail,
            block: status.map(|it| it.height.0),
            round: status.and_then(|it| it.round),
            waiting: status.map(|it| it.waiting),
            evidence: survey.evidence.get(&member.key),
        }
    });
    let file = &survey.file;
    let vouched = survey.vouched();
    StatusJson {
        ledger: file.id().to_string(),
        name: file.name(),
        file: file.number(),
        fingerprint: file.fingerprint(),
        liars_max: file.liars_max(),
        serves,
        waits_for: incoming(survey),
        block: vouched.map(|(height, _)| height.0),
        revision: vouched.map(|(_, revision)| revision.0),
        machines: machines.collect(),
    }
}
