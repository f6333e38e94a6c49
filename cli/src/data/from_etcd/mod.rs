//! `quorate import --from-etcd`.
//!
//! The import reads and validates all keys before it writes any. So the cluster stays unchanged if etcd compacts the
//! revision during the read, or if this cluster refuses a key. It also means that etcd needs to retain the revision
//! only briefly.
//!
//! Keys keep their leases. Importing a key without its lease would leave a lock held forever, and skipping the key
//! would lose the record of an elected leader. Each lease gets its original id and its full TTL, as after a failover,
//! so its owner can continue to renew it.

mod spool;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use futures::{StreamExt as _, stream};
use quorate_admin::Operator;
use quorate_admin::import::{
    BATCH_BYTES, BATCH_KEYS, LeasePlacement, SETTINGS_DELAY, check_accepted, grant_leases,
};
use quorate_admin::json::BytesField;
use quorate_client::router::Router;
use quorate_client::router::command::Range;
use quorate_client::{Key, LeaseId, Revision};
use quorate_etcd::source::{Certificates, Endpoint, EtcdSource, SourceError};
use quorate_protocol::settings::Patterns;
use quorate_protocol::time::Millis;
use quorate_protocol::units::counted;
use serde::Serialize;

use self::spool::{Spool, Spooled};
use super::backup::destination;
use crate::args::{self};
use quorate_cli_common::args::Format;
use quorate_cli_common::exit::Failure;
use quorate_cli_common::output::{
    escaped, json_line, print_data, print_message, progress, progress_bar,
};
use quorate_cli_common::password::ask_password;

const PASSWORD_VARIABLE: &str = "QUORATE_ETCD_PASSWORD";

/// The maximum number of concurrent lease lookups.
const LEASE_CALLS_MAX: usize = 64;

/// The maximum number of refused keys that are listed. The others are only counted.
const NAMED_MAX: usize = 100;

/// The maximum number of characters shown of a refused key.
const KEY_CHARS_MAX: usize = 120;

/// The etcd to copy.
pub(crate) struct EtcdOrigin {
    endpoint: Endpoint,
    /// The user name and password for etcd.
    login: Option<(String, String)>,
}

impl EtcdOrigin {
    /// Checks the options and reads the certificates. May ask for the password.
    pub(crate) fn take(
        args: &args::FromEtcd,
        stdin_is_free: bool,
    ) -> Result<Option<Self>, Failure> {
        let Some(url) = &args.from_etcd else { return Ok(None) };
        let client = args.etcd_cert.as_deref().zip(args.etcd_key.as_deref());
        let authority = args.etcd_cacert.as_deref();
        let certificates = authority.map(|authority| Certificates { authority, client });
        let endpoint = Endpoint::new(url, certificates).map_err(Failure::usage)?;
        let Some(user) = &args.etcd_user else { return Ok(Some(Self { endpoint, login: None })) };
        if user.contains(':') {
            return Err(Failure::usage(format!(
                "--etcd-user takes only the user name; the password is read from {PASSWORD_VARIABLE} \
                 or from a prompt"
            )));
        }
        if !stdin_is_free && std::env::var_os(PASSWORD_VARIABLE).is_none() {
            let why = format!(
                "cannot prompt for the etcd password, because standard input is in use for commands; \
                 set {PASSWORD_VARIABLE}"
            );
            return Err(Failure::usage(why));
        }
        let password = ask_password(&format!("Password for {user} at etcd"), PASSWORD_VARIABLE)?;
        Ok(Some(Self { endpoint, login: Some((user.clone(), password)) }))
    }

    /// Converts an etcd error to a failure with advice for the user.
    fn explain(&self, error: &SourceError) -> Failure {
        let why = format!("cannot read from etcd at {}: {error}", self.endpoint);
        let failure = match error {
            SourceError::Unreachable(_) | SourceError::Unavailable(_) => Failure::unavailable(why)
                .hint("check that the URL is correct and that etcd is available; if etcd is \
                     slow, raise --timeout"),
            SourceError::NotEtcd(_) => Failure::unavailable(why).hint(
                "check that etcd is running, that this is its client port, and whether it requires \
                 https with --etcd-cacert, --etcd-cert and --etcd-key",
            ),
            SourceError::Tls(_) => Failure::unavailable(why).hint(
                "check that etcd serves https, that --etcd-cacert signed its certificate for this host \
                 name, and whether it requires --etcd-cert and --etcd-key",
            ),
            SourceError::Compacted { .. } => Failure::refused(why).hint(
                "run the import again; if it fails again, stop the program that compacts etcd, such as \
                 kube-apiserver",
            ),
            _ if error.is_about_login() => Failure::refused(why)
                .hint("specify a user who can read these keys with --etcd-user, and check the password"),
            SourceError::Refused(_) | SourceError::TooLarge => Failure::refused(why),
        };
        failure.hint("nothing was imported")
    }
}

/// The data read from etcd.
struct Snapshot {
    revision: Revision,
    /// The keys to write, in write order.
    spool: Spool,
    /// The leases of those keys, with the TTL that each was granted with.
    leases: BTreeMap<LeaseId, Duration>,
    /// The number of keys omitted because their lease expired or was revoked after `revision`.
    expired: usize,
    refused: RefusedKeys,
}

/// The keys that this cluster refuses.
#[derive(Default)]
struct RefusedKeys {
    count: usize,
    /// The first refused keys, each with the reason.
    named: Vec<(Key, String)>,
}

impl RefusedKeys {
    fn add(&mut self, key: &Key, why: String) {
        self.count += 1;
        if self.named.len() < NAMED_MAX {
            // Copy the key, so that it does not keep its whole page in memory.
            self.named.push((key.as_bytes().into(), why));
        }
    }

    fn print(&self) {
        for (key, why) in &self.named {
            let key = escaped(key.as_bytes());
            let cut = if key.chars().count() > KEY_CHARS_MAX { "..." } else { "" };
            print_message(&format!("{key:.KEY_CHARS_MAX$}{cut}: {why}"));
        }
        if self.count > self.named.len() {
            print_message(&format!(
                "refused {}",
                counted(self.count - self.named.len(), "more key")
            ));
        }
    }
}

pub(crate) async fn import(
    client: &Router,
    args: &args::Import,
    origin: &EtcdOrigin,
) -> Result<(), Failure> {
    destination(client, args)?.check_empty(&Range::all()).await?;
    let settings = Operator::new(client).settings(args.common.request.timeout).await?;
    // The user may just have raised a limit for this import.
    let limits_hold = Instant::now() + SETTINGS_DELAY;
    let patterns = Patterns::compile(&settings).map_err(Failure::refused)?;
    let snapshot = read(origin, args, &patterns).await;
    progress("");
    let snapshot = snapshot?;
    snapshot.refused.print();
    if snapshot.refused.count > 0 && !args.etcd.skip_refused {
        return Err(Failure::refused(format!(
            "nothing was imported, because this cluster refuses {} of the keys\nraise the limit with \
             `quorate settings set`, or add --skip-refused to import the other keys",
            snapshot.refused.count
        )));
    }
    if !args.merge {
        destination(client, args)?.skip_past(snapshot.revision).await?;
    }
    let written = write(client, args, &snapshot, limits_hold).await;
    progress("");
    written?;
    report(&snapshot, args.common.request.format())
}

async fn read(
    origin: &EtcdOrigin,
    args: &args::Import,
    patterns: &Patterns,
) -> Result<Snapshot, Failure> {
    let explain = |error| origin.explain(&error);
    let timeout = args.common.request.timeout;
    let source = EtcdSource::connect(&origin.endpoint, origin.login.clone(), timeout).await;
    let source = source.map_err(explain)?;
    let mut pages = source.list(&args.prefix.as_deref().unwrap_or_default().into());
    let mut spool = Spool::new()?;
    let mut refused = RefusedKeys::default();
    while let Some(page) = pages.next().await.map_err(explain)? {
        let mut accepted = Vec::new();
        for found in page {
            match check_accepted(&found.key, &found.value, patterns) {
                Ok(()) => accepted.push(found),
                Err(why) => refused.add(&found.key, why),
            }
        }
        spool.append(&accepted)?;
        progress_bar((spool.keys.len() + refused.count) as u64, pages.count(), "keys read");
    }
    let leases = read_leases(&source, &spool.keys).await.map_err(explain)?;
    let before = spool.keys.len();
    spool.keys.retain(|key| key.lease == LeaseId::NONE || leases.contains_key(&key.lease));
    let expired = before - spool.keys.len();
    // A lease's TTL starts when the lease is granted, so write the keys with the shortest TTL last. Keys without a
    // lease (`None`) come first.
    spool.keys.sort_by_key(|key| (leases.get(&key.lease).map(Reverse), key.lease));
    Ok(Snapshot { revision: pages.revision(), spool, leases, expired, refused })
}

/// Returns the TTL of each lease of these keys that still exists.
async fn read_leases(
    source: &EtcdSource,
    keys: &[Spooled],
) -> Result<BTreeMap<LeaseId, Duration>, SourceError> {
    let all = leases_of(keys);
    let asked = all.iter().map(async |&lease| (lease, source.lease_ttl(lease).await));
    let mut answers = stream::iter(asked).buffer_unordered(LEASE_CALLS_MAX).zip(stream::iter(1..));
    let mut leases = BTreeMap::new();
    while let Some(((lease, ttl), done)) = answers.next().await {
        leases.extend(ttl?.map(|ttl| (lease, ttl)));
        progress_bar(done, all.len() as u64, "leases read");
    }
    Ok(leases)
}

fn leases_of(keys: &[Spooled]) -> BTreeSet<LeaseId> {
    keys.iter().map(|key| key.lease).filter(|lease| *lease != LeaseId::NONE).collect()
}

async fn write(
    client: &Router,
    args: &args::Import,
    Snapshot { spool, leases, .. }: &Snapshot,
    limits_hold: Instant,
) -> Result<(), Failure> {
    let all = spool.keys.len();
    let mut done = 0;
    let timeout = args.common.request.timeout;
    let in_ms = |ttl: &Duration| Millis(u64::try_from(ttl.as_millis()).unwrap_or(u64::MAX));
    let ttls = leases.iter().map(|(lease, ttl)| (*lease, in_ms(ttl))).collect();
    while done < all {
        let resume = format!(
            "imported {done} of {all}; to resume, run the command again with --merge",
            all = counted(all, "key")
        );
        let batch = first_batch(&spool.keys[done..]);
        let puts: Vec<_> = batch.iter().map(|key| spool.put(*key)).collect::<Result<_, _>>()?;
        let granted = grant_leases(client, (&puts, &ttls), LeasePlacement::InShard, timeout);
        granted.await.map_err(|error| Failure::from(error).hint(&resume))?;
        destination(client, args)?.write_batch((puts, Vec::new()), limits_hold, &resume).await?;
        done += batch.len();
        progress_bar(done as u64, all as u64, "keys written");
    }
    Ok(())
}

/// Returns as many keys from the start of `keys` as fit in one transaction.
fn first_batch(keys: &[Spooled]) -> &[Spooled] {
    let mut count = 0;
    let mut bytes = 0;
    while count < keys.len().min(BATCH_KEYS as usize) && bytes < BATCH_BYTES {
        bytes += keys[count].bytes as usize;
        count += 1;
    }
    &keys[..count]
}

#[derive(Serialize)]
struct RefusedJson<'a> {
    #[serde(flatten)]
    key: BytesField<'a>,
    why: &'a str,
}

#[derive(Serialize)]
struct ImportJson<'a> {
    keys: usize,
    etcd_revision: u64,
    leased: usize,
    expired: usize,
    refused: usize,
    refused_keys: Vec<RefusedJson<'a>>,
}

fn report(snapshot: &Snapshot, format: Format) -> Result<(), Failure> {
    let Snapshot { revision, spool, leases, expired, refused } = snapshot;
    let keys = spool.keys.len();
    let leased = spool.keys.iter().filter(|key| key.lease != LeaseId::NONE).count();
    print_message(&format!(
        "imported {keys} as of etcd revision {revision}",
        keys = counted(keys, "key")
    ));
    if let Some(shortest) = leases.values().min() {
        print_message(&format!(
            "imported {leased} with a lease; each lease keeps its etcd ID and restarts with its full \
             TTL. Renew the leases on this cluster, because the first one expires in {shortest:?}",
            leased = counted(leased, "key")
        ));
    }
    if *expired > 0 {
        print_message(&format!(
            "skipped {expired} whose lease expired or was revoked during the import",
            expired = counted(expired, "key")
        ));
    }
    if refused.count > 0 {
        print_message(&format!("skipped {}", counted(refused.count, "refused key")));
    }
    print_message(
        "the keys have new revisions in this cluster; etcd's history, users and roles were not imported",
    );
    if format == Format::Text {
        return Ok(());
    }
    let named = refused
        .named
        .iter()
        .map(|(key, why)| RefusedJson { key: BytesField::new("key", key.as_bytes()), why });
    let result = ImportJson {
        keys,
        etcd_revision: revision.0,
        leased,
        expired: *expired,
        refused: refused.count,
        refused_keys: named.collect::<Vec<_>>(),
    };
    print_data(json_line(result))
}
