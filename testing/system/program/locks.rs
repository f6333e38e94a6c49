//! Tests that a lock has at most one holder, whatever happens to the keys of its queue.

use std::path::Path;

use quorate_client::Client;
use quorate_client::router::{ChangeOptions, Leases, LockQueue};
use quorate_harness::{Fleet, Process, is_alive, stderr, wait_until};
use rustix::process::Signal;

/// A process that runs a command under the lock or election `x`. Killed when dropped.
struct Holder {
    process: Process,
    name: &'static str,
}

impl Holder {
    /// Starts a holder, and waits until it is in the queue. Its command appends to the file `events` when it starts,
    /// and again when it has finished its slow shutdown after SIGTERM.
    fn queue(fleet: &Fleet, kind: &str, name: &'static str) -> Self {
        let before = queue(fleet).len();
        let script = format!(
            "trap 'sleep 0.3; echo {name} ends >>events; exit' TERM; echo $PPID >{name}.pid; \
             echo {name} begins >>events; while kill -0 $PPID; do sleep 0.05; done"
        );
        // Run the script in a nested shell. On a signal, the outer shell exits immediately while the script is still
        // shutting down.
        let command = [kind, "x", "--", "sh", "-c", "sh -c \"$0\"; true", &script];
        let process = Process::spawn(&mut fleet.command(&command));
        wait_until("it is in the queue", || queue(fleet).len() > before);
        Self { process, name }
    }

    fn wait_holds(&self, fleet: &Fleet) {
        wait_until("it begins", || events(fleet.dir()).contains(&format!("{} begins", self.name)));
    }

    /// Waits until the process has exited by itself, and returns its exit code.
    fn wait_ended(&mut self) -> Option<i32> {
        self.process.wait_ended().code()
    }
}

fn queue(fleet: &Fleet) -> Vec<String> {
    fleet.run_ok(&["list", "--keys"]).lines().map(str::to_owned).collect()
}

fn events(dir: &Path) -> String {
    std::fs::read_to_string(dir.join("events")).unwrap_or_default()
}

#[tokio::test]
async fn a_waiter_that_lost_its_place_never_gets_the_lock() {
    let fleet = Fleet::founded(1);
    let client = Client::connect(&fleet.addresses).await.unwrap();
    let first = client.lock("x", std::time::Duration::from_secs(600)).await.unwrap();
    let mut waiters =
        ["revoked", "deleted", "next"].map(|name| Holder::queue(&fleet, "lock", name));
    let (keys, _) = LockQueue::named(client.router(), "x").read().await.unwrap();
    Leases::new(client.router()).revoke(keys[1].lease, ChangeOptions::default()).await.unwrap();
    client.delete(keys[2].key.clone()).await.unwrap();
    first.unlock().await.unwrap();
    waiters[2].wait_holds(&fleet);
    assert_eq!([waiters[0].wait_ended(), waiters[1].wait_ended()], [Some(5); 2]);
    assert_eq!(events(fleet.dir()), "next begins\n");
}

#[test]
fn the_command_of_a_holder_whose_key_is_deleted_is_killed() {
    let fleet = Fleet::founded(1);
    let mut first = Holder::queue(&fleet, "lock", "first");
    first.wait_holds(&fleet);
    fleet.run_ok(&["delete", &queue(&fleet)[0]]);
    assert_eq!(first.wait_ended(), Some(5));
    let pid = std::fs::read_to_string(fleet.dir().join("first.pid")).unwrap();
    assert!(!is_alive(pid.trim().parse().unwrap()));
}

#[test]
fn a_lock_that_is_broken_passes_on_only_when_its_command_has_ended() {
    for (kind, flag) in [("lock", "--break"), ("elect", "--resign")] {
        let fleet = Fleet::founded(1);
        assert_eq!(fleet.run(&[kind, flag, "x"]).status.code(), Some(6), "nobody has it");
        let [mut first, mut second] =
            ["first", "second"].map(|name| Holder::queue(&fleet, kind, name));
        first.wait_holds(&fleet);
        assert!(fleet.run_ok(&[kind, flag, "x", "--json"]).contains("\"forced\":false"));
        second.wait_holds(&fleet);
        assert_eq!(events(fleet.dir()), "first begins\nfirst ends\nsecond begins\n");
        assert_eq!(first.wait_ended(), Some(5));

        // A killed holder cannot release the lock.
        second.process.kill();
        second.wait_ended();
        let forced = fleet.run(&[kind, flag, "x", "--wait", "0"]);
        assert!(forced.status.success() && stderr(&forced).contains("by force"));
        assert!(queue(&fleet).is_empty());
    }
}

#[test]
fn register_puts_back_a_key_that_was_deleted() {
    let fleet = Fleet::founded(1);
    let process =
        Process::spawn(&mut fleet.command(&["register", "web", "here", "--", "sleep", "600"]));
    let _register = Holder { process, name: "web" };
    for _ in 0..3 {
        wait_until("the key is there", || fleet.run(&["delete", "web"]).status.success());
    }
    fleet.run_ok(&["write", "web", "for ever"]);
    wait_until("it is put back", || fleet.run_ok(&["read", "web"]) == "here\n");
}

#[test]
fn after_a_signal_the_lock_is_held_until_the_children_of_the_command_have_ended() {
    let fleet = Fleet::founded(1);
    let mut first = Holder::queue(&fleet, "lock", "first");
    first.wait_holds(&fleet);
    let second = Holder::queue(&fleet, "lock", "second");
    first.process.signal(Signal::TERM);
    second.wait_holds(&fleet);
    assert_eq!(events(fleet.dir()), "first begins\nfirst ends\nsecond begins\n");
    first.wait_ended();
}

#[tokio::test]
async fn an_election_is_a_lock_and_a_waiter_says_who_leads() {
    let fleet = Fleet::founded(1);
    let client = Client::connect(&fleet.addresses).await.unwrap();
    let ttl = std::time::Duration::from_secs(600);
    let held = client.elect("deploy", "host-a", ttl).await.unwrap();
    let listed = fleet.run_ok(&["lock", "deploy", "--list"]);
    assert!(listed.starts_with("deploy\theld by host-a"), "{listed}");

    let mut command = fleet.command(&["lock", "deploy", "--", "true"]);
    let log = fleet.dir().join("waiter");
    let mut waiter = Process::spawn_logged(&mut command, &log);
    wait_until("it names the holder", || {
        std::fs::read_to_string(&log)
            .unwrap()
            .contains("waiting for the lock deploy, held by host-a")
    });
    held.unlock().await.unwrap();
    assert!(waiter.wait_ended().success());
}
