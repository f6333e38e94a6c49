//! The gateways of this process: their calls, and what they may know of the node without a call.

use quorate_protocol::access::Principal;
use quorate_transport::own_node::{FromGateway, Standing};

use super::Shell;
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

    pub(super) fn publish_standing(&self) {
        let node = self.driver.node();
        let store = self.driver.caught_up_store();
        if let Some(store) = store {
            self.own.set_revision(store.revision());
        }
        let has_caught_up = store.is_some();
        let is_current = has_caught_up && !self.driver.is_behind();
        let is_published = self.own.with_standing(|it| {
            let has_place =
                (it.node, it.view.as_ref(), &it.nodes) == (node.node(), node.view(), node.nodes());
            let has_state = (it.has_caught_up, it.is_current) == (has_caught_up, is_current);
            has_place && has_state && it.settings.version == node.settings().version
        });
        if !is_published {
            let (view, nodes) = (node.view().cloned(), node.nodes().clone());
            let settings = node.settings().clone();
            let node = node.node();
            self.own.set_standing(Standing {
                node,
                view,
                nodes,
                settings,
                has_caught_up,
                is_current,
            });
        }
    }
}
