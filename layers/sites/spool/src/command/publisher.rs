//! Publishes the waiting lines, exactly once and in order.
//!
//! The *position key* identifies the spool and its last published line. Each batch is one transaction, which publishes
//! the lines and advances the key only if the key still has the expected value. After any failure, the spool reads the
//! key again. A batch with an unknown outcome is therefore safe to retry, because only one of two batches from the same
//! position can succeed.
//!
//! Every batch is *paced*: the cluster refuses it while a sink is far behind, or a restore is running. Before a restore
//! begins, the new cluster is empty and would accept anything. So if the spool finds another cluster than before, and
//! no position key in it, its batches also require a pacing cursor. With `--require-sink`, they always do.

use std::sync::Arc;
use std::time::Duration;

use quorate_admin::SpoolPosition;
use quorate_admin::json::{BytesField, to_json};
use quorate_client::router::command::{
    Compare, Holdup, Operation, Pace, Publish, Put, Range, Relation, Target, Txn,
};
use quorate_client::router::{ChangeOptions, Refused, Router};
use quorate_client::{Client, Error, Revision, Value, device_time};
use quorate_protocol::ids::ClusterId;
use serde::Serialize;

use super::args::Spool;
use super::shared::Shared;
use crate::files::{self, Identity, REFUSED};
use crate::queue::Line;
use crate::segment::Mark;
use quorate_cli_common::data::time::utc_micros;
use quorate_cli_common::exit::Failure;
use quorate_cli_common::output::print_message;

/// The maximum number of lines in one transaction.
const BATCH_LINES_MAX: usize = 1_024;

/// The reason why a step failed.
#[derive(Debug)]
pub(super) enum PublishError {
    /// The cluster did not respond. The step can be retried.
    Retryable(String),
    /// The cluster wants the spool to keep its lines for now. The step can be retried.
    Held(String),
    /// The cluster refused. A retry can succeed once an operator has fixed the cause.
    NeedsOperator(String),
    /// The spool cannot continue.
    Fatal(Failure),
}

impl From<Error> for PublishError {
    fn from(error: Error) -> Self {
        match error {
            Error::Unavailable { why } | Error::Unknown { why, .. } => Self::Retryable(why),
            Error::Expired { .. } => Self::Retryable(error.to_string()),
            Error::Refused(refused @ Refused::NoMajority { .. }) => {
                Self::Retryable(refused.to_string())
            }
            error => Self::NeedsOperator(error.to_string()),
        }
    }
}

impl From<Failure> for PublishError {
    fn from(failure: Failure) -> Self {
        Self::Fatal(failure)
    }
}

pub(super) struct Publisher {
    shared: Arc<Shared>,
    identity: Identity,
    position_key: String,
    client: Router,
    /// The cluster in the file `cluster`.
    home: Option<ClusterId>,
    /// The pace in the spool's own cluster.
    usual_pace: Pace,
    pace: Pace,
    timeout: Duration,
    /// The condition that the position key is unchanged since it was last seen. `None` means that the key must be read.
    expected: Option<Target>,
    /// The maximum number of lines in the next batch. The number is doubled when a batch succeeds. It is halved when a
    /// batch fails, because the network might be slow or one line might be invalid.
    batch_lines: usize,
    /// The number of the last line written to the file `refused`.
    refused: u64,
    /// The line at which we last warned that the position key is behind.
    warned_at: u64,
}

#[derive(Serialize)]
struct RefusedJson<'a> {
    line: u64,
    device_time: String,
    why: &'a str,
    #[serde(flatten)]
    value: BytesField<'a>,
}

impl Publisher {
    pub(super) fn new(
        shared: Arc<Shared>,
        identity: Identity,
        position_key: String,
        client: Router,
        args: &Spool,
    ) -> Self {
        let usual_pace = if args.require_sink { Pace::NeedsCursor } else { Pace::Paced };
        Self {
            client,
            home: files::read_cluster(&shared.dir),
            usual_pace,
            pace: usual_pace,
            shared,
            identity,
            position_key,
            timeout: args.timeout,
            expected: None,
            batch_lines: BATCH_LINES_MAX,
            refused: 0,
            warned_at: 0,
        }
    }

    /// Publishes one batch, or only reads the position key if no lines are waiting. Success shows that the cluster
    /// accepts the spool's requests.
    pub(super) async fn step(&mut self) -> Result<(), PublishError> {
        loop {
            let known = self.expected.take();
            let is_fresh = known.is_none();
            let expected = match known {
                Some(expected) => expected,
                None => self.read_position().await?,
            };
            let lines_max = self.batch_lines;
            let lines = self.shared.with(move |queue| queue.peek(lines_max)).await?;
            if !lines.is_empty() {
                self.publish(expected, &lines).await?;
            } else if is_fresh {
                self.expected = Some(expected);
            }
            if self.expected.is_some() {
                return Ok(());
            }
        }
    }

    /// Publishes `lines`. Sets `expected` if the position has moved past them.
    async fn publish(&mut self, expected: Target, lines: &[Line]) -> Result<(), PublishError> {
        let last = lines.last().expect("a batch has lines");
        let mut sent = self.send(expected.clone(), lines, last.place.mark).await;
        let mut refusal = None;
        if let Err(error) = &sent {
            self.batch_lines = lines.len().div_ceil(2);
            if let Error::Refused(Refused::InvalidValue { why, .. }) = error {
                if lines.len() > 1 {
                    return Ok(());
                }
                // The refused value might be the position value rather than the line. In that case the send below also
                // fails, and the line stays in the queue.
                self.keep_refused(last, why).await?;
                refusal = Some(why.clone());
                sent = self.send(expected, &[], last.place.mark).await;
            }
        }
        let sent = sent.map_err(|error| self.explain(error));
        let Some(position) = sent? else { return Ok(()) };
        let place = last.place;
        self.shared.with(move |queue| queue.finish(place)).await?;
        self.settle().await;
        self.expected = Some(Target::Value(position));
        let Some(why) = refusal else {
            self.batch_lines = (self.batch_lines * 2).min(BATCH_LINES_MAX);
            return Ok(());
        };
        let file = self.shared.dir.join(REFUSED);
        let why = format!(
            "the cluster refused line {}, which was saved in {}: {why}",
            place.mark.number,
            file.display()
        );
        let counted = self.shared.with(move |queue| {
            queue.leave_out(&why);
            Ok(())
        });
        Ok(counted.await?)
    }

    /// Publishes `lines`, and moves the position to `to`. Returns the position key's new value, or `None` if the key
    /// did not have the expected value.
    async fn send(
        &self,
        expected: Target,
        lines: &[Line],
        to: Mark,
    ) -> Result<Option<Value>, Error> {
        let key = self.position_key.as_str();
        let position =
            SpoolPosition { id: self.identity.id.clone(), number: to.number, sum: to.sum };
        let position = Value::from(position.to_string());
        let events = lines.iter().map(|line| {
            Operation::Publish(Publish {
                key: self.identity.key.as_str().into(),
                value: line.bytes.clone().into(),
                headers: device_time::encode(line.place.mark.time_us),
            })
        });
        let range = Range::Key(key.into());
        let txn = Txn {
            compares: vec![Compare { range, relation: Relation::Equal, target: expected }],
            then: events.chain([Operation::Put(Put::of(key.into(), position.clone()))]).collect(),
            otherwise: Vec::new(),
        };
        let options = ChangeOptions::default().timeout(self.timeout);
        Ok(self
            .client
            .paced(self.pace)
            .txn_with(txn, options)
            .await?
            .result
            .succeeded
            .then_some(position))
    }

    fn explain(&self, error: Error) -> PublishError {
        match error {
            Error::Refused(Refused::Paced(Holdup::NoCursor))
                if self.usual_pace == Pace::NeedsCursor =>
            {
                PublishError::Held(
                    "no sink would receive these lines, and --require-sink is set; start a sink, and \
                     check the columns READER and PACES in `quorate cursor list`"
                        .to_owned(),
                )
            }
            Error::Refused(Refused::Paced(Holdup::NoCursor)) => PublishError::Held(format!(
                "this is a new cluster, which may not have been restored yet; the spool continues \
                 after `quorate restore`, once a sink paces its key, or after `quorate write {} ''`",
                self.position_key
            )),
            // Omit the cursor's name, so that several sinks that take turns cause only one message.
            Error::Refused(Refused::Paced(Holdup::Reader(_))) => {
                PublishError::Held("a sink is catching up or has stopped; see `quorate cursor list`".to_owned())
            }
            Error::Refused(Refused::Paced(why)) => PublishError::Held(why.to_string()),
            error => error.into(),
        }
    }

    /// Records that the spool now belongs to the cluster that it has reached.
    async fn settle(&mut self) {
        self.pace = self.usual_pace;
        let reached = self.reached();
        if self.home != Some(reached) {
            let dir = self.shared.dir.clone();
            // After a failure, try again next time. A full disk must not stop the publishing that frees it.
            let written = self.shared.with(move |_| files::write_cluster(&dir, reached)).await;
            self.home = written.map_or(self.home, |()| Some(reached));
        }
    }

    fn reached(&self) -> ClusterId {
        self.client.connection().links().cluster()
    }

    async fn keep_refused(&mut self, line: &Line, why: &str) -> Result<(), Failure> {
        let Mark { number, time_us, .. } = line.place.mark;
        if std::mem::replace(&mut self.refused, number) == number {
            return Ok(());
        }
        let value = BytesField::new("value", &line.bytes);
        let json =
            to_json(RefusedJson { line: number, device_time: utc_micros(time_us), why, value });
        let dir = self.shared.dir.clone();
        self.shared.with(move |_| files::keep_refused(&dir, &json.to_string())).await
    }

    /// Reads the position key, and marks the lines that it covers as published. Returns the condition that the key is
    /// unchanged.
    async fn read_position(&mut self) -> Result<Target, PublishError> {
        let found = self.read_key().await?;
        if found.is_none() && self.home.is_some_and(|home| home != self.reached()) {
            self.pace = Pace::NeedsCursor;
            return Ok(Target::Created(Revision(0)));
        }
        self.settle().await;
        // An operator writes an empty position to let the spool continue in a new cluster.
        let Some(value) = found.clone().filter(|value| !value.is_empty()) else {
            self.follow(0, Mark::default().sum).await?;
            return Ok(found.map_or(Target::Created(Revision(0)), Target::Value));
        };
        match SpoolPosition::parse(&value) {
            Some(position) if position.id == self.identity.id => {
                self.follow(position.number, position.sum).await?;
                Ok(Target::Value(value))
            }
            Some(_) => Err(self.conflict("another spool")),
            None => Err(self.conflict("another program")),
        }
    }

    async fn read_key(&mut self) -> Result<Option<Value>, PublishError> {
        let key = self.position_key.as_str();
        let read = async |router: &Router| {
            Client::from(router.clone()).with_timeout(self.timeout).read(key).await
        };
        match read(&self.client).await {
            // Try a new client, because the cluster may have been restored from a backup. A restored cluster has a new
            // id, and a client only ever connects to the first cluster that it reached. Keep the old client until the
            // new client gets a response, because the old client knows more addresses.
            Err(error @ Error::Unavailable { .. }) => {
                let client = Router::new(self.client.connection().reopen());
                let value = read(&client).await.map_err(|_| error)?;
                self.client = client;
                Ok(value)
            }
            value => Ok(value?),
        }
    }

    /// Reconciles the queue with a position that has this spool's id.
    async fn follow(&mut self, number: u64, sum: u32) -> Result<(), PublishError> {
        let done = self.shared.with(move |queue| {
            let is_ours = if number > queue.last().number {
                false
            } else if number > queue.done().number {
                let place = queue.find(number)?;
                // If line `number` is damaged, its checksum is unknown, so assume that the position matches.
                let is_ours = place.mark.number != number || place.mark.sum == sum;
                if is_ours {
                    queue.finish(place)?;
                }
                is_ours
            } else {
                number < queue.done().number || sum == queue.done().sum
            };
            Ok(is_ours.then(|| queue.done().number))
        });
        let done = done.await?.ok_or_else(|| self.conflict("a copy of this spool's directory"))?;
        if number < done && std::mem::replace(&mut self.warned_at, done) != done {
            print_message(&format!(
                "warning: the position key {} has no record of lines {} to {done}. They were \
                 dropped, or were published before that key was deleted or the cluster was \
                 replaced. The spool continues with the next line",
                self.position_key,
                number + 1
            ));
        }
        Ok(())
    }

    fn conflict(&self, writer: &str) -> PublishError {
        let key = &self.position_key;
        PublishError::NeedsOperator(format!(
            "{writer} has written {key}; if that writer has stopped permanently, run `quorate \
             delete {key}`; otherwise give this spool its own --position-key"
        ))
    }
}
