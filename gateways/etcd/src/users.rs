//! Login, and the management of users and roles. `quorate user` and `quorate role` manage the same users and roles.

use std::sync::Arc;

use quorate_admin::Access;
use quorate_client::Key;
use quorate_client::router::command::{Command, Range};
use quorate_protocol::access::{AccessChange, Grant, Name, Password, Role};
use quorate_protocol::metrics::now_ms;
use quorate_protocol::time::Timestamp;
use quorate_transport::admission::audit;
use quorate_transport::password::PasswordKey;

use crate::caller::EtcdCaller;
use crate::kv::read_options;
use crate::pb::permission::Type;
use crate::status::{Code, Status};
use crate::{convert, errors, pb};

impl EtcdCaller {
    async fn change_access(
        &self,
        change: AccessChange,
    ) -> Result<Option<pb::ResponseHeader>, Status> {
        // The node logs the change if it is applied, but does not know the client's address.
        audit::change(&self.origin(), &self.who, "requested", &change.to_string());
        Ok(Some(self.change(Command::Access(vec![change])).await?.1))
    }

    async fn new_password(&self, user: &Name, password: &str) -> Result<Password, Status> {
        // Check permissions before the expensive key derivation.
        self.require_administrator().await?;
        if password.is_empty() {
            return Err(errors::empty_password());
        }
        let salt = self.machine.cluster.id();
        let key = PasswordKey::derive_in_turn(salt, user.as_str(), password).await;
        Ok(Password { salt, hash: key.hash() })
    }
}

fn name(text: &str) -> Result<Name, Status> {
    text.parse().map_err(|why: String| Status::new(Code::InvalidArgument, why))
}

/// Converts the key range of an etcd permission; the inverse of [`permission`]. A range over all keys starts at `\0` in
/// etcd, and at the empty key in Quorate.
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

pub(crate) async fn enable(
    caller: Arc<EtcdCaller>,
    _: pb::AuthEnableRequest,
) -> Result<pb::AuthEnableResponse, Status> {
    let change = AccessChange::Switch { on: true };
    Ok(pb::AuthEnableResponse { header: caller.change_access(change).await? })
}

pub(crate) async fn disable(
    caller: Arc<EtcdCaller>,
    _: pb::AuthDisableRequest,
) -> Result<pb::AuthDisableResponse, Status> {
    let change = AccessChange::Switch { on: false };
    Ok(pb::AuthDisableResponse { header: caller.change_access(change).await? })
}

pub(crate) async fn status(
    gateway: Arc<EtcdCaller>,
    _: pb::AuthStatusRequest,
) -> Result<pb::AuthStatusResponse, Status> {
    let header = gateway.plain_header();
    let enabled = gateway.machine.logins.is_on().await.map_err(errors::of)?;
    Ok(pb::AuthStatusResponse { header, enabled, auth_revision: 1 })
}

pub(crate) async fn authenticate(
    gateway: Arc<EtcdCaller>,
    request: pb::AuthenticateRequest,
) -> Result<pb::AuthenticateResponse, Status> {
    let logins = &gateway.machine.logins;
    if !logins.is_on().await.map_err(errors::of)? {
        return Err(errors::auth_off());
    }
    let visitor = &gateway.ticket.as_ref().expect("a call has a ticket").visitor;
    let issuing =
        logins.issue_token(visitor, (&request.name, &request.password), quorate_gateway::TOKEN_TTL);
    let (token, _) = issuing.await.map_err(errors::of_login)?;
    Ok(pb::AuthenticateResponse { header: gateway.plain_header(), token })
}

pub(crate) async fn add_user(
    caller: Arc<EtcdCaller>,
    request: pb::AuthUserAddRequest,
) -> Result<pb::AuthUserAddResponse, Status> {
    let user = name(&request.name)?;
    let password = match request.options.is_some_and(|options| options.no_password) {
        true => None,
        false => Some(caller.new_password(&user, &request.password).await?),
    };
    let change = AccessChange::AddUser { user, password };
    Ok(pb::AuthUserAddResponse { header: caller.change_access(change).await? })
}

pub(crate) async fn get_user(
    caller: Arc<EtcdCaller>,
    request: pb::AuthUserGetRequest,
) -> Result<pb::AuthUserGetResponse, Status> {
    let user = Access::new(&caller.client).user(&name(&request.name)?, read_options(false)).await;
    let user = user.map_err(errors::of)?.ok_or_else(errors::no_such_user)?;
    let roles = user.roles.iter().map(Name::to_string).collect();
    Ok(pb::AuthUserGetResponse { header: caller.plain_header(), roles })
}

pub(crate) async fn list_users(
    caller: Arc<EtcdCaller>,
    _: pb::AuthUserListRequest,
) -> Result<pb::AuthUserListResponse, Status> {
    let users = Access::new(&caller.client).users(read_options(false)).await.map_err(errors::of)?;
    let users = users.iter().map(|(name, _)| name.to_string()).collect();
    Ok(pb::AuthUserListResponse { header: caller.plain_header(), users })
}

pub(crate) async fn delete_user(
    caller: Arc<EtcdCaller>,
    request: pb::AuthUserDeleteRequest,
) -> Result<pb::AuthUserDeleteResponse, Status> {
    let change = AccessChange::RemoveUser { user: name(&request.name)?, now: Timestamp(now_ms()) };
    Ok(pb::AuthUserDeleteResponse { header: caller.change_access(change).await? })
}

pub(crate) async fn change_password(
    caller: Arc<EtcdCaller>,
    request: pb::AuthUserChangePasswordRequest,
) -> Result<pb::AuthUserChangePasswordResponse, Status> {
    let user = name(&request.name)?;
    let password = Some(caller.new_password(&user, &request.password).await?);
    let change = AccessChange::SetPassword { user, password };
    Ok(pb::AuthUserChangePasswordResponse { header: caller.change_access(change).await? })
}

pub(crate) async fn grant_role(
    caller: Arc<EtcdCaller>,
    request: pb::AuthUserGrantRoleRequest,
) -> Result<pb::AuthUserGrantRoleResponse, Status> {
    let change =
        AccessChange::SetRole { user: name(&request.user)?, role: name(&request.role)?, has: true };
    Ok(pb::AuthUserGrantRoleResponse { header: caller.change_access(change).await? })
}

pub(crate) async fn revoke_role(
    caller: Arc<EtcdCaller>,
    request: pb::AuthUserRevokeRoleRequest,
) -> Result<pb::AuthUserRevokeRoleResponse, Status> {
    let change = AccessChange::SetRole {
        user: name(&request.name)?,
        role: name(&request.role)?,
        has: false,
    };
    Ok(pb::AuthUserRevokeRoleResponse { header: caller.change_access(change).await? })
}

pub(crate) async fn add_role(
    caller: Arc<EtcdCaller>,
    request: pb::AuthRoleAddRequest,
) -> Result<pb::AuthRoleAddResponse, Status> {
    let change = AccessChange::AddRole { role: name(&request.name)? };
    Ok(pb::AuthRoleAddResponse { header: caller.change_access(change).await? })
}

pub(crate) async fn get_role(
    caller: Arc<EtcdCaller>,
    request: pb::AuthRoleGetRequest,
) -> Result<pb::AuthRoleGetResponse, Status> {
    let name = name(&request.role)?;
    let role =
        Access::new(&caller.client).role(&name, read_options(false)).await.map_err(errors::of)?;
    // The role `root` exists without a record.
    let role = role.or(name.is_root().then(Role::default)).ok_or_else(errors::no_such_role)?;
    let mut perm: Vec<_> = role.grants.iter().map(permission).collect();
    perm.sort_by(|a, b| a.key.cmp(&b.key));
    Ok(pb::AuthRoleGetResponse { header: caller.plain_header(), perm })
}

pub(crate) async fn list_roles(
    caller: Arc<EtcdCaller>,
    _: pb::AuthRoleListRequest,
) -> Result<pb::AuthRoleListResponse, Status> {
    let roles = Access::new(&caller.client).roles(read_options(false)).await.map_err(errors::of)?;
    let roles = roles.iter().map(|(name, _)| name.to_string()).collect();
    Ok(pb::AuthRoleListResponse { header: caller.plain_header(), roles })
}

pub(crate) async fn delete_role(
    caller: Arc<EtcdCaller>,
    request: pb::AuthRoleDeleteRequest,
) -> Result<pb::AuthRoleDeleteResponse, Status> {
    let change = AccessChange::RemoveRole { role: name(&request.role)? };
    Ok(pb::AuthRoleDeleteResponse { header: caller.change_access(change).await? })
}

pub(crate) async fn allow(
    caller: Arc<EtcdCaller>,
    request: pb::AuthRoleGrantPermissionRequest,
) -> Result<pb::AuthRoleGrantPermissionResponse, Status> {
    let perm = request.perm.unwrap_or_default();
    let read = perm.perm_type() != Type::Write;
    let write = perm.perm_type() != Type::Read;
    let grant = Grant { keys: keys(&perm.key, &perm.range_end)?, read, write };
    let change = AccessChange::Allow { role: name(&request.name)?, grant };
    Ok(pb::AuthRoleGrantPermissionResponse { header: caller.change_access(change).await? })
}

pub(crate) async fn disallow(
    caller: Arc<EtcdCaller>,
    request: pb::AuthRoleRevokePermissionRequest,
) -> Result<pb::AuthRoleRevokePermissionResponse, Status> {
    let keys = keys(&request.key, &request.range_end)?;
    let change = AccessChange::Disallow { role: name(&request.role)?, keys };
    Ok(pb::AuthRoleRevokePermissionResponse { header: caller.change_access(change).await? })
}
