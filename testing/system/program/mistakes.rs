//! Everyday mistakes change no data unexpectedly, or can be undone.

use quorate_harness::{Fleet, run_script, stderr, succeeds, wait_until};

#[test]
fn values_are_stored_as_typed_in_transactions_and_scripts() {
    let fleet = Fleet::founded(1);
    for value in [r#"{"host":"db"}"#, r"C:\app\new", "it's"] {
        fleet.run_ok(&["txn", &format!("write in-txn {value}")]);
        let run = ["run", "-", "--server", &fleet.addresses[0]];
        assert!(
            run_script(fleet.dir(), &run, format!("write in-script {value}\n")).status.success()
        );
        assert_eq!(fleet.run_ok(&["list"]), format!("in-script\t{value}\nin-txn\t{value}\n"));
    }
}

#[test]
fn a_password_can_be_replaced_in_a_full_store() {
    let fleet = Fleet::founded(1);
    let user = |command, name, password| {
        let mut command = fleet.command(&["user", command, name]);
        command.env("QUORATE_NEW_PASSWORD", password);
        command
    };
    succeeds(&mut user("add", "ada", "leaked"));
    assert!(stderr(&user("passwd", "bob", "any").output().unwrap()).contains("no user bob"));
    fleet.run_ok(&["settings", "set", "state_bytes_max", "2MiB"]);
    std::fs::write(fleet.dir().join("value"), vec![b'v'; 512 << 10]).unwrap();
    let mut keys = 0..;
    wait_until("it is full", || {
        let key = keys.next().unwrap().to_string();
        stderr(&fleet.run(&["write", &key, "@value"])).contains("full")
    });
    let logs_in = |password| {
        let mut list = fleet.command(&["list", "--count", "--user", "ada"]);
        list.env("QUORATE_PASSWORD", password).output().unwrap().status.success()
    };
    for (command, old, new) in [("passwd", "leaked", "second"), ("add", "second", "third")] {
        succeeds(&mut user(command, "ada", new));
        assert_eq!([old, new].map(logs_in), [false, true], "{command}");
    }
}
