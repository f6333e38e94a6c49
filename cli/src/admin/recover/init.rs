//! `quorate init`: founds the first cluster of empty machines. `quorate_server::recovery::first` makes the decisions.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use quorate_cli_io::address::server_address;
use quorate_cli_io::args::Format;
use quorate_cli_io::connect::ClusterTarget;
use quorate_cli_io::exit::{Code, Failure};
use quorate_cli_io::output::{json_line, print_data, print_message, progress};
use quorate_protocol::command::STATE_MACHINE_VERSION;
use quorate_protocol::metrics::now_ms;
use quorate_protocol::rpc::recovery::Founding;
use quorate_protocol::time::Timestamp;
use quorate_server::recovery::first::{InitRefusal, first_founding, first_version, list_of};
use quorate_store::Store;
use serde_json::json;

use super::machines::{Machines, random};
use crate::args::Init;

/// The time that machines have to start, unless `--timeout` is given.
const START_TIMEOUT: Duration = Duration::from_secs(15);
/// The time that the machines have to start again and elect a coordinator, unless `--timeout` is longer.
const FOUND_TIMEOUT: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

const RUN_AGAIN: &str = "if `quorate status` shows no cluster, run the same command again";

pub(crate) async fn init(args: Init) -> Result<Code, Failure> {
    let connect = &args.operator.connect;
    let target = ClusterTarget::with_login(connect)?;
    let named = args.machines.iter().map(|it| server_address(it));
    let named: Vec<_> = named.collect::<Result<_, _>>()?;
    let timeout = if connect.timeout_given.0 { args.operator.timeout } else { START_TIMEOUT };
    let (machines, founding) = plan(&target, &named, Instant::now() + timeout).await?;

    let has_tls = target.credentials.tls.is_some();
    let mut store = Store::new();
    if has_tls {
        store.add_root();
    }
    let version = first_version(&machines.surveys()).min(STATE_MACHINE_VERSION);
    store.start_first(founding.first, version, Timestamp(now_ms()));
    let founded = async {
        machines.stage(&founding, &mut store).await?;
        machines.order_in_turn(&founding).await?;
        machines.wait_available(&target).await
    };
    let late = |_| {
        let why = "the new cluster has not become available; check that every machine is still running, and the \
                   --server of separate nodes";
        Err(Failure::new(Code::Unknown, why))
    };
    let founded = tokio::time::timeout(timeout.max(FOUND_TIMEOUT), founded).await;
    progress("");
    founded.unwrap_or_else(late).map_err(|it| it.hint(RUN_AGAIN))?;

    let addresses: Vec<_> = machines.founders().map(|it| it.address.as_str()).collect();
    print_message(&format!("founded cluster {} on {}", founding.cluster, addresses.join(", ")));
    if has_tls {
        print_message(
            "access control is on, and root logs in with its certificate; add other users with `quorate user add`",
        );
    }
    if args.output.format() == Format::Json {
        let cluster = founding.cluster.to_string();
        print_data(json_line(json!({ "cluster": cluster, "machines": addresses })))?;
    }
    Ok(Code::Done)
}

/// Surveys the machines until they can be founded, or are refused for a reason that does not pass.
async fn plan(
    target: &ClusterTarget,
    named: &[String],
    deadline: Instant,
) -> Result<(Machines, Founding), Failure> {
    let mut reported = BTreeSet::new();
    loop {
        let machines = survey(target, named).await;
        if let Some(observer) = machines.all().find(|it| it.is_observer()) {
            return Err(Failure::usage(format!("{} is an observer", observer.address)).hint(
                "leave it out if it is new. If it has the data of a lost cluster, name it in `quorate recover --from`",
            ));
        }
        let refusal = match first_founding(&machines.surveys(), random) {
            Ok(founding) if machines.silent.is_empty() => return Ok((machines, founding)),
            Err(InitRefusal::NoNode) if machines.silent.is_empty() => InitRefusal::NoNode,
            Ok(_) | Err(InitRefusal::NoNode) => InitRefusal::Missing(Vec::new()),
            Err(refusal) => refusal,
        };
        let is_starting = matches!(refusal, InitRefusal::IsStarting(_));
        if !refusal.may_pass() || (Instant::now() >= deadline && !is_starting) {
            return Err(explain(refusal, &machines));
        }
        for (address, why) in &machines.silent {
            if reported.insert(address.clone()) {
                print_message(&format!("waiting for {address}: {why}"));
            }
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Surveys the named processes, and the servers in their lists. If no server is named, asks `--server` for the list.
async fn survey(target: &ClusterTarget, named: &[String]) -> Machines {
    let ask = async |addresses: &[String]| {
        Machines::ask(addresses, &target.credentials, Instant::now()).await
    };
    let list = |machines: &Machines| {
        machines.all().find(|it| it.survey.server.is_some()).map(|it| list_of(&it.survey))
    };
    let mut first = ask(named).await;
    if list(&first).is_none() && first.silent.is_empty() {
        first = ask(&[named, &target.addresses].concat()).await;
    }
    let Some(mut addresses) = list(&first) else { return first };
    let others: Vec<_> = named.iter().filter(|it| !addresses.contains(it)).cloned().collect();
    addresses.extend(others);
    ask(&addresses).await
}

fn explain(refusal: InitRefusal, machines: &Machines) -> Failure {
    let refused = |why: String| Failure::refused(format!("nothing was changed: {why}"));
    let unavailable = |why: String| Failure::unavailable(format!("nothing was changed: {why}"));
    match refusal {
        InitRefusal::HasData(address, cluster) => {
            refused(format!("{address} already belongs to cluster {cluster}")).hint(
                "a cluster is founded only once; see `quorate status`, and `quorate machine add` for more machines. \
                 If it has lost most of its disks, run `quorate recover`",
            )
        }
        InitRefusal::HasRetiredData(address) => {
            refused(format!("{address} has data that a recovery has set aside"))
                .hint("run `quorate recover`, which can also start empty, with --from nothing")
        }
        InitRefusal::IsCalled(address) => {
            refused(format!("an existing cluster has called {address}: a machine or an observer expects its cluster there")).hint(
                "if that cluster has lost these disks, run `quorate recover` with all its machines. If the machine \
                 has left it, remove it there and from all lists of addresses, and then restart the machine",
            )
        }
        InitRefusal::ArchiveHasData(address) => {
            refused(format!("the archive of {address} has the data of a cluster")).hint(
                "if the machines have lost their disks, run `quorate recover`. To start another cluster, give it \
                 another path in --archive",
            )
        }
        InitRefusal::ArchiveUnknown(address, why) => {
            unavailable(format!("the archive of {address} may have the data of a cluster: {why}"))
                .hint("check --archive and its credentials on that machine, and run the command again")
        }
        InitRefusal::ListsDiffer(lists) => {
            let [one, other] = lists.map(|(at, list)| format!("{at} lists {}", list.join(",")));
            refused(format!("{one}, but {other}"))
                .hint("start all machines with the same --cluster list")
        }
        InitRefusal::NotListed(address) => {
            refused(format!("the server that calls itself {address} is not in the --cluster list")).hint(
                "if it should be one of the listed servers, correct its --advertise. Otherwise leave it out: it joins \
                 the cluster afterwards",
            )
        }
        InitRefusal::NoNode => refused("these servers have no nodes".to_owned())
            .hint("start the nodes, and name their addresses: `quorate init NODE...`"),
        InitRefusal::Missing(_) | InitRefusal::NoServer | InitRefusal::IsStarting(_) => {
            let silent = machines.silent.iter().map(|(address, why)| format!("\n{address}: {why}"));
            unavailable(format!("a new cluster needs all its machines{}", String::from_iter(silent))).hint(
                "each one must be running and accept this command. It needs a direct route to each address in their \
                 --cluster list. Name a separate node with its port"
            )
        }
    }
}
