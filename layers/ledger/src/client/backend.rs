//! Answers the requests of the ordinary client from a ledger.

use std::fmt::Display;

use futures::future::BoxFuture;
use quorate_client::{Agreement, Backend, EntryId, Error, Level, Refused, Revision, Token};
use quorate_protocol::command::{Answer, Command, Txn, WatchScope};
use quorate_protocol::ids::{Index, NodeId};
use quorate_protocol::rpc::kv::{
    Change, ChangeReply, KvRequest, KvResponse, Read, ReadReply, Watch, WatchReply,
};
use quorate_protocol::time::Millis;
use tokio::time::Instant;

use super::{Ledger, misfit};
use crate::caller::{CallError, Done, Strength, Task};
use crate::format::{Action, Failure, Found, Outcome, Seat, WatchQuery};

impl Backend for Ledger {
    fn call(
        &self,
        request: KvRequest,
        deadline: Instant,
    ) -> BoxFuture<'_, Result<(NodeId, KvResponse), Error>> {
        Box::pin(async move {
            let response = match request {
                KvRequest::Read { read, .. } => KvResponse::Read(self.read(read, deadline).await?),
                KvRequest::Change { change, .. } => return self.change(change, deadline).await,
                KvRequest::Watch { watch, .. } => {
                    KvResponse::Watch(self.watch(watch, deadline).await?)
                }
                // Tokens need it. A ledger has its own way to apply a request once.
                KvRequest::Committed {} => KvResponse::Committed(Ok(Index(1))),
                KvRequest::Shard { .. } => KvResponse::Shard(Ok(None)),
                KvRequest::RevisionAt { .. } => {
                    return Err(refused(
                        "a ledger has no times: it trusts no machine's clock; name a revision",
                    ));
                }
                _ => return Err(refused(Failure::NeedsClock)),
            };
            Ok((NodeId(0), response))
        })
    }
}

impl Ledger {
    async fn read(
        &self,
        Read { txn, level, at_least }: Read,
        deadline: Instant,
    ) -> Result<ReadReply, Error> {
        if !txn.is_read() {
            return Err(refused("a read cannot change keys"));
        }
        let strength = if level == Level::Weak { Strength::Weak } else { Strength::Strong };
        let task = match self.receipt {
            Some(_) => Task::Submit(vec![Action::Txn(txn)], strength),
            None => Task::Read(txn, strength),
        };
        let done =
            self.run(task, at_least, deadline).await.map_err(|error| convert(error, None))?;
        let (answer, seats) = self.answer(done)?;
        let agreed = seats.iter().copied().map(node).collect();
        let agreement =
            Agreement { agreed, members: self.file().machines() as u32, ..Agreement::default() };
        Ok(ReadReply::Served {
            answer,
            applied: EntryId::ZERO,
            by: node(seats[0]),
            heard_ms_ago: None,
            agreement,
        })
    }

    async fn change(
        &self,
        Change { token, command }: Change,
        deadline: Instant,
    ) -> Result<(NodeId, KvResponse), Error> {
        let txn: Txn = match command {
            Command::Txn(txn) => txn,
            Command::Grant { .. } | Command::Revoke { .. } => {
                return Err(refused(Failure::NeedsClock));
            }
            _ => return Err(refused("that is for a cluster; see `quorate ledger --help`")),
        };
        let done = self
            .run(Task::Submit(vec![Action::Txn(txn)], self.writes), Revision(0), deadline)
            .await;
        let (answer, seats) = self.answer(done.map_err(|error| convert(error, Some(token)))?)?;
        Ok((
            node(seats[0]),
            KvResponse::Change(ChangeReply::Applied { entry_id: EntryId::ZERO, answer }),
        ))
    }

    /// The answer to a transaction, and the machines that agree on it.
    fn answer(&self, done: Done) -> Result<(Answer, Vec<Seat>), Error> {
        let receipt = match done {
            Done::Found(Found::Read(_, result), seats) => {
                return Ok((result.map_or_else(Answer::Failed, Answer::Txn), seats));
            }
            Done::Found(..) => return Err(convert(misfit(), None)),
            Done::Ordered(receipt) => receipt,
        };
        let outcome = receipt.decode_outcomes().pop();
        let seats = receipt.signatures.iter().map(|(seat, _)| *seat).collect();
        if let Some(last) = &self.receipt {
            *last.lock() = Some(receipt);
        }
        let answer = match outcome {
            Some(Outcome::Txn(result)) => Answer::Txn(result),
            Some(Outcome::Failed(Failure::Store(error))) => Answer::Failed(error),
            Some(Outcome::Failed(failure)) => return Err(refused(failure)),
            Some(Outcome::Done) | None => return Err(convert(misfit(), None)),
        };
        Ok((answer, seats))
    }

    async fn watch(&self, watch: Watch, deadline: Instant) -> Result<WatchReply, Error> {
        let Watch { range, after, previous: with_previous, scope, .. } = watch;
        // The other half is for asking again.
        let wait =
            Millis(deadline.saturating_duration_since(Instant::now()).as_millis() as u64 / 2);
        let query = WatchQuery {
            range,
            after,
            with_previous,
            with_events: scope >= WatchScope::Events,
            wait,
        };
        match self.run(Task::Watch(query), Revision(0), deadline).await {
            Ok(Done::Found(Found::Changes(changes, up_to), _)) => {
                Ok(WatchReply::Changes { changes, up_to, access_changed: Revision(0) })
            }
            Ok(Done::Found(Found::Compacted(oldest), _)) => Ok(WatchReply::Compacted { oldest }),
            Ok(_) => Err(convert(misfit(), None)),
            Err(error) => Err(convert(error, None)),
        }
    }
}

fn node(seat: Seat) -> NodeId {
    NodeId(seat.0.into())
}

fn refused(why: impl Display) -> Error {
    Error::Refused(Refused::Invalid { why: format!("{why}") })
}

/// `token` is that of a change.
fn convert(error: CallError, token: Option<Token>) -> Error {
    let why = error.to_string();
    match (error, token) {
        (CallError::Unknown(_) | CallError::Forgotten(_), Some(token)) => {
            Error::Unknown { token, why }
        }
        (CallError::Unknown(_) | CallError::Forgotten(_) | CallError::Unavailable(_), _) => {
            Error::Unavailable { why }
        }
        _ => refused(why),
    }
}
