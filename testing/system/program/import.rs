//! `quorate import --from-etcd` and `quorate export --to-etcd`, with a real etcd.

use std::ffi::OsStr;
use std::fs;
use std::io::{self, Read as _, Write as _};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::os::unix::ffi::OsStrExt as _;
use std::path::Path;
use std::process::{Command, Output, Stdio};

use quorate_harness::{Fleet, Process, free_address, stderr, stdout, wait_until};
use rcgen::{BasicConstraints, CertificateParams, DnType, IsCa, Issuer, KeyPair};
use serde_json::{Value as Json, json};

/// `etcdctl`, with the options that reach one server.
#[derive(Clone)]
struct Etcdctl(Vec<String>);

impl Etcdctl {
    fn run(&self, args: &[impl AsRef<OsStr>], input: &[u8]) -> Output {
        let mut command = Command::new("etcdctl");
        command.args(&self.0).arg("--command-timeout=60s").args(args);
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
        let mut child = command.spawn().unwrap();
        child.stdin.take().unwrap().write_all(input).unwrap();
        child.wait_with_output().unwrap()
    }

    /// Runs a line that must succeed, and returns its output.
    #[track_caller]
    fn ok(&self, line: &str) -> String {
        let output = self.run(&line.split(' ').collect::<Vec<_>>(), b"");
        assert!(output.status.success(), "{line}: {}", stderr(&output));
        stdout(&output)
    }

    fn put(&self, key: &[u8], value: &[u8]) {
        let output = self.run(&[OsStr::new("put"), OsStr::from_bytes(key)], value);
        assert!(output.status.success(), "{}", stderr(&output));
    }

    /// Writes `count` keys with a prefix, each with a value of its own.
    fn fill(&self, prefix: &str, count: usize, value_bytes: usize) {
        let puts = (0..count).map(|at| format!("put {prefix}{at:05} {at:0value_bytes$}\n"));
        for batch in puts.collect::<Vec<_>>().chunks(128) {
            let output = self.run(&["txn"], format!("\n{}\n\n", batch.concat()).as_bytes());
            assert!(output.status.success(), "{}", stderr(&output));
        }
    }

    /// Returns the id of a new lease.
    fn grant(&self, seconds: u32) -> String {
        self.ok(&format!("lease grant {seconds}")).split(' ').nth(1).unwrap().to_owned()
    }

    /// All keys and values.
    fn contents(&self) -> Vec<u8> {
        let output = self.run(&["get", "", "--prefix"], b"");
        assert!(output.status.success(), "{}", stderr(&output));
        output.stdout
    }
}

/// An etcd, and an empty cluster of one machine.
struct Move {
    _etcd: Process,
    /// The address of etcd.
    address: String,
    old: Etcdctl,
    new: Etcdctl,
    fleet: Fleet,
}

impl Move {
    fn start() -> Self {
        Self::start_with(false)
    }

    fn start_with(has_tls: bool) -> Self {
        let mut fleet = Fleet::new(1);
        let [address, peer, new] = [(); 3].map(|()| free_address());
        fleet.start(0, 1, &["--etcd", &new]);
        let url = format!("{}://{address}", if has_tls { "https" } else { "http" });
        let mut line = format!(
            "--listen-client-urls {url} --advertise-client-urls {url} --listen-peer-urls http://{peer} \
             --bcrypt-cost 4 --heartbeat-interval 10 --election-timeout 100"
        );
        let mut old = vec![format!("--endpoints={url}")];
        if has_tls {
            write_certificates(fleet.dir());
            line += " --cert-file server.pem --key-file server.key --client-cert-auth \
                     --trusted-ca-file ca.pem";
            let files = [("cacert", "ca.pem"), ("cert", "client.pem"), ("key", "client.key")];
            old.extend(
                files.map(|(flag, file)| format!("--{flag}={}/{file}", fleet.dir().display())),
            );
        }
        let mut etcd = Command::new("etcd");
        etcd.args(line.split(' ')).current_dir(fleet.dir());
        let etcd = Process::spawn(etcd.stdout(Stdio::null()).stderr(Stdio::null()));
        let (old, new) = (Etcdctl(old), Etcdctl(vec![format!("--endpoints={new}")]));
        let both = Self { _etcd: etcd, address, old, new, fleet };
        wait_until("etcd listens", || TcpStream::connect(&both.address).is_ok());
        wait_until("etcd serves", || both.old.run(&["get", "k"], b"").status.success());
        both.fleet.wait_whole(1);
        both
    }

    fn import(&self, more: &[&str]) -> Output {
        self.fleet.run(&[&["import", "--from-etcd", &self.address], more].concat())
    }

    fn export(&self, more: &[&str]) -> Output {
        self.fleet.run(&[&["export", "--to-etcd", &self.address], more].concat())
    }

    /// Imports through a proxy, which runs `meanwhile` once etcd has sent 50 kB.
    fn import_while(&self, meanwhile: impl FnOnce(&Etcdctl) + Send + 'static) -> Output {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let proxy = listener.local_addr().unwrap().to_string();
        let etcd = TcpStream::connect(&self.address).unwrap();
        let old = self.old.clone();
        std::thread::spawn(move || {
            let (client, _) = listener.accept().unwrap();
            std::thread::scope(|scope| {
                scope.spawn(|| {
                    let _ = io::copy(&mut &client, &mut &etcd);
                    let _ = etcd.shutdown(Shutdown::Both);
                });
                io::copy(&mut (&etcd).take(50_000), &mut &client).unwrap();
                meanwhile(&old);
                let _ = io::copy(&mut &etcd, &mut &client);
            });
        });
        self.fleet.run(&["import", "--from-etcd", &proxy, "--json", "--timeout", "60s"])
    }
}

/// Writes two certificate authorities, `ca` and `other`, and the certificates `server` and `client`, which are signed
/// by `ca`.
fn write_certificates(dir: &Path) {
    let params = |name: &str| {
        let mut params = CertificateParams::new(["127.0.0.1".to_owned()]).unwrap();
        params.distinguished_name.push(DnType::CommonName, name);
        params
    };
    let [issuer, _] = ["ca", "other"].map(|name| {
        let mut params = params(name);
        let key = KeyPair::generate().unwrap();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        fs::write(dir.join(format!("{name}.pem")), params.self_signed(&key).unwrap().pem())
            .unwrap();
        Issuer::new(params, key)
    });
    for name in ["server", "client"] {
        let key = KeyPair::generate().unwrap();
        let certificate = params(name).signed_by(&key, &issuer).unwrap();
        fs::write(dir.join(format!("{name}.pem")), certificate.pem()).unwrap();
        fs::write(dir.join(format!("{name}.key")), key.serialize_pem()).unwrap();
    }
}

/// The result of an import with `--json` that must have succeeded.
#[track_caller]
fn result(output: &Output) -> Json {
    assert!(output.status.success(), "{}", stderr(output));
    serde_json::from_slice(&output.stdout).unwrap()
}

#[track_caller]
fn assert_ends(output: &Output, code: i32, texts: &[&str]) {
    let said = stderr(output);
    assert_eq!(output.status.code(), Some(code), "{said}");
    assert!(texts.iter().all(|text| said.contains(text)), "{texts:?}: {said}");
}

#[test]
fn all_keys_are_copied_or_those_of_a_prefix() {
    let both = Move::start();
    assert_eq!(result(&both.import(&["--json"]))["keys"], 0);
    both.old.fill("app/", 1_200, 10);
    both.old.put(b"app0", b"\0\xff\n");
    both.old.put(b"\xff\x01", b"binary");
    assert!(both.old.run(&["put", "empty", ""], b"").status.success());

    let output = both.import(&["--prefix", "app/"]);
    assert_ends(&output, 0, &["has the 1200 keys of etcd's revision 14", "new revisions"]);
    assert_eq!(both.new.contents(), both.old.ok("get app/ --prefix").as_bytes());
    // A client that asks for an old etcd revision gets a compaction error, which makes it read the current state again.
    assert_ends(&both.new.run(&["get", "app0", "--rev", "5"], b""), 1, &["compacted"]);
    assert_ends(&both.import(&[]), 3, &["has 1200 keys", "--overwrite"]);
    both.old.ok("del app/00007");
    let found = result(&both.import(&["--overwrite", "--json"]));
    assert_eq!(json!([found["keys"], found["written"], found["deleted"]]), json!([1_202, 3, 1]));
    assert_eq!(both.new.contents(), both.old.contents());
}

#[test]
fn large_values_after_small_ones_are_copied() {
    let both = Move::start();
    // The import increases its page size while it reads the small values. A page of large values then exceeds the size
    // limit of a response.
    both.old.fill("a", 600, 10);
    for at in 0..60 {
        both.old.put(format!("b{at}").as_bytes(), &vec![at; 1_400_000]);
    }
    assert_eq!(result(&both.import(&["--json", "--timeout", "60s"]))["keys"], 660);
    assert!(both.new.contents() == both.old.contents());
}

#[test]
fn keys_keep_their_leases() {
    let both = Move::start();
    let long = both.old.grant(3_600);
    let short = both.old.grant(600);
    both.old.ok(&format!("put event e --lease {long}"));
    both.old.ok(&format!("put leader l --lease {short}"));
    both.old.ok("put plain p");
    assert_ends(&both.import(&[]), 0, &["2 leases", "the first one expires in 600 s"]);
    // A second import must succeed even though the leases already exist.
    assert_eq!(result(&both.import(&["--overwrite", "--json"]))["written"], 0);

    for (lease, ttl, key) in [(&long, "TTL(3600s)", "[event]"), (&short, "TTL(600s)", "[leader]")] {
        let said = both.new.ok(&format!("lease timetolive {lease} --keys"));
        assert!(said.contains(ttl) && said.contains(key), "{said}");
    }
    both.new.ok(&format!("lease keep-alive --once {short}"));
    both.new.ok(&format!("lease revoke {short}"));
    assert_eq!(both.new.contents(), b"event\ne\nplain\np\n");
}

#[test]
fn changes_during_the_import_are_not_copied_but_an_ended_lease_takes_its_keys() {
    let both = Move::start();
    both.old.fill("k", 40, 10_000);
    let before = both.old.contents();
    let lease = both.old.grant(600);
    both.old.ok(&format!("put leader l --lease {lease}"));
    let output = both.import_while(move |etcd| {
        for line in ["put k00030 changed", "del k00031", "put z new"] {
            etcd.ok(line);
        }
        etcd.ok(&format!("lease revoke {lease}"));
    });
    assert_ends(&output, 7, &["the 40 keys of etcd's revision 3", "3 keys changed in etcd"]);
    assert!(both.new.contents() == before);
}

#[test]
fn a_lease_that_ends_only_in_the_target_fails_the_import() {
    let both = Move::start();
    let lease = both.old.grant(600);
    both.old.ok(&format!("put leader l --lease {lease}"));
    both.old.fill("k", 3, 10_000);
    let new = both.new.clone();
    // The proxy pauses in the second reading of the source, which follows the copy.
    let output = both.import_while(move |_| drop(new.ok(&format!("lease revoke {lease}"))));
    assert_ends(&output, 3, &["leader was changed", "is incomplete"]);
}

#[test]
fn a_compaction_during_the_import_leaves_the_cluster_empty() {
    let both = Move::start();
    both.old.fill("k", 40, 10_000);
    let output = both.import_while(|etcd| {
        etcd.ok("put z new");
        etcd.ok("compact 3");
    });
    assert_ends(
        &output,
        3,
        &["compacted revision 2", "run the command again", "no key was changed"],
    );
    assert_eq!(both.new.contents(), b"");
}

#[test]
fn refused_keys_are_named_and_left_out_only_on_request() {
    let both = Move::start();
    both.old.put(b"fine", b"1");
    both.old.put(b"large", &[b'v'; 2_000]);
    both.old.put(&[b'k'; 8_193], b"2");
    both.old.put(b"\xff\xffours", b"3");
    both.fleet.run_ok(&["settings", "set", "value_bytes_max", "1KiB"]);
    let named = [r"\xff\xffours: ", "kkk...: ", "key_bytes_max", "large: ", "value_bytes_max"];
    let output = both.import(&[]);
    assert_ends(&output, 3, &[&named[..], &["refuses 3 of the keys", "--skip-refused"]].concat());
    assert_eq!(both.new.contents(), b"");

    both.fleet.run_ok(&["settings", "set", "key_bytes_max", "9KiB"]);
    let output = both.import(&["--skip-refused", "--json"]);
    assert_ends(&output, 0, &["large: ", "skipped 2 refused keys"]);
    let found = result(&output);
    assert_eq!(json!([found["keys"], found["refused"]]), json!([2, 2]));
}

#[test]
fn https_needs_the_right_certificates() {
    let both = Move::start_with(true);
    both.old.ok("put k v");
    let client = ["--etcd-cert", "client.pem", "--etcd-key", "client.key"];
    let trusting = |authority| both.import(&[&["--etcd-cacert", authority][..], &client].concat());
    assert_ends(&both.import(&[]), 5, &["https"]);
    assert_ends(&both.import(&["--etcd-cacert", "ca.pem"]), 5, &["--etcd-cert"]);
    assert_ends(&trusting("other.pem"), 5, &["TLS failed", "--etcd-cacert"]);
    assert_ends(&trusting("client.key"), 2, &["client.key contains no certificate"]);
    let old = concat!(env!("CARGO_MANIFEST_DIR"), "/program/x509-version-1.pem");
    let output =
        both.import(&["--etcd-cacert", "ca.pem", "--etcd-cert", old, "--etcd-key", "client.key"]);
    assert_ends(&output, 2, &["certificate of version 3"]);
    assert_ends(&trusting("ca.pem"), 0, &[]);
    assert_eq!(both.new.contents(), b"k\nv\n");
}

#[test]
fn a_user_logs_in_with_a_password_from_the_environment() {
    let both = Move::start();
    let lease = both.old.grant(600);
    both.old.ok(&format!("put k v --lease {lease}"));
    for line in ["user add root:secret", "user grant-role root root", "auth enable"] {
        both.old.ok(line);
    }
    let with_password = |password| {
        let args = ["import", "--from-etcd", &both.address, "--etcd-user", "root"];
        both.fleet.command(&args).env("QUORATE_ETCD_PASSWORD", password).output().unwrap()
    };
    assert_ends(&both.import(&[]), 3, &["--etcd-user"]);
    assert_ends(&both.import(&["--etcd-user", "root"]), 2, &["set QUORATE_ETCD_PASSWORD"]);
    assert_ends(&with_password("wrong"), 3, &["authentication failed"]);
    assert_ends(&with_password("secret"), 0, &[]);
    assert_eq!(both.new.contents(), b"k\nv\n");
}

#[test]
fn what_is_not_an_etcd_gets_a_clear_error() {
    let mut fleet = Fleet::new(1);
    let http = free_address();
    fleet.start(0, 1, &["--http", &http]);
    fleet.wait_whole(1);
    let import = |args: &[&str]| fleet.run(&[&["import", "--from-etcd"], args].concat());
    let closed = format!("http://{}", free_address());
    assert_ends(&import(&[&closed]), 5, &[&closed, "refused", "check that the URL"]);
    assert_ends(&import(&[&http]), 5, &["does not respond like etcd"]);
    for args in [&["http://root:secret@db"][..], &["db", "--etcd-user", "root:secret"]] {
        let output = import(args);
        assert_ends(&output, 2, &["--etcd-user"]);
        assert!(!stderr(&output).contains("secret"));
    }
    assert_ends(&import(&["db", "file"]), 2, &["cannot be used with"]);
}

#[test]
fn keys_and_leases_go_back_to_etcd_and_in_again() {
    let both = Move::start();
    both.old.fill("old/", 300, 10);
    assert_ends(&both.export(&["--overwrite"]), 3, &["Quorate has no keys", "direction"]);
    assert_ends(&both.import(&[]), 0, &[]);
    both.new.ok("del old/001 old/9");
    both.new.fill("new/", 300, 14_000);
    let lease = both.new.grant(600);
    for key in ["queue/c", "queue/a", "queue/b"] {
        both.new.ok(&format!("put {key} v --lease {lease}"));
    }
    both.fleet.run_ok(&["write", "temporary", "v", "--ttl", "1h"]);
    assert_ends(&both.export(&[]), 3, &["writes 304 keys and deletes 200"]);
    assert_ends(&both.export(&["--overwrite"]), 0, &["2 leases", "--bump-revision"]);
    assert!(both.new.contents() == both.old.contents());
    let order = both.old.ok("get queue/ --prefix --keys-only --sort-by CREATE");
    assert_eq!(order, "queue/c\n\nqueue/a\n\nqueue/b\n\n");
    assert!(both.old.ok(&format!("lease timetolive {lease}")).contains("TTL(600s)"));
    assert_eq!(
        result(&both.export(&["--overwrite", "--json"]))["written"],
        1,
        "the TTL is shorter now"
    );

    both.old.ok("put temporary changed --ignore-lease");
    assert_ends(&both.import(&["--overwrite"]), 0, &[]);
    assert!(both.new.contents() == both.old.contents());
    let own = both.new.0[0].trim_start_matches("--endpoints=");
    assert_ends(&both.fleet.run(&["export", "--to-etcd", own]), 2, &["this same cluster"]);
    assert_ends(&both.fleet.run(&["export"]), 2, &["FILE"]);
}

#[test]
fn a_lock_with_waiters_is_refused() {
    let both = Move::start();
    let leases = [(); 2].map(|()| both.old.grant(600));
    for lease in &leases {
        both.old.ok(&format!("put deploy/{} v --lease {lease}", lease.trim_start_matches('0')));
    }
    assert_ends(&both.import(&[]), 3, &["deploy has waiters"]);
    both.old.ok(&format!("lease revoke {}", leases[1]));
    assert_ends(&both.import(&[]), 0, &[]);
}

#[test]
fn a_cluster_with_other_keys_keeps_them_and_raises_its_revision() {
    let both = Move::start();
    both.old.ok("put app/k v");
    for _ in 0..5 {
        both.new.ok("put other v");
    }
    assert_ends(&both.import(&["--prefix", "app/", "--overwrite"]), 0, &[]);
    assert_eq!(both.new.contents(), b"app/k\nv\nother\nv\n");
    assert_ends(&both.new.run(&["get", "app/k", "--rev", "2"], b""), 1, &["compacted"]);
}

#[test]
fn another_lease_with_the_same_id_is_replaced_only_if_no_other_key_needs_it() {
    let both = Move::start();
    let grant = |address: &str, ttl: u32| {
        let body = json!({ "ID": 7, "TTL": ttl }).to_string();
        let url = format!("{}/v3/lease/grant", address.trim_start_matches("--endpoints="));
        quorate_harness::succeeds(Command::new("curl").args(["-sf", "-d", &body, &url]));
    };
    grant(&both.address, 3_600);
    grant(&both.new.0[0], 600);
    both.old.ok("put app/k v --lease 7");
    both.new.ok("put outside v --lease 7");
    assert_ends(&both.import(&["--prefix", "app/"]), 3, &["keys outside the prefix"]);
    assert_eq!(both.new.contents(), b"outside\nv\n");
    assert_ends(&both.import(&["--overwrite"]), 0, &[]);
    assert!(both.new.ok("lease timetolive 7").contains("TTL(3600s)"));
}

#[test]
fn a_lease_that_has_ended_since_the_rehearsal_ends_in_the_copy() {
    let both = Move::start();
    let lease = both.old.grant(600);
    both.old.ok(&format!("put leader a --lease {lease}"));
    both.old.ok(&format!("put follower b --lease {}", both.old.grant(600)));
    result(&both.import(&["--json"]));
    both.old.ok(&format!("put leader a --lease {}", both.old.grant(600)));
    both.old.ok(&format!("lease revoke {lease}"));
    result(&both.import(&["--json", "--overwrite"]));
    assert_eq!(both.new.ok("get a z --sort-by CREATE"), "leader\na\nfollower\nb\n");
    assert!(!both.new.ok("lease list").contains(&lease));
}

#[test]
fn a_lease_that_a_rehearsal_has_given_to_root_loses_its_owner() {
    let both = Move::start();
    both.old.ok(&format!("put leader a --lease {}", both.old.grant(600)));
    let password = "qd-0123456789abcdef0123456789abcdef";
    for line in [&format!("user add root:{password}"), "user grant-role root root", "auth enable"] {
        both.new.ok(line);
    }
    let as_root = |args: &[&str]| {
        let login = [("QUORATE_USER", "root"), ("QUORATE_PASSWORD", password)];
        both.fleet.command(args).envs(login).output().unwrap()
    };
    let has_owner = || stdout(&as_root(&["lease", "list", "--json"])).contains(r#""owner":"root""#);
    let rehearsal = as_root(&["import", "--from-etcd", &both.address]);
    assert_ends(&rehearsal, 0, &["quorate auth disable"]);
    assert!(has_owner());
    assert_ends(&as_root(&["auth", "disable"]), 0, &[]);
    assert_ends(&both.import(&["--overwrite"]), 0, &[]);
    assert!(!has_owner());
    assert_eq!(both.new.contents(), b"leader\na\n");
}
