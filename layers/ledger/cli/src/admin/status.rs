//! `status`: the state of all machines.

use std::time::Duration;

use quorate_ledger::client::{LedgerSurvey, SurveyedMachine};
use quorate_ledger::format::{Evidence, Height, Status};
use quorate_ledger::{Ledger, PublicKey};
use serde::Serialize;

use quorate_cli_common::args::Format;
use quorate_cli_common::exit::{Code, Failure};
use quorate_cli_common::output::{json_line, print_data, size, table};

use crate::args::LedgerStatus;
use crate::connect::FoundLedger;

/// A machine that lacks more blocks than this is catching up.
const LAG_BLOCKS_MAX: u64 = 200;

pub(crate) async fn status(args: &LedgerStatus) -> Result<Code, Failure> {
    let ledger = FoundLedger::require(&args.which)?.connect()?;
    show(&ledger, args.timeout, args.output.format()).await.map(|()| Code::Done)
}

/// Prints the status. Returns an error unless all is well.
async fn show(ledger: &Ledger, timeout: Duration, format: Format) -> Result<(), Failure> {
    let given = ledger.file().number();
    let survey = ledger.survey(timeout).await;
    let file = &survey.file;
    let height = survey.vouched().map(|(height, _)| height);
    let states: Vec<_> =
        survey.machines.iter().map(|it| state(&survey, it, height.unwrap_or_default())).collect();
    let count = |wanted: &[&str]| states.iter().filter(|(word, _)| wanted.contains(word)).count();
    let answering = survey.statuses().count();
    let lying = count(&["lied", "differs"]);
    let faulty = file.machines() - count(&["ok"]);
    let is_stalled = survey.vouched_by(|status| status.is_stalled) == Some(true);
    let able = answering - count(&["behind", "forked"]);
    // One machine that hears enough can decide blocks, and the others fetch them.
    let serves = able >= file.strong_quorum() && able > count(&["isolated"]) && !is_stalled;
    print_data(match format {
        Format::Json => json_line(status_json(&survey, &states, serves)),
        Format::Text => to_text(&survey, &states, given),
    })?;
    if !serves {
        let weak = if height.is_some() { "; reads with --level weak still work" } else { "" };
        let all = file.machines();
        let quorum = file.strong_quorum();
        let few = match (answering < quorum, is_stalled) {
            (true, _) => format!("{answering} answer"),
            (false, true) => "requests wait in vain; one that answers may not be voting".to_owned(),
            (false, false) => "too few hear each other or have caught up".to_owned(),
        };
        return Err(Failure::unavailable(format!(
            "a block needs {quorum} of the {all} machines, and {few}{weak}"
        )));
    }
    if count(&["forked"]) > 0 {
        return Err(Failure::new(
            Code::Degraded,
            "a machine says that the ledger has forked; run `quorate ledger audit`",
        ));
    }
    match (lying, faulty >= file.liars_max()) {
        (0, false) => Ok(()),
        (0, true) => Err(Failure::new(
            Code::Degraded,
            "the ledger serves, but no other machine may fail or lie",
        )),
        _ if lying > file.liars_max() => Err(Failure::new(
            Code::Degraded,
            "more machines lie than the ledger holds against; run `quorate ledger audit`",
        )),
        _ => Err(Failure::new(
            Code::Degraded,
            "the ledger outvotes what lies or differs; run `quorate ledger audit`, then `quorate ledger replace`",
        )),
    }
}

/// One word for programs, and the rest for people.
fn state(
    survey: &LedgerSurvey,
    machine: &SurveyedMachine,
    height: Height,
) -> (&'static str, String) {
    match (survey.evidence.get(&machine.member.key), machine.differs, &machine.status) {
        (Some(evidence), ..) => ("lied", format!("there is proof that it has {evidence}")),
        (_, Some(how), _) => ("differs", how.to_owned()),
        (.., Err(why)) => ("down", why.clone()),
        (.., Ok(status)) if status.has_seen_fork => {
            ("forked", "it says that the others have another history".to_owned())
        }
        (.., Ok(status)) if status.hears == 0 && status.file.number() < survey.file.number() => {
            let why = "if it does not catch up, restart it with the present file: it may not know where the others are";
            ("behind", why.to_owned())
        }
        (.., Ok(status))
            if status.round.is_none()
                || status.is_behind
                || status.height.plus(LAG_BLOCKS_MAX) < height =>
        {
            ("behind", "it is catching up".to_owned())
        }
        (.., Ok(status)) if usize::from(status.hears) + 1 < survey.file.strong_quorum() => {
            ("isolated", format!("it hears only {} of the other machines", status.hears))
        }
        _ => ("ok", String::new()),
    }
}

fn to_text(survey: &LedgerSurvey, states: &[(&str, String)], given: u32) -> String {
    let file = &survey.file;
    let name = file.name();
    let fingerprint = file.fingerprint();
    let all = file.machines();
    let mut text = format!(
        "ledger '{name}', file {} ({fingerprint}): {all} machines, of which {} may lie\n",
        file.number(),
        file.liars_max()
    );
    if let Some((height, revision)) = survey.vouched() {
        // A figure that `f + 1` machines reach is at most that of an honest one.
        let vouched = |figure: fn(&Status) -> u64| survey.vouched_by(figure).unwrap_or(0);
        let keys = vouched(|it| it.keys);
        let state = size(vouched(|it| it.state_bytes));
        let chain = size(vouched(|it| it.chain_bytes));
        text += &format!(
            "block {height}, revision {revision}; {keys} keys take {state}, and all requests {chain}\n"
        );
    }
    if given < file.number() {
        text += &format!("your file is number {given}; run `quorate ledger update`\n");
    }
    let mut rows = vec![["MACHINE", "ADDRESS", "KEY", "BLOCK", "STATE"].map(str::to_owned)];
    for (SurveyedMachine { seat, member, status, .. }, (word, detail)) in
        survey.machines.iter().zip(states)
    {
        let block = status.as_ref().map_or("-".to_owned(), |it| it.height.to_string());
        let state =
            if detail.is_empty() { (*word).to_owned() } else { format!("{word}: {detail}") };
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
    state: &'a str,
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
    block: Option<u64>,
    revision: Option<u64>,
    machines: Vec<MachineJson<'a>>,
}

fn status_json<'a>(
    survey: &'a LedgerSurvey,
    states: &'a [(&str, String)],
    serves: bool,
) -> StatusJson<'a> {
    let machines = survey.machines.iter().zip(states).map(|(sighting, (state, detail))| {
        let SurveyedMachine { seat, member, status, .. } = sighting;
        let status = status.as_ref().ok();
        MachineJson {
            machine: seat.to_string(),
            address: &member.address,
            key: member.key,
            state,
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
        block: vouched.map(|(height, _)| height.0),
        revision: vouched.map(|(_, revision)| revision.0),
        machines: machines.collect(),
    }
}
