//! A single store that replaces the cluster in the MQTT simulation, and responds to the brokers' requests.

use quorate_mqtt::core::{Failure, Reply, Request, records};
use quorate_protocol::access::{
    AccessChange, Author, Denial, Grant, Name, Password, PasswordHash, Principal, Proof, Via,
};
use quorate_protocol::command::{
    Answer, Command, CommandError, Get, GetResult, Item, KeyChange, Operation, OperationResult,
    Range, Txn, WatchPosition, WatchScope,
};
use quorate_protocol::entry::Entry;
use quorate_protocol::entry_id::EntryId;
use quorate_protocol::ids::Revision;
use quorate_protocol::rpc::kv::PermissionsReply;
use quorate_protocol::time::Timestamp;
use quorate_store::{ApplyResult, Store};

use super::plan::{PREFIX, PUBLIC};
use crate::plan::CLUSTER;

/// A dummy password, which the simulation never verifies. A login consists only of the revision that set the password.
pub(super) const PASSWORD: Option<Password> =
    Some(Password { salt: CLUSTER, hash: PasswordHash([0; 32]) });

/// The roles that faults revoke and grant again. They cover all topics.
pub(super) const READERS: &str = "readers";
pub(super) const WRITERS: &str = "writers";

pub(super) struct Cluster {
    pub(super) store: Store,
    /// The time of the next entry.
    pub(super) time: Timestamp,
    pub(super) is_full: bool,
}

impl Cluster {
    /// Creates a store with access control enabled, in which each device is a user with all roles.
    pub(super) fn new(devices: usize) -> Self {
        let mut changes = vec![AccessChange::AddUser { user: Name::root(), password: PASSWORD }];
        let roles = [("public", PUBLIC, true), (READERS, "", true), (WRITERS, "", false)];
        for (role, topics, read) in roles {
            let keys = Range::prefix(&format!("{PREFIX}{topics}").into());
            let grant = Grant { keys, read, write: !read };
            changes.push(AccessChange::AddRole { role: name(role) });
            changes.push(AccessChange::Allow { role: name(role), grant });
        }
        for device in 0..devices {
            changes.push(AccessChange::AddUser { user: user(device), password: PASSWORD });
            changes.extend(roles.map(|(role, ..)| set_role(device, role, true)));
        }
        changes.push(AccessChange::Switch { on: true });
        let mut cluster = Self { store: Store::new(), time: Timestamp(0), is_full: false };
        cluster.command(Command::Access(changes));
        assert!(cluster.store.access_is_on());
        cluster
    }

    pub(super) fn log_in(&self, device: usize) -> Principal {
        let found = self.store.user(&user(device)).expect("no user is removed");
        Principal::user(user(device), Proof::Password(found.password_set_at))
    }

    /// Applies a command of a machine.
    pub(super) fn command(&mut self, command: Command) {
        self.apply(Author::MACHINE, command);
    }

    fn apply(&mut self, author: Author, command: Command) -> ApplyResult {
        let id = EntryId::new(1, self.store.applied().index.0 + 1);
        let entry = Entry { id, time: self.time, author, token: None, command };
        let first = self.store.apply(entry);
        let slices = std::iter::repeat_with(|| self.store.apply_more());
        std::iter::once(first).chain(slices).flatten().next().expect("every entry ends")
    }

    pub(super) fn call(&mut self, request: Request) -> Result<Reply, Failure> {
        let revision = self.store.revision();
        match request {
            Request::Change { who, txn, needs_room } => self.change(who, txn, needs_room),
            Request::Revision => Ok(Reply::Done { revision, succeeded: true }),
            Request::Read(get) => self.get(get).map(Reply::Page),
            Request::Permissions(users) => {
                let permissions = users.iter().map(|who| self.store.permissions(who)).collect();
                Ok(Reply::Permissions(PermissionsReply { revision, permissions }))
            }
        }
    }

    fn change(&mut self, who: Principal, txn: Txn, needs_room: bool) -> Result<Reply, Failure> {
        assert_eq!(
            txn.validation_error_in_layer(),
            None,
            "a broker has sent an invalid transaction"
        );
        let command = Command::Layer { txn, needs_room };
        if self.is_full && command.grows() {
            return Err(Failure::Full);
        }
        match self.apply(Author { who, via: Via::Gateway }, command) {
            ApplyResult::Denied(Denial::NoPermission { .. }) => Err(Failure::Denied),
            ApplyResult::Denied(_) => Err(Failure::LoginEnded),
            ApplyResult::Answer(stored) => match &stored.answer {
                Answer::Txn(it) => {
                    Ok(Reply::Done { revision: it.revision, succeeded: it.succeeded })
                }
                Answer::Failed(CommandError::NoLease { .. }) => Err(Failure::Unavailable),
                other => panic!("a broker's transaction was answered with {other:?}"),
            },
            other => panic!("an entry without a token was answered with {other:?}"),
        }
    }

    pub(super) fn get(&self, get: Get) -> Result<GetResult, Failure> {
        match self.store.read(&Txn::of([Operation::Get(get)])) {
            Answer::Txn(mut result) => match result.results.pop() {
                Some(OperationResult::Get(page)) => Ok(page),
                other => panic!("a get was answered with {other:?}"),
            },
            Answer::Failed(CommandError::Compacted { .. }) => Err(Failure::Compacted),
            other => panic!("a broker's read was answered with {other:?}"),
        }
    }

    /// All keys of the broker.
    pub(super) fn records(&self) -> Vec<Item> {
        let page = self.get(Get::system(records::all_keys())).expect("the present can be read");
        assert!(!page.more, "they fit into one page");
        page.items
    }

    /// Returns the next part of a gateway's feed. If the position was compacted, fails with the oldest available
    /// revision.
    pub(super) fn feed(
        &self,
        after: WatchPosition,
        bytes_max: usize,
    ) -> Result<(Vec<KeyChange>, WatchPosition), Revision> {
        let topics = Range::prefix(&PREFIX.into());
        self.store.changes_after(after, (&topics, WatchScope::Layers), bytes_max)
    }
}

fn name(text: &str) -> Name {
    text.parse().expect("it is a valid name")
}

/// Returns the user name of a device, which is also its client id.
pub(super) fn user(device: usize) -> Name {
    name(&format!("d{device}"))
}

pub(super) fn set_role(device: usize, role: &str, has: bool) -> AccessChange {
    AccessChange::SetRole { user: user(device), role: name(role), has }
}
