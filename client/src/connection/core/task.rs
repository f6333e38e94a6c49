//! The life cycle of one request, from its start to its outcome.
//!
//! A change keeps its token across all attempts, so it is applied at most once. It gets a new token only after the
//! cluster confirms that the old one was not applied and never will be. An error reports "not applied" only if none of
//! the attempts can have been applied.

use quorate_protocol::access::Principal;
use quorate_protocol::command::{Answer, Command, CommandError};
use quorate_protocol::entry::Token;
use quorate_protocol::ids::{NodeId, ShardId};
use quorate_protocol::rpc::kv::{
    AGE_UNKNOWN, Change, ChangeReply, KvRequest, KvResponse, Read, ReadReply,
};
use quorate_protocol::time::{Millis, Moment};

use super::backoff::Backoff;
use super::context::{ConnectionState, Context, Input, Reply};
use super::discovery::explain_silence;
use super::message::{Delivery, Failure, Outcome, Request, Route};
use super::to_any_node::ToAnyNode;
use super::to_coordinator::ToCoordinator;
use super::to_one_node::ToOneNode;
use crate::error::{ConnectError, Error, MISMATCH};
use crate::results::QueryResult;

/// The result of a request, or `None` while it is still running.
type TaskResult = Option<Result<Outcome, Error>>;

#[derive(Debug)]
pub(super) enum Task {
    Change(ChangeTask),
    Token(TokenTask),
    Read(ReadTask),
    Call(Exchange),
    Discover(DiscoverTask),
}

impl Task {
    pub(super) fn new(request: Request, now: Moment, shard: Option<ShardId>) -> Self {
        match request {
            Request::Change { command, user, delivery } => Self::Change(ChangeTask {
                command,
                user,
                delivery,
                stage: ChangeStage::Pausing,
                backoff: Backoff::default(),
            }),
            Request::Token => Self::Token(TokenTask::default()),
            Request::Read { read, user, route, waits_for_locks } => Self::Read(ReadTask {
                request: KvRequest::Read { read: Read { shard, ..read }, user },
                route,
                waits_for_locks,
                exchange: None,
                backoff: Backoff::default(),
            }),
            Request::Call { request, route } => Self::Call(Exchange::new(request, &route)),
            Request::Discover { refusals_for } => Self::Discover(DiscoverTask {
                refusals_until: now + refusals_for,
                first_round: None,
            }),
        }
    }

    pub(super) fn handle(&mut self, input: Input, cx: &mut Context<'_>) -> TaskResult {
        match self {
            Self::Change(task) => task.handle(input, cx),
            Self::Token(task) => Some(task.handle(input, cx)?.map(Outcome::Token)),
            Self::Read(task) => task.handle(input, cx),
            Self::Call(exchange) => {
                Some(exchange.handle(input, cx)?.map(|(_, response)| Outcome::Response(response)))
            }
            Self::Discover(task) => Some(Ok(Outcome::Discovered(task.handle(&input, cx)?))),
        }
    }
}

/// The delivery of one message, including its retries.
#[derive(Debug)]
pub(super) enum Exchange {
    Coordinator(ToCoordinator),
    AnyNode(Box<ToAnyNode>),
    OneNode(ToOneNode),
}

impl Exchange {
    fn new(request: KvRequest, route: &Route) -> Self {
        match route {
            Route::Coordinator => Self::Coordinator(ToCoordinator::new(request)),
            Route::AnyNode { timeout, max_age } => {
                Self::AnyNode(Box::new(ToAnyNode::new(request, *timeout, *max_age)))
            }
            Route::OneNode { address, .. } => {
                Self::OneNode(ToOneNode::new(request, address.clone()))
            }
        }
    }

    fn handle(&mut self, input: Input, cx: &mut Context<'_>) -> Option<Reply> {
        match self {
            Self::Coordinator(exchange) => exchange.handle(input, cx),
            Self::AnyNode(exchange) => exchange.handle(input, cx),
            Self::OneNode(exchange) => exchange.handle(input, cx),
        }
    }
}

/// Issues a token. If no committed index is known yet, it asks the coordinator for one first.
#[derive(Debug, Default)]
pub(super) struct TokenTask(Option<ToCoordinator>);

impl TokenTask {
    fn handle(&mut self, input: Input, cx: &mut Context<'_>) -> Option<Result<Token, Error>> {
        if self.0.is_some() || cx.shared.committed.is_none() {
            let ask = self.0.get_or_insert_with(|| ToCoordinator::new(KvRequest::Committed {}));
            match ask.handle(input, cx)? {
                Ok((_, KvResponse::Committed(Ok(index)))) => cx.shared.note_committed(index),
                Ok(_) => return Some(Err(Error::mismatch())),
                Err(error) => return Some(Err(error)),
            }
        }
        let start_index = cx.shared.committed.expect("an index is known by now");
        Some(Ok(cx.shared.tokens.issue(start_index)))
    }
}

#[derive(Debug)]
pub(super) struct ChangeTask {
    command: Command,
    user: Option<Principal>,
    delivery: Delivery,
    stage: ChangeStage,
    /// The backoff for waiting on a lock.
    backoff: Backoff,
}

#[derive(Debug)]
enum ChangeStage {
    /// The change has not started, or is waiting for a lock. None of its earlier tokens can still be applied.
    Pausing,
    Issuing(TokenTask),
    Sending(Token, ToCoordinator),
}

impl ChangeTask {
    fn handle(&mut self, input: Input, cx: &mut Context<'_>) -> TaskResult {
        match &mut self.stage {
            ChangeStage::Pausing => match input {
                Input::Wake => self.begin(cx),
                Input::Cancel => Some(Err(still_locked())),
                _ => None,
            },
            ChangeStage::Issuing(task) => match task.handle(input, cx)? {
                Ok(token) => self.send(token, cx),
                Err(error) => Some(Err(error)),
            },
            ChangeStage::Sending(token, exchange) => {
                let token = *token;
                let reply = exchange.handle(input, cx)?;
                let was_sent_before = matches!(self.delivery, Delivery::Again(_));
                let is_uncertain = exchange.is_uncertain() || was_sent_before;
                self.conclude(token, reply, is_uncertain, cx)
            }
        }
    }

    fn begin(&mut self, cx: &mut Context<'_>) -> TaskResult {
        if let Delivery::First(token) | Delivery::Again(token) = self.delivery {
            return self.send(token, cx);
        }
        self.stage = ChangeStage::Issuing(TokenTask::default());
        self.handle(Input::Wake, cx)
    }

    fn send(&mut self, token: Token, cx: &mut Context<'_>) -> TaskResult {
        let change = Change { token, command: self.command.clone(), shard: cx.shared.shard };
        let request = KvRequest::Change { change, user: self.user.clone() };
        self.stage = ChangeStage::Sending(token, ToCoordinator::new(request));
        self.handle(Input::Wake, cx)
    }

    /// Handles the final reply for `token`. `is_uncertain` means that another attempt, which got no reply, might have
    /// been applied.
    fn conclude(
        &mut self,
        token: Token,
        reply: Reply,
        is_uncertain: bool,
        cx: &mut Context<'_>,
    ) -> TaskResult {
        cx.reset();
        let is_own_token = self.delivery == Delivery::NewToken;
        let unknown = |why: String| Err(Error::Unknown { token: token.into(), why });
        let outcome = match reply {
            Ok((by, KvResponse::Change(ChangeReply::Applied { entry_id, answer, timing }))) => {
                cx.shared.note_answer(entry_id, &answer);
                match answer {
                    // A shard command may hold locks itself, so it must not wait for other locks.
                    Answer::Failed(CommandError::Locked)
                        if is_own_token && !matches!(self.command, Command::Shard(_)) =>
                    {
                        cx.shared.tokens.close(token);
                        self.stage = ChangeStage::Pausing;
                        return wait_for_lock(&mut self.backoff, cx);
                    }
                    Answer::Failed(failure) => Err(Error::Failed(failure)),
                    answer if fits(&self.command, &answer) => {
                        Ok(Outcome::Applied((entry_id, answer, by), timing))
                    }
                    _ => unknown(MISMATCH.to_owned()),
                }
            }
            Ok((_, KvResponse::Change(ChangeReply::Expired { now }))) => {
                // The committed index can decrease, because the cluster's disks may have been rolled back.
                cx.shared.committed = Some(now);
                if is_own_token && !is_uncertain {
                    // This was the only attempt that arrived, and it was not applied. Either the token was too old,
                    // because this client was idle while others wrote, or it is from a lost history.
                    cx.shared.tokens.close(token);
                    return match cx.is_late() {
                        true => Some(Err(Error::unavailable(
                            "the request's retry token was too old; try again",
                        ))),
                        false => self.begin(cx),
                    };
                }
                Err(Error::Expired { token: token.into() })
            }
            Ok(_) => unknown(MISMATCH.to_owned()),
            Err(Error::Refused(refused)) if is_uncertain => unknown(format!(
                "an earlier attempt got no response, and a retry was refused: {refused}"
            )),
            Err(Error::Unavailable { why }) if is_uncertain => unknown(why),
            Err(error) => Err(error),
        };
        // Keep the token open if the outcome is unknown or the caller chose the token. The caller may repeat such a
        // change at any time.
        let is_unknown = matches!(outcome, Err(Error::Unknown { .. }));
        let may_be_repeated = is_unknown && !cx.waiting.is_cancelled;
        if is_own_token && !may_be_repeated {
            cx.shared.tokens.close(token);
        }
        Some(outcome)
    }
}

/// Returns whether a successful answer has the type that `command` should produce.
fn fits(command: &Command, answer: &Answer) -> bool {
    match command {
        Command::Grant { .. } => *answer == Answer::Done,
        command => command.txn().is_none() || matches!(answer, Answer::Txn(_)),
    }
}

/// Schedules a retry after a cross-shard transaction has locked a key. Fails if the retry would be past the deadline.
fn wait_for_lock(backoff: &mut Backoff, cx: &mut Context<'_>) -> TaskResult {
    let end = backoff.next(cx.now, &mut cx.shared.rng);
    if end + Backoff::time_for_retry(cx.since_last_call()) >= cx.waiting.deadline {
        return Some(Err(still_locked()));
    }
    cx.wake_at(end);
    None
}

fn still_locked() -> Error {
    Error::unavailable(CommandError::Locked.to_string())
}

#[derive(Debug)]
pub(super) struct ReadTask {
    request: KvRequest,
    route: Route,
    waits_for_locks: bool,
    /// `None` before the first attempt, and while the read waits for a lock.
    exchange: Option<Exchange>,
    backoff: Backoff,
}

impl ReadTask {
    fn handle(&mut self, input: Input, cx: &mut Context<'_>) -> TaskResult {
        let exchange = match (&mut self.exchange, &input) {
            (Some(exchange), _) => exchange,
            (none, Input::Wake) => none.insert(Exchange::new(self.request.clone(), &self.route)),
            (None, Input::Cancel) => return Some(Err(still_locked())),
            (None, _) => return None,
        };
        let response = match exchange.handle(input, cx)? {
            Ok((_, response)) => response,
            Err(error) => return Some(Err(error)),
        };
        let max_age = match self.route {
            Route::AnyNode { max_age, .. } | Route::OneNode { max_age, .. } => max_age,
            Route::Coordinator => None,
        };
        match served(response, max_age, cx.shared) {
            Err(Error::Failed(CommandError::Locked)) if self.waits_for_locks => {
                cx.reset();
                self.exchange = None;
                wait_for_lock(&mut self.backoff, cx)
            }
            outcome => Some(outcome.map(Outcome::Read)),
        }
    }
}

/// Returns the result in the response to a read that was not refused.
pub(super) fn served(
    response: KvResponse,
    max_age: Option<Millis>,
    shared: &mut ConnectionState,
) -> Result<QueryResult, Error> {
    let KvResponse::Read(ReadReply::Served { answer, applied, by, heard_ms_ago, agreement }) =
        response
    else {
        return Err(Error::mismatch());
    };
    shared.note_answer(applied, &answer);
    if let Some((age_ms, max_age)) = heard_ms_ago.zip(max_age)
        && Millis(age_ms) > max_age
    {
        return Err(too_old(by, Millis(age_ms), max_age));
    }
    match answer {
        Answer::Txn(result) => Ok(QueryResult { result, applied, by, heard_ms_ago, agreement }),
        Answer::Failed(failure) => Err(Error::Failed(failure)),
        Answer::Done | Answer::Shard(_) => Err(Error::mismatch()),
    }
}

fn too_old(by: NodeId, age: Millis, max_age: Millis) -> Error {
    let found = match age == AGE_UNKNOWN {
        true => {
            format!("{by} has not caught up since it started, so the age of its data is unknown")
        }
        false => format!("the data on {by} may be up to {age} old"),
    };
    Error::unavailable(format!("{found}; the read allows at most {max_age}"))
}

#[derive(Debug)]
pub(super) struct DiscoverTask {
    refusals_until: Moment,
    /// The number of the first discovery round that starts after the request. Earlier rounds might have stale
    /// responses.
    first_round: Option<u64>,
}

impl DiscoverTask {
    fn handle(&mut self, input: &Input, cx: &mut Context<'_>) -> Option<Result<(), ConnectError>> {
        let discovery = &cx.shared.discovery;
        // The very first round counts even if it has already started, because no older information exists.
        let next_round =
            if discovery.is_in_first_round() { 1 } else { discovery.rounds_begun() + 1 };
        let first_round = *self.first_round.get_or_insert(next_round);
        let is_fresh =
            matches!(input, Input::Discovered) && discovery.rounds_begun() >= first_round;
        let is_over = cx.is_late() || matches!(input, Input::Cancel);
        match discovery.silence() {
            None if is_fresh => return Some(Ok(())),
            None if is_over => {
                return Some(Err(ConnectError::Unavailable { why: discovery.why_unavailable() }));
            }
            Some(failures) => {
                let is_hopeless = |failure: &Failure| match failure {
                    Failure::Rejected(_) | Failure::Refused(_) => true,
                    Failure::TimedOut(_) | Failure::Silent(_) => false,
                    // A crowded process closes some connections, and serves others.
                    Failure::Busy(_) | Failure::Lost(_) => false,
                    _ => cx.now >= self.refusals_until,
                };
                let fails_early = is_fresh && failures.values().all(is_hopeless);
                if is_over || fails_early {
                    return Some(Err(explain_silence(failures)));
                }
            }
            None => {}
        }
        cx.await_round();
        None
    }
}
