//! The gateways of this process: their calls, and what they may know of the node without a call.

use quorate_protocol::access::Principal;
use quorate_store::Store;
use quorate_transport::own_node::{FromGateway, OwnNode, Standing};

use super::Shell;
use super::clients::Host;
use super::inbox::Input;
use crate::core::event::Event;
use crate::driver;

impl Shell {
    pub(super) fn open_for_gateways(&self) {
        let inbox = self.inbox.clone();
        self.own.open(move |message| match message {
            FromGateway::Call(request, responder) => {
                inbox.put(Input::Kv(Principal::Machine, request, responder));
            }
            FromGateway::Committed(entry_id) => {
                inbox.drive(driver::Input::Heard(Event::Committed(entry_id)));
            }
        });
    }
}

pub(super) fn publish_standing(own: &OwnNode, host: &impl Host) {
    let store = host.caught_up_store();
    if let Some(store) = store {
        own.set_revision(store.revision());
    }
    let has_caught_up = store.is_some();
    let is_current = has_caught_up && !host.is_behind();
    let shard = store.and_then(Store::shard_id);
    let is_published = own.with_standing(|it| {
        let has_place =
            (it.node, it.view.as_ref(), &it.nodes) == (host.id(), host.view(), host.nodes());
        let has_state =
            (it.has_caught_up, it.is_current, it.shard) == (has_caught_up, is_current, shard);
        has_place && has_state && it.settings.version == host.settings().version
    });
    if !is_published {
        let (view, nodes) = (host.view().cloned(), host.nodes().clone());
        let (node, settings) = (host.id(), host.settings().clone());
        own.set_standing(Standing {
            node,
            view,
            nodes,
            settings,
            has_caught_up,
            is_current,
            shard,
        });
    }
}
