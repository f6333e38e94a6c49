//! `quorate import --from-etcd` and `quorate export --to-etcd`.

use quorate_admin::Access;
use quorate_cli_io::args::Format;
use quorate_cli_io::exit::{Code, Failure};
use quorate_cli_io::output::{Terminal, json_line, print_data, print_message, progress};
use quorate_cli_io::password::ask_password;
use quorate_client::router::{ReadOptions, Router};
use quorate_etcd::transfer::{Certificates, Endpoint, Etcd, Report, Side, Transfer};
use quorate_protocol::jump::REVISION_GAP;
use quorate_protocol::units::counted;

use crate::args;

const PASSWORD_VARIABLE: &str = "QUORATE_ETCD_PASSWORD";

/// The way to reach etcd.
pub(crate) struct EtcdAccess {
    endpoint: Endpoint,
    /// The user name and password for etcd.
    login: Option<(String, String)>,
}

impl EtcdAccess {
    /// Checks the options and reads the certificates. May ask for the password.
    pub(crate) fn take(
        url: Option<&str>,
        args: &args::EtcdArgs,
        stdin_is_free: bool,
    ) -> Result<Option<Self>, Failure> {
        let Some(url) = url else { return Ok(None) };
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
}

pub(super) async fn import(
    client: &Router,
    args: &args::Import,
    etcd: EtcdAccess,
) -> Result<(), Failure> {
    if args.holding.holding.as_ref().is_some_and(|it| !it.is_empty()) {
        return Err(Failure::usage(
            "--from-etcd cannot run under a lock; run it without `quorate lock` and --holding",
        ));
    }
    let request = args.common.request;
    let etcd = Etcd::connect(&etcd.endpoint, etcd.login, request.timeout).await?;
    let transfer = Transfer {
        source: Side::Etcd(&etcd),
        target: Side::Quorate(client, request.timeout),
        prefix: args.prefix.as_deref().unwrap_or_default().into(),
        overwrites: args.etcd.overwrite,
        skips_refused: args.skip_refused,
        progress: &Terminal,
    };
    let report = run(&transfer, request.format()).await?;
    let options = ReadOptions::default().timeout(request.timeout);
    if report.leases > 0 && Access::new(client).is_on(options).await.unwrap_or(true) {
        print_message(
            "warning: access control is on, so only administrators can renew the new leases. If the clients must renew \
             them, run `quorate auth disable`, and repeat this command with --overwrite",
        );
    }
    judge(&transfer, &report)
}

pub(super) async fn export(
    client: &Router,
    args: &args::Export,
    etcd: EtcdAccess,
) -> Result<(), Failure> {
    let request = args.backup.common.request;
    let etcd = Etcd::connect(&etcd.endpoint, etcd.login, request.timeout).await?;
    let transfer = Transfer {
        source: Side::Quorate(client, request.timeout),
        target: Side::Etcd(&etcd),
        prefix: args.backup.prefix.as_str().into(),
        overwrites: args.etcd.overwrite,
        skips_refused: false,
        progress: &Terminal,
    };
    let report = run(&transfer, request.format()).await?;
    // The target's own writes can pass a low revision by chance, which does not make that revision compacted.
    if report.target_revision < report.source_revision + REVISION_GAP / 2 {
        print_message(&format!(
            "warning: a client that remembers a revision of Quorate would silently miss changes in etcd, and fencing \
             tokens would fall. Before the clients move, restore every etcd member with a higher revision:\n  \
             etcdctl snapshot save moved.db\n  \
             etcdutl snapshot restore moved.db --bump-revision {} --mark-compacted\n\
             If your etcd lacks these options, restart every client, including all controllers and kubelets",
            report.source_revision + REVISION_GAP
        ));
    }
    judge(&transfer, &report)
}

async fn run(transfer: &Transfer<'_>, format: Format) -> Result<Report, Failure> {
    let report = transfer.run().await;
    progress("");
    let report = report?;
    let Transfer { source, target, .. } = transfer;
    let Report { keys, written, deleted, source_revision, .. } = report;
    print_message(&format!(
        "{target} has the {} of {source}'s revision {source_revision}: {written} written, {deleted} deleted",
        counted(keys, "key")
    ));
    if let Some(seconds) = report.shortest_ttl_s {
        let leases = counted(report.leases, "lease");
        print_message(&format!(
            "copied {leases}; unless it is renewed, the first one expires in {seconds} s"
        ));
    }
    if report.refused > 0 {
        print_message(&format!("skipped {}", counted(report.refused, "refused key")));
    }
    print_message("the keys have new revisions; history, users and roles are not copied");
    if format == Format::Json {
        print_data(json_line(&report))?;
    }
    Ok(report)
}

fn judge(Transfer { source, .. }: &Transfer<'_>, report: &Report) -> Result<(), Failure> {
    if report.changed_meanwhile == 0 {
        print_message(&format!(
            "no client has changed {source} during the copy; one that writes rarely may still be running"
        ));
        return Ok(());
    }
    let why = format!(
        "the copy is already outdated: {} changed in {source} meanwhile",
        counted(report.changed_meanwhile, "key")
    );
    Err(Failure::new(Code::Degraded, why)
        .hint("stop its clients, and run the command again with --overwrite"))
}
