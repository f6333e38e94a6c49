//! `quorate recover --delete-retired`.

use quorate_cli_io::args::Format;
use quorate_cli_io::data::time;
use quorate_cli_io::exit::{Code, Failure};
use quorate_cli_io::output::{confirm, json_line, print_data, print_message};
use quorate_protocol::rpc::recovery::Retired;
use quorate_protocol::units::counted;
use serde_json::json;

use super::machines::Machines;
use super::show;
use crate::sources::RETIRED;

/// Deletes the `named` directories, or else all that the cluster is known to contain.
pub(super) async fn delete(
    machines: &Machines,
    named: &[String],
    yes: bool,
    format: Format,
) -> Result<Code, Failure> {
    let mut all = Vec::new();
    for machine in machines.all() {
        let source = |it: &Retired| format!("{}{RETIRED}{}", machine.address, it.name);
        all.extend(machine.survey.retired.iter().map(|it| (source(it), machine, it)));
    }
    for (address, why) in &machines.silent {
        print_message(&format!("warning: {address} has not answered: {why}"));
    }
    if let Some(unknown) = named.iter().find(|name| all.iter().all(|(it, ..)| it != *name)) {
        return Err(Failure::usage(format!("nothing was deleted: {unknown} was not found"))
            .hint("`quorate status` lists the retired data"));
    }
    all.retain(|(source, ..)| named.is_empty() || named.contains(source));
    let (chosen, kept): (Vec<_>, Vec<_>) =
        all.iter().partition(|(.., it)| it.lacking.is_none() || !named.is_empty());
    for (verb, list) in [("Delete", &chosen), ("Keep", &kept)] {
        for (source, _, retired) in list {
            show(format, &format!("{verb} {source}: {}\n", describe(retired)))?;
        }
    }
    if !chosen.is_empty() {
        confirm(yes, "Delete this data permanently?")?;
    }
    for (_, machine, retired) in &chosen {
        machine.delete(&retired.name).await?;
    }
    print_message(&format!(
        "deleted the retired data in {}; `quorate doctor` lists any that other shards or observers have",
        counted(chosen.len(), "folder")
    ));
    if format == Format::Json {
        let [deleted, kept] = [&chosen, &kept].map(|it| Vec::from_iter(it.iter().map(|it| &it.0)));
        print_data(json_line(json!({ "deleted": deleted, "kept": kept })))?;
    }
    let Some((source, ..)) = kept.first() else { return Ok(Code::Done) };
    Err(Failure::new(Code::Degraded, "kept the data that may have the only copy of a write").hint(
        format!(
            "save it with `quorate backup FILE --from {source}`. Only then delete it with `quorate recover \
             --delete-retired {source}`"
        ),
    ))
}

fn describe(retired: &Retired) -> String {
    let contents = retired.state.map_or("no readable state".to_owned(), |state| {
        let last = state.last_write.map(|it| format!(", last written at {}", time::local(it)));
        format!("{}{}", counted(state.keys, "key"), last.unwrap_or_default())
    });
    match &retired.lacking {
        None => format!(
            "{contents}. The recovery has kept all its writes, so it matters only if keys were lost since."
        ),
        Some(what) => format!("{contents}. It {what}."),
    }
}
