//! Requests that the registry must refuse or ignore, as a misconfigured node or a mistaken operator would send them.

use quorate_protocol::ids::{ClusterId, DiskId, NodeId};
use quorate_protocol::rpc::registry::{
    AdminCommand, Identity, Proposal, RegisterRequest, RegistryRequest, Report,
};
use quorate_protocol::view::{Members, View};
use quorate_server::core::event::CallId;
use quorate_server::core::state::State;
use quorate_server::member::Event;

use super::World;
use crate::message::Endpoint;
use crate::rng::RngExt;

/// No node of a run has this id.
const UNKNOWN_NODE: NodeId = NodeId(1_000);

impl World {
    /// Sends a wrong request to a server that believes that it leads. The checkers notice if the request has an effect.
    pub(super) fn send_wrong_request(&mut self) -> bool {
        let leader =
            self.servers.iter().find_map(|(server_id, it)| Some((*server_id, it.state()?)));
        let Some((server_id, state)) = leader else { return false };
        let is_awake = self.paused_until(Endpoint::ServerHost(server_id)).is_none();
        let Some(view) = state.active.as_ref().filter(|_| is_awake) else { return false };
        let requests = [registrations(state, view), of_members(view), of_operator(state)].concat();
        let request = self.rng.one_of(&requests);
        self.server_step(server_id, Event::Call(CallId(0), request));
        true
    }
}

fn registrations(state: &State, view: &View) -> Vec<RegistryRequest> {
    let new = |address: &str, disk_id, identity| RegistryRequest::Register {
        registering: RegisterRequest {
            address: address.to_owned(),
            disk_id: DiskId(disk_id),
            identity,
            ..RegisterRequest::default()
        },
    };
    let of = |cluster| Some(Identity { node: view.coordinator, cluster, ..Identity::default() });
    let addresses = ["h1", ":2", "h1:0", "localhost:2", "127.0.0.1:2", "[::1]:2"];
    let mut requests = Vec::from(addresses.map(|address| new(address, 1, None)));
    requests.extend([
        new("h1:2", 0, None),
        new("h1:2", 1, of(ClusterId(u128::MAX))),
        new("h1:2", 1, of(state.cluster)),
    ]);
    requests
}

fn of_members(view: &View) -> Vec<RegistryRequest> {
    let &View { epoch, coordinator, ref members, .. } = view;
    let propose = |members| RegistryRequest::ProposeMembers {
        proposal: Proposal {
            epoch,
            coordinator,
            members,
            evicted: Members::default(),
            stalled: Members::default(),
        },
    };
    let report = Report { epoch, reporter: coordinator, vote: coordinator };
    vec![
        propose(members.clone()),
        propose(members.with(UNKNOWN_NODE)),
        propose(members.without(coordinator)),
        RegistryRequest::ReportCoordinator { report },
        RegistryRequest::CheckIn { node: UNKNOWN_NODE },
    ]
}

fn of_operator(state: &State) -> Vec<RegistryRequest> {
    let listed = || state.servers.first().cloned().unwrap_or_default();
    let replace = |old, new| AdminCommand::ReplaceServer { old, new };
    let commands = [
        AdminCommand::DrainNode { node: UNKNOWN_NODE, to: None },
        AdminCommand::RemoveMachine {
            server: None,
            nodes: state.directory.keys().copied().collect(),
        },
        AdminCommand::AddServer { address: listed() },
        AdminCommand::AddServer { address: "h100:1".to_owned() },
        replace(listed(), listed()),
        replace("h100:1".to_owned(), "h101:1".to_owned()),
    ];
    commands.map(|command| RegistryRequest::Admin { command }).into()
}
