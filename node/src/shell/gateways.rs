//! Publishes the node's status to the gateways of this process, so that they can read it without a call.

use quorate_protocol::rpc::recovery::AppliedRevision;
use quorate_store::Store;
use quorate_transport::listen::own_node::{OwnNode, Standing};

use super::clients::Host;

pub(super) fn publish_standing(own: &OwnNode, host: &impl Host) {
    let store = host.caught_up_store();
    if let Some(store) = store {
        own.set_applied(AppliedRevision {
            epoch: store.applied().epoch,
            revision: store.revision(),
        });
    }
    let has_caught_up = store.is_some();
    let is_current = has_caught_up && !host.is_behind();
    let is_cut_off = !is_current && host.is_cut_off();
    let shard = store.and_then(Store::shard_id);
    let is_published = own.with_standing(|it| {
        let has_place =
            (it.node, it.view.as_ref(), &it.nodes) == (host.id(), host.view(), host.nodes());
        let has_state =
            (it.has_caught_up, it.is_current, it.shard) == (has_caught_up, is_current, shard);
        has_place
            && has_state
            && it.is_cut_off == is_cut_off
            && it.settings.version == host.settings().version
    });
    if !is_published {
        let view = host.view().cloned();
        let nodes = host.nodes().clone();
        let node = host.id();
        let settings = host.settings().clone();
        let inherited = store.filter(|_| !settings.lineage.predecessors.is_empty());
        own.set_standing(Standing {
            periods: inherited.map(Store::periods).unwrap_or_default(),
            node,
            view,
            nodes,
            settings,
            has_caught_up,
            is_current,
            is_cut_off,
            shard,
        });
    }
}
