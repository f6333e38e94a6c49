//! The client itself.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use quorate_protocol::access::{Name, Principal};
use quorate_protocol::command::{Answer, Command, CommandError, Txn};
use quorate_protocol::entry::Token;
use quorate_protocol::entry_id::EntryId;
use quorate_protocol::ids::{ClientId, Index, NodeId, Revision, ShardId};
use quorate_protocol::record::{Key, Value};
use quorate_protocol::rpc::kv::{Change, ChangeReply, KvClient, KvRequest, KvResponse, Refused};
use quorate_protocol::shard::Site;
use quorate_transport::budget::PerKey;
use quorate_transport::own_node::OwnLink;
use quorate_transport::stub::until;
use quorate_transport::sync::Mutex;
use quorate_transport::sync::essential;
use quorate_transport::{Credentials, OwnNode, boxed};
use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::task::JoinSet;
use tokio::time::Instant;
use tracing::debug_span;

use crate::address::{BadAddress, parse_address};
use crate::backoff::Backoff;
use crate::calls::Links;
use crate::coordinator_call::CoordinatorCall;
use crate::error::{ADDRESSES_MAX, ConnectError, Error, MISMATCH};
use crate::finder::Finder;
use crate::options::{ChangeOptions, ReadOptions};
use crate::random::random;
use crate::results::{Applied, Changed, Committed, Reading};
use crate::route::Route;
use crate::router::{Router, ShardClient};
use crate::tokens::Tokens;

/// The most requests in flight of one client with all its clones. Further ones wait, within their
/// deadlines.
pub const REQUESTS_IN_FLIGHT_MAX: usize = 4_096;

/// How many of them may be on behalf of one user.
const USER_REQUESTS_MAX: usize = 256;

/// How long [`Client::connect`] tries if nothing answers. Long enough for a server to restart.
pub const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);

/// A connection to a cluster. Cheap to clone; all clones share their connections.
///
/// It works only as long as the tokio runtime in which it was made: its background task runs there.
#[derive(Clone, Debug)]
pub struct Client {
    shared: Arc<Shared>,
    /// On whose behalf it calls, if it is a gateway's.
    user: Option<Principal>,
    /// That user's share of the requests in flight.
    user_slots: Option<Arc<Semaphore>>,
    /// `None` if it serves only the shard of its addresses.
    router: Option<Arc<Router<Self>>>,
    /// The only address that it reads from: see [`Client::via`].
    via: Option<Arc<str>>,
}

#[derive(Debug)]
struct Shared {
    finder: Arc<Finder>,
    /// Ends when the last clone is dropped.
    _finder_task: JoinSet<()>,
    tokens: Tokens,
    /// The newest committed index known; zero is none.
    newest: AtomicU64,
    /// The newest entry in any answer.
    newest_entry: Mutex<EntryId>,
    /// The newest revision in any answer.
    revision: AtomicU64,
    /// One permit for each request in flight.
    slots: Semaphore,
    user_slots: PerKey<Option<Name>, Semaphore>,
}

impl Client {
    /// Connects to a cluster. The addresses are those of the server, of nodes, or of both. One that
    /// answers is enough. The default port is 4747.
    ///
    /// Succeeds as soon as any process answers, even if there is no coordinator yet. A login is checked by the first
    /// request.
    ///
    /// # Errors
    /// When an address is malformed, or no process answers within [`CONNECT_TIMEOUT`].
    pub async fn connect(
        servers: impl IntoIterator<Item = impl AsRef<str>>,
    ) -> Result<Self, ConnectError> {
        Self::connect_as(servers, Credentials::default()).await
    }

    /// As [`Client::connect`], to a cluster with TLS or users.
    pub async fn connect_as(
        servers: impl IntoIterator<Item = impl AsRef<str>>,
        credentials: Credentials,
    ) -> Result<Self, ConnectError> {
        let client = Self::connect_lazily(servers, credentials)?;
        client.wait_for_answer().await?;
        Ok(client)
    }

    /// As [`Client::connect_as`], but does not wait for an answer: for diagnosing a cluster that may be
    /// down.
    ///
    /// # Errors
    /// When an address is malformed.
    pub fn connect_lazily(
        servers: impl IntoIterator<Item = impl AsRef<str>>,
        credentials: Credentials,
    ) -> Result<Self, ConnectError> {
        let client = Self::new(servers, Links::new(credentials.clone(), None), ShardId(0))?;
        Ok(Self { router: Some(Router::new(credentials)), ..client })
    }

    /// A client for a gateway in the process of a node. That node answers all its reads and watches, so it serves only
    /// that node's shard.
    ///
    /// # Errors
    /// When an address is malformed.
    pub fn for_gateway(
        servers: impl IntoIterator<Item = impl AsRef<str>>,
        credentials: Credentials,
        node: &OwnNode,
    ) -> Result<Self, ConnectError> {
        Self::new(servers, Links::new(credentials, Some(node.link())), ShardId(0))
    }

    /// Its tokens end with the number `shard`, so that a request is repeated where it was first sent. Zero stands for
    /// the addresses that the user gave.
    fn new(
        servers: impl IntoIterator<Item = impl AsRef<str>>,
        links: Links,
        shard: ShardId,
    ) -> Result<Self, ConnectError> {
        let given = servers.into_iter().map(|address| parse_address(address.as_ref()));
        let given = given.collect::<Result<Vec<_>, _>>()?;
        if given.is_empty() || given.len() > ADDRESSES_MAX {
            return Err(ConnectError::AddressCount(given.len()));
        }
        let finder = Arc::new(Finder::new(given, links));
        let mut finder_task = JoinSet::new();
        finder_task.spawn(essential("the search for the coordinator", finder.clone().run()));
        Ok(Self {
            shared: Arc::new(Shared {
                finder,
                _finder_task: finder_task,
                tokens: Tokens::new(ClientId(random() << u16::BITS | u128::from(shard.0))),
                newest: AtomicU64::new(0),
                newest_entry: Mutex::default(),
                revision: AtomicU64::new(0),
                slots: Semaphore::new(REQUESTS_IN_FLIGHT_MAX),
                user_slots: PerKey::default(),
            }),
            user: None,
            user_slots: None,
            router: None,
            via: None,
        })
    }

    /// For a gateway: a client that shares the connections of this one, and has only the rights of `user`. The cluster
    /// follows this only if this client is a machine's.
    ///
    /// Calls to the registry stay the machine's: ask [`check_administrator`](Self::check_administrator) first.
    #[must_use]
    pub fn on_behalf_of(&self, user: Principal) -> Self {
        let share =
            || self.shared.user_slots.get(user.account(), || Semaphore::new(USER_REQUESTS_MAX));
        let user_slots = user.is_limited().then(share);
        Self { user: Some(user), user_slots, ..self.clone() }
    }

    /// The same client for the shard of its addresses only. Keys of other shards fail with [`CommandError::Moved`].
    #[must_use]
    pub fn pinned(&self) -> Self {
        Self { router: None, ..self.clone() }
    }

    /// The same client, on behalf of the user of `other`.
    pub(crate) fn acting_like(self, other: &Self) -> Self {
        Self { user: other.user.clone(), user_slots: other.user_slots.clone(), ..self }
    }

    pub(crate) fn router(&self) -> Option<&Router<Self>> {
        self.router.as_deref()
    }

    /// The shard of the node of this process, if this is a gateway's client.
    pub(crate) fn own_shard(&self) -> Option<ShardId> {
        self.own_node()?.with_standing(|it| it.shard)
    }

    pub(crate) fn newest_entry(&self) -> EntryId {
        *self.shared.newest_entry.lock()
    }

    /// A client that shares the connections of this one, and sends its reads and lists only to the node or observer at
    /// `address`. The address of a server stands for the node on its machine. Writes and watches go their usual way, within
    /// this shard.
    ///
    /// # Errors
    /// When the address is malformed.
    pub fn via(&self, address: &str) -> Result<Self, BadAddress> {
        Ok(Self { via: Some(parse_address(address)?.into()), ..self.pinned() })
    }

    pub(crate) fn only_node(&self) -> Option<&str> {
        self.via.as_deref()
    }

    /// On whose behalf it calls.
    pub(crate) fn acts_for(&self) -> Option<Principal> {
        self.user.clone()
    }

    #[boxed]
    async fn wait_for_answer(&self) -> Result<(), ConnectError> {
        let deadline = Instant::now() + CONNECT_TIMEOUT;
        let mut round = self.finder().next_round().await;
        while let Some(silence) = round {
            if self.finder().failed_for_good() {
                return Err(silence);
            }
            let next = tokio::time::timeout_at(deadline, self.finder().next_round()).await;
            round = next.map_err(|_| silence)?;
        }
        Ok(())
    }

    /// Reads a key from a majority: linearizable.
    pub async fn read(&self, key: impl Into<Key>) -> Result<Reading, Error> {
        self.read_with(key, ReadOptions::default()).await
    }

    /// Reads a key, with options.
    pub async fn read_with(
        &self,
        key: impl Into<Key>,
        options: ReadOptions,
    ) -> Result<Reading, Error> {
        Ok(Reading::of(self.query(Txn::get(key), options).await?))
    }

    /// Writes a value.
    pub async fn write(
        &self,
        key: impl Into<Key>,
        value: impl Into<Value>,
    ) -> Result<Changed, Error> {
        self.write_with(key, value, ChangeOptions::default()).await
    }

    /// Writes a value, with options.
    pub async fn write_with(
        &self,
        key: impl Into<Key>,
        value: impl Into<Value>,
        options: ChangeOptions,
    ) -> Result<Changed, Error> {
        let Committed { entry_id, result, by } =
            self.txn_with(Txn::put(key, value), options).await?;
        Ok(Changed { entry_id, revision: result.revision, found: true, by })
    }

    /// Publishes an event. No key changes; those who watch `key` [with events](crate::Changes::with_events) get it.
    pub async fn publish(
        &self,
        key: impl Into<Key>,
        value: impl Into<Value>,
    ) -> Result<Changed, Error> {
        let Committed { entry_id, result, by } = self.txn(Txn::publish(key, value)).await?;
        Ok(Changed { entry_id, revision: result.revision, found: true, by })
    }

    /// Deletes a key. If there was none, [`Changed::found`] is `false`.
    pub async fn delete(&self, key: impl Into<Key>) -> Result<Changed, Error> {
        self.delete_with(key, ChangeOptions::default()).await
    }

    /// Deletes a key, with options.
    pub async fn delete_with(
        &self,
        key: impl Into<Key>,
        options: ChangeOptions,
    ) -> Result<Changed, Error> {
        let Committed { entry_id, result, by } = self.txn_with(Txn::delete(key), options).await?;
        let found = result.deleted() > 0;
        Ok(Changed { entry_id, revision: result.revision, found, by })
    }

    /// Runs a transaction: see [`Txn`]. The answer says whether its conditions held.
    pub async fn txn(&self, txn: Txn) -> Result<Committed, Error> {
        self.txn_with(txn, ChangeOptions::default()).await
    }

    /// Runs a transaction, with options.
    pub async fn txn_with(&self, txn: Txn, options: ChangeOptions) -> Result<Committed, Error> {
        check_limits(&txn)?;
        let (entry_id, answer, by) = self.command(Command::Txn(txn), options).await?;
        let Answer::Txn(result) = answer else {
            unreachable!("the kind of the answer was checked")
        };
        Ok(Committed { entry_id, result, by })
    }

    /// A fresh token, for [`ChangeOptions::token`]. Calls the coordinator if this client has had no
    /// answer yet. A token is for one shard: with several, ask the client of [`shard_of`](Self::shard_of).
    pub async fn token(&self, timeout: Duration) -> Result<Token, Error> {
        self.mint(Instant::now() + timeout.min(crate::TIMEOUT_MAX)).await
    }

    /// Asks the coordinator for the newest committed index. An answer shows that the cluster serves.
    pub async fn committed(&self, timeout: Duration) -> Result<Index, Error> {
        self.ask_committed(Instant::now() + timeout.min(crate::TIMEOUT_MAX)).await
    }

    pub(crate) fn finder(&self) -> &Finder {
        &self.shared.finder
    }

    /// The node of this process, if this is a gateway's client.
    pub(crate) fn own_node(&self) -> Option<&OwnNode> {
        self.finder().links.own.as_ref().map(OwnLink::node)
    }

    /// The newest revision that this client knows of, without a call. A gateway's also knows that of its node.
    #[must_use]
    pub fn known_revision(&self) -> Revision {
        let answered = Revision(self.shared.revision.load(Ordering::Relaxed));
        answered.max(self.own_node().map(OwnNode::revision).unwrap_or_default())
    }

    pub(crate) fn note_answer(&self, entry_id: EntryId, answer: &Answer) {
        self.note_committed(entry_id.index);
        let mut newest = self.shared.newest_entry.lock();
        *newest = entry_id.max(*newest);
        drop(newest);
        if let Answer::Txn(result) = answer {
            self.shared.revision.fetch_max(result.revision.0, Ordering::Relaxed);
        }
    }
}

// Changes.
impl Client {
    /// Sends a command. Returns the id of its entry, its answer, and the node that replied.
    #[boxed]
    pub async fn command(
        &self,
        command: Command,
        options: ChangeOptions,
    ) -> Result<(EntryId, Answer, NodeId), Error> {
        if let Some(token) = options.token {
            let shard = self.shard_of_token(token, options.timeout).await?;
            return Box::pin(shard.change_here(&command, options)).await;
        }
        if !self.is_sharded() {
            match self.change_here(&command, options).await {
                Err(error) => self.expect_shards(error, options.timeout).await?,
                applied => return applied,
            }
        }
        self.change_in_shards(&command, options.timeout).await
    }

    /// Sends a command to the cluster of our addresses. One that meets a lock is sent again, unless it holds locks itself.
    pub(crate) async fn change_here(
        &self,
        command: &Command,
        options: ChangeOptions,
    ) -> Result<Applied, Error> {
        let deadline = Instant::now() + options.timeout;
        let mut backoff = Backoff::new();
        let _slot = self.acquire_slot(deadline).await?;
        let mut token = match options.token {
            Some(token) => token,
            None => self.mint(deadline).await?,
        };
        let (key, request) = (command.first_key().unwrap_or_default(), token.id());
        let _span = debug_span!(parent: None, "client request", call = "change", %key, %request);
        // A token from the caller stays open: the program may repeat the request at any time.
        let mut open = options.token.is_none().then(|| self.shared.tokens.open(token));
        loop {
            let call = CoordinatorCall {
                finder: self.finder(),
                deadline,
                request: KvRequest::Change {
                    change: Change { token, command: command.clone() },
                    user: self.acts_for(),
                },
            };
            let mut unanswered = options.sent_before;
            let error = match call.run(&mut unanswered).await {
                Ok((by, KvResponse::Change(ChangeReply::Applied { entry_id, answer }))) => {
                    self.note_answer(entry_id, &answer);
                    if let Some(own) = &self.finder().links.own {
                        own.note_committed(entry_id, by);
                    }
                    match answer {
                        Answer::Failed(locked @ CommandError::Locked)
                            if options.token.is_none() && !matches!(command, Command::Shard(_)) =>
                        {
                            let wait = backoff.wait();
                            if Instant::now() + wait >= deadline {
                                return Err(Error::Unavailable { why: locked.to_string() });
                            }
                            tokio::time::sleep(wait).await;
                            token = self.mint(deadline).await?;
                            open = Some(self.shared.tokens.open(token));
                            continue;
                        }
                        Answer::Failed(failure) => return Err(Error::Failed(failure)),
                        answer if fits(command, &answer) => return Ok((entry_id, answer, by)),
                        _ => Error::Unknown { token, why: MISMATCH.to_owned() },
                    }
                }
                Ok((_, KvResponse::Change(ChangeReply::Expired { now }))) => {
                    if unanswered || options.token.is_some() {
                        return Err(Error::Expired { token });
                    }
                    // No attempt went unanswered, so the request was certainly not applied. Only its `born` is too old,
                    // because this client was idle while others wrote, or is of an abandoned history. So a new token is safe.
                    self.shared.newest.store(now.0, Ordering::Relaxed);
                    token = self.mint(deadline).await?;
                    open = Some(self.shared.tokens.open(token));
                    continue;
                }
                Ok(_) => Error::Unknown { token, why: MISMATCH.to_owned() },
                // The refusal is only about the last attempt.
                Err(Error::Refused(refused)) if unanswered => {
                    let why = "an earlier attempt had no answer, a later one was refused";
                    Error::Unknown { token, why: format!("{why}: {refused}") }
                }
                Err(Error::Unavailable { why }) if unanswered => Error::Unknown { token, why },
                Err(error) => error,
            };
            if let (Some(open), Error::Unknown { .. }) = (&mut open, &error) {
                open.keep = true;
            }
            return Err(error);
        }
    }

    /// A token with the next request number.
    async fn mint(&self, deadline: Instant) -> Result<Token, Error> {
        let newest = self.shared.newest.load(Ordering::Relaxed);
        let born = match newest {
            0 => self.ask_committed(deadline).await?,
            index => Index(index),
        };
        Ok(self.shared.tokens.mint(born))
    }

    #[boxed]
    async fn ask_committed(&self, deadline: Instant) -> Result<Index, Error> {
        let index = self.coordinator().committed(until(deadline)).await?.map_err(Error::Refused)?;
        self.note_committed(index);
        Ok(index)
    }

    /// The coordinator, for requests that change nothing.
    pub(crate) fn coordinator(&self) -> KvClient<Route<'_>> {
        Route::Coordinator(self.finder()).client()
    }

    /// Remembers that everything up to `index` is committed.
    pub(crate) fn note_committed(&self, index: Index) {
        self.shared.newest.fetch_max(index.0, Ordering::Relaxed);
    }

    pub(crate) async fn acquire_slot(
        &self,
        deadline: Instant,
    ) -> Result<[Option<SemaphorePermit<'_>>; 2], Error> {
        // The semaphores are never closed.
        let both = async {
            let of_user = match &self.user_slots {
                Some(slots) => slots.acquire().await.ok(),
                None => None,
            };
            [of_user, self.shared.slots.acquire().await.ok()]
        };
        match tokio::time::timeout_at(deadline, both).await {
            Ok(slots) => Ok(slots),
            Err(_) => Err(Error::Unavailable {
                why: "too many requests of this client are under way".to_owned(),
            }),
        }
    }
}

/// Whether an answer that is no failure is of the kind that a command gets.
fn fits(command: &Command, answer: &Answer) -> bool {
    match command {
        Command::Grant { .. } => *answer == Answer::Done,
        command => command.txn().is_none() || matches!(answer, Answer::Txn(_)),
    }
}

/// Peers cannot decode a transaction that exceeds the limits, so they would not even refuse it.
pub(crate) fn check_limits(txn: &Txn) -> Result<(), Error> {
    match txn.flaw() {
        Some(why) => Err(Error::Refused(Refused::Invalid { why })),
        None => Ok(()),
    }
}

impl ShardClient for Client {
    /// A client for a shard in the map.
    fn of_shard(
        shard: ShardId,
        site: &Site,
        credentials: Credentials,
    ) -> Result<Self, ConnectError> {
        let links = Links::new(credentials, None);
        links.set_cluster(site.cluster);
        Self::new(&site.addresses, links, shard)
    }
}
