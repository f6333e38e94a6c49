//! Makes the core's calls to the store.

use std::time::Duration;

use quorate_client::Error;
use quorate_client::router::command::{
    Answer, Command, CommandError, LimitError, Operation, OperationResult, Txn,
};
use quorate_client::router::{ChangeOptions, Denial, Level, ReadOptions, Refused, Router};
use quorate_protocol::access::Principal;
use quorate_protocol::rpc::kv::Principals;
use quorate_transport::admission::audit::{self, Origin};
use quorate_transport::dial::stub::within;

use crate::core::{Failure, Reply, Request};

/// The timeout of a call. The timeout is long enough to outlast a failover.
pub(super) const TIMEOUT: Duration = Duration::from_secs(10);

/// The delay before a transient failure is reported to the core. Because of this delay, the core can retry without
/// waiting.
const PAUSE: Duration = Duration::from_millis(100);

/// `from` is the device whose connection makes the call.
pub(super) async fn call(
    client: &Router,
    request: Request,
    from: &Origin,
) -> Result<Reply, Failure> {
    let is_own = !matches!(&request, Request::Change { who, .. } if *who != Principal::Machine);
    let outcome = attempt(client, request, from).await;
    let may_pass =
        |failure: &Failure| is_own || matches!(failure, Failure::Unavailable | Failure::Unknown);
    if outcome.as_ref().is_err_and(may_pass) {
        tokio::time::sleep(PAUSE).await;
    }
    outcome
}

async fn attempt(client: &Router, request: Request, from: &Origin) -> Result<Reply, Failure> {
    let options = ReadOptions::default().timeout(TIMEOUT);
    match request {
        Request::Change { who, txn, needs_room } => {
            let user = client.on_behalf_of(who.clone());
            let options = ChangeOptions::default().timeout(TIMEOUT);
            match user.command(Command::Layer { txn, needs_room }, options).await {
                Ok((_, Answer::Txn(result), _)) => {
                    Ok(Reply::Done { revision: result.revision, succeeded: result.succeeded })
                }
                Ok(_) => Err(Failure::Unknown),
                Err(Error::Refused(
                    Refused::Invalid { why } | Refused::InvalidValue { why, .. },
                )) => {
                    // Log the refusal, because an MQTT 3 device is not notified of it.
                    audit::refusal(from, &who, format_args!("refused an MQTT message: {why}"));
                    Err(Failure::Invalid(why))
                }
                Err(Error::Failed(CommandError::Limit(why)))
                    if matches!(*why, LimitError::Quota { .. }) =>
                {
                    audit::refusal(
                        from,
                        &who,
                        format_args!("refused a retained MQTT message of {who}: {why}"),
                    );
                    Err(Failure::OverQuota)
                }
                Err(error) => {
                    if let Error::Refused(Refused::Denied(denial)) = &error {
                        audit::refusal(from, &who, format_args!("denied: {}", denial.brief()));
                    }
                    Err(failure_of(error))
                }
            }
        }
        Request::Revision => {
            let found = client.query(Txn::default(), options).await.map_err(failure_of)?;
            Ok(Reply::Done { revision: found.result.revision, succeeded: true })
        }
        Request::Read(get) => {
            let found =
                client.query(Txn::of([Operation::Get(get)]), options.level(Level::Stale)).await;
            match found.map_err(failure_of)?.result.results.pop() {
                Some(OperationResult::Get(page)) => Ok(Reply::Page(page)),
                _ => Err(Failure::Unavailable),
            }
        }
        Request::Permissions(users) => {
            let node = client.calls(Level::Stale);
            let found = node.permissions(within(TIMEOUT), Principals(users)).await;
            let found = found.map_err(Error::from).and_then(|it| it.map_err(Error::Refused));
            found.map(Reply::Permissions).map_err(failure_of)
        }
    }
}

fn failure_of(error: Error) -> Failure {
    match error {
        Error::Refused(Refused::Denied(Denial::NoPermission { .. } | Denial::Observer { .. })) => {
            Failure::Denied
        }
        Error::Refused(Refused::Denied(_)) => Failure::LoginEnded,
        Error::Refused(Refused::Invalid { why } | Refused::InvalidValue { why, .. }) => {
            Failure::Invalid(why)
        }
        Error::Refused(Refused::Full { .. }) | Error::Failed(CommandError::Limit(_)) => {
            Failure::Full
        }
        Error::Failed(CommandError::Compacted { .. }) => Failure::Compacted,
        Error::Failed(moved @ CommandError::Moved(_)) => Failure::Invalid(moved.to_string()),
        Error::Unknown { .. } | Error::Expired { .. } => Failure::Unknown,
        _ => Failure::Unavailable,
    }
}
