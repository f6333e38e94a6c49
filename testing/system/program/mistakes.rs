//! Everyday mistakes change no data unexpectedly, or can be undone.

use quorate_harness::{Fleet, run_script};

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
