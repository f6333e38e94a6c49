//! `quorate recover`: founds a new cluster on the named machines, from one state.
//!
//! The steps are: survey, plan, check, retire, build the first state, and found. `quorate_server::recovery` makes the
//! decisions. An interrupted run leaves only retired data behind, which the next run reads like any other source.
//!
//! * `machines`: the calls to the named machines.
//! * `survey`: finds and reads the sources.
//! * `shard`: refuses the state of a shard that does not belong on these machines.
//! * `plan`: describes what is kept and what is lost.
//! * `init`: `quorate init`, which founds a cluster from nothing with the same calls.

mod machines;
mod survey;
mod shard;
mod plan;
mod init;

use std::time::Instant;

use quorate_admin::import::wrong_clock;
use quorate_cli_io::address::server_address;
use quorate_cli_io::args::Format;
use quorate_cli_io::connect::ClusterTarget;
use quorate_cli_io::data::time;
use quorate_cli_io::exit::{Code, Failure};
use quorate_cli_io::output::{confirm, json_line, print_data, print_message};
use quorate_protocol::metrics::now_ms;
use quorate_protocol::rpc::recovery::{Founding, StateSummary};
use quorate_protocol::time::Timestamp;
use quorate_protocol::units::counted;
use quorate_server::recovery::{Findings, founding};
use quorate_store::Store;
use serde_json::json;

pub(crate) use self::init::init;
use self::machines::{Machines, random};
use self::plan::RecoveryJson;
use self::survey::Survey;
use crate::args::Recover;
use crate::sources::RETIRED;

const RUN_AGAIN: &str = "no data was deleted; run the same command again";

pub(crate) async fn recover(args: Recover) -> Result<Code, Failure> {
    let target = ClusterTarget::with_login(&args.operator.connect)?;
    let named = match args.machines.is_empty() {
        true => target.addresses.clone(),
        false => args.machines.iter().map(|it| server_address(it)).collect::<Result<_, _>>()?,
    };
    let machines =
        Machines::survey(&named, &target.credentials, Instant::now() + args.operator.timeout)
            .await?;
    let format = args.output.format();
    if args.delete_retired {
        return delete_retired(&machines, args.yes, format).await;
    }
    let check = |findings: &Findings| {
        findings.check(&named, &args.force).map_err(|why| plan::refusal(why, findings, &named))
    };
    let mut survey = Survey::take(&machines, &args).await?;
    show(format, &plan::sources(&survey.findings, &machines))?;
    check(&survey.findings)?;
    let mut kept = survey.choose()?;
    let mut store = survey.load(kept).await?;
    shard::check(&target, &survey, &store).await?;
    show(format, &plan::describe(&survey.findings, kept, &store, &machines))?;
    if args.dry_run {
        print_message("this was a dry run, so nothing was changed");
        return finish(format, &RecoveryJson::of(&survey.findings, kept, &machines, None));
    }
    confirm(args.yes, "Recover?")?;

    let now = Machines::survey(&named, &target.credentials, Instant::now()).await?;
    now.check_unchanged(&machines)?;
    now.check_resources(store.bytes() as u64)?;
    survey.findings.machines = now.surveys();
    check(&survey.findings)?;
    let (planned, before) = (kept, survey.states());
    let waiting = now.retire().await.map_err(|it| it.hint(RUN_AGAIN))?;
    survey.note_retired(&now, &waiting);
    kept = survey.choose()?;
    let after = survey.states();
    if kept != planned || kept.is_some_and(|index| after[index].end != before[index].end) {
        drop(store);
        store = survey.load(kept).await?;
    }
    // An election adds an entry, but no write.
    let writes = |state: &StateSummary| (state.end.revision, state.last_write);
    if kept != planned || !after.iter().map(writes).eq(before.iter().map(writes)) {
        print_message("The data has changed since the plan.");
        show(format, &plan::describe(&survey.findings, kept, &store, &machines))?;
        confirm(args.yes, "Continue?")
            .map_err(|_| Failure::usage("the machines are waiting").hint(RUN_AGAIN))?;
    }
    let founded = found(&target, &survey, (kept, store), (&waiting, &named)).await;
    let founding = founded.map_err(|it| it.hint(RUN_AGAIN))?;
    finish(format, &RecoveryJson::of(&survey.findings, kept, &machines, Some(&founding)))
}

/// Prints text that the operator must read before confirming.
fn show(format: Format, text: &str) -> Result<(), Failure> {
    if format == Format::Text {
        return print_data(text);
    }
    print_message(text.trim_end());
    Ok(())
}

fn finish(format: Format, json: &RecoveryJson<'_>) -> Result<Code, Failure> {
    if format == Format::Json {
        print_data(json_line(json))?;
    }
    Ok(Code::Done)
}

/// Builds the first state, and starts the new cluster on machines that have retired their data.
async fn found(
    target: &ClusterTarget,
    survey: &Survey,
    (kept, mut store): (Option<usize>, Store),
    (waiting, named): (&Machines, &[String]),
) -> Result<Founding, Failure> {
    let findings = &survey.findings;
    let now = Timestamp(now_ms());
    let (jump, first) = findings.start(now);
    if !jump.is_by_clock {
        print_message(&wrong_clock(store.revision()));
    }
    let settings = findings.settings(
        kept.map(|index| &findings.sources[index]),
        store.shard_identity(),
        named,
    );
    let founding = founding(&waiting.surveys(), (settings, first), random);
    store.start_successor(founding.site(), first, now);
    waiting.stage(&founding, &mut store).await?;
    waiting.order_all(&founding).await?;
    waiting.wait_available(target).await?;
    let keys = counted(store.keys(), "key");
    print_message(&format!(
        "recovered: cluster {} has {keys}, and starts at revision {}",
        founding.cluster, jump.revision
    ));
    if findings.has_archive() {
        print_message(
            "check that `quorate status` shows the archive as up to date; at new addresses, it needs a new path",
        );
    }
    if let Some(last) = kept.and_then(|index| findings.sources[index].state.last_write) {
        print_message(&format!("it has the writes up to {}", time::local(last)));
    }
    if let Some(shard) = founding.settings.shard {
        // Other shards may not know the new addresses. A shard without data does not know the other shards.
        let server =
            store.shard_id().map(|_| format!(" --server {}", waiting.server_addresses().join(",")));
        print_message(&format!(
            "{} is suspended; continue with `quorate shard resume {}{}`",
            shard.id,
            shard.id.0,
            server.unwrap_or_default()
        ));
    }
    Ok(founding)
}

async fn delete_retired(machines: &Machines, yes: bool, format: Format) -> Result<Code, Failure> {
    let all =
        || machines.all().flat_map(|it| it.survey.retired.iter().map(move |retired| (it, retired)));
    let finish = |message| {
        print_message(message);
        if format == Format::Json {
            let deleted =
                all().map(|(it, retired)| format!("{}{RETIRED}{}", it.address, retired.name));
            print_data(json_line(json!({ "deleted": Vec::from_iter(deleted) })))?;
        }
        Ok(Code::Done)
    };
    if all().next().is_none() {
        return finish("these machines have no retired data");
    }
    for (machine, retired) in all() {
        let contents = retired.state.map_or("no readable state".to_owned(), |it| {
            format!("{} at revision {}", counted(it.keys, "key"), it.end.revision)
        });
        show(format, &format!("{}{RETIRED}{}: {contents}\n", machine.address, retired.name))?;
    }
    confirm(
        yes,
        "Delete this data permanently? `quorate status` says whether the cluster lacks any of it.",
    )?;
    for (machine, retired) in all() {
        machine.delete(&retired.name).await?;
    }
    finish("deleted")
}
