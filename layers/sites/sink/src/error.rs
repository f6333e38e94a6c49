//! Errors, grouped by whether a retry can help.

use std::error::Error as _;
use std::io;

use quorate_client::Error as ClientError;
use quorate_client::router::Refused;
use quorate_client::router::command::CommandError;
use tokio_postgres::error::SqlState;
use tokio_rustls::rustls;

/// An error that stops a sink.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    /// The configuration is wrong, or does not fit the database.
    #[error("{0}")]
    Config(String),
    /// The cluster refused the sink, or the database refused it at startup.
    #[error("{0}")]
    Refused(String),
}

/// The reason why an attempt ended. Unless the fault is fatal, the next attempt starts by reading the position again.
#[derive(Debug)]
pub(crate) enum Fault {
    /// The database is down, restarting, or unreachable.
    DatabaseAway(String),
    /// The database refused a request, and needs an operator's attention.
    DatabaseRefuses(String),
    DiskFull(String),
    ClusterAway(String),
    /// A sibling database cannot be used at the moment.
    SiblingAway(String),
    /// The cluster no longer has the next changes, or has a different history.
    Overtaken,
    /// Another sink has moved the position.
    Raced,
    /// The database does not match this sink's configuration. This fault is fatal.
    Mismatch(String),
    Fatal(Error),
}

impl From<tokio_postgres::Error> for Fault {
    fn from(error: tokio_postgres::Error) -> Self {
        let Some(answer) = error.as_db_error() else { return without_answer(&error) };
        // Use only the message, because the details may quote a payload.
        let code = answer.code();
        let message = answer.message();
        let with_hint = |hint: &str| format!("{message}; {hint}");
        match code.code().get(..2) {
            _ if *code == SqlState::DISK_FULL => Self::DiskFull(with_hint(
                "free some space on the database's disk, or limit the history with --keep",
            )),
            _ if *code == SqlState::INSUFFICIENT_PRIVILEGE => Self::DatabaseRefuses(with_hint(
                "the sink's role must be allowed to create its tables, and to read and write them",
            )),
            _ if *code == SqlState::INVALID_PASSWORD => {
                Self::DatabaseRefuses(with_hint(PASSWORD_HINT))
            }
            _ if *code == SqlState::DUPLICATE_TABLE => {
                Self::DatabaseRefuses(with_hint("give the sink its own database or schema"))
            }
            _ if *code == SqlState::INVALID_SCHEMA_NAME => Self::DatabaseRefuses(with_hint(
                "the schema in the search path is missing, or the sink's role may not use it; run \
                 CREATE SCHEMA NAME AUTHORIZATION ROLE",
            )),
            _ if *code == SqlState::LOCK_NOT_AVAILABLE => Self::DatabaseAway(with_hint(
                "another session holds a lock on the sink's tables; see pg_stat_activity",
            )),
            _ if *code == SqlState::TOO_MANY_CONNECTIONS => Self::DatabaseAway(message.to_owned()),
            // A broken connection, or a server that is shutting down or starting.
            Some("08" | "57") => Self::DatabaseAway(message.to_owned()),
            _ => Self::DatabaseRefuses(message.to_owned()),
        }
    }
}

const PASSWORD_HINT: &str =
    "set the password in PGPASSWORD, or in the file PGPASSFILE or ~/.pgpass";

const TLS_HINT: &str = "specify the server's CA certificate with ?sslrootcert=FILE in the URL, or \
    choose another ?sslmode=";

fn without_answer(error: &tokio_postgres::Error) -> Fault {
    let why = error.source().map_or_else(|| error.to_string(), |cause| format!("{error}: {cause}"));
    let io_error = error.source().and_then(|cause| cause.downcast_ref::<io::Error>());
    let is_tls = match io_error {
        Some(error) => {
            error.get_ref().is_some_and(<dyn std::error::Error + Send + Sync>::is::<rustls::Error>)
        }
        None => why.contains("TLS"),
    };
    if is_tls {
        Fault::DatabaseRefuses(format!("{why}; {TLS_HINT}"))
    } else if io_error.is_some() || error.is_closed() {
        Fault::DatabaseAway(why)
    } else if why.contains("password missing") {
        Fault::DatabaseRefuses(format!("the database requires a password; {PASSWORD_HINT}"))
    } else {
        Fault::DatabaseRefuses(why)
    }
}

impl From<ClientError> for Fault {
    fn from(error: ClientError) -> Self {
        match error {
            // A read far in the past can exceed the work limit. A read at a later revision costs less.
            ClientError::Compacted { .. }
            | ClientError::Failed(CommandError::Compacted { .. } | CommandError::TooLarge) => {
                Self::Overtaken
            }
            ClientError::Refused(
                Refused::Denied(_) | Refused::Invalid { .. } | Refused::InvalidValue { .. },
            ) => Self::Fatal(Error::Refused(error.to_string())),
            error => Self::ClusterAway(error.to_string()),
        }
    }
}
