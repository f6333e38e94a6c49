//! `quorate recover`: founds a new cluster on the named machines, from one state.
//!
//! The steps are: survey, plan, check, retire, build the first state, and found. `quorate_server::recovery` makes the
//! decisions. An interrupted run leaves only retired data behind, which the next run reads like any other source.
//!
//! * `machines`: the calls to the named machines.
//! * `survey`: finds and reads the sources.
//! * `shard`: refuses the state of a shard that does not belong on these machines.
//! * `plan`: describes what is kept and what is lost.
//! * `users`: keeps the revocations of all sources.
//! * `sessions`: adapts the MQTT sessions.
//! * `memory`: fits the command beside a machine.
//! * `retired`: `--delete-retired`.
//! * `init`: `quorate init`, which founds a cluster from nothing with the same calls.

mod machines;
mod survey;
mod shard;
mod plan;
mod users;
mod sessions;
mod memory;
mod retired;
mod init;

use std::time::Instant;

use quorate_admin::import::wrong_clock;
use quorate_cli_io::address::server_address;
use quorate_cli_io::args::Format;
use quorate_cli_io::connect::ClusterTarget;
use quorate_cli_io::data::time;
use quorate_cli_io::exit::{Code, Failure};
use quorate_cli_io::output::{confirm, print_data, print_message};
use quorate_protocol::entry_id::EntryId;
use quorate_protocol::lineage::SavedPosition;
use quorate_protocol::metrics::now_ms;
use quorate_protocol::rpc::recovery::{MachineSurvey, StateSummary};
use quorate_protocol::time::Timestamp;
use quorate_protocol::units::counted;
use quorate_server::recovery::{Findings, RecoverySource, founding};
use quorate_store::Store;

pub(crate) use self::init::init;
use self::machines::{Machines, random};
use self::memory::Staged;
use self::plan::RecoveryJson;
use self::survey::Survey;
use crate::args::Recover;
use crate::sources::RETIRED;

const RUN_AGAIN: &str = "no data was deleted; run the same command again";

pub(crate) async fn recover(mut args: Recover) -> Result<Code, Failure> {
    memory::share_freed_memory();
    if let Some(staged) = Staged::take_over()? {
        // The remaining calls need no login, so do not ask for a password again.
        args.operator.connect.user = None;
        let target = ClusterTarget::with_login(&args.operator.connect)?;
        return found(&target, staged).await;
    }
    let target = ClusterTarget::with_login(&args.operator.connect)?;
    let (mut named, mut folders) = (Vec::new(), Vec::new());
    for given in &args.machines {
        let folder = given.split_once(RETIRED).filter(|_| args.delete_retired);
        let address = server_address(folder.map_or(given, |(address, _)| address))?;
        folders.extend(folder.map(|(_, name)| format!("{address}{RETIRED}{name}")));
        named.push(address);
    }
    if named.is_empty() {
        named.clone_from(&target.addresses);
    }
    let deadline = Instant::now() + args.operator.timeout;
    let machines = Machines::survey(&named, &target.credentials, deadline).await?;
    if args.delete_retired {
        return retired::delete(&machines, &folders, args.yes, args.output.format()).await;
    }
    let observers = machines.other_observers(&target).await;
    if !memory::is_short(&machines).await {
        return replace(&target, (&machines, &observers), &named, &args).await;
    }
    retire_unread(&machines, &named, &args).await?;
    let before = machines;
    let machines = Machines::survey(&named, &target.credentials, Instant::now()).await?;
    // The data that --from names may have a new name now.
    let from = args.from.as_deref().and_then(|it| server_address(it).ok());
    let [old, new] = [&before, &machines]
        .map(|all| all.founders().find(|it| Some(&it.address) == from.as_ref()));
    if let Some((old, new)) = old.zip(new)
        && let Some(retired) = new
            .survey
            .retired
            .iter()
            .find(|it| old.survey.retired.iter().all(|old| old.name != it.name))
    {
        args.from = Some(format!("{}{RETIRED}{}", new.address, retired.name));
    }
    let replaced = replace(&target, (&machines, &observers), &named, &args).await;
    replaced.map_err(|it| {
        it.hint("but the machines have set their data aside, and wait for `quorate recover`")
    })
}

/// Plans the recovery, asks, and carries it out.
async fn replace(
    target: &ClusterTarget,
    (machines, observers): (&Machines, &Machines),
    named: &[String],
    args: &Recover,
) -> Result<Code, Failure> {
    let format = args.output.format();
    let check = |findings: &Findings| {
        findings.check(named, &args.force).map_err(|why| plan::refusal(why, findings, named))
    };
    let mut survey = Survey::take(machines, observers, args).await?;
    show(format, &plan::sources(&survey, machines))?;
    check(&survey.findings)?;
    let mut kept = survey.choose()?;
    let mut store = survey.load(kept).await?;
    shard::check(target, &survey, &store).await?;
    show(format, &plan::describe(&survey, kept, &store, machines))?;
    if args.dry_run {
        print_message("this was a dry run, so nothing was changed");
        print_data(RecoveryJson::of(&survey.findings, kept, machines, None).text(format))?;
        return Ok(Code::Done);
    }
    confirm(args.yes, "Recover?")?;

    let now = Machines::survey(named, &target.credentials, Instant::now()).await?;
    now.check_unchanged(machines)?;
    now.check_resources(store.bytes() as u64)?;
    survey.findings.machines = now.surveys();
    check(&survey.findings)?;
    let (planned, before) = (kept, survey.states());
    let waiting = now.retire().await.map_err(|it| it.hint(RUN_AGAIN))?;
    survey.note_retired(&now, &waiting).await;
    kept = survey.choose()?;
    let after = survey.states();
    if kept != planned || kept.is_some_and(|index| after[index].end != before[index].end) {
        drop(store);
        store = survey.load(kept).await?;
    }
    survey.keep_revocations(&mut store);
    // An election adds an entry, but no write.
    let writes = |state: &StateSummary| (state.end.revision, state.last_write);
    if kept != planned || !after.iter().map(writes).eq(before.iter().map(writes)) {
        print_message("The data has changed since the plan.");
        show(format, &plan::describe(&survey, kept, &store, machines))?;
        confirm(args.yes, "Continue?")
            .map_err(|_| Failure::usage("the machines are waiting").hint(RUN_AGAIN))?;
    }
    let staged = stage(&survey, (kept, store), (&waiting, named)).await;
    let mut staged = staged.map_err(|it| it.hint(RUN_AGAIN))?;
    staged.data =
        RecoveryJson::of(&survey.findings, kept, machines, Some(&staged.founding)).text(format);
    staged.hand_over();
    found(target, staged).await
}

/// Retires the data before it is read, which frees the memory of the machines.
async fn retire_unread(
    machines: &Machines,
    named: &[String],
    args: &Recover,
) -> Result<(), Failure> {
    // Assume that every disk is complete, so that a cluster that could continue is not given up.
    let complete = |machine: &MachineSurvey| {
        let entry = EntryId::new(u64::MAX, u64::MAX);
        let end =
            SavedPosition { cluster: machine.disk.cluster, entry, ..SavedPosition::default() };
        let state =
            StateSummary { end, has_writes: true, is_intact: true, ..StateSummary::default() };
        RecoverySource { live: Some(machine.disk.id), state, ..RecoverySource::default() }
    };
    let surveys = machines.surveys();
    let sources = surveys.iter().filter(|it| !it.is_empty).map(complete).collect();
    let findings = Findings { machines: surveys, sources, ..Findings::default() };
    findings.check(named, &args.force).map_err(|why| plan::refusal(why, &findings, named))?;
    let why = "this computer lacks the memory to read the data beside its machine";
    if args.dry_run {
        return Err(Failure::refused(why).hint("run the dry run on another computer"));
    }
    print_message(&format!(
        "note: {why}. The machines can first set their data aside, which frees that memory and deletes nothing. \
         Their cluster then ends, and only a recovery continues it. The plan follows. To see it first, run the command on \
         another computer."
    ));
    confirm(args.yes, "Set the data aside?")?;
    machines.retire().await.map(drop).map_err(|it| it.hint(RUN_AGAIN))
}

/// Prints text that the operator must read before confirming.
fn show(format: Format, text: &str) -> Result<(), Failure> {
    if format == Format::Text {
        return print_data(text);
    }
    print_message(text.trim_end());
    Ok(())
}

/// Builds the first state, and sends it to machines that have retired their data.
async fn stage(
    survey: &Survey,
    (kept, mut store): (Option<usize>, Store),
    (waiting, named): (&Machines, &[String]),
) -> Result<Staged, Failure> {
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
    sessions::carry_over(&mut store, jump.revision);
    store.start_successor(founding.site(), first, now);
    waiting.stage(&founding, &mut store).await?;
    let keys = counted(store.keys(), "key");
    let mut messages = vec![format!(
        "recovered: cluster {} has {keys}, and starts at revision {}",
        founding.cluster, jump.revision
    )];
    if findings.has_archive() && !survey.has_foreign_archive {
        messages.push("check that `quorate status` shows the archive as up to date".to_owned());
    }
    if let Some(last) = kept.and_then(|index| findings.sources[index].state.last_write) {
        messages.push(format!("it has the writes up to {}", time::local(last)));
    }
    if let Some(shard) = founding.settings.shard {
        // Other shards may not know the new addresses. A shard without data does not know the other shards.
        let server =
            store.shard_id().map(|_| format!(" --server {}", waiting.server_addresses().join(",")));
        messages.push(format!(
            "{} is suspended; continue with `quorate shard resume {}{}`",
            shard.id,
            shard.id.0,
            server.unwrap_or_default()
        ));
    }
    let machines = waiting.founders().map(|it| it.address.clone()).collect();
    Ok(Staged { machines, founding, messages, data: String::new() })
}

/// Starts the new cluster on the machines that have its state.
async fn found(target: &ClusterTarget, staged: Staged) -> Result<Code, Failure> {
    let founded = async {
        let machines =
            Machines::survey(&staged.machines, &target.credentials, Instant::now()).await?;
        if let Some((address, why)) = machines.silent.first() {
            return Err(Failure::unavailable(format!("{address} cannot found the cluster: {why}")));
        }
        machines.order_all(&staged.founding).await?;
        machines.wait_available(target).await
    };
    founded.await.map_err(|it| it.hint(RUN_AGAIN))?;
    staged.messages.iter().for_each(|it| print_message(it));
    print_data(staged.data)?;
    Ok(Code::Done)
}
