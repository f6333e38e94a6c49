//! The URL of a database, and connections to it.

use std::fmt;
use std::net::IpAddr;
use std::str::FromStr;
use std::time::Duration;

use percent_encoding::percent_decode_str;
use tokio::task::JoinSet;
use tokio_postgres::config::{Host, SslMode};
use tokio_postgres::{Client, Config};
use tokio_postgres_rustls::MakeRustlsConnect;

use crate::error::{Error, Fault};
use crate::password::{self, variable};
use crate::timeout::DatabaseTimeout;
use crate::tls::{Check, TlsOptions};

const DEFAULT_PORT: u16 = 5_432;

/// The directory of the server's socket, for a URL without a host.
const DEFAULT_SOCKETS: &str = "/var/run/postgresql";

/// The timeout for connecting and logging in.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);

/// A connection ends if the other host is silent for this long.
const SILENCE_MAX: Duration = Duration::from_secs(30);

/// The session settings. A sink that hangs in a transaction must not hold its locks forever, and notices would only
/// clutter the sink's log. A commit must be durable, because its receipt makes a spool delete its lines.
const SESSION: &str = "SET idle_in_transaction_session_timeout = '60s'; SET client_min_messages = error;
    SELECT set_config('synchronous_commit', 'local', false) WHERE current_setting('synchronous_commit') = 'off'";

/// The address of a database. It contains no password, so it is safe to display.
#[derive(Clone, Debug)]
pub struct DatabaseTarget {
    config: Config,
    tls: TlsOptions,
    host: String,
    port: u16,
    database: String,
    user: String,
}

/// An open connection. Dropping it closes the socket, which rolls back an open transaction.
pub(crate) struct Connection {
    pub(crate) client: Client,
    task: JoinSet<Result<(), tokio_postgres::Error>>,
}

/// The URL parameters that tokio-postgres does not support, or supports only in part.
#[derive(Default)]
struct TlsParameters {
    mode: Option<String>,
    roots: Option<String>,
    certificate: Option<String>,
    key: Option<String>,
}

impl FromStr for DatabaseTarget {
    type Err = Error;

    /// Parses a URL. An error never quotes the URL, which may contain a password.
    fn from_str(url: &str) -> Result<Self, Error> {
        Self::parse(url).map_err(Error::Config)
    }
}

impl DatabaseTarget {
    fn parse(url: &str) -> Result<Self, String> {
        const FORM: &str = "use the form postgres://USER@HOST:PORT/DATABASE";
        if !url.starts_with("postgres://") && !url.starts_with("postgresql://") {
            return Err(format!("this is not a database URL; {FORM}"));
        }
        let (rest, parameters) = TlsParameters::take(url);
        let mut config: Config = rest.parse().map_err(|error| {
            let why = std::error::Error::source(&error).map(ToString::to_string);
            format!("the URL is not valid: {}; {FORM}", why.unwrap_or_default())
        })?;
        // Also look for a password manually, because the parser misses a password that contains a `?`.
        let login = url.rsplit_once('@').and_then(|(start, _)| start.split_once("://"));
        if config.get_password().is_some() || login.is_some_and(|(_, login)| login.contains(':')) {
            return Err(
                "the URL contains a password, which every user of this machine can see in the \
                 process list; put the password in PGPASSWORD, or in the file specified by \
                 PGPASSFILE"
                    .to_owned(),
            );
        }
        if config.get_hosts().is_empty() {
            config.host_path(DEFAULT_SOCKETS);
        }
        let (host, is_local) = match config.get_hosts() {
            [Host::Tcp(host)] => (host.clone(), is_loopback(host)),
            [Host::Unix(_)] => ("localhost".to_owned(), true),
            _ => {
                return Err(
                    "the URL has several hosts, but a sink writes to only one database".to_owned()
                );
            }
        };
        let user = config.get_user().map(str::to_owned);
        let user = user.or_else(|| variable("PGUSER")).or_else(|| variable("USER"));
        let user = user.ok_or_else(|| format!("the URL has no user name; {FORM}"))?;
        let (mode, tls) = parameters.resolve(is_local)?;
        config.user(&user).ssl_mode(mode);
        if config.get_application_name().is_none() {
            config.application_name("quorate sink");
        }
        if config.get_tcp_user_timeout().is_none() {
            config.tcp_user_timeout(SILENCE_MAX);
            config.keepalives_idle(SILENCE_MAX / 3).keepalives_interval(SILENCE_MAX / 6);
        }
        let port = config.get_ports().first().copied().unwrap_or(DEFAULT_PORT);
        let database = config.get_dbname().unwrap_or(&user).to_owned();
        let target = Self { config, tls, host, port, database, user };
        // Check the credentials at startup. The sink connects to a sibling only when there is a gap, which is too late
        // to discover a mistake.
        target.credentials()?;
        Ok(target)
    }

    /// Loads the password and the TLS configuration. The files are read for each connection, so they can be replaced
    /// while the sink runs.
    fn credentials(&self) -> Result<(Option<String>, MakeRustlsConnect), String> {
        let port = self.port.to_string();
        let password = password::find([&self.host, &port, &self.database, &self.user])?;
        Ok((password, MakeRustlsConnect::new(self.tls.load()?)))
    }

    pub(crate) async fn connect(&self, timeout: DatabaseTimeout) -> Result<Connection, Fault> {
        let (password, tls) = self.credentials().map_err(Fault::DatabaseRefuses)?;
        let mut config = self.config.clone();
        if let Some(password) = password {
            config.password(password);
        }
        let connecting = async {
            let (client, connection) = config.connect(tls).await?;
            let mut task = JoinSet::new();
            task.spawn(connection);
            let session = format!("{SESSION}; SET lock_timeout = {}", timeout.lock_timeout_ms());
            client.batch_execute(&session).await?;
            Ok(Connection { client, task })
        };
        let limit = config.get_connect_timeout().copied().unwrap_or(CONNECT_TIMEOUT);
        let late = |_| Err(Fault::DatabaseAway(format!("no response within {limit:?}")));
        tokio::time::timeout(limit, connecting).await.unwrap_or_else(late)
    }
}

impl fmt::Display for DatabaseTarget {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}/{}", self.host, self.port, self.database)
    }
}

impl Connection {
    /// Waits until the connection has ended. Cancel safe.
    pub(crate) async fn closed(&mut self) -> Fault {
        match self.task.join_next().await {
            Some(Ok(Err(error))) => error.into(),
            _ => Fault::DatabaseAway("connection closed".to_owned()),
        }
    }
}

impl TlsParameters {
    /// Extracts the TLS parameters from a URL, and returns the URL without them.
    fn take(url: &str) -> (String, Self) {
        let (start, query) = url.split_once('?').unwrap_or((url, ""));
        let mut taken = Self::default();
        let mut others = Vec::new();
        for pair in query.split('&').filter(|pair| !pair.is_empty()) {
            let (name, value) = pair.split_once('=').unwrap_or((pair, ""));
            let value = Some(percent_decode_str(value).decode_utf8_lossy().into_owned());
            match name {
                "sslmode" => taken.mode = value,
                "sslrootcert" => taken.roots = value,
                "sslcert" => taken.certificate = value,
                "sslkey" => taken.key = value,
                _ => others.push(pair),
            }
        }
        (format!("{start}?{}", others.join("&")), taken)
    }

    /// Applies libpq's environment variables and the defaults. Unlike libpq, the sink verifies a remote server by
    /// default.
    fn resolve(self, is_local: bool) -> Result<(SslMode, TlsOptions), String> {
        let roots = self.roots.or_else(|| variable("PGSSLROOTCERT"));
        let default = if is_local && roots.is_none() { "prefer" } else { "verify-full" };
        let mode = self.mode.or_else(|| variable("PGSSLMODE"));
        let (mode, check) = match mode.as_deref().unwrap_or(default) {
            "disable" => (SslMode::Disable, Check::Nothing),
            "allow" | "prefer" => (SslMode::Prefer, Check::Nothing),
            "require" if roots.is_none() => (SslMode::Require, Check::Nothing),
            "require" | "verify-ca" => (SslMode::Require, Check::Authority),
            "verify-full" => (SslMode::Require, Check::AuthorityAndName),
            _ => {
                let modes = "disable, prefer, require, verify-ca or verify-full";
                return Err(format!("sslmode must be {modes}"));
            }
        };
        let roots = roots.filter(|roots| roots != "system");
        if check == Check::Authority && roots.is_none() {
            // Require an explicit authority if the host name is not verified, because anybody can get a certificate
            // from a public authority.
            return Err(
                "this sslmode needs a CA certificate; add sslrootcert=FILE to the URL, or use \
                 sslmode=verify-full"
                    .to_owned(),
            );
        }
        let certificate = self.certificate.or_else(|| variable("PGSSLCERT"));
        let identity = match (certificate, self.key.or_else(|| variable("PGSSLKEY"))) {
            (Some(certificate), Some(key)) => Some((certificate, key)),
            (None, None) => None,
            _ => return Err("specify both sslcert and sslkey, or neither".to_owned()),
        };
        Ok((mode, TlsOptions { check, roots, identity }))
    }
}

fn is_loopback(host: &str) -> bool {
    host == "localhost" || host.parse().is_ok_and(|ip: IpAddr| ip.is_loopback())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_password_in_the_url_is_refused_and_not_repeated() {
        let urls = [
            "postgres://me:hunter2@localhost/db",
            "postgres://me:hunter2?sslmode=x@localhost/db",
            "postgres://me@localhost/db?password=hunter2",
            "host=localhost password=hunter2",
        ];
        for url in urls {
            let why = url.parse::<DatabaseTarget>().unwrap_err().to_string();
            assert!(!why.contains("hunter2"), "{why}");
        }
    }

    #[test]
    fn another_machine_is_verified_unless_the_url_says_otherwise() {
        let table = [
            ("", true, Ok((SslMode::Prefer, Check::Nothing))),
            ("", false, Ok((SslMode::Require, Check::AuthorityAndName))),
            ("sslrootcert=ca", true, Ok((SslMode::Require, Check::AuthorityAndName))),
            ("sslmode=disable", false, Ok((SslMode::Disable, Check::Nothing))),
            ("sslmode=require", false, Ok((SslMode::Require, Check::Nothing))),
            ("sslmode=require&sslrootcert=ca", false, Ok((SslMode::Require, Check::Authority))),
            ("sslmode=verify-ca&sslrootcert=system", false, Err(())),
            ("sslmode=always", false, Err(())),
            ("sslcert=mine", false, Err(())),
        ];
        for (query, is_local, expected) in table {
            let (_, parameters) = TlsParameters::take(&format!("postgres://host/db?{query}"));
            let found = parameters.resolve(is_local).map(|(mode, tls)| (mode, tls.check));
            assert_eq!(found.map_err(drop), expected, "{query}");
        }
    }
}
