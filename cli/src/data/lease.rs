//! `lease list` and `lease revoke`.

use quorate_cli_io::args::{Format, RequestArgs};
use quorate_cli_io::data::time;
use quorate_cli_io::exit::{Code, Failure};
use quorate_cli_io::output::{CommandOutput, escaped, json_line, print_data, print_message};
use quorate_client::LeaseId;
use quorate_client::router::{ChangeOptions, Leases, Router};
use quorate_protocol::rpc::kv::{LEASES_MAX, LeaseInfo};
use quorate_protocol::units::counted;
use serde::Serialize;

use crate::args::LeaseCommand;

/// The number of keys that the text output shows for each lease.
const SHOWN_KEYS_MAX: usize = 3;

#[derive(Serialize)]
struct LeaseJson {
    lease: String,
    ttl_ms: u64,
    owner: Option<String>,
    keys: Vec<String>,
}

impl From<LeaseInfo> for LeaseJson {
    fn from(info: LeaseInfo) -> Self {
        let keys = info.keys.iter().map(|key| escaped(key.as_bytes())).collect();
        let owner = info.owner.map(|name| name.to_string());
        Self { lease: info.lease.to_string(), ttl_ms: info.ttl.0, owner, keys }
    }
}

pub(super) async fn lease(
    client: &Router,
    command: LeaseCommand,
) -> Result<Option<CommandOutput>, Failure> {
    match command {
        LeaseCommand::List { common } => list(client, common.request).await.map(|()| None),
        LeaseCommand::Revoke { id, common } => revoke(client, id, common.request).await.map(Some),
    }
}

/// Returns a router for each shard, or for the whole cluster if it has no shards.
async fn shards(client: &Router, request: RequestArgs) -> Result<Vec<Router>, Failure> {
    let all = client.shards(request.timeout).await?;
    Ok(if all.is_empty() { vec![client.clone()] } else { all.into_iter().map(|it| it.1).collect() })
}

async fn list(client: &Router, request: RequestArgs) -> Result<(), Failure> {
    for shard in shards(client, request).await? {
        let leases = Leases::new(&shard);
        let all = leases.list(None, request.timeout).await?;
        for listed in &all {
            // The lease may have ended since it was listed.
            let Some(info) = leases.list(Some(listed.lease), request.timeout).await?.pop() else {
                continue;
            };
            print_data(line(info.into(), request.format()))?;
        }
        if all.len() >= LEASES_MAX {
            print_message(&format!("this list is partial: it shows only {LEASES_MAX} leases"));
        }
    }
    Ok(())
}

fn line(lease: LeaseJson, format: Format) -> String {
    if format == Format::Json {
        return json_line(lease);
    }
    let LeaseJson { lease, ttl_ms, owner, keys } = lease;
    let owner = owner.map(|name| format!(" of {name}")).unwrap_or_default();
    let shown = keys[..keys.len().min(SHOWN_KEYS_MAX)].join(" ");
    let more = if keys.len() > SHOWN_KEYS_MAX { " ..." } else { "" };
    format!(
        "{lease}\t{}\t{}{owner}\t{shown}{more}\n",
        time::span(ttl_ms),
        counted(keys.len(), "key")
    )
}

async fn revoke(
    client: &Router,
    id: LeaseId,
    request: RequestArgs,
) -> Result<CommandOutput, Failure> {
    for shard in shards(client, request).await? {
        let leases = Leases::new(&shard);
        if let Some(info) = leases.list(Some(id), request.timeout).await?.pop() {
            leases.revoke(id, ChangeOptions::default().timeout(request.timeout)).await?;
            return Ok(CommandOutput::done("revoked", LeaseJson::from(info)));
        }
    }
    Err(Failure::new(Code::Missing, format!("lease {id} does not exist; see `quorate lease list`")))
}
