//! One machine with TLS, and its users.

use std::path::PathBuf;
use std::process::Output;

use quorate_client::router::{Credentials, Tls};
use quorate_harness::{Fleet, run_ok, stderr, wait_until};

use crate::sites::observers::Observer;

/// One machine with TLS, and certificates for a machine, an observer, and the users root, admin, alice and bob.
pub(super) struct Secured {
    pub(super) fleet: Fleet,
}

impl Secured {
    /// Starts the machine with access control off. `more` holds additional flags for `serve`.
    pub(super) fn start(more: &[&str]) -> Self {
        let mut fleet = Fleet::new(1);
        run_ok(fleet.dir(), &["certs", "init"]);
        run_ok(fleet.dir(), &["certs", "issue", "machine", "spare"]);
        run_ok(fleet.dir(), &["certs", "issue", "--observer", "observer"]);
        run_ok(fleet.dir(), &["certs", "issue", "--client", "root", "admin", "alice", "bob"]);
        fleet.start(0, 1, &[&["--tls", "quorate-certs/machine"], more].concat());
        let secured = Self { fleet };
        wait_until("it serves", || secured.run("machine", "status").status.success());
        secured
    }

    /// Turns access control on. The user admin gets the role `root`. Alice and bob can use only the keys and topics
    /// under their own name.
    pub(super) fn add_users(&self) {
        self.administer("role allow own {user}/");
        self.administer("role allow own mqtt/{user}/");
        for user in ["root", "admin", "alice", "bob"] {
            self.administer(&format!("user add {user} --certificate"));
        }
        for grant in ["admin root", "alice own", "bob own"] {
            self.administer(&format!("user grant {grant}"));
        }
    }

    pub(super) fn set_password(&self, user: &str, password: &str) {
        let mut add = self.fleet.command(&["user", "add", user, "--tls", "quorate-certs/machine"]);
        let output = add.env("QUORATE_NEW_PASSWORD", password).output().unwrap();
        assert!(output.status.success(), "{}", stderr(&output));
    }

    /// Runs a command at the machine, with the certificate of `who`.
    pub(super) fn run(&self, who: &str, command: &str) -> Output {
        self.fleet.command(&[]).args(words(who, command)).output().unwrap()
    }

    #[track_caller]
    pub(super) fn administer(&self, command: &str) -> String {
        let output = self.run("machine", command);
        assert!(output.status.success(), "{command}: {}", stderr(&output));
        quorate_harness::stdout(&output)
    }

    pub(super) fn observer(&self, more: &[&str]) -> Observer {
        Observer::of(&self.fleet, &[&["--tls", "quorate-certs/observer"], more].concat())
    }

    pub(super) fn certificates(&self) -> PathBuf {
        self.fleet.dir().join("quorate-certs")
    }

    pub(super) fn credentials(&self, who: &str) -> Credentials {
        let tls = Tls::open(&self.certificates().join(who)).unwrap();
        Credentials { tls: Some(tls), ..Credentials::default() }
    }

    pub(super) fn server(&self) -> &str {
        &self.fleet.addresses[0]
    }

    pub(super) fn node(&self) -> String {
        node_beside(self.server())
    }
}

/// The address of a machine's node.
pub(super) fn node_beside(server: &str) -> String {
    let (host, port) = server.rsplit_once(':').unwrap();
    format!("{host}:{}", port.parse::<u16>().unwrap() + 1)
}

/// Runs a command at an observer, with the certificate of `who`.
pub(super) fn run_at(observer: &Observer, who: &str, command: &str) -> Output {
    observer.command(&[]).args(words(who, command)).output().unwrap()
}

fn words(who: &str, command: &str) -> Vec<String> {
    format!("{command} --tls quorate-certs/{who}").split(' ').map(str::to_owned).collect()
}

#[track_caller]
pub(super) fn assert_fails(output: &Output, why: &str) {
    let said = stderr(output);
    assert!(
        !output.status.success() && said.contains(why),
        "{}, without '{why}': {said}",
        output.status
    );
}
