//! Polls `status` during a test, and checks that the answers never contradict one another.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use quorate_admin::{ClusterStatus, Operator};
use quorate_client::Client;
use quorate_harness::ask;
use quorate_protocol::ids::{Epoch, NodeId};
use quorate_protocol::rpc::kv::Role;
use quorate_protocol::view::View;
use tokio::task::JoinHandle;

const STATUS_TIMEOUT: Duration = Duration::from_millis(200);

const POLL_EVERY: Duration = Duration::from_millis(50);

/// A background task that polls `status` until [`finish`](Self::finish) is called.
pub(crate) struct StatusMonitor {
    stop: Rc<Cell<bool>>,
    task: JoinHandle<()>,
    seen: Rc<RefCell<Seen>>,
}

/// The facts reported by all responses so far.
#[derive(Debug, Default)]
struct Seen {
    /// The view of each epoch.
    views: BTreeMap<Epoch, View>,
    /// The node that called itself coordinator in each epoch.
    coordinators: BTreeMap<Epoch, NodeId>,
    /// The newest epoch that the server called active.
    newest: Epoch,
    polls: usize,
}

impl Seen {
    /// Checks that an epoch has the same view in every response.
    fn check_view(&mut self, view: &View) {
        let first = self.views.entry(view.epoch).or_insert_with(|| view.clone());
        assert_eq!(first, view, "two views of one epoch");
    }

    /// Checks one status response. `after` is the view that the server reported as active after that response. No node
    /// is allowed to report a newer view.
    fn check(&mut self, status: ClusterStatus, after: Option<&View>) {
        self.polls += 1;
        let before = status.server.ok().and_then(|(_, status)| status.active);
        for view in before.iter().chain(after) {
            assert!(view.epoch >= self.newest, "{view} after {}", self.newest);
            self.newest = view.epoch;
            self.check_view(view);
        }
        for node in status.nodes {
            let Ok(status) = node.status else { continue };
            let Some(view) = status.view else { continue };
            self.check_view(&view);
            if let Some(after) = after {
                assert!(view.epoch <= after.epoch, "{view} was never activated: {after}");
            }
            if status.role == Role::Coordinator && status.node == Some(view.coordinator) {
                let first = *self.coordinators.entry(view.epoch).or_insert(view.coordinator);
                assert_eq!(first, view.coordinator, "two coordinators of {}", view.epoch);
            }
        }
    }
}

impl StatusMonitor {
    pub(crate) fn start(client: Client, server: &str) -> Self {
        let stop = Rc::new(Cell::new(false));
        let seen = Rc::new(RefCell::new(Seen::default()));
        let poll = poll(client, server.to_owned(), Rc::clone(&stop), Rc::clone(&seen));
        Self { stop, task: tokio::task::spawn_local(poll), seen }
    }

    /// Stops polling. Panics if there was a contradiction.
    pub(crate) async fn finish(self) {
        self.stop.set(true);
        self.task.await.unwrap();
        let seen = self.seen.borrow();
        assert!(seen.polls > 0 && !seen.views.is_empty(), "{seen:?}");
    }
}

async fn poll(client: Client, server: String, stop: Rc<Cell<bool>>, seen: Rc<RefCell<Seen>>) {
    while !stop.get() {
        let status = Operator::new(client.router()).status(STATUS_TIMEOUT).await;
        let after = ask::server(&server).await.ok().and_then(|status| status.active);
        seen.borrow_mut().check(status, after.as_ref());
        tokio::time::sleep(POLL_EVERY).await;
    }
}
