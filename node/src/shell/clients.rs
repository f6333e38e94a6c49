//! Calls from clients: each user's share of them, what the shell adds to the answers, and the audit log.
//!
//! Rights are not decided here, but by the store.

use std::sync::Arc;
use std::time::{Duration, Instant};

use quorate_protocol::access::{AUDIT, Author, Denial, Principal};
use quorate_protocol::command::{Answer, Command};
use quorate_protocol::rpc::kv::{ChangeReply, CursorCounts, KvRequest, KvResponse, Refused};
use quorate_store::{Action, Store};
use quorate_transport::budget::{Budget, Held};
use quorate_transport::{Responder, audit};

use super::meter::PendingRequest;
use super::{PendingCall, Shell};
use crate::driver::Request;

/// How much the unanswered calls of one user may take, from all connections and gateways. More are refused as busy.
const USER_BYTES_MAX: usize = 64 << 20;

/// The least that a call counts. So a user has at most 8,192, an eighth of what may wait in any queue of a node.
const CALL_BYTES_MIN: usize = 8 << 10;

/// The most changes of one command that the audit log names.
const AUDITED_MAX: usize = 8;

/// A client's call that waits for its answer.
pub(super) struct ClientCall {
    responder: Responder<KvResponse>,
    asked: PendingRequest,
    author: Author,
    /// What to write to the audit log if it is applied.
    audited: Option<String>,
    _share: Option<Held>,
}

/// For how long a count of the cursors is used. Anybody can ask for the status, and counting reads all of them.
const CURSORS_COUNTED_FOR: Duration = Duration::from_secs(1);

impl Shell {
    fn count_cursors(&mut self, history_bytes_max: u64) -> CursorCounts {
        let (counted_at, counts) = self.cursor_counts;
        if counts.all > 0 && counted_at.elapsed() < CURSORS_COUNTED_FOR {
            return counts;
        }
        let cursors = self.driver.store().map(Store::cursors).unwrap_or_default();
        let counts = CursorCounts::of(&cursors, history_bytes_max);
        self.cursor_counts = (Instant::now(), counts);
        counts
    }

    pub(super) fn client_call(
        &mut self,
        peer: &Principal,
        mut request: KvRequest,
        responder: Responder<KvResponse>,
    ) {
        // Answers may be long. Drop the request if the client does not read its earlier ones.
        let is_long = matches!(
            request,
            KvRequest::Read { .. }
                | KvRequest::Watch { .. }
                | KvRequest::Leases { .. }
                | KvRequest::Cursors { .. }
        );
        if is_long && !responder.has_room() {
            return;
        }
        let (author, asked) =
            (Author::of(peer, request.take_user()), PendingRequest::new(&request));
        let mut share = None;
        if author.who.is_limited() {
            let budget: Arc<Budget> =
                self.budgets.get(author.who.account(), || Budget::new(USER_BYTES_MAX));
            share = budget.try_hold(responder.request_bytes().max(CALL_BYTES_MIN));
            if share.is_none()
                && let Some(refusal) = request.refusal(Refused::Busy)
            {
                self.timeline.meter.answered(asked, &refusal);
                return responder.send(refusal);
            }
        }
        let (deadline, audited) = (responder.deadline(), audited(&request));
        let call = ClientCall { responder, asked, author: author.clone(), audited, _share: share };
        self.request(Request::Kv(author, request), deadline, PendingCall::Kv(call));
    }

    pub(super) fn answer_client(&mut self, call: ClientCall, mut response: KvResponse) {
        let ClientCall { responder, asked, author: Author { who, via_gateway }, audited, .. } =
            call;
        if !via_gateway && who != Principal::Machine {
            response.use_public_addresses(self.driver.node().nodes());
        }
        match &mut response {
            KvResponse::Status(status) => {
                if let Some(tls) = &self.cluster.credentials().tls {
                    status.certificate_valid_s = tls.valid_s();
                    status.certificate = tls.serial();
                    status.revoked = tls.revoked();
                }
                status.etcd_port = self.etcd_port;
                status.mqtt_port = self.mqtt_port;
                status.devices = self.own.devices();
                status.cursors = self.count_cursors(status.history_bytes_max);
            }
            KvResponse::Metrics(metrics) if self.may_see_metrics(&who) => {
                **metrics = self.timeline.meter.results(&self.driver, self.directory.path());
            }
            KvResponse::Change(ChangeReply::Applied { answer: Answer::Txn(_), .. }) => {
                if let Some(what) = audited {
                    tracing::info!(target: AUDIT, %who, what, "changed");
                }
            }
            _ => {}
        }
        self.timeline.meter.answered(asked, &response);
        let Some(Refused::Denied(denial)) = response.refused() else {
            return responder.send(response);
        };
        audit::refusal(&who, format_args!("denied: {}", denial.brief()));
        match denial {
            // The connection is of no use any more. On the next one, the client logs in again.
            Denial::LoginEnded { .. } if !via_gateway => responder.send_and_close(response),
            _ => responder.send(response),
        }
    }

    fn may_see_metrics(&self, who: &Principal) -> bool {
        match self.driver.caught_up_store() {
            Some(store) => store.authorize(who, Action::Administer).is_ok(),
            None => *who == Principal::Machine,
        }
    }
}

/// Describes a request that changes users, roles or rules.
fn audited(request: &KvRequest) -> Option<String> {
    let KvRequest::Change { change, .. } = request else { return None };
    match &change.command {
        Command::Access(changes) => {
            let mut parts: Vec<_> =
                changes.iter().take(AUDITED_MAX).map(ToString::to_string).collect();
            if changes.len() > AUDITED_MAX {
                parts.push(format!("and {} more", changes.len() - AUDITED_MAX));
            }
            Some(parts.join("; "))
        }
        Command::RaiseRules { to } => Some(format!("raise the rules to version {to}")),
        _ => None,
    }
}
