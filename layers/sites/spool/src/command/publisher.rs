//! Runs the steps that a [`Sender`] asks for, against the cluster and the queue.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use quorate_admin::json::{BytesField, to_json};
use quorate_client::router::command::{Item, Publish};
use quorate_client::router::{ChangeOptions, Refused, Router, wait_for_key};
use quorate_client::{Client, Error, Key, Value, device_time};
use quorate_delivery::{Confirmation, Conflict, Found, Next, Sender, receipt_key};
use quorate_protocol::seeded::SeededRng;
use quorate_protocol::time::Moment;
use serde::Serialize;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep, timeout};

use super::args::Spool;
use super::shared::SpoolState;
use crate::files::{self, Identity, REFUSED};
use crate::queue::{Line, Queue};
use crate::segment::Mark;
use quorate_cli_io::data::time::utc_micros;
use quorate_cli_io::exit::Failure;
use quorate_cli_io::output::print_message;

/// The reason why a step failed.
#[derive(Debug)]
pub(super) enum PublishError {
    /// The cluster did not respond. The step can be retried.
    Retryable(String),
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
    shared: Arc<SpoolState>,
    sender: Arc<Mutex<Sender>>,
    identity: Identity,
    position_key: Key,
    confirmation: Confirmation,
    client: Router,
    timeout: Duration,
    started_at: Instant,
    /// The last receipt that the sender has accepted.
    receipt: Option<Value>,
    /// The number of the last line written to the file `refused`.
    refused: u64,
    /// The number of the last refused line that was counted as skipped.
    skipped: u64,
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
        shared: Arc<SpoolState>,
        identity: Identity,
        position_key: Key,
        client: Router,
        args: &Spool,
    ) -> Self {
        let confirmation =
            if args.no_sink { Confirmation::Position } else { Confirmation::Receipt };
        let rng = SeededRng::new(getrandom::u64().unwrap_or_default());
        let sender = Sender::new(position_key.clone(), identity.id.clone(), confirmation, rng);
        Self {
            shared,
            sender: Arc::new(Mutex::new(sender)),
            identity,
            position_key,
            confirmation,
            client,
            timeout: args.timeout,
            started_at: Instant::now(),
            receipt: None,
            refused: 0,
            skipped: 0,
            warned_at: 0,
        }
    }

    /// Publishes one batch, or waits up to `idle` for its receipt, or only reads the position key if no lines are
    /// waiting. Notifies `served` whenever the cluster responds.
    pub(super) async fn step(
        &mut self,
        idle: Duration,
        served: &Notify,
    ) -> Result<(), PublishError> {
        let mut has_read = false;
        loop {
            match self.with(|sender, queue, now| Ok(sender.next(queue, now))).await? {
                Next::Read => {
                    self.read_position().await?;
                    served.notify_one();
                    has_read = true;
                }
                Next::Idle if has_read => return Ok(()),
                Next::Idle => self.sender.lock().forget_position(),
                Next::Publish { lines_max } => {
                    let client = self.client.clone();
                    let is_published = tokio::select! {
                        published = self.publish(lines_max) => published?,
                        never = report_progress(&client, idle, served) => match never {},
                    };
                    if is_published {
                        served.notify_one();
                        return Ok(());
                    }
                }
                Next::Wait { until } => {
                    let left = Duration::from_micros(until.0.saturating_sub(self.now().0));
                    return self.wait_for_receipt(left.min(idle)).await;
                }
            }
        }
    }

    /// Returns why the lines are still waiting, if their receipt is overdue.
    pub(super) fn overdue(&self) -> Option<String> {
        self.sender.lock().is_overdue().then(|| {
            format!(
                "no sink has confirmed them; start a sink whose --prefix covers {} and {}, or check \
                 its log. A spool that only feeds watchers needs --no-sink",
                self.identity.key, self.position_key
            )
        })
    }

    fn now(&self) -> Moment {
        Moment(self.started_at.elapsed().as_micros() as u64)
    }

    async fn with<T: Send + 'static>(
        &self,
        work: impl FnOnce(&mut Sender, &mut Queue, Moment) -> io::Result<T> + Send + 'static,
    ) -> Result<T, Failure> {
        let (sender, now) = (self.sender.clone(), self.now());
        self.shared.with(move |queue| work(&mut sender.lock(), queue, now)).await
    }

    /// Returns whether the cluster has applied a batch.
    async fn publish(&mut self, lines_max: usize) -> Result<bool, PublishError> {
        let lines = self.shared.with(move |queue| queue.peek(lines_max)).await?;
        let Some(last) = lines.last() else { return Ok(false) };
        let mut sent = self.send(&lines, last.place.mark).await?;
        if let Err(Error::Refused(Refused::InvalidValue { why, .. })) = &sent {
            if lines.len() > 1 {
                self.sender.lock().failed(lines.len());
                return Ok(false);
            }
            // The refused value might be the position rather than the line. In that case the send below also fails, and
            // the line stays in the queue.
            self.keep_refused(last, why).await?;
            let why = format!(
                "the cluster refused line {}, which was saved in {} for --resend: {why}",
                last.place.mark.number,
                self.shared.dir.join(REFUSED).display()
            );
            sent = self.send(&[], last.place.mark).await?;
            if sent == Ok(true)
                && std::mem::replace(&mut self.skipped, self.refused) != self.refused
            {
                let count = move |queue: &mut Queue| {
                    queue.leave_out(&why);
                    Ok(())
                };
                self.shared.with(count).await?;
            }
        }
        match &sent {
            Ok(true) => {}
            Ok(false) => self.sender.lock().forget_position(),
            Err(_) => self.sender.lock().failed(lines.len()),
        }
        Ok(sent?)
    }

    /// Publishes `lines`, and moves the position to `to`. The inner result is `false` if the position key has changed.
    async fn send(&self, lines: &[Line], to: Mark) -> Result<Result<bool, Error>, Failure> {
        let events = lines.iter().map(|line| Publish {
            key: self.identity.key.as_str().into(),
            value: line.bytes.clone().into(),
            headers: device_time::encode(line.place.mark.time_us),
        });
        let (txn, position) = self.sender.lock().batch(events.collect(), (to.number, to.sum));
        let sent_at = self.now();
        let options = ChangeOptions::default().timeout(self.timeout);
        let sent = self.client.txn_with(txn, options).await.map(|it| it.result.succeeded);
        if sent == Ok(true) {
            self.with(move |sender, queue, now| sender.published(queue, &position, (sent_at, now)))
                .await?;
        }
        Ok(sent)
    }

    async fn keep_refused(&mut self, line: &Line, why: &str) -> Result<(), PublishError> {
        let Mark { number, time_us, .. } = line.place.mark;
        if self.refused == number {
            return Ok(());
        }
        let value = BytesField::new("value", &line.bytes);
        let json =
            to_json(RefusedJson { line: number, device_time: utc_micros(time_us), why, value });
        let dir = self.shared.dir.clone();
        let keep = move |_: &mut Queue| match files::keep_refused(&dir, &json.to_string()) {
            Err(error) if files::is_disk_full(&error) => Ok(false),
            kept => kept.map(|()| true),
        };
        if !self.shared.with(keep).await? {
            self.sender.lock().forget_position();
            return Err(PublishError::NeedsOperator(format!(
                "the cluster refuses line {number}, and {} has no room for it: {why}. If the line \
                 is right, correct that setting. Otherwise move the file elsewhere",
                self.shared.dir.join(REFUSED).display()
            )));
        }
        self.refused = number;
        Ok(())
    }

    async fn wait_for_receipt(&mut self, wait: Duration) -> Result<(), PublishError> {
        let key = receipt_key(&self.position_key);
        let is_new = |item: Option<&Item>| {
            item.map(|it| it.value.clone()).filter(|it| Some(it) != self.receipt.as_ref())
        };
        let waited = timeout(wait, wait_for_key(&self.client, &key, is_new)).await;
        let Ok(Ok(value)) = waited else {
            // A watch hides an outage, but the read of the position key reports it.
            self.sender.lock().forget_position();
            return match waited {
                Ok(Err(error @ Error::Refused(_))) => Err(error.into()),
                _ => Ok(()),
            };
        };
        let receipt = value.clone();
        match self.with(move |sender, queue, now| sender.read_receipt(queue, &value, now)).await? {
            Some(conflict) => {
                self.sender.lock().forget_position();
                return Err(self.conflict(conflict));
            }
            None => self.receipt = Some(receipt),
        }
        Ok(())
    }

    async fn read_position(&mut self) -> Result<(), PublishError> {
        let position = self.read_key(self.position_key.clone()).await?;
        let receipt = match self.confirmation {
            Confirmation::Receipt => self.read_key(receipt_key(&self.position_key)).await?,
            Confirmation::Position => None,
        };
        let (found, done) = self
            .with(move |sender, queue, now| {
                Ok((sender.read(queue, [position, receipt], now)?, queue.done().number))
            })
            .await?;
        match found {
            Found::Conflict(conflict) => return Err(self.conflict(conflict)),
            Found::NeedsId => {
                let (dir, key) = (self.shared.dir.clone(), self.identity.key.clone());
                self.identity.id =
                    self.shared.with(move |_| files::write_new_id(&dir, &key)).await?;
                self.sender.lock().take_id(self.identity.id.clone());
            }
            Found::Ours(last) if last < done && self.confirmation == Confirmation::Position => {
                if std::mem::replace(&mut self.warned_at, done) != done {
                    print_message(&format!(
                        "warning: the position key {} has no record of lines {} to {done}. They \
                         were dropped, or were published before that key was deleted or the \
                         cluster was replaced. The spool continues with the next line",
                        self.position_key,
                        last + 1
                    ));
                }
            }
            Found::Ours(_) => {}
        }
        Ok(())
    }

    async fn read_key(&mut self, key: Key) -> Result<Option<Value>, PublishError> {
        let read = async |router: &Router| {
            Client::from(router.clone()).with_timeout(self.timeout).read(key.clone()).await
        };
        match read(&self.client).await {
            // Try a new client, because an unrelated cluster may have replaced the old one, and a client follows only
            // successors. Keep the old client until the new one gets a response, because it knows more addresses.
            Err(error @ Error::Unavailable { .. }) => {
                let client = Router::new(self.client.connection().reopen());
                let value = read(&client).await.map_err(|_| error)?;
                self.client = client;
                Ok(value)
            }
            value => Ok(value?),
        }
    }

    fn conflict(&self, conflict: Conflict) -> PublishError {
        let writer = match conflict {
            Conflict::Spool => "another spool",
            Conflict::Program => "another program",
            Conflict::Copy => "a copy of this spool's directory",
        };
        let key = &self.position_key;
        PublishError::NeedsOperator(format!(
            "{writer} has written {key}; if that writer has stopped permanently, run `quorate \
             delete {key}`; otherwise give this spool its own --position-key"
        ))
    }
}

/// Keeps the spool online while a long line crosses a slow link.
async fn report_progress(client: &Router, interval: Duration, served: &Notify) -> ! {
    loop {
        sleep(interval).await;
        if client.connection().links().take_progress() {
            served.notify_one();
        }
    }
}
