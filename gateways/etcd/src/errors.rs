//! etcd's errors. etcd clients match on both the codes and the texts.

use quorate_admin::OperatorError;
use quorate_client::Error;
use quorate_client::router::command::CommandError;
use quorate_client::router::{Denial, Refused};
use quorate_gateway::LoginError;
use quorate_protocol::access::AccessError;

use crate::status::{Code, Status};

macro_rules! errors {
    ($($name:ident: $code:ident, $text:literal;)*) => {
        $(pub(crate) fn $name() -> Status { Status::new(Code::$code, $text) })*
    };
}

errors! {
    empty_key: InvalidArgument, "etcdserver: key is not provided";
    key_not_found: InvalidArgument, "etcdserver: key not found";
    value_provided: InvalidArgument, "etcdserver: value is provided";
    lease_provided: InvalidArgument, "etcdserver: lease is provided";
    duplicate_key: InvalidArgument, "etcdserver: duplicate key given in txn request";
    too_many_operations: InvalidArgument, "etcdserver: too many operations in txn request";
    too_large: InvalidArgument, "etcdserver: request is too large";
    range_too_large: ResourceExhausted, "etcdserver: the range is too large for one response; \
        read it in pages, with a limit";
    sort_too_large: ResourceExhausted, "etcdserver: the range has too many keys to sort or \
        filter; read it in pages, in key order";
    answer_too_large: ResourceExhausted, "etcdserver: a transaction or a delete may return at \
        most 16 MiB and scan at most 256 MiB; nothing was changed; read the keys with a separate \
        range request";
    no_majority: Unavailable, "etcdserver: no leader";
    cut_off: DeadlineExceeded, "etcdserver: no leader; this machine reaches no majority, and has changed nothing";
    bad_transferee: FailedPrecondition, "etcdserver: bad leader transferee";
    compacted: OutOfRange, "etcdserver: mvcc: required revision has been compacted";
    future: OutOfRange, "etcdserver: mvcc: required revision is a future revision";
    no_space: ResourceExhausted, "etcdserver: mvcc: database space exceeded";
    lease_not_found: NotFound, "etcdserver: requested lease not found";
    lease_exists: FailedPrecondition, "etcdserver: lease already exists";
    ttl_too_large: OutOfRange, "etcdserver: too large lease TTL";
    member_not_found: NotFound, "etcdserver: member not found";
    denied: PermissionDenied, "etcdserver: permission denied";
    no_user: InvalidArgument, "etcdserver: user name is empty";
    bad_token: Unauthenticated, "etcdserver: invalid auth token";
    bad_password: InvalidArgument, "etcdserver: authentication failed, invalid user ID or password";
    auth_off: FailedPrecondition, "etcdserver: authentication is not enabled";
    empty_password: InvalidArgument, "etcdserver: password is empty; a user without a password \
        needs no_password and a certificate";
    user_exists: FailedPrecondition, "etcdserver: user name already exists";
    no_such_user: FailedPrecondition, "etcdserver: user name not found";
    role_exists: FailedPrecondition, "etcdserver: role name already exists";
    no_such_role: FailedPrecondition, "etcdserver: role name not found";
    role_not_granted: FailedPrecondition, "etcdserver: role is not granted to the user";
    not_granted: FailedPrecondition, "etcdserver: permission is not granted to the role";
    no_root: FailedPrecondition, "etcdserver: root user does not exist";
    not_leader: Unknown, "election: not leader";
    no_leader: Unknown, "election: no leader";
    too_many_requests: ResourceExhausted, "etcdserver: too many requests";
    timed_out: Unavailable, "etcdserver: request timed out";
}

/// Converts an error of the client library into an etcd error.
pub(crate) fn of(error: Error) -> Status {
    match error {
        Error::Failed(failure) => of_failure(&failure),
        Error::Compacted { .. } => compacted(),
        Error::Refused(Refused::Denied(denial)) => of_denial(denial),
        Error::Refused(Refused::Full { .. }) => no_space(),
        Error::Refused(Refused::InvalidValue { is_too_large: true, .. }) => too_large(),
        Error::Refused(refused) => Status::new(Code::InvalidArgument, refused.to_string()),
        Error::Unavailable { .. } | Error::Unknown { .. } | Error::Expired { .. } => timed_out(),
        error => Status::new(Code::Internal, error.to_string()),
    }
}

fn of_denial(denial: impl Into<Box<Denial>>) -> Status {
    let denial = denial.into();
    let status = match *denial {
        // The login has written this one to the audit log.
        Denial::WrongPassword => return bad_password(),
        Denial::NoLogin => no_user(),
        Denial::LoginEnded { .. } => bad_token(),
        _ => denied(),
    };
    Status { denial: Some(denial), ..status }
}

pub(crate) fn of_login(error: LoginError) -> Status {
    match error {
        LoginError::Busy => too_many_requests(),
        // With exactly this text, etcd's client repeats even a write at its next endpoint.
        LoginError::Full => Status::new(Code::Unavailable, "there is no connection available"),
        LoginError::InvalidToken => bad_token(),
        LoginError::Store(error) => of(error),
    }
}

/// Converts the error of an operator call into an etcd error.
pub(crate) fn of_admin(error: OperatorError) -> Status {
    match error {
        OperatorError::Refused(why) => Status::new(Code::FailedPrecondition, why),
        OperatorError::Unavailable { .. } | OperatorError::Unknown { .. } => timed_out(),
    }
}

fn of_failure(failure: &CommandError) -> Status {
    match failure {
        CommandError::TooLarge => answer_too_large(),
        CommandError::Compacted { .. } => compacted(),
        CommandError::Future { .. } => future(),
        CommandError::NoLease { .. } => lease_not_found(),
        CommandError::LeaseExists { .. } => lease_exists(),
        CommandError::NoKey { .. } => key_not_found(),
        CommandError::ChangedTwice { .. } => duplicate_key(),
        CommandError::Cursor(..) => Status::new(Code::Internal, failure.to_string()),
        CommandError::TooManyLeases | CommandError::Limit(_) => {
            Status::new(Code::ResourceExhausted, failure.to_string())
        }
        CommandError::Locked => Status::new(Code::Unavailable, failure.to_string()),
        CommandError::Moved(_)
        | CommandError::Shard(_)
        | CommandError::LeaseIsTtl { .. }
        | CommandError::NotANumber { .. }
        | CommandError::Overflow { .. } => {
            Status::new(Code::FailedPrecondition, failure.to_string())
        }
        CommandError::Access(AccessError::NoUser(_)) => no_such_user(),
        CommandError::Access(AccessError::NoRole(_)) => no_such_role(),
        CommandError::Access(AccessError::UserExists(_)) => user_exists(),
        CommandError::Access(AccessError::RoleExists(_)) => role_exists(),
        CommandError::Access(AccessError::RoleNotHeld(_)) => role_not_granted(),
        CommandError::Access(AccessError::NoGrant(_)) => not_granted(),
        CommandError::Access(AccessError::NoRoot) => no_root(),
        CommandError::Access(AccessError::Invalid(why)) => Status::new(Code::InvalidArgument, why),
    }
}
