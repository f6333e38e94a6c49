//! The health of all shards: their availability, the ranges being moved, and the transaction participants that wait for
//! a deciding shard.

use std::collections::BTreeSet;
use std::time::Duration;

use futures::future::join_all;
use quorate_protocol::command::Range;
use quorate_protocol::finding::{Finding, kinds};
use quorate_protocol::ids::{ClusterId, ShardId};
use quorate_protocol::rpc::shard_recovery::ShardStatus;
use quorate_protocol::shard::ShardMap;
use quorate_protocol::units::counted;
use quorate_transport::boxed;
use quorate_transport::dial::keeper::identify_all;
use serde::Serialize;
use serde_json::Value as Json;

use super::{CHECK_NETWORK, Health};
use crate::json::to_json;
use crate::shards::current_status;
use quorate_client::Error;
use quorate_client::router::Router;

/// The maximum number of ranges listed for one shard.
const NAMED_MAX: usize = 3;

/// The health of all shards at one moment.
#[derive(Clone, Debug)]
pub struct ShardsHealth {
    /// The shard that the client's addresses belong to.
    pub own: ShardId,
    /// All shards, or the error from reading the shard map. Reading the map requires a login.
    pub all: Result<Vec<ShardHealth>, Error>,
}

/// The health of one shard.
#[derive(Clone, Debug)]
pub struct ShardHealth {
    pub id: ShardId,
    pub addresses: Vec<String>,
    pub health: Health,
    /// `None` if no node reports the shard's status.
    pub status: Option<ShardStatus>,
    /// The ranges that the shard owns. If the shard does not report them, they come from the shard map.
    pub ranges: Vec<Range>,
    /// The cluster of a machine that answers at the addresses instead of the shard. An empty machine has the default id.
    pub other_cluster: Option<ClusterId>,
    /// Whether a recovery of the shard answers there, of which the shard map does not know yet.
    pub is_recovered: bool,
}

impl ShardsHealth {
    /// Requests the status of every process in every shard. `own` is the health of the client's own cluster. Returns
    /// `None` without sending an RPC if that cluster is not a shard.
    #[boxed]
    pub async fn take(client: &Router, own: &Health, timeout: Duration) -> Option<Self> {
        let state = own.newest_state()?;
        let id = state.shard?;
        let health = |all| Some(Self { own: id, all });
        let setup = client.connection().links().setup_time();
        let map = match client.shard_status(timeout + setup).await {
            Ok(Some(status)) if status.awaits_map() => {
                let why = "this shard is waiting for a copy of the shard map".to_owned();
                return health(Err(Error::Unavailable { why }));
            }
            Ok(status) => status?.map,
            Err(error) => return health(Err(error)),
        };
        let each = map
            .shards
            .keys()
            .map(|shard| ShardHealth::take(client, *shard, &map, (id, own), timeout));
        health(join_all(each).await.into_iter().collect())
    }

    /// Iterates over the shards. Yields nothing if the map could not be read.
    pub fn iter(&self) -> impl Iterator<Item = &ShardHealth> {
        self.all.iter().flatten()
    }

    fn is_down(&self, shard: ShardId) -> bool {
        self.iter().any(|it| it.id == shard && matches!(it.state(), "down" | "suspended"))
    }

    /// Returns the findings of the other shards, and of the work between shards.
    pub(super) fn findings(&self) -> Vec<Finding> {
        if let Err(why) = &self.all {
            let finding =
                kinds::SHARDS_NOT_CHECKED.found(format!("cannot check the other shards: {why}"));
            let is_refused = matches!(why, Error::Refused(_));
            return vec![if is_refused { finding } else { finding.remedy(CHECK_NETWORK) }];
        }
        let others = self.iter().filter(|shard| shard.id != self.own);
        let of_machines = others.flat_map(ShardHealth::findings);
        of_machines
            .chain(self.iter().flat_map(|it| self.stalls_of(it)))
            .chain(self.revocations())
            .chain(self.missing_archives())
            .collect()
    }

    /// Reports the available shards without an archive, if another shard has one.
    fn missing_archives(&self) -> impl Iterator<Item = Finding> {
        let is_expected = self.iter().any(|it| it.health.archive().is_some());
        let without = self
            .iter()
            .filter(move |it| is_expected && it.is_available() && it.health.archive().is_none());
        without.map(|shard| {
            let what = format!("{} has no archive, so its keys cannot be restored", shard.id);
            kinds::ARCHIVE_DIFFERS
                .found(what)
                .remedy("restart its machines with --archive, and a path of its own")
        })
    }

    /// Reports the certificates that only some of the available shards have revoked.
    fn revocations(&self) -> Vec<Finding> {
        let available = self.iter().filter(|shard| shard.is_available());
        let lists: Vec<_> =
            available.filter_map(|it| Some((it.id, &it.health.newest_state()?.revoked))).collect();
        let revoked: BTreeSet<_> = lists.iter().flat_map(|(_, serials)| *serials).collect();
        let mut all = Vec::new();
        for (id, serials) in lists {
            for serial in revoked.iter().filter(|serial| !serials.contains(serial)) {
                let what =
                    format!("{id} accepts certificate {serial}, which another shard has revoked");
                let remedy = format!("run `quorate certs revoke {serial}`");
                all.push(kinds::SHARD_REVOCATION_MISSING.found(what).remedy(remedy));
            }
        }
        all
    }

    /// Returns what holds up a shard's transactions, moves and writers.
    fn stalls_of(&self, shard: &ShardHealth) -> Vec<Finding> {
        let mut all = Vec::new();
        let id = shard.id;
        if shard.state() == "joining" {
            let what =
                format!("{id} has not joined yet, or has lost its data, so it serves no keys");
            all.push(kinds::SHARD_JOINING.found(what));
        }
        let Some(status) = &shard.status else { return all };
        for other in status.stalls.unreachable.iter().filter(|other| !self.is_down(**other)) {
            let of_first = match [id, *other].contains(&ShardId::FIRST) {
                true => ", and changes to users and revocations do not take effect everywhere",
                false => "",
            };
            all.push(kinds::SHARDS_CUT_OFF.found(format!(
                "{id} cannot reach {other}, so transactions and moves between them fail{of_first}"
            )));
        }
        for (deciding, count) in status.prepared.iter().filter(|(it, _)| self.is_down(*it)) {
            let count = counted(count, "transaction");
            let what = format!(
                "{id} keeps keys locked for {count} waiting for {deciding}, which is unavailable"
            );
            let remedy = format!(
                "start {deciding}: it is the deciding shard, so only it knows whether the transactions \
                 committed"
            );
            all.push(kinds::SHARD_KEYS_LOCKED.found(what).remedy(remedy));
        }
        for locks in status.stalls.overdue.iter().filter(|it| !self.is_down(it.deciding_shard)) {
            let count = counted(locks.transactions, "transaction");
            let of_user = locks.user.iter().fold(String::new(), |_, user| format!(" of {user}"));
            let (deciding, seconds) = (locks.deciding_shard, locks.age.0 / 1_000);
            let what = format!(
                "{id} has kept keys locked for {seconds} s, for {count}{of_user} waiting for {deciding}"
            );
            let remedy = format!("check that the machines of {id} can reach those of {deciding}");
            all.push(kinds::SHARD_KEYS_LOCKED.found(what).remedy(remedy));
        }
        for user in &status.stalls.blocking_users {
            all.push(kinds::SHARD_USER_BLOCKS.found(format!(
                "the cross-shard transactions of user {user} have held up the writes of other users in \
                 {id}, and are being slowed down"
            )));
        }
        if let Some((range, to)) = shard.moving().filter(|(_, to)| self.is_down(*to)) {
            let what =
                format!("the move of {range} from {id} is waiting for {to}, which is unavailable");
            all.push(kinds::SHARD_MOVE_WAITS.found(what));
        }
        all
    }

    /// Adds the fields `shard` and `shards` to [`Health::json`].
    pub(super) fn put(&self, all: &mut Json) {
        all["shard"] = self.own.0.into();
        all["shards"] = match &self.all {
            Ok(shards) => shards.iter().map(ShardHealth::json).map(to_json).collect(),
            Err(_) => Json::Null,
        };
    }
}

#[derive(Serialize)]
struct PreparedJson {
    deciding_shard: u32,
    count: u32,
}

#[derive(Serialize)]
struct MoveJson {
    range: String,
    to: u32,
}

#[derive(Serialize)]
struct ShardJson<'a> {
    id: u32,
    addresses: &'a [String],
    state: &'static str,
    outage: Option<String>,
    may_lose: usize,
    revision: Option<u64>,
    keys: Option<u64>,
    live_bytes: Option<u64>,
    ranges: String,
    moving: Option<MoveJson>,
    prepared: Vec<PreparedJson>,
    notes: Vec<String>,
}

impl ShardHealth {
    async fn take(
        client: &Router,
        id: ShardId,
        map: &ShardMap,
        (own_id, own): (ShardId, &Health),
        timeout: Duration,
    ) -> Result<Self, Error> {
        let shard = client.shard(id)?;
        let mut health =
            if id == own_id { own.clone() } else { Health::take(&shard, timeout).await };
        // Only the client's own shard shows whether the client is outside the cluster's network. The addresses of other
        // shards come from the shard map, not from the user.
        health.may_lack_route |= own.may_lack_route;
        let status = match health.newest_state() {
            Some(_) => {
                let setup = shard.connection().links().setup_time();
                let of_coordinator = match health.outage() {
                    None => current_status(&shard, timeout + setup).await.ok(),
                    Some(_) => None,
                };
                match of_coordinator {
                    Some(status) => status,
                    None => shard.shard_status(timeout + setup).await.ok().flatten(),
                }
            }
            None => None,
        };
        let mapped = map.split(&Range::all()).into_iter().filter(|(_, owner)| *owner == id);
        let ranges = match &status {
            Some(status) if !status.is_suspended => status.owned.clone(),
            _ => mapped.map(|(range, _)| range).collect(),
        };
        let addresses = map.shards[&id].addresses.clone();
        let links = shard.connection().links();
        let found = match health.reached() {
            true => Vec::new(),
            false => {
                let found = identify_all(addresses.clone(), links.credentials());
                tokio::time::timeout(timeout, found).await.unwrap_or_default()
            }
        };
        let others = found.iter().map(|(_, it)| it.disk.cluster);
        let other_cluster = others.filter(|it| *it != links.cluster()).max();
        let is_recovered = found.iter().any(|(_, it)| it.lineage.succeeds(links.cluster()));
        Ok(Self { id, addresses, health, status, ranges, other_cluster, is_recovered })
    }

    /// Returns the shard's findings as the client of another shard sees them. That client's own shard is available.
    fn findings(&self) -> Vec<Finding> {
        let id = self.id;
        let Some(why) = self.outage() else {
            return self.health.findings(None).into_iter().map(|it| it.at(id)).collect();
        };
        if self.is_unknown() {
            let what = format!("this client cannot reach {id}, so its state is unknown");
            return vec![kinds::SHARD_UNAVAILABLE.found(what).remedy(CHECK_NETWORK)];
        }
        let lost = match self.ranges.is_empty() {
            true => "it owns no keys".to_owned(),
            false => format!("its keys are unavailable: {}", self.keys_text()),
        };
        let finding =
            kinds::SHARD_UNAVAILABLE.found(format!("{id} is unavailable ({why}); {lost}"));
        let servers = self.addresses.join(",");
        if self.is_recovered {
            return vec![finding.remedy(format!(
                "run `quorate shard resume {}` with the same --server as this command",
                id.0
            ))];
        }
        let see = format!("see `quorate doctor --server {servers}`");
        vec![if self.health.reached() { finding.remedy(see) } else { finding }]
    }

    /// A shard whose machines are all silent counts as down, unless this client may have no route to them.
    fn is_unknown(&self) -> bool {
        self.health.may_lack_route && self.health.is_unknown()
    }

    /// Returns why the shard is unavailable, or `None` if it is available.
    #[must_use]
    pub fn outage(&self) -> Option<String> {
        if self.health.reached() {
            return self.health.outage();
        }
        Some(match self.other_cluster {
            _ if self.is_recovered => {
                "it was recovered, and waits for `quorate shard resume`".to_owned()
            }
            None => "none of its machines answers".to_owned(),
            Some(it) if it == ClusterId::default() => "only empty machines answer".to_owned(),
            Some(other) => format!("cluster {other} runs at its addresses"),
        })
    }

    /// Returns whether the shard serves its keys.
    #[must_use]
    pub fn is_available(&self) -> bool {
        self.state() == "serving"
    }

    /// `serving`, `suspended`, `displaced`, `joining`, `down`, or `unknown` if this client cannot tell.
    #[must_use]
    pub fn state(&self) -> &'static str {
        let node = self.health.newest_state();
        let is_displaced = |it: &Finding| it.code == kinds::SHARD_DISPLACED.code;
        match &self.status {
            _ if self.is_recovered => "suspended",
            _ if self.is_unknown() => "unknown",
            _ if self.outage().is_some() => "down",
            Some(status) if status.is_suspended => "suspended",
            None if node.is_some_and(|it| it.is_suspended) => "suspended",
            _ if node.is_some_and(|it| it.findings.iter().any(is_displaced)) => "displaced",
            None if node.is_some_and(|it| it.shard.is_none()) => "joining",
            _ => "serving",
        }
    }

    /// Returns the range that the shard is moving away, and the destination shard.
    #[must_use]
    pub fn moving(&self) -> Option<(Range, ShardId)> {
        let status = self.status.as_ref()?;
        let outgoing = status.outgoing.clone().filter(|(range, _)| !range.is_empty());
        status.order.clone().or(outgoing)
    }

    /// Formats the shard's first few ranges for display.
    #[must_use]
    pub fn keys_text(&self) -> String {
        let named: Vec<_> = self.ranges.iter().take(NAMED_MAX).map(ToString::to_string).collect();
        match self.ranges.len() - named.len() {
            _ if named.is_empty() => "none".to_owned(),
            0 => named.join(", "),
            more => format!("{} and {more} more", named.join(", ")),
        }
    }

    /// Describes the shard's work in progress, and why its last move failed.
    #[must_use]
    pub fn notes(&self) -> Vec<String> {
        let Some(status) = &self.status else { return Vec::new() };
        let moving = self.moving().map(|(range, to)| format!("moving {range} to {to}"));
        let prepared = status.prepared.iter().map(|(deciding_shard, count)| {
            format!("{count} waiting for {deciding_shard}", count = counted(count, "transaction"))
        });
        let failure = status.failure.iter().map(|why| format!("the last move failed: {why}"));
        moving.into_iter().chain(prepared).chain(failure).collect()
    }

    fn json(&self) -> ShardJson<'_> {
        let state = self.health.newest_state();
        let prepared = self.status.iter().flat_map(|status| &status.prepared);
        let prepared = prepared
            .map(|&(deciding_shard, count)| PreparedJson {
                deciding_shard: deciding_shard.0,
                count,
            })
            .collect();
        ShardJson {
            id: self.id.0,
            addresses: &self.addresses,
            state: self.state(),
            outage: self.outage(),
            may_lose: self.health.may_lose(),
            revision: state.map(|it| it.revision.0),
            keys: state.map(|it| it.keys),
            live_bytes: state.map(|it| it.live_bytes),
            ranges: self.keys_text(),
            moving: self
                .moving()
                .map(|(range, to)| MoveJson { range: range.to_string(), to: to.0 }),
            prepared,
            notes: self.notes(),
        }
    }
}
