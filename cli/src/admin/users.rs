//! `quorate user` and `quorate role`: who may read and write which keys.

use std::fmt::Write as _;
use std::time::Duration;

use quorate_client::Client;
use quorate_client::command::Range;
use quorate_protocol::access::{Access, AccessChange, Grant, PasswordHash, ROOT};
use quorate_protocol::rpc::registry::AdminCommand;
use quorate_transport::password::PasswordKey;

use crate::args::{OperatorArgs, RoleCommand, UserCommand, UserRole};
use crate::common::exit::{Code, Failure};
use crate::common::output::{print_data, print_message};
use crate::common::password::ask_password;
use crate::connect::Target;

pub(crate) async fn user(command: UserCommand, args: &OperatorArgs) -> Result<Code, Failure> {
    let timeout = args.timeout;
    let target = Target::with_login(&args.connect)?;
    let client = target.connect(timeout).await?;
    let role = |UserRole { name: user, role }, has| AccessChange::SetRole { user, role, has };
    let wanted = match command {
        UserCommand::Add { name: user, certificate } => {
            if target.credentials.tls.is_none() {
                if certificate {
                    return Err(Failure::usage(format!(
                        "this cluster does not use TLS, so nobody can log in with a certificate; \
                         for a password instead, run `quorate user add {user}`"
                    )));
                }
                print_message(
                    "warning: this cluster does not use TLS, so anyone on the network can read \
                     passwords in transit, and act as a machine; see `quorate certs`",
                );
            }
            let password = match certificate {
                true => None,
                false => Some(new_password(&client, &user, timeout).await?),
            };
            AccessChange::SetUser { user, password }
        }
        UserCommand::Remove { name: user } => AccessChange::RemoveUser { user },
        UserCommand::Grant(args) => role(args, true),
        UserCommand::Revoke(args) => role(args, false),
        UserCommand::List => {
            print_data(list(&client.settings(timeout).await?.access))?;
            return Ok(Code::Done);
        }
    };
    change(&client, wanted, timeout).await
}

pub(crate) async fn role(command: RoleCommand, args: &OperatorArgs) -> Result<Code, Failure> {
    let timeout = args.timeout;
    let client = Target::with_login(&args.connect)?.connect(timeout).await?;
    let allow = |role, prefix: &str, read, write| {
        let grant = Grant { keys: Range::prefix(&prefix.into()), read, write };
        AccessChange::Allow { role, grant }
    };
    let wanted = match command {
        RoleCommand::Remove { role } => AccessChange::RemoveRole { role },
        RoleCommand::Allow { role, prefix, read: read_only, write: write_only } => {
            allow(role, &prefix, !write_only, !read_only)
        }
        RoleCommand::Deny { role, prefix } => {
            if !client.settings(timeout).await?.access.roles.contains_key(&role) {
                return Err(Failure::usage(format!("there is no role {role}")));
            }
            // A grant without rights removes the prefix.
            allow(role, &prefix, false, false)
        }
    };
    change(&client, wanted, timeout).await
}

async fn change(client: &Client, change: AccessChange, timeout: Duration) -> Result<Code, Failure> {
    let is_root = matches!(&change, AccessChange::SetUser { user, .. } if user == ROOT);
    client.admin(AdminCommand::ChangeAccess { change }, timeout).await?;
    if is_root {
        print_message("every client must log in now: with --user NAME, or a user's certificate");
    }
    print_message("all machines apply this within a second");
    Ok(Code::Done)
}

/// Asks for the password of a new user.
async fn new_password(
    client: &Client,
    user: &str,
    timeout: Duration,
) -> Result<PasswordHash, Failure> {
    let (_, server) = client.status(timeout).await.server?;
    let password = ask_password(&format!("New password for {user}"), "QUORATE_NEW_PASSWORD")?;
    if password.is_empty() {
        return Err(Failure::usage("the password is empty"));
    }
    Ok(PasswordKey::derive(server.cluster, user, &password).hash())
}

fn list(access: &Access) -> String {
    let mut text = String::new();
    for (name, user) in &access.users {
        let how = if user.password.is_some() { "password" } else { "certificate" };
        let roles: Vec<_> = user.roles.iter().map(String::as_str).collect();
        let roles = if name == ROOT { "everything".to_owned() } else { roles.join(", ") };
        let _ = writeln!(text, "user {name}: {how}; {roles}");
    }
    for (name, role) in &access.roles {
        for Grant { keys, read, write } in role {
            let may = match (read, write) {
                (true, true) => "read and write",
                (true, false) => "read",
                _ => "write",
            };
            let begin = match keys {
                Range::Span(from, to) if from.is_empty() && to.is_none() => "every key".to_owned(),
                keys => format!("{}*", keys.first()),
            };
            let _ = writeln!(text, "role {name}: {may} {begin}");
        }
    }
    text
}
