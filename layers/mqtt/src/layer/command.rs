//! The steps that all subcommands of `quorate device` share, and the subcommands `password`, `forget` and `list`.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use quorate_admin::users::change_access;
use quorate_admin::{Access, Operator};
use quorate_cli_io::data::time::span;
use quorate_client::Revision;
use quorate_client::router::command::{Answer, Command, Delete, Get, Operation, Range, Txn};
use quorate_client::router::{ChangeOptions, Listing, ReadOptions, Router};
use quorate_protocol::access::{AccessChange, Name, User};
use quorate_protocol::ids::NodeId;
use quorate_protocol::metrics::now_ms;
use quorate_protocol::time::Timestamp;
use serde::Serialize;

use super::account::{DeviceAccount, check_is_device, is_device, no_device};
use crate::attributes::{self, LoginRecord};
use crate::core::records::{self, SessionId, SessionPart};
use crate::devices::{Device, Devices};
use crate::login_name::candidates;
use quorate_cli_io::args::Format;
use quorate_cli_io::connect::STATUS_TIMEOUT;
use quorate_cli_io::exit::{Code, Failure};
use quorate_cli_io::output::{Terminal, json_line, print_data, print_message, table};

/// An administrator's connection to the cluster, for one command.
pub(super) struct Admin {
    pub(super) client: Router,
    pub(super) timeout: Duration,
    pub(super) format: Format,
}

#[derive(Serialize)]
struct PasswordJson<'a> {
    user: String,
    password: &'a str,
}

impl Admin {
    /// Returns the user that has this login name, or this user name.
    pub(super) async fn find(&self, login: &str) -> Result<Option<(DeviceAccount, User)>, Failure> {
        for name in candidates(login) {
            if let Some(user) = Access::new(&self.client).user(&name, self.read_options()).await? {
                let record = self.login_record(&name).await?;
                let login = record.map_or_else(|| name.to_string(), |record| record.name);
                return Ok(Some((DeviceAccount { login, user: name }, user)));
            }
        }
        Ok(None)
    }

    async fn login_record(&self, user: &Name) -> Result<Option<LoginRecord>, Failure> {
        let access = Access::new(&self.client);
        Ok(access.attribute(user, attributes::login_name(), self.read_options()).await?)
    }

    /// Returns the key prefix under which topics are stored.
    pub(super) async fn topics_prefix(&self) -> Result<String, Failure> {
        Ok(match crate::devices::fixed_prefix(&self.client, self.read_options()).await? {
            Some(prefix) => prefix,
            None => Operator::new(&self.client).settings(self.timeout).await?.mqtt_prefix,
        })
    }

    pub(super) async fn set_password(&self, login: &str) -> Result<(), Failure> {
        let (device, user) = self.find(login).await?.ok_or_else(|| no_device(login))?;
        check_is_device(&device.user, &user)?;
        let status = Operator::new(&self.client).status(STATUS_TIMEOUT).await;
        let (text, password) = device.new_password(&status)?;
        let user = device.user;
        let mut changes =
            vec![AccessChange::SetPassword { user: user.clone(), password: Some(password) }];
        // The new password alone invalidates an imported one. Also delete the old hash, which may be easy to crack.
        if self.login_record(&user).await?.is_some_and(|record| record.imported.is_some()) {
            let record = LoginRecord { name: device.login, imported: None };
            changes.push(attributes::set_login(&user, &record));
        }
        self.change_access(changes).await?;
        print_data(match self.format {
            Format::Text => format!("{text}\n"),
            Format::Json => json_line(PasswordJson { user: user.to_string(), password: &text }),
        })
    }

    pub(super) async fn forget(&self, client_id: &str, user: Option<&Name>) -> Result<(), Failure> {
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

    pub(super) async fn list(&self) -> Result<(), Failure> {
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
                "warning: the marked sessions may have lost messages, in a recovery or to the limits \
                 of the message log; in the second case, raise mqtt_log_bytes or mqtt_log_keep, or remove unused sessions with \
                 `quorate device forget`",
            );
        }
        Ok(())
    }

    pub(super) async fn has_any(&self, keys: Range) -> Result<bool, Failure> {
        let mut listing = Listing::new(&self.client, Get::system(keys), self.read_options());
        Ok(listing.next().await?.is_some_and(|page| !page.is_empty()))
    }

    /// Deletes keys of the broker if the conditions of `txn` hold. Returns whether they did.
    pub(super) async fn delete_if(&self, mut txn: Txn, keys: Range) -> Result<bool, Failure> {
        txn.then = vec![Operation::Delete(Delete::of(keys))];
        let command = Command::Layer { txn, needs_room: false };
        let (_, answer, _) = self.client.command(command, self.change_options()).await?;
        Ok(matches!(answer, Answer::Txn(result) if result.succeeded))
    }

    pub(super) async fn change_access(&self, changes: Vec<AccessChange>) -> Result<(), Failure> {
        Ok(change_access(&self.client, changes, self.timeout, &Terminal).await?)
    }

    pub(super) fn read_options(&self) -> ReadOptions {
        ReadOptions::default().timeout(self.timeout)
    }

    pub(super) fn change_options(&self) -> ChangeOptions {
        ChangeOptions::default().timeout(self.timeout)
    }
}

pub(super) fn host_of(address: &str) -> &str {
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
    } else if let Some(at) = device.lost_at {
        waiting += &format!(", lost some {} ago", span(now.since(at).0));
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
