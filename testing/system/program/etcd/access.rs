//! Ways around access control that etcd once had, and the client certificates of another authority.

use std::os::unix::fs::PermissionsExt as _;
use std::process::{Command, Output};

use quorate_etcd::pb::{self, request_op::Request as Operation};
use quorate_harness::{
    Fleet, Process, free_address, free_pair, run_ok, stderr, stdout, wait_until,
};
use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair};
use regex::Regex;
use tonic::Code;
use tonic::transport::Channel;

use super::calls::{Exchange, Watches, connect, delete_of, error, put_of, range_of, txn_of, write};
use super::{call, call_with_token};

const PASSWORD: &str = "qd-0123456789abcdef0123456789abcdef";

fn etcdctl(fleet: &Fleet, line: &str) -> Output {
    Command::new("etcdctl").current_dir(fleet.dir()).args(line.split(' ')).output().unwrap()
}

/// Returns a cluster in which `ann` may use the key `own`, and may only write `inbox`. The string is her token.
async fn guarded() -> (Fleet, Channel, String) {
    let mut fleet = Fleet::new(1);
    let port = free_pair();
    fleet.start(0, 1, &["--etcd", &format!("127.0.0.1:{port}")]);
    fleet.wait_whole(1);
    let channel = connect(port).await;
    write(&channel, "secret", "v").await;
    for line in [
        &format!("user add root:{PASSWORD}"),
        &format!("user add ann:{PASSWORD}"),
        &format!("user add lamp:{PASSWORD}"),
        "role add one",
        "role add quorate-device",
        "role grant-permission one readwrite own",
        "role grant-permission one write inbox",
        "user grant-role ann one",
        "user grant-role lamp quorate-device",
        "user grant-role root root",
        "auth enable",
    ] {
        let output = etcdctl(&fleet, &format!("--endpoints=127.0.0.1:{port} {line}"));
        assert!(output.status.success(), "{line}: {}", stderr(&output));
    }
    // The gateway remembers for a second that the anonymous client was let in.
    wait_until("a login is needed", || {
        !etcdctl(&fleet, &format!("--endpoints=127.0.0.1:{port} alarm list")).status.success()
    });
    let token = log_in(&channel, "ann").await.unwrap().token;
    (fleet, channel, token)
}

async fn log_in(channel: &Channel, name: &str) -> Result<pb::AuthenticateResponse, tonic::Status> {
    let login = pb::AuthenticateRequest { name: name.into(), password: PASSWORD.into() };
    call(channel, "/etcdserverpb.Auth/Authenticate", login).await
}

#[tokio::test]
async fn a_device_gets_no_token() {
    let (_fleet, channel, _) = guarded().await;
    assert_eq!(error(log_in(&channel, "lamp").await).0, Code::PermissionDenied);
}

#[tokio::test]
async fn a_nested_transaction_needs_the_same_permissions() {
    let (_fleet, channel, token) = guarded().await;
    let nested = async |operation| {
        let inner = pb::TxnRequest { failure: txn_of([operation]).success, ..Default::default() };
        let outer = txn_of([Operation::RequestTxn(txn_of([Operation::RequestTxn(inner)]))]);
        call_with_token::<_, pb::TxnResponse>(&channel, &token, "/etcdserverpb.KV/Txn", outer).await
    };
    nested(Operation::RequestPut(put_of("inbox", "v"))).await.unwrap();
    let compare = vec![pb::Compare { key: "secret".into(), ..Default::default() }];
    for operation in [
        Operation::RequestRange(range_of("secret")),
        Operation::RequestPut(put_of("secret", "v")),
        Operation::RequestPut(pb::PutRequest { prev_kv: true, ..put_of("inbox", "v") }),
        Operation::RequestDeleteRange(delete_of("secret")),
        Operation::RequestTxn(pb::TxnRequest { compare, ..Default::default() }),
    ] {
        assert_eq!(
            error(nested(operation.clone()).await).0,
            Code::PermissionDenied,
            "{operation:?}"
        );
    }
}

#[tokio::test]
async fn a_permission_for_one_key_allows_no_watch_from_that_key_onwards() {
    let (_fleet, channel, token) = guarded().await;
    for (end, is_refused) in [("", false), ("\0", true), ("z", true)] {
        let create = pb::WatchCreateRequest {
            key: "own".into(),
            range_end: end.into(),
            start_revision: 1,
            ..Default::default()
        };
        let first =
            Watches::ask(&channel, &[("token", &token)], create).await.unwrap().next().await;
        assert_eq!(first.cancel_reason.contains("permission denied"), is_refused, "{first:?}");
    }
}

#[tokio::test]
async fn every_method_checks_its_caller() {
    let (_fleet, channel, token) = guarded().await;
    let table = include_str!("../../../../gateways/etcd/src/methods.rs");
    let paths = Regex::new(r"/[a-z0-9.]+\.[A-Z]\w+/\w+").unwrap();
    let refusal = async |method, token: &str| match Exchange::<(), ()>::begin(
        &channel,
        method,
        &[("token", token)],
        (),
    )
    .await
    {
        Ok(mut exchange) => exchange.try_next().await.err(),
        Err(status) => Some(status),
    };
    let mut public = Vec::new();
    let for_root = "Compact MemberRemove Defragment Hash HashKV Snapshot MoveLeader AuthDisable UserList RoleList";
    for method in paths.find_iter(table).map(|it| it.as_str()) {
        if !refusal(method, "").await.is_some_and(|it| it.message().contains("user name is empty"))
        {
            public.push(method.rsplit('.').next().unwrap());
        }
        if for_root.split(' ').any(|name| method.ends_with(name)) {
            let code = refusal(method, &token).await.map(|it| it.code());
            assert_eq!(code, Some(Code::PermissionDenied), "{method}");
        }
    }
    assert_eq!(
        public.join(" "),
        "Maintenance/Status Health/Check Health/Watch Auth/AuthStatus Auth/Authenticate"
    );
    let health: pb::health::HealthCheckResponse =
        call(&channel, "/grpc.health.v1.Health/Check", ()).await.unwrap();
    assert_eq!(health.status().as_str_name(), "SERVING");
}

fn write_certificates(fleet: &Fleet) {
    let params = |name: &str| {
        let mut params =
            CertificateParams::new(["127.0.0.1", "machine.quorate.internal"].map(String::from))
                .unwrap();
        params.distinguished_name.push(DnType::CommonName, name);
        params
    };
    let [ours, other] = [(); 2].map(|()| {
        let mut params = params("authority");
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        CertifiedIssuer::self_signed(params, KeyPair::generate().unwrap()).unwrap()
    });
    std::fs::write(fleet.dir().join("ca"), ours.pem()).unwrap();
    for (file, name, issuer) in [
        ("port", "port", &ours),
        ("app", "app", &ours),
        ("app-2", "app", &ours),
        ("odd", "system:App", &ours),
        ("root", "root", &ours),
        ("forged", "root", &other),
    ] {
        let key = KeyPair::generate().unwrap();
        let path = fleet.dir().join(file);
        std::fs::write(
            &path,
            params(name).signed_by(&key, issuer).unwrap().pem() + &key.serialize_pem(),
        )
        .unwrap();
        std::fs::set_permissions(path, std::fs::Permissions::from_mode(0o600)).unwrap();
    }
}

#[test]
fn a_certificate_of_the_client_authority_names_a_user_and_never_a_machine() {
    let mut fleet = Fleet::new(1);
    write_certificates(&fleet);
    run_ok(fleet.dir(), &["certs", "init"]);
    run_ok(fleet.dir(), &["certs", "issue", "one"]);
    let port = free_address();
    let line = format!(
        "--tls quorate-certs/one --etcd {port} --etcd-cert port --etcd-key port --etcd-ca ca --etcd-version 3.9.1"
    );
    fleet.start(0, 1, &Vec::from_iter(line.split(' ')));
    fleet.run_ok(&["auth", "disable", "--tls", "quorate-certs/one"]);
    let anonymous =
        |line: &str| etcdctl(&fleet, &format!("--endpoints=https://{port} --cacert=ca {line}"));
    let may = |who: &str, line: &str| {
        anonymous(&format!("--cert={who} --key={who} {line}")).status.success()
    };
    wait_until("it serves", || may("app", "put k v"));
    assert!(may("odd", "get k") && !may("forged", "get k"));
    assert!(stderr(&anonymous("get k")).contains("user name is empty"));
    assert!(stdout(&anonymous("endpoint status")).contains("3.9.1"));

    for line in [
        "user add app --no-password",
        "role add r",
        "role grant-permission r read k",
        "user grant-role app r",
        "user grant-role root root",
        "user add root-4813494d137e --no-password",
        "user grant-role root-4813494d137e root",
        "auth enable",
        "put k w",
    ] {
        assert!(may("root", line), "{line}");
    }
    assert!(may("app", "get k") && !may("app", "put k v") && !may("odd", "get k"));

    let by_file = fleet.run(&["certs", "revoke", "app", "--tls", "quorate-certs/one"]);
    assert!(stderr(&by_file).contains("from the audit log"), "{by_file:?}");
    let log = fleet.log(0);
    let logins = Regex::new(r"user app logged in.* certificate=(\w+)").unwrap();
    let login = logins.captures(&log).unwrap();
    let revoke = |which: &str| {
        fleet.run(&Vec::from_iter(
            format!("certs revoke {which} --tls quorate-certs/one").split(' '),
        ))
    };
    let unknown = revoke("0123456789abcdef0123456789abcdef --of app");
    assert!(stderr(&unknown).contains("from the audit log"), "{unknown:?}");

    // Without `--of`, the servers revoke the certificate. That also ends its open connections.
    let events = fleet.dir().join("events");
    let line = format!("-sSN --cacert ca --cert app-2 https://{port}/v3/watch -d");
    let mut curl = Command::new("curl");
    curl.args(line.split(' ')).arg(r#"{"create_request":{"key":"aw=="}}"#);
    let mut watch = Process::spawn(curl.current_dir(fleet.dir()).arg("-o").arg(&events));
    wait_until("it watches", || events.exists());
    let later = fleet.log(0);
    let second = logins.captures_iter(&later).last().unwrap();
    assert!(watch.is_alive() && second[1] != login[1], "{later}");
    assert!(revoke(&second[1]).status.success());
    wait_until("the watch ends", || may("root", "put k v") && !watch.is_alive());

    for (who, which) in
        [("app", format!("{} --of app", &login[1])), ("root", "--all-of root-4813494d137e".into())]
    {
        assert!(revoke(&which).status.success());
        assert!(!may(who, "get k"), "{who}");
    }
}
