//! A ledger of four machines, on which Bob may write.

use std::fs;

use quorate_harness::{Daemon, free_address, quorate, run_ok, wait_until};
use quorate_ledger::{LedgerFile, SecretKey};
use quorate_protocol::access::Principal;
use quorate_transport::Credentials;

pub(crate) struct Ledger {
    pub(crate) machines: Vec<Daemon>,
    /// The last field, so that it is dropped after the processes.
    dir: tempfile::TempDir,
}

impl Ledger {
    pub(crate) fn start() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let command = |line: &str| {
            let mut command = quorate(dir.path(), &["ledger"]);
            command.args(line.split(' '));
            command.env("QUORATE_LEDGER", "ledger.json").env("QUORATE_IDENTITY", "admin.key");
            command
        };
        run_ok(dir.path(), &["ledger", "keygen", "admin.key"]);
        let bob = run_ok(dir.path(), &["ledger", "keygen", "bob.key"]);
        let addresses = [(); 4].map(|()| free_address());
        let mut init = command("init attacked");
        for (number, address) in addresses.iter().enumerate() {
            let key = run_ok(dir.path(), &["ledger", "keygen", "--data", &format!("m{number}")]);
            init.arg(format!("{}@{address}", key.trim()));
        }
        quorate_harness::succeeds(init.args(["--identity", "admin.key"]));
        let serve = |(number, address)| {
            let mut serve = command(&format!("serve --data m{number} --listen {address}"));
            Daemon::started(&mut serve, dir.path().join(format!("m{number}.log")))
        };
        let machines = addresses.iter().enumerate().map(serve).collect();
        let mut allow = command(&format!("allow {} app/ --name bob", bob.trim()));
        wait_until("Bob may write", || allow.output().unwrap().status.success());
        Self { machines, dir }
    }

    /// Returns the first machine's address, Bob's credentials for it, and his client.
    pub(crate) fn first_machine(&self) -> (String, Credentials, quorate_ledger::Ledger) {
        let read = |name| fs::read_to_string(self.dir.path().join(name)).unwrap();
        let file = LedgerFile::from_json(&read("ledger.json")).unwrap();
        let key = SecretKey::from_text(&read("bob.key")).unwrap();
        let (_, member) = file.members().next().unwrap();
        let tls = quorate_ledger::pinned::tls(&[7; 32], Some(member.key.0), |_| Principal::Machine);
        let credentials = Credentials { tls: Some(tls), ..Credentials::default() };
        (member.address.to_string(), credentials, quorate_ledger::Ledger::new(file, Some(key)))
    }
}
