//! Finds the cluster to connect to. The first of these applies:
//!
//! 1. `--server` or `--context`.
//! 2. The `quorate up` cluster in this directory or a parent.
//! 3. The current context.
//! 4. The default port on this machine.
//!
//! A command that seems to be meant for a ledger is refused, so that it never reaches a cluster by mistake.

use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::pin::pin;
use std::sync::OnceLock;
use std::time::Duration;

use quorate_client::router::{Credentials, Login, Router, Tls};
use quorate_client::{ConnectError, DEFAULT_PORT, REFUSALS_TIMEOUT};
use quorate_transport::boxed;
use rustix::process::getuid;

use crate::args::{ClusterArgs, ConnectArgs, DATA_DEFAULT};
use crate::context::Contexts;
use crate::exit::{Code, Failure};
use crate::local::{self, runtime::RuntimeFile};
use crate::output::print_message;
use crate::password::ask_password;

/// The directory that the packages install the configuration of a machine in.
const MACHINE_CONFIG: &str = "/etc/quorate";

/// The timeout for status requests to unresponsive processes.
pub const STATUS_TIMEOUT: Duration = Duration::from_secs(1);

/// The time for which the `--via` node is tried directly, before the cluster's machines are asked to relay.
const VIA_HEAD_START: Duration = Duration::from_secs(1);

/// The environment variable that tells a child of `lock`, `register` or `watch --exec` which option its parent used to
/// select the cluster.
const OUTER_VARIABLE: &str = "QUORATE_OUTER_CLUSTER";

/// The option that this process used to select its cluster.
static NAMED_CLUSTER: OnceLock<String> = OnceLock::new();

/// Returns the environment variable to set for child commands, if any.
pub fn variable_for_child() -> Option<(&'static str, &'static str)> {
    NAMED_CLUSTER.get().map(|option| (OUTER_VARIABLE, option.as_str()))
}

/// Warns if the parent process selected a cluster with an option and this process did not. Child commands do not
/// inherit options.
fn note_named_cluster(connect: &ConnectArgs) {
    let servers = &connect.cluster.server;
    if let Some(name) = &connect.context {
        NAMED_CLUSTER.get_or_init(|| format!("--context {name}"));
    } else if !servers.is_empty() {
        NAMED_CLUSTER.get_or_init(|| format!("--server {}", servers.join(",")));
    } else if let Ok(option) = std::env::var(OUTER_VARIABLE) {
        print_message(&format!(
            "warning: this command does not inherit {option} from its parent, so it may connect to a \
             different cluster; pass the same option to this command, or set QUORATE_SERVER or \
             QUORATE_CONTEXT for both"
        ));
    }
}

/// The cluster to connect to.
#[derive(Clone, Debug)]
pub struct ClusterTarget {
    pub addresses: Vec<String>,
    /// The advice to show if no process responds.
    pub hint: &'static str,
    pub credentials: Credentials,
    /// Whether to keep trying for the whole timeout even if no process is listening. By default, the connection attempt
    /// fails sooner in that case.
    pub waits_for_listener: bool,
    /// With `--via`, the addresses of the cluster's machines, which can relay to that node.
    pub relays: Vec<String>,
}

impl ClusterTarget {
    /// A cluster without TLS or users.
    pub fn plain(addresses: Vec<String>, hint: &'static str) -> Self {
        let credentials = Credentials::default();
        Self { addresses, hint, credentials, waits_for_listener: false, relays: Vec::new() }
    }

    /// Selects the cluster: the given addresses if there are any, otherwise the local cluster in `dir`, otherwise the
    /// default address.
    ///
    /// An empty `--server` and a stopped cluster in `dir` are errors. Falling back would send the command to a
    /// different cluster.
    pub fn find(cluster: &ClusterArgs, dir: &Path) -> Result<Self, Failure> {
        let tls = cluster.secure.tls.as_deref().map(Tls::open).transpose();
        let credentials =
            Credentials { tls: tls.map_err(Failure::usage)?, ..Credentials::default() };
        let (addresses, hint) = if !cluster.server.is_empty() {
            let addresses = parse_addresses(&cluster.server)?;
            if addresses.is_empty() {
                return Err(Failure::usage(
                    "--server or QUORATE_SERVER is empty; specify an address, or omit it to use the \
                     default cluster",
                ));
            }
            (addresses, "check --server or QUORATE_SERVER")
        } else {
            match RuntimeFile::read(dir)? {
                Some(runtime) if runtime.is_running() => (
                    runtime.addresses(),
                    "the local cluster of `quorate up` is running but does not answer; check the logs \
                     in its directory, or select another cluster with --server ADDR",
                ),
                // A production machine listens on the address in its configuration, and needs no second cluster.
                None if local::existing_nodes(dir) == 0 && Path::new(MACHINE_CONFIG).exists() => (
                    vec![format!("127.0.0.1:{DEFAULT_PORT}")],
                    "pass an address from QUORATE_CLUSTER in /etc/quorate/quorate.env with --server \
                     ADDR, and check the service with `systemctl status quorate`",
                ),
                None if local::existing_nodes(dir) == 0 => (
                    vec![format!("127.0.0.1:{DEFAULT_PORT}")],
                    "start a local cluster with `quorate up`, or select a cluster with --server ADDR \
                     or QUORATE_SERVER",
                ),
                _ => {
                    return Err(Failure::unavailable(format!(
                        "the cluster in {} is stopped; start it with `quorate up{}`, or select another \
                         cluster with --server ADDR or --context NAME",
                        dir.display(),
                        local::data_flag(dir)
                    )));
                }
            }
        };
        Ok(Self { credentials, ..Self::plain(addresses, hint) })
    }

    /// Like [`ClusterTarget::find`], but also applies the context and the `--user` login. May prompt for the password.
    pub fn with_login(connect: &ConnectArgs) -> Result<Self, Failure> {
        Self::with_login_via(connect, None)
    }

    /// Like [`ClusterTarget::with_login`], but connects to the address `via` instead of the cluster's addresses. This
    /// works even if the other machines are stopped or unreachable.
    pub fn with_login_via(connect: &ConnectArgs, via: Option<&str>) -> Result<Self, Failure> {
        check_meant_for_cluster(connect)?;
        note_named_cluster(connect);
        let mut connect = connect.clone();
        let context = context_name(&connect)?;
        if let Some(name) = &context {
            let saved = Contexts::load()?;
            let saved = saved.get(name)?;
            let given = parse_addresses(&connect.cluster.server)?;
            if let Some(other) = given.iter().find(|address| !saved.server.contains(address)) {
                return Err(Failure::usage(format!(
                    "--server or QUORATE_SERVER specifies {other}, but --context {name} contains only \
                     {}; use only one of the two options",
                    saved.server.join(",")
                )));
            }
            connect.cluster.server = if given.is_empty() { saved.server.clone() } else { given };
            connect.cluster.secure.tls = connect.cluster.secure.tls.or_else(|| saved.tls.clone());
            connect.user = connect.user.or_else(|| saved.user.clone());
        }
        let mut relays = Vec::new();
        if let Some(address) = via {
            relays = parse_addresses(&connect.cluster.server).unwrap_or_default();
            let address = quorate_client::parse_address(address).map_err(Failure::usage)?;
            connect.cluster.server = vec![address];
        }
        let mut target = Self::find(&connect.cluster, &data_dir())?;
        target.waits_for_listener = connect.timeout_given.0;
        target.relays = relays;
        if via.is_some() {
            target.hint = "check --via";
        } else if context.is_some() {
            target.hint = "these addresses come from a saved context; see `quorate context list`";
        }
        if let Some(user) = &connect.user {
            let password = ask_password(&format!("Password for {user}"), "QUORATE_PASSWORD")?;
            target.credentials.login = Some(Login::new(user.clone(), password));
        }
        Ok(target)
    }

    /// Connects. If that fails, the error says what to do.
    #[boxed]
    pub async fn connect(&self, timeout: Duration) -> Result<Router, Failure> {
        let mut direct = pin!(self.discover(&self.addresses, timeout));
        if self.relays.is_empty() {
            return direct.await;
        }
        let mut relayed = pin!(async {
            tokio::time::sleep(VIA_HEAD_START).await;
            self.discover(&self.relays, timeout.saturating_sub(VIA_HEAD_START)).await
        });
        tokio::select! {
            outcome = &mut direct => match outcome {
                Err(failure) if failure.is(Code::Unavailable) => relayed.await.or(Err(failure)),
                outcome => outcome,
            },
            outcome = &mut relayed => if outcome.is_ok() { outcome } else { direct.await },
        }
    }

    async fn discover(&self, addresses: &[String], timeout: Duration) -> Result<Router, Failure> {
        let router = self.client_of(addresses)?;
        let refusals_for = if self.waits_for_listener { timeout } else { REFUSALS_TIMEOUT };
        let found = router.connection().discover(timeout, refusals_for).await;
        found.map(|()| router).map_err(|error| self.explain(error))
    }

    /// Converts a connection error to a failure with advice for the user.
    pub fn explain(&self, error: ConnectError) -> Failure {
        match error {
            ConnectError::Unavailable { .. } => Failure::from(error).hint(self.hint),
            error => error.into(),
        }
    }

    /// Creates a client for these addresses without connecting yet.
    pub fn client_of(&self, addresses: &[String]) -> Result<Router, Failure> {
        Ok(Router::open(addresses, self.credentials.clone())?)
    }
}

/// Refuses the command if the environment or the directory specifies a ledger. Its user probably means that ledger, and
/// must not reach a cluster instead.
fn check_meant_for_cluster(connect: &ConnectArgs) -> Result<(), Failure> {
    if std::env::var_os("QUORATE_LEDGER").is_some_and(|file| !file.is_empty()) {
        return Err(Failure::usage(
            "QUORATE_LEDGER is set, but this command works only with a cluster; unset the variable, or \
             see `quorate ledger --help`",
        ));
    }
    if !connect.cluster.server.is_empty() || connect.context.is_some() {
        return Ok(());
    }
    let checked = local::check_no_ledger(&data_dir());
    checked.map_err(|failure| {
        failure.hint(
            "to connect to a cluster from this directory, specify it with --server or --context",
        )
    })
}

/// Parses addresses, skipping empty strings.
fn parse_addresses(texts: &[String]) -> Result<Vec<String>, Failure> {
    let texts = texts.iter().map(|text| text.trim()).filter(|text| !text.is_empty());
    texts.map(quorate_client::parse_address).collect::<Result<_, _>>().map_err(Failure::usage)
}

/// Returns the name of the context to use, if any. If addresses are given explicitly, only a context from the
/// `--context` option applies. This prevents a saved login from being sent to another cluster.
fn context_name(connect: &ConnectArgs) -> Result<Option<String>, Failure> {
    let has_addresses = !connect.cluster.server.is_empty();
    match &connect.context {
        Some(name) if !has_addresses || std::env::var("QUORATE_CONTEXT").as_ref() != Ok(name) => {
            Ok(Some(name.clone()))
        }
        // A local `quorate up` cluster overrides the current context, so that a write meant for it cannot go to
        // production.
        _ if has_addresses || local_cluster().is_some() => Ok(None),
        _ => Ok(Contexts::load()?.current),
    }
}

/// Returns the directory of the `quorate up` cluster, running or stopped, if one exists.
pub fn local_cluster() -> Option<PathBuf> {
    let dir = data_dir();
    let is_absent = matches!(RuntimeFile::read(&dir), Ok(None)) && local::existing_nodes(&dir) == 0;
    (!is_absent).then_some(dir)
}

/// The directory of a local `quorate up`: `QUORATE_DATA`, else [`nearest_dir`].
pub fn data_dir() -> PathBuf {
    let given = std::env::var_os("QUORATE_DATA").filter(|dir| !dir.is_empty());
    given.map_or_else(nearest_dir, PathBuf::from)
}

/// Returns `.quorate` in the current directory, or else in the nearest parent that has one, the way git finds its
/// repository.
pub fn nearest_dir() -> PathBuf {
    let here = PathBuf::from(DATA_DEFAULT);
    if here.exists() {
        return here;
    }
    // Everybody can write to /tmp. Do not let another user redirect our commands with a `.quorate` there, or with a
    // symlink to another directory that we own.
    let is_ours = |dir: &PathBuf| {
        dir.is_dir() && dir.symlink_metadata().is_ok_and(|found| found.uid() == getuid().as_raw())
    };
    let current = std::env::current_dir().unwrap_or_default();
    let mut parents = current.ancestors().skip(1).map(|dir| dir.join(DATA_DEFAULT));
    parents.find(is_ours).unwrap_or(here)
}
