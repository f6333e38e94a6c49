//! The identities of the clients. In a run with users, an administrator repeatedly revokes and restores their
//! permissions.

use quorate_protocol::access::{
    AccessChange, Author, Grant, Name, Password, PasswordHash, Principal, Proof, Via,
};
use quorate_protocol::command::{Command, Range};
use quorate_protocol::record::Key;
use quorate_protocol::seeded::SeededRng;
use quorate_protocol::time::Timestamp;
use quorate_store::Store;

use crate::plan::{CLUSTER, Plan};
use crate::rng::RngExt;

/// A dummy password, which the simulation never verifies. A login consists only of the revision that set the password.
const PASSWORD: Option<Password> = Some(Password { salt: CLUSTER, hash: PasswordHash([0; 32]) });

/// The person or process behind a client.
pub(crate) enum Actor {
    /// A client without a user, in a run without access control.
    Anybody,
    /// A machine of the cluster, which has every permission.
    Machine,
    Administrator(Administrator),
    User {
        name: Name,
        login: Option<Proof>,
        via_gateway: bool,
    },
}

impl Actor {
    /// The first client keeps a lease alive, and the last one is the administrator. Those between are users.
    pub(crate) fn new(number: usize, plan: &Plan) -> Self {
        let last = plan.clients - 1;
        match number {
            _ if !plan.has_users => Self::Anybody,
            0 => Self::Machine,
            _ if number == last => {
                Self::Administrator(Administrator::new((1..last).map(user).collect()))
            }
            _ => {
                let via_gateway = number.is_multiple_of(2);
                Self::User { name: user(number), login: None, via_gateway }
            }
        }
    }

    /// Returns whether the actor's requests use the same session regardless of whether they go through an observer.
    pub(crate) fn is_same_through_observer(&self) -> bool {
        matches!(self, Self::Anybody | Self::User { via_gateway: false, .. })
    }

    /// Returns the author of the actor's requests. A user who is not logged in sends them without a login.
    pub(crate) fn author(&self) -> Author {
        match self {
            Self::Anybody => Author::default(),
            Self::Machine | Self::Administrator(_) => Author::MACHINE,
            Self::User { name, login, via_gateway } => {
                let who = login.map(|proof| Principal::user(name.clone(), proof));
                Author {
                    who: who.unwrap_or_default(),
                    via: if *via_gateway { Via::Gateway } else { Via::Direct },
                }
            }
        }
    }

    /// Logs in a user who has no login, using the state of a node, which can be outdated.
    pub(crate) fn log_in(&mut self, store: &Store) {
        if let Self::User { name, login: login @ None, .. } = self {
            *login = store.user(name).map(|user| Proof::Password(user.password_set_at));
        }
    }

    pub(crate) fn log_out(&mut self) {
        if let Self::User { login, .. } = self {
            *login = None;
        }
    }
}

/// Revokes one permission or login at a time and then restores it, so that users have their permissions most of the
/// time.
pub(crate) struct Administrator {
    users: Vec<Name>,
    /// The changes that restore all permissions. They are retried until they get a response.
    owed: Vec<AccessChange>,
}

impl Administrator {
    fn new(users: Vec<Name>) -> Self {
        let mut owed = vec![AccessChange::AddUser { user: Name::root(), password: PASSWORD }];
        for (role, grant) in roles() {
            owed.push(AccessChange::AddRole { role: role.clone() });
            owed.push(AccessChange::Allow { role, grant });
        }
        owed.extend(users.iter().flat_map(add_user));
        owed.push(AccessChange::Switch { on: true });
        Self { users, owed }
    }

    pub(crate) fn next_command(&mut self, rng: &mut SeededRng) -> Command {
        if !self.owed.is_empty() {
            return Command::Access(self.owed.clone());
        }
        let user = rng.one_of(&self.users);
        let (role, grant) = rng.one_of(&roles());
        let set_role = |has| AccessChange::SetRole { user: user.clone(), role: role.clone(), has };
        let change;
        (change, self.owed) = match rng.below(100) {
            0..15 => (set_quota(rng.one_of(&[0, 300, 600])), vec![set_quota(1 << 20)]),
            15..35 => (set_role(false), vec![set_role(true)]),
            35..50 => (
                AccessChange::Disallow { role: role.clone(), keys: grant.keys.clone() },
                vec![AccessChange::Allow { role, grant }],
            ),
            50..75 => (AccessChange::SetPassword { user, password: PASSWORD }, Vec::new()),
            75..90 => {
                let back = add_user(&user);
                (AccessChange::RemoveUser { user, now: Timestamp(0) }, back)
            }
            _ => (AccessChange::Switch { on: false }, vec![AccessChange::Switch { on: true }]),
        };
        Command::Access(vec![change])
    }

    pub(crate) fn answered(&mut self, changes: &[AccessChange]) {
        if changes == self.owed {
            self.owed.clear();
        }
    }
}

fn set_quota(bytes_max: u64) -> AccessChange {
    AccessChange::SetQuota { prefix: "k".to_owned(), bytes_max: Some(bytes_max) }
}

fn name(text: &str) -> Name {
    text.parse().expect("it is a valid name")
}

fn user(number: usize) -> Name {
    name(&format!("u{number}"))
}

/// Each role with its only grant. Together they allow all that a client does.
fn roles() -> [(Name, Grant); 3] {
    let grant =
        |prefix, read, write| Grant { keys: Range::prefix(&Key::from(prefix)), read, write };
    [
        (name("readers"), grant("k", true, false)),
        (name("writers"), grant("k", false, true)),
        (name("lockers"), grant("lock", true, true)),
    ]
}

/// Adds a user with all roles.
fn add_user(user: &Name) -> Vec<AccessChange> {
    let set_role = |(role, _)| AccessChange::SetRole { user: user.clone(), role, has: true };
    let add = AccessChange::AddUser { user: user.clone(), password: PASSWORD };
    std::iter::once(add).chain(roles().map(set_role)).collect()
}
