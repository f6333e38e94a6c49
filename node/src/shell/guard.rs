//! Access control: refuses what a client may not do, before the driver sees it.

use quorate_protocol::access::{AUDIT, Access, Principal};
use quorate_protocol::command::{Command, Range};
use quorate_protocol::rpc::kv::{
    ChangeReply, KeepAliveReply, KvRequest, KvResponse, LeasesReply, ReadReply, Refused, WatchReply,
};

use super::Shell;

impl Shell {
    /// The refusal of a request that this client may not make.
    pub(super) fn guard(&self, who: &Principal, request: &KvRequest) -> Option<KvResponse> {
        let node = self.driver.node();
        let access = &node.settings().access;
        let is_machine = *who == Principal::Machine;
        if !is_machine && !node.is_registered() && self.cluster.credentials().tls.is_some() {
            // The access rules are not known yet.
            return refuse(request, Refused::NotServing);
        }
        if access.is_administrator(who) {
            return None;
        }
        let what = self.denied(access, who, request)?;
        tracing::warn!(target: AUDIT, %who, what, "denied");
        refuse(request, Refused::Denied { who: who.to_string(), what })
    }

    /// Which part of a request is not allowed, if any.
    fn denied(&self, access: &Access, who: &Principal, request: &KvRequest) -> Option<String> {
        let keys = |(keys, writes): (Range, bool)| {
            format!("{} {keys}", if writes { "write" } else { "read" })
        };
        let unknown = || (!access.knows(who)).then(|| "use leases".to_owned());
        match request {
            KvRequest::Read { read } => access.denies_txn(who, &read.txn).map(keys),
            KvRequest::Watch { watch } => {
                let may = access.allows(who, &watch.range, false);
                (!may).then(|| keys((watch.range.clone(), false)))
            }
            KvRequest::Change { change } => match &change.command {
                Command::Revoke { lease, .. } => {
                    // The keys of the lease are deleted with it. This misses keys whose write is not applied yet.
                    let held = self.driver.store().and_then(|store| store.lease(*lease));
                    let held = held.into_iter().flat_map(|(_, _, keys)| keys);
                    let mut held = held.map(|key| Range::Key(key.clone()));
                    let denied = held.find(|key| !access.allows(who, key, true));
                    denied.map(|key| keys((key, true))).or_else(unknown)
                }
                Command::Grant { .. } => unknown(),
                command => access.denies(who, command).map(keys),
            },
            KvRequest::KeepAlive { .. } => unknown(),
            KvRequest::Leases { .. } => Some("list leases".to_owned()),
            KvRequest::Metrics {} => Some("read metrics".to_owned()),
            KvRequest::Committed {} | KvRequest::Coordinator {} | KvRequest::Status {} => None,
        }
    }
}

/// The refusal of a request; `None` for requests that are always allowed.
fn refuse(request: &KvRequest, why: Refused) -> Option<KvResponse> {
    Some(match request {
        KvRequest::Read { .. } => KvResponse::Read(ReadReply::Refused(why)),
        KvRequest::Change { .. } => KvResponse::Change(ChangeReply::Refused(why)),
        KvRequest::Watch { .. } => KvResponse::Watch(WatchReply::Refused(why)),
        KvRequest::KeepAlive { .. } => KvResponse::KeepAlive(KeepAliveReply::Refused(why)),
        KvRequest::Leases { .. } => KvResponse::Leases(LeasesReply::Refused(why)),
        KvRequest::Metrics {} => KvResponse::Metrics(Box::default()),
        KvRequest::Committed {} | KvRequest::Coordinator {} | KvRequest::Status {} => {
            return None;
        }
    })
}
