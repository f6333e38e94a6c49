//! Login, and the management of users and roles. They are the same as those of `quorate user` and `quorate role`.

use std::sync::Arc;

use quorate_client::Key;
use quorate_client::command::Range;
use quorate_protocol::access::{Access, AccessChange, Grant, ROOT};
use quorate_protocol::rpc::registry::AdminCommand;

use crate::auth::Caller;
use crate::pb::permission::Type;
use crate::status::{Code, Status};
use crate::{Backend, TIMEOUT, convert, errors, pb};

impl Backend {
    /// The rules as the registry has them: this machine's node may lag behind.
    async fn rules(&self, caller: &Caller) -> Result<Access, Status> {
        caller.may_administer()?;
        let settings = self.client.settings(TIMEOUT).await.map_err(errors::of_admin)?;
        Ok(settings.access)
    }

    async fn change(&self, change: AccessChange) -> Result<Option<pb::ResponseHeader>, Status> {
        let command = AdminCommand::ChangeAccess { change };
        self.client.admin(command, TIMEOUT).await.map_err(errors::of_admin)?;
        self.newest_header().await
    }

    /// Sets a user's password. Without one, the user needs a certificate.
    async fn set_user(
        &self,
        user: String,
        password: Option<String>,
    ) -> Result<Option<pb::ResponseHeader>, Status> {
        let password = match password {
            Some(password) if password.is_empty() => return Err(errors::empty_password()),
            Some(password) => Some(self.auth.derive(user.clone(), password).await?.hash()),
            None => None,
        };
        self.change(AccessChange::SetUser { user, password }).await
    }

    /// Sets the permissions of a role for some keys. `(false, false)` removes the grant.
    async fn set_grant(
        &self,
        role: String,
        keys: Range,
        (read, write): (bool, bool),
    ) -> Result<Option<pb::ResponseHeader>, Status> {
        self.change(AccessChange::Allow { role, grant: Grant { keys, read, write } }).await
    }
}

/// The keys of a permission. In etcd a range over all keys begins with `\0`, here with the empty key. The inverse of
/// [`permission`].
fn keys(key: &[u8], end: &[u8]) -> Result<Range, Status> {
    Ok(match convert::range(key, end)? {
        Range::Span(from, to) if from.as_bytes() == b"\0" => Range::Span(Vec::new().into(), to),
        keys => keys,
    })
}

fn permission(grant: &Grant) -> pb::Permission {
    let kind = match (grant.read, grant.write) {
        (true, true) => Type::Readwrite,
        (true, false) => Type::Read,
        _ => Type::Write,
    };
    let (key, range_end) = match &grant.keys {
        Range::Key(key) => (key.as_bytes(), &b""[..]),
        Range::Span(from, to) => {
            let from = if from.as_bytes().is_empty() { b"\0" } else { from.as_bytes() };
            (from, to.as_ref().map_or(&b"\0"[..], Key::as_bytes))
        }
    };
    pb::Permission { perm_type: kind.into(), key: key.to_vec(), range_end: range_end.to_vec() }
}

/// Changes nothing: rules are in force as soon as there are users.
pub(crate) async fn enable(
    backend: Arc<Backend>,
    caller: Caller,
    _: pb::AuthEnableRequest,
) -> Result<pb::AuthEnableResponse, Status> {
    if !backend.rules(&caller).await?.is_on() {
        return Err(errors::no_root());
    }
    Ok(pb::AuthEnableResponse { header: backend.newest_header().await? })
}

pub(crate) async fn disable(
    backend: Arc<Backend>,
    caller: Caller,
    _: pb::AuthDisableRequest,
) -> Result<pb::AuthDisableResponse, Status> {
    if backend.rules(&caller).await?.is_on() {
        let why = "rules end with the last user: remove all users, root at the end";
        return Err(Status::new(Code::FailedPrecondition, why));
    }
    Ok(pb::AuthDisableResponse { header: backend.newest_header().await? })
}

pub(crate) async fn status(
    backend: Arc<Backend>,
    _: pb::AuthStatusRequest,
) -> Result<pb::AuthStatusResponse, Status> {
    let (header, enabled) = (backend.newest_header().await?, backend.auth.rules()?.is_on());
    Ok(pb::AuthStatusResponse { header, enabled, auth_revision: 1 })
}

pub(crate) async fn authenticate(
    backend: Arc<Backend>,
    request: pb::AuthenticateRequest,
) -> Result<pb::AuthenticateResponse, Status> {
    let token = backend.auth.log_in(request.name, request.password).await?;
    Ok(pb::AuthenticateResponse { header: backend.newest_header().await?, token })
}

pub(crate) async fn add_user(
    backend: Arc<Backend>,
    caller: Caller,
    request: pb::AuthUserAddRequest,
) -> Result<pb::AuthUserAddResponse, Status> {
    let rules = backend.rules(&caller).await?;
    let pb::AuthUserAddRequest { name, password, options } = request;
    if rules.users.contains_key(&name) {
        return Err(errors::user_exists());
    }
    let has_password = !options.is_some_and(|options| options.no_password);
    let header = backend.set_user(name, has_password.then_some(password)).await?;
    Ok(pb::AuthUserAddResponse { header })
}

pub(crate) async fn get_user(
    backend: Arc<Backend>,
    caller: Caller,
    request: pb::AuthUserGetRequest,
) -> Result<pb::AuthUserGetResponse, Status> {
    let rules = backend.rules(&caller).await?;
    let user = rules.users.get(&request.name).ok_or_else(errors::no_such_user)?;
    let (header, roles) = (backend.newest_header().await?, user.roles.iter().cloned().collect());
    Ok(pb::AuthUserGetResponse { header, roles })
}

pub(crate) async fn list_users(
    backend: Arc<Backend>,
    caller: Caller,
    _: pb::AuthUserListRequest,
) -> Result<pb::AuthUserListResponse, Status> {
    let rules = backend.rules(&caller).await?;
    let users = rules.users.into_keys().collect();
    Ok(pb::AuthUserListResponse { header: backend.newest_header().await?, users })
}

pub(crate) async fn delete_user(
    backend: Arc<Backend>,
    caller: Caller,
    request: pb::AuthUserDeleteRequest,
) -> Result<pb::AuthUserDeleteResponse, Status> {
    let (rules, user) = (backend.rules(&caller).await?, request.name);
    rules.users.get(&user).ok_or_else(errors::no_such_user)?;
    let header = backend.change(AccessChange::RemoveUser { user }).await?;
    Ok(pb::AuthUserDeleteResponse { header })
}

pub(crate) async fn change_password(
    backend: Arc<Backend>,
    caller: Caller,
    request: pb::AuthUserChangePasswordRequest,
) -> Result<pb::AuthUserChangePasswordResponse, Status> {
    let rules = backend.rules(&caller).await?;
    rules.users.get(&request.name).ok_or_else(errors::no_such_user)?;
    let header = backend.set_user(request.name, Some(request.password)).await?;
    Ok(pb::AuthUserChangePasswordResponse { header })
}

pub(crate) async fn grant_role(
    backend: Arc<Backend>,
    caller: Caller,
    request: pb::AuthUserGrantRoleRequest,
) -> Result<pb::AuthUserGrantRoleResponse, Status> {
    let rules = backend.rules(&caller).await?;
    let pb::AuthUserGrantRoleRequest { user, role } = request;
    rules.users.get(&user).ok_or_else(errors::no_such_user)?;
    // The user `root` has all permissions without a role.
    let header = if user == ROOT && role == ROOT {
        backend.newest_header().await?
    } else {
        rules.roles.get(&role).ok_or_else(errors::no_such_role)?;
        backend.change(AccessChange::SetRole { user, role, has: true }).await?
    };
    Ok(pb::AuthUserGrantRoleResponse { header })
}

pub(crate) async fn revoke_role(
    backend: Arc<Backend>,
    caller: Caller,
    request: pb::AuthUserRevokeRoleRequest,
) -> Result<pb::AuthUserRevokeRoleResponse, Status> {
    let rules = backend.rules(&caller).await?;
    let pb::AuthUserRevokeRoleRequest { name: user, role } = request;
    let known = rules.users.get(&user).ok_or_else(errors::no_such_user)?;
    if !known.roles.contains(&role) {
        return Err(errors::role_not_granted());
    }
    let header = backend.change(AccessChange::SetRole { user, role, has: false }).await?;
    Ok(pb::AuthUserRevokeRoleResponse { header })
}

pub(crate) async fn add_role(
    backend: Arc<Backend>,
    caller: Caller,
    request: pb::AuthRoleAddRequest,
) -> Result<pb::AuthRoleAddResponse, Status> {
    let (rules, role) = (backend.rules(&caller).await?, request.name);
    if rules.roles.contains_key(&role) {
        return Err(errors::role_exists());
    }
    // A new role has no permissions.
    let header = backend.set_grant(role, Range::all(), (false, false)).await?;
    Ok(pb::AuthRoleAddResponse { header })
}

pub(crate) async fn get_role(
    backend: Arc<Backend>,
    caller: Caller,
    request: pb::AuthRoleGetRequest,
) -> Result<pb::AuthRoleGetResponse, Status> {
    let rules = backend.rules(&caller).await?;
    let role = rules.roles.get(&request.role).ok_or_else(errors::no_such_role)?;
    let mut perm: Vec<_> = role.iter().map(permission).collect();
    perm.sort_by(|a, b| a.key.cmp(&b.key));
    let header = backend.newest_header().await?;
    Ok(pb::AuthRoleGetResponse { header, perm })
}

pub(crate) async fn list_roles(
    backend: Arc<Backend>,
    caller: Caller,
    _: pb::AuthRoleListRequest,
) -> Result<pb::AuthRoleListResponse, Status> {
    let rules = backend.rules(&caller).await?;
    let roles = rules.roles.into_keys().collect();
    Ok(pb::AuthRoleListResponse { header: backend.newest_header().await?, roles })
}

pub(crate) async fn delete_role(
    backend: Arc<Backend>,
    caller: Caller,
    request: pb::AuthRoleDeleteRequest,
) -> Result<pb::AuthRoleDeleteResponse, Status> {
    let (rules, role) = (backend.rules(&caller).await?, request.role);
    rules.roles.get(&role).ok_or_else(errors::no_such_role)?;
    let header = backend.change(AccessChange::RemoveRole { role }).await?;
    Ok(pb::AuthRoleDeleteResponse { header })
}

pub(crate) async fn allow(
    backend: Arc<Backend>,
    caller: Caller,
    request: pb::AuthRoleGrantPermissionRequest,
) -> Result<pb::AuthRoleGrantPermissionResponse, Status> {
    let rules = backend.rules(&caller).await?;
    let pb::AuthRoleGrantPermissionRequest { name, perm } = request;
    rules.roles.get(&name).ok_or_else(errors::no_such_role)?;
    let perm = perm.unwrap_or_default();
    let may = match perm.perm_type() {
        Type::Read => (true, false),
        Type::Write => (false, true),
        Type::Readwrite => (true, true),
    };
    let header = backend.set_grant(name, keys(&perm.key, &perm.range_end)?, may).await?;
    Ok(pb::AuthRoleGrantPermissionResponse { header })
}

pub(crate) async fn disallow(
    backend: Arc<Backend>,
    caller: Caller,
    request: pb::AuthRoleRevokePermissionRequest,
) -> Result<pb::AuthRoleRevokePermissionResponse, Status> {
    let rules = backend.rules(&caller).await?;
    let pb::AuthRoleRevokePermissionRequest { role, key, range_end } = request;
    let keys = keys(&key, &range_end)?;
    let known = rules.roles.get(&role).ok_or_else(errors::no_such_role)?;
    if !known.iter().any(|grant| grant.keys == keys) {
        return Err(errors::not_granted());
    }
    let header = backend.set_grant(role, keys, (false, false)).await?;
    Ok(pb::AuthRoleRevokePermissionResponse { header })
}
