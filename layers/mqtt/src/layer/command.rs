//! `quorate device`: users for MQTT clients, and their sessions.
//!
//! A device is a user with the role [`SHARED_ROLE`]. Permissions for additional topics are kept in a separate role for
//! that device.

use std::collections::{BTreeMap, BTreeSet};
use std::pin::Pin;
use std::time::Duration;

use quorate_admin::users::change_access;
use quorate_admin::{Access, ClusterStatus, Operator};
use quorate_cli_common::data::time::span;
use quorate_client::Revision;
use quorate_client::router::command::{Answer, Command, Delete, Get, Operation, Range, Txn};
use quorate_client::router::{ChangeOptions, Listing, ReadOptions, Router};
use quorate_protocol::access::{
    AccessChange, Grant, NAME_BYTES_MAX, Name, Password, USER_PLACEHOLDER, User,
};
use quorate_protocol::ids::NodeId;
use quorate_protocol::metrics::now_ms;
use quorate_protocol::time::Timestamp;
use quorate_transport::password::{self, PasswordKey};
use serde::Serialize;

use super::args::{DeviceCommand, NewDevice};
use crate::core::records::{self, SessionId, SessionPart};
use crate::devices::{Device, Devices};
use quorate_cli_common::args::{Format, OperatorArgs};
use quorate_cli_common::connect::{ClusterTarget, STATUS_TIMEOUT};
use quorate_cli_common::exit::{Code, Failure};
use quorate_cli_common::output::{Terminal, escaped, json_line, print_data, print_message, table};

/// The role that all devices share. Initially the role gives each device access to its own topics. Operators can change
/// the role.
const SHARED_ROLE: &str = "mqtt-device";

/// The prefix of a device's own role. The device's name follows it.
const OWN_ROLE_PREFIX: &str = "device-";

const IS_OFF: &str = "warning: access control is off, so this device, and any client without a \
    password, can use every topic; enable access control with `quorate user add root`";

/// Runs `quorate device`.
pub fn device(
    command: DeviceCommand,
    args: &OperatorArgs,
    format: Format,
) -> Pin<Box<dyn Future<Output = Result<Code, Failure>> + '_>> {
    Box::pin(run(command, args, format))
}

async fn run(command: DeviceCommand, args: &OperatorArgs, format: Format) -> Result<Code, Failure> {
    let client = ClusterTarget::with_login(&args.connect)?.connect(args.timeout).await?;
    let admin = Admin { client, timeout: args.timeout, format };
    match command {
        DeviceCommand::Add(new) => admin.add(&new).await?,
        DeviceCommand::List => admin.list().await?,
        DeviceCommand::Password { name } => admin.set_password(name).await?,
        DeviceCommand::Remove { name } => admin.remove(&name).await?,
        DeviceCommand::Forget { client_id, of } => admin.forget(&client_id, of.as_ref()).await?,
    }
    Ok(Code::Done)
}

struct Admin {
    client: Router,
    timeout: Duration,
    format: Format,
}

#[derive(Serialize)]
struct TopicsJson<'a> {
    prefix: &'a str,
    read: bool,
    write: bool,
}

#[derive(Serialize)]
struct NewDeviceJson<'a> {
    user: &'a str,
    password: &'a str,
    topics: Vec<TopicsJson<'a>>,
    gateways: &'a [String],
}

#[derive(Serialize)]
struct PasswordJson<'a> {
    user: String,
    password: &'a str,
}

impl Admin {
    async fn add(&self, new: &NewDevice) -> Result<(), Failure> {
        let name = &new.name;
        if name.is_root() {
            return Err(Failure::usage("root is the administrator; choose another name"));
        }
        let users = Access::new(&self.client).users(self.read_options()).await?;
        if let Some((_, user)) = users.iter().find(|(it, _)| it == name) {
            return Err(Failure::refused(match is_device(user) {
                true => format!(
                    "the device {name} already exists; for a new password, run `quorate device \
                     password {name}`"
                ),
                false => format!("a user named {name} already exists; choose another name"),
            }));
        }
        let is_on = Access::new(&self.client).is_on(self.read_options()).await?;
        let prefix = match crate::devices::fixed_prefix(&self.client, self.read_options()).await? {
            Some(prefix) => prefix,
            None => Operator::new(&self.client).settings(self.timeout).await?.mqtt_prefix,
        };
        let status = Operator::new(&self.client).status(STATUS_TIMEOUT).await;
        let (text, password) = new_password(&status, name)?;

        let mut changes =
            vec![AccessChange::AddUser { user: name.clone(), password: Some(password) }];
        let mut grants =
            match Access::new(&self.client).role(&shared_role(), self.read_options()).await? {
                Some(role) => role.grants,
                None => {
                    let own = vec![grant(&format!("{prefix}{USER_PLACEHOLDER}/"), true, true)];
                    changes.extend(new_role(&shared_role(), &own));
                    own
                }
            };
        let give = |role| AccessChange::SetRole { user: name.clone(), role, has: true };
        changes.push(give(shared_role()));
        let more = further_grants(new, &prefix);
        if !more.is_empty() {
            let role = own_role(name).ok_or_else(|| {
                let bytes_max = NAME_BYTES_MAX - OWN_ROLE_PREFIX.len();
                Failure::usage(format!(
                    "the name of a device with additional topics can have at most {bytes_max} \
                     bytes"
                ))
            })?;
            changes.extend(new_role(&role, &more));
            changes.push(give(role));
            grants.extend(more);
        }
        self.change_access(changes).await?;

        let mut gateways = gateways(&status);
        // Most clients try their gateways in order, so rotate the list to spread the devices evenly.
        let earlier = users.iter().filter(|(_, user)| is_device(user)).count();
        let first = earlier.checked_rem(gateways.len()).unwrap_or(0);
        gateways.rotate_left(first);
        self.print_new(name, &text, &topics(&grants, &prefix, name), &gateways)?;
        for silent in status.nodes.iter().filter(|node| node.status.is_err()) {
            let address = &silent.address;
            print_message(&format!("warning: {address} is not responding, so it is not listed"));
        }
        if gateways.is_empty() {
            print_message(
                "warning: no machine runs an MQTT gateway; start each machine with --mqtt ADDR",
            );
        }
        if !is_on {
            print_message(IS_OFF);
        }
        Ok(())
    }

    fn print_new(
        &self,
        name: &Name,
        password: &str,
        topics: &[(String, &Grant)],
        gateways: &[String],
    ) -> Result<(), Failure> {
        if self.format == Format::Json {
            let topics = topics.iter().map(|(prefix, it)| TopicsJson {
                prefix,
                read: it.read,
                write: it.write,
            });
            let json = NewDeviceJson {
                user: name.as_str(),
                password,
                topics: topics.collect::<Vec<_>>(),
                gateways,
            };
            return print_data(json_line(json));
        }
        let row = |label: &str, text: String| [label.to_owned(), text];
        let mut rows = vec![row("user", name.to_string()), row("password", password.to_owned())];
        for (prefix, grant) in topics {
            rows.push(row("topics", format!("{prefix}* ({})", grant.rights())));
        }
        rows.push(row("gateways", gateways.join(" ")));
        print_data(table(&rows))
    }

    async fn set_password(&self, name: Name) -> Result<(), Failure> {
        let user = Access::new(&self.client).user(&name, self.read_options()).await?;
        check_is_device(&name, user.as_ref())?;
        let (text, password) =
            new_password(&Operator::new(&self.client).status(STATUS_TIMEOUT).await, &name)?;
        let json = PasswordJson { user: name.as_str().to_owned(), password: &text };
        let change = AccessChange::SetPassword { user: name, password: Some(password) };
        self.change_access(vec![change]).await?;
        print_data(match self.format {
            Format::Text => format!("{text}\n"),
            Format::Json => json_line(json),
        })
    }

    /// Removes a device. The user is removed first, so that it cannot create a new session. If the command is
    /// interrupted after that step, running it again removes the sessions.
    async fn remove(&self, name: &Name) -> Result<(), Failure> {
        let users = Access::new(&self.client).users(self.read_options()).await?;
        let user = users.iter().find(|(it, _)| it == name).map(|(_, user)| user);
        let sessions = records::keys_of_user(name);
        if user.is_none() && self.has_any(sessions.clone()).await? {
            return self.delete_if(Txn::default(), sessions).await.map(drop);
        }
        check_is_device(name, user)?;
        let now = Timestamp(now_ms());
        let mut changes = vec![AccessChange::RemoveUser { user: name.clone(), now }];
        if let Some(role) = own_role(name) {
            let holders = users.iter().filter(|(_, user)| user.roles.contains(&role));
            if holders.map(|(holder, _)| holder).eq([name]) {
                changes.push(AccessChange::RemoveRole { role });
            }
        }
        self.change_access(changes).await?;
        let deleted = self.delete_if(Txn::default(), sessions).await;
        deleted.map(drop).map_err(|it| {
            it.hint("the user was removed; run this command again to remove its sessions")
        })
    }

    async fn forget(&self, client_id: &str, user: Option<&Name>) -> Result<(), Failure> {
        let id = SessionId::new(user, client_id);
        let keys = id.keys_from(&SessionPart::Online);
        if !self.has_any(keys.clone()).await? {
            let whose = user.map_or("without a user".to_owned(), |user| format!("of {user}"));
            let failure =
                Failure::new(Code::Missing, format!("there is no session {client_id} {whose}"));
            return Err(failure
                .hint("see `quorate device list`, and specify the session's user with --of USER"));
        }
        let compares = vec![records::unchanged(id.key(&SessionPart::Online), Revision(0))];
        if self.delete_if(Txn { compares, ..Txn::default() }, keys).await? {
            return Ok(());
        }
        Err(Failure::new(
            Code::Unmet,
            format!("{client_id} is online, so its session was not removed"),
        ))
    }

    async fn list(&self) -> Result<(), Failure> {
        let devices = Devices::read(&self.client, self.read_options()).await?;
        let users = Access::new(&self.client).users(self.read_options()).await?;
        let with_session: BTreeSet<_> = devices.sessions.iter().map(|it| it.id.user()).collect();
        let absent = users
            .iter()
            .filter(|(name, user)| is_device(user) && !with_session.contains(&Some(name.as_str())))
            .map(|(name, _)| Device::without_session(name));
        let mut all: Vec<_> = devices.sessions.iter().cloned().chain(absent).collect();
        all.sort_by(|one, other| one.id.cmp(&other.id));
        if self.format == Format::Json {
            return print_data(all.iter().map(|it| format!("{}\n", it.json())).collect::<String>());
        }
        if all.is_empty() {
            print_message("there are no devices; add one with `quorate device add NAME`");
            return Ok(());
        }
        let status = Operator::new(&self.client).status(STATUS_TIMEOUT).await;
        let machines =
            status.nodes.iter().filter_map(|it| Some((it.node?, host_of(&it.address)))).collect();
        let head = ["USER", "CLIENT ID", "STATE", "SINCE", "MACHINE", "FROM", "FILTERS", "WAITING"];
        let mut rows = vec![head.map(str::to_owned)];
        rows.extend(all.iter().map(|device| row(device, &machines, Timestamp(now_ms()))));
        print_data(table(&rows))?;
        if all.iter().any(|device| device.may_have_lost) {
            print_message(
                "warning: the message log was truncated, so offline sessions may have lost \
                 messages; raise mqtt_log_bytes or mqtt_log_keep, or remove unused sessions with \
                 `quorate device forget`",
            );
        }
        Ok(())
    }

    async fn has_any(&self, keys: Range) -> Result<bool, Failure> {
        let mut listing = Listing::new(&self.client, Get::system(keys), self.read_options());
        Ok(listing.next().await?.is_some_and(|page| !page.is_empty()))
    }

    /// Deletes keys of the broker if the conditions of `txn` hold. Returns whether they did.
    async fn delete_if(&self, mut txn: Txn, keys: Range) -> Result<bool, Failure> {
        txn.then = vec![Operation::Delete(Delete::of(keys))];
        let command = Command::Layer { txn, needs_room: false };
        let (_, answer, _) = self.client.command(command, self.change_options()).await?;
        Ok(matches!(answer, Answer::Txn(result) if result.succeeded))
    }

    async fn change_access(&self, changes: Vec<AccessChange>) -> Result<(), Failure> {
        Ok(change_access(&self.client, changes, self.timeout, &Terminal).await?)
    }

    fn read_options(&self) -> ReadOptions {
        ReadOptions::default().timeout(self.timeout)
    }

    fn change_options(&self) -> ChangeOptions {
        ChangeOptions::default().timeout(self.timeout)
    }
}

fn shared_role() -> Name {
    SHARED_ROLE.parse().expect("it is a valid name")
}

/// Returns the name of a device's own role, or `None` if that name would be too long.
fn own_role(device: &Name) -> Option<Name> {
    format!("{OWN_ROLE_PREFIX}{device}").parse().ok()
}

fn is_device(user: &User) -> bool {
    user.roles.contains(&shared_role())
}

fn check_is_device(name: &Name, user: Option<&User>) -> Result<(), Failure> {
    match user {
        Some(user) if is_device(user) => Ok(()),
        Some(_) => {
            Err(Failure::refused(format!("{name} is a user, not a device; see `quorate user`")))
        }
        None => Err(Failure::new(Code::Missing, format!("device {name} does not exist"))),
    }
}

/// Generates a password. Returns its text, and the hash that the cluster stores.
fn new_password(status: &ClusterStatus, user: &Name) -> Result<(String, Password), Failure> {
    let salt = status.cluster.ok_or_else(|| Failure::unavailable("no machine is responding"))?;
    let mut random = [0; 16];
    getrandom::fill(&mut random).map_err(Failure::cannot("get random numbers"))?;
    let text = password::generate(u128::from_le_bytes(random));
    let hash = PasswordKey::derive(salt, user.as_str(), &text).hash();
    Ok((text, Password { salt, hash }))
}

fn grant(prefix: &str, read: bool, write: bool) -> Grant {
    Grant { keys: Range::prefix(&prefix.into()), read, write }
}

/// Returns one grant for each topic prefix in the command's options. `prefix` is the key prefix under which topics are
/// stored.
fn further_grants(new: &NewDevice, prefix: &str) -> Vec<Grant> {
    let read: BTreeSet<_> = new.read.iter().chain(&new.allow).collect();
    let write: BTreeSet<_> = new.write.iter().chain(&new.allow).collect();
    let of = |it: &&String| grant(&format!("{prefix}{it}"), read.contains(it), write.contains(it));
    read.union(&write).map(of).collect()
}

fn new_role(role: &Name, grants: &[Grant]) -> Vec<AccessChange> {
    let allow = |grant: &Grant| AccessChange::Allow { role: role.clone(), grant: grant.clone() };
    let add = AccessChange::AddRole { role: role.clone() };
    [add].into_iter().chain(grants.iter().map(allow)).collect()
}

/// The topic prefix of each grant that has one.
fn topics<'a>(grants: &'a [Grant], prefix: &str, user: &Name) -> Vec<(String, &'a Grant)> {
    let topic = |grant: &'a Grant| {
        let rest = escaped(grant.keys.first().as_bytes().strip_prefix(prefix.as_bytes())?);
        Some((rest.replace(USER_PLACEHOLDER, user.as_str()), grant))
    };
    grants.iter().filter_map(topic).collect()
}

/// Returns the MQTT address of each responding machine that serves MQTT, sorted by node id.
fn gateways(status: &ClusterStatus) -> Vec<String> {
    let addresses = status.nodes.iter().filter_map(|node| {
        let port = node.status.as_ref().ok()?.mqtt_port?;
        Some((node.node, format!("{}:{port}", host_of(&node.address))))
    });
    addresses.collect::<BTreeSet<_>>().into_iter().map(|(_, address)| address).collect()
}

fn host_of(address: &str) -> &str {
    address.rsplit_once(':').map_or(address, |(host, _)| host)
}

fn row(device: &Device, machines: &BTreeMap<NodeId, &str>, now: Timestamp) -> [String; 8] {
    let or_dash = |text: Option<String>| text.unwrap_or_else(|| "-".to_owned());
    let machine = |node| match machines.get(&node) {
        Some(host) => format!("{node} {host}"),
        None => node.to_string(),
    };
    // Subscriptions are known only for stored sessions.
    let filters = Some(device.subscriptions.len()).filter(|count| *count > 0);
    let mut waiting = match device.waiting_messages {
        0 => "0".to_owned(),
        count => format!("{count} ({} bytes)", device.waiting_bytes),
    };
    if device.may_have_lost {
        waiting += ", some may be lost";
    }
    [
        or_dash(device.id.user().map(str::to_owned)),
        or_dash(device.client_id().map(str::to_owned)),
        if device.connection.is_some() { "online" } else { "offline" }.to_owned(),
        or_dash(device.since.map(|since| format!("{} ago", span(now.since(since).0)))),
        or_dash(device.connection.map(|it| machine(it.node))),
        or_dash(device.connection.map(|it| it.address.to_string())),
        or_dash(filters.map(|count| count.to_string())),
        waiting,
    ]
}
