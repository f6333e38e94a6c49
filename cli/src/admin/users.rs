//! `quorate user`, `role` and `auth`: role-based access control.

use std::fmt::Write as _;
use std::time::Duration;

use quorate_admin::health::Health;
use quorate_admin::users::change_access;
use quorate_admin::whoami::GrantJson;
use quorate_admin::{Access, Operator};
use quorate_client::Error;
use quorate_client::router::command::{CommandError, Range};
use quorate_client::router::{ReadOptions, Router};
use quorate_protocol::access::{AccessChange, AccessError, Grant, Name, Password, Role, User};
use quorate_protocol::metrics::now_ms;
use quorate_protocol::time::Timestamp;
use quorate_transport::password::PasswordKey;
use serde::Serialize;

use crate::args::{AuthCommand, RoleCommand, UserCommand, UserLogin, UserRole};
use crate::wildcard::print_wildcard;
use quorate_cli_io::args::{Format, OperatorArgs};
use quorate_cli_io::connect::{ClusterTarget, STATUS_TIMEOUT};
use quorate_cli_io::exit::{Code, Failure};
use quorate_cli_io::output::{
    Terminal, confirm_at_terminal, is_at_terminal, json_line, print_data, print_message,
};
use quorate_cli_io::password::ask_password;
use quorate_protocol::units::quote_for_shell;

const MUST_LOG_IN: &str =
    "access control is on: every client must now log in with --user NAME or a client certificate";

const IS_OFF: &str = "warning: access control is off, so users and roles have no effect; enable it \
    with `quorate user add root`, or with `quorate auth enable` if the user root already exists";

pub(crate) async fn user(command: UserCommand, args: &OperatorArgs) -> Result<Code, Failure> {
    let target = ClusterTarget::with_login(&args.connect)?;
    let users = Users::connect_to(&target, args.timeout).await?;
    let role = |UserRole { name: user, role }, has| AccessChange::SetRole { user, role, has };
    match command {
        UserCommand::Add(login) => {
            check_tls(&target, &login)?;
            users.add(&login).await?;
        }
        UserCommand::Passwd(login) => {
            check_tls(&target, &login)?;
            users.passwd(&login).await?;
        }
        UserCommand::Remove { name: user } => {
            let keeps_certificates = user.is_root() && target.credentials.tls.is_some();
            users.change(vec![AccessChange::RemoveUser { user, now: Timestamp(now_ms()) }]).await?;
            if keeps_certificates {
                print_message(
                    "the certificates of root remain valid; revoke each one with `quorate certs revoke`",
                );
            }
        }
        UserCommand::Grant(args) => users.change(vec![role(args, true)]).await?,
        UserCommand::Revoke(args) => users.change(vec![role(args, false)]).await?,
        UserCommand::List(output) => {
            let client = &users.client;
            let options = users.read_options();
            let all = Access::new(client).users(options).await?;
            print_data(match output.format() {
                Format::Text => list(&all, &Access::new(client).roles(options).await?),
                Format::Json => all.iter().map(user_line).collect(),
            })?;
            if !all.is_empty() && !Access::new(client).is_on(options).await? {
                print_message(IS_OFF);
            }
        }
    }
    Ok(Code::Done)
}

/// Checks the login method of a user in a cluster without TLS. Certificates do not work there, and passwords are sent
/// unencrypted.
fn check_tls(target: &ClusterTarget, login: &UserLogin) -> Result<(), Failure> {
    if target.credentials.tls.is_some() {
        return Ok(());
    }
    if login.certificate {
        return Err(Failure::usage(format!(
            "this cluster does not use TLS, so users cannot log in with a certificate; to use a \
             password instead, run `quorate user add {}`",
            login.name
        )));
    }
    print_message(
        "warning: this cluster does not use TLS, so anyone on the network can read passwords in \
         transit and impersonate a machine; see `quorate certs --help`",
    );
    Ok(())
}

pub(crate) async fn role(command: RoleCommand, args: &OperatorArgs) -> Result<Code, Failure> {
    let users = Users::connect(args).await?;
    let changed = match command {
        RoleCommand::List(output) => {
            let all = Access::new(&users.client).roles(users.read_options()).await?;
            print_data(match output.format() {
                Format::Text => list(&[], &all),
                Format::Json => all.iter().map(role_line).collect(),
            })?;
            Ok(())
        }
        RoleCommand::Remove { role } => users.change(vec![AccessChange::RemoveRole { role }]).await,
        RoleCommand::Allow { role, prefix, read: read_only, write: write_only } => {
            if prefix.is_empty() {
                print_message(
                    "warning: the prefix is empty, so this permission applies to every key",
                );
            }
            print_wildcard(&format!("role allow {role}"), &prefix);
            let keys = Range::prefix(&prefix.into());
            let grant = Grant { keys, read: !write_only, write: !read_only };
            users.allow(role, grant).await
        }
        RoleCommand::Deny { role, prefix } => {
            let keys = Range::prefix(&prefix.into());
            users.change(vec![AccessChange::Disallow { role, keys }]).await
        }
    };
    changed?;
    Ok(Code::Done)
}

pub(crate) async fn auth(command: AuthCommand, args: &OperatorArgs) -> Result<Code, Failure> {
    let users = Users::connect(args).await?;
    match command {
        AuthCommand::Enable => {
            users.change(vec![AccessChange::Switch { on: true }]).await?;
            print_message(MUST_LOG_IN);
        }
        AuthCommand::Disable => {
            users.change(vec![AccessChange::Switch { on: false }]).await?;
            print_message(who_has_access(users.has_tls));
        }
        AuthCommand::Status => print_data(if users.is_on().await? { "on\n" } else { "off\n" })?,
    }
    Ok(Code::Done)
}

/// Describes who can use a cluster whose access control is off.
fn who_has_access(has_tls: bool) -> &'static str {
    match has_tls {
        true => {
            "access control is off: every client with a certificate or a password has full access; \
             unauthenticated clients are still rejected"
        }
        false => "access control is off: every client that can connect has full access",
    }
}

/// The users and roles of a cluster.
struct Users {
    client: Router,
    has_tls: bool,
    timeout: Duration,
}

impl Users {
    async fn connect(args: &OperatorArgs) -> Result<Self, Failure> {
        Self::connect_to(&ClusterTarget::with_login(&args.connect)?, args.timeout).await
    }

    async fn connect_to(target: &ClusterTarget, timeout: Duration) -> Result<Self, Failure> {
        let client = target.connect(timeout).await?;
        Ok(Self { client, has_tls: target.credentials.tls.is_some(), timeout })
    }

    fn read_options(&self) -> ReadOptions {
        ReadOptions::default().timeout(self.timeout)
    }

    async fn change(&self, changes: Vec<AccessChange>) -> Result<(), Error> {
        change_access(&self.client, changes, self.timeout, &Terminal).await
    }

    /// Grants a permission, and creates the role if necessary. Warns if the role loses a permission for the same keys.
    async fn allow(&self, role: Name, grant: Grant) -> Result<(), Error> {
        let before = Access::new(&self.client).role(&role, self.read_options()).await?;
        let allow = AccessChange::Allow { role: role.clone(), grant: grant.clone() };
        match self.change(vec![allow.clone()]).await {
            Err(Error::Failed(CommandError::Access(AccessError::NoRole(role)))) => {
                self.change(vec![AccessChange::AddRole { role }, allow]).await?;
            }
            outcome => outcome?,
        }
        let replaced = before.iter().flat_map(|it| &it.grants).find(|it| it.keys == grant.keys);
        let lost = match replaced {
            Some(old) if old.write && !grant.write => "write",
            Some(old) if old.read && !grant.read => "read",
            _ => return Ok(()),
        };
        print_message(&format!(
            "warning: role {role} can no longer {lost} the keys with the prefix '{}', because the new \
             permission replaces the old one; to allow both reading and writing, omit --read and \
             --write",
            grant.keys.first()
        ));
        Ok(())
    }

    /// Returns whether access control is on. Only an administrator can read this from the store. For other users, the
    /// result comes from a node's status, which may be stale.
    async fn is_on(&self) -> Result<bool, Failure> {
        match Access::new(&self.client).is_on(self.read_options()).await {
            Err(refused @ Error::Refused(_)) => {
                let health = Health::take(&self.client, STATUS_TIMEOUT).await;
                Ok(health.newest_state().ok_or(refused)?.access_is_on)
            }
            outcome => Ok(outcome?),
        }
    }

    /// Adds a user, or sets the password of an existing one.
    async fn add(&self, login: &UserLogin) -> Result<(), Failure> {
        let user = login.name.clone();
        // Check these before prompting, so that nobody types a password only to be refused.
        let was_on = Access::new(&self.client).is_on(self.read_options()).await?;
        let exists = self.exists(&user).await?;
        if exists && is_at_terminal() {
            confirm_at_terminal(&format!(
                "The user {user} already exists. Replace the password and end the user's current logins?"
            ))?;
        }
        let password = self.new_password(login).await?;
        // Use `SetPassword` for an existing user. A full store refuses `AddUser`, but it must still be possible to
        // replace a leaked password.
        let change = match exists {
            true => AccessChange::SetPassword { user: user.clone(), password },
            false => AccessChange::AddUser { user: user.clone(), password },
        };
        let switch = user.is_root().then_some(AccessChange::Switch { on: true });
        self.change([change].into_iter().chain(switch).collect()).await?;
        if exists {
            print_message(&format!(
                "user {user} already existed; the password was replaced, and logins with the old \
                 password have ended"
            ));
        }
        if !was_on {
            print_message(if user.is_root() { MUST_LOG_IN } else { IS_OFF });
        }
        Ok(())
    }

    async fn passwd(&self, login: &UserLogin) -> Result<(), Failure> {
        let user = login.name.clone();
        let is_own = self.client.whoami(self.read_options()).await?.user.as_ref() == Some(&user);
        if !is_own && !self.exists(&user).await? {
            let why = format!("user {user} does not exist; add it with `quorate user add {user}`");
            return Err(Failure::refused(why));
        }
        let password = self.new_password(login).await?;
        self.change(vec![AccessChange::SetPassword { user, password }]).await?;
        print_message("changed the password; logins with the old password have ended");
        Ok(())
    }

    async fn exists(&self, user: &Name) -> Result<bool, Error> {
        Ok(Access::new(&self.client).user(user, self.read_options()).await?.is_some())
    }

    /// Asks for a new password. Returns `None` for a user who logs in with a certificate.
    async fn new_password(&self, login: &UserLogin) -> Result<Option<Password>, Failure> {
        let UserLogin { name: user, certificate: false } = login else { return Ok(None) };
        let status = Operator::new(&self.client).status(STATUS_TIMEOUT).await;
        let salt = match status.cluster {
            Some(cluster) => cluster,
            None => status.server?.1.cluster,
        };
        let password = ask_password(&format!("New password for {user}"), "QUORATE_NEW_PASSWORD")?;
        if password.is_empty() {
            return Err(Failure::usage("the password must not be empty"));
        }
        if ask_password("Repeat the password", "QUORATE_NEW_PASSWORD")? != password {
            return Err(Failure::usage("the passwords do not match, so nothing was changed"));
        }
        Ok(Some(Password {
            salt,
            hash: PasswordKey::derive(salt, user.as_str(), &password).hash(),
        }))
    }
}

fn login(user: &User) -> &'static str {
    if user.password.is_some() { "password" } else { "certificate" }
}

#[derive(Serialize)]
struct UserJson<'a> {
    user: &'a str,
    login: &'static str,
    roles: Vec<&'a str>,
}

fn user_line((name, user): &(Name, User)) -> String {
    let roles: Vec<_> = user.roles.iter().map(Name::as_str).collect();
    json_line(UserJson { user: name.as_str(), login: login(user), roles })
}

#[derive(Serialize)]
struct RoleJson<'a> {
    role: &'a str,
    grants: Vec<GrantJson<'a>>,
}

fn role_line((name, role): &(Name, Role)) -> String {
    let grants: Vec<_> = role.grants.iter().map(GrantJson::from).collect();
    json_line(RoleJson { role: name.as_str(), grants })
}

fn list(users: &[(Name, User)], roles: &[(Name, Role)]) -> String {
    let mut text = String::new();
    for (name, user) in users {
        let how = login(user);
        let roles: Vec<_> = user.roles.iter().map(Name::as_str).collect();
        let roles = if name.is_root() { "all permissions".to_owned() } else { roles.join(", ") };
        let _ = writeln!(text, "user {name}: {how}; {roles}");
    }
    for (name, role) in roles {
        if role.grants.is_empty() {
            let may = if name.is_root() { "all permissions" } else { "no permissions" };
            let _ = writeln!(text, "# role {name}: {may}");
        }
        for grant in &role.grants {
            let _ = writeln!(text, "{}", allow_command(name, grant));
        }
    }
    text
}

/// Returns the command that makes this grant, or a comment if there is none.
fn allow_command(role: &Name, grant: &Grant) -> String {
    let first = grant.keys.first();
    let prefix =
        std::str::from_utf8(first.as_bytes()).ok().filter(|it| !it.contains(char::is_control));
    // etcd's clients also grant single keys and other ranges.
    let Some(prefix) = prefix.filter(|_| grant.keys == Range::prefix(first)) else {
        return format!("# role {role}: {} {}", grant.permissions(), grant.keys);
    };
    let only = match (grant.read, grant.write) {
        (true, true) => "",
        (true, false) => " --read",
        (false, _) => " --write",
    };
    match prefix.starts_with('-') {
        true => format!("quorate role allow {role}{only} -- {}", quote_for_shell(prefix)),
        false => format!("quorate role allow {role} {}{only}", quote_for_shell(prefix)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn disabling_access_control_admits_everybody_only_without_tls() {
        assert!(who_has_access(false).contains("every client that can connect"));
        assert!(who_has_access(true).contains("unauthenticated clients are still rejected"));
    }
}
