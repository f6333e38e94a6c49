//! Tests of saved connections (contexts), and of which cluster a command connects to.

use quorate_harness::{free_pairs, quorate, run_ok, stderr};

#[test]
fn flags_and_the_environment_override_the_current_context() {
    let home = tempfile::tempdir().unwrap();
    let dir = home.path();
    // Create a local data directory, so that the commands do not look for a cluster in the parent directories.
    std::fs::create_dir(dir.join(".quorate")).unwrap();
    // Nothing listens at these addresses, so the error message shows which one a command used.
    let [one, two, other] = free_pairs().map(|port| format!("127.0.0.1:{port}"));
    let said = |args: &[&str], env: &[(&str, &str)]| {
        let mut command = quorate(dir, &[args, &["read", "k"]].concat());
        stderr(&command.envs(env.iter().copied()).output().unwrap())
    };
    run_ok(dir, &["context", "add", "one", "--server", &one]);
    let mut add = quorate(dir, &["context", "add", "two", "--server", &two, "--user", "ada"]);
    assert!(add.env("QUORATE_PASSWORD", "hunter2").status().unwrap().success());
    let file = std::fs::read_to_string(dir.join("config/quorate/contexts.json")).unwrap();
    assert!(file.contains("ada") && !file.contains("hunter2"), "{file}");

    run_ok(dir, &["context", "use", "two"]);
    let listed = run_ok(dir, &["context", "list"]);
    assert_eq!(listed, format!("  one  {one}\n* two  {two}  user ada\n"));
    assert!(said(&[], &[]).contains("QUORATE_PASSWORD"), "it logs in as the saved user");
    assert!(said(&[], &[("QUORATE_PASSWORD", "x")]).contains(&two));
    assert!(said(&["--context", "one"], &[]).contains(&one));
    assert!(said(&[], &[("QUORATE_CONTEXT", "one")]).contains(&one));
    // The command does not prompt for a password, because the context's user does not apply to another cluster.
    assert!(said(&[], &[("QUORATE_SERVER", &other)]).contains(&other));
    assert!(said(&["--server", &other], &[("QUORATE_CONTEXT", "two")]).contains(&other));
    assert!(
        said(&["--context", "one"], &[("QUORATE_SERVER", &other)])
            .contains("use only one of the two options")
    );

    run_ok(dir, &["context", "remove", "two"]);
    assert!(said(&["--context", "two"], &[]).contains("the context 'two' does not exist"));
    let file = std::fs::read_to_string(dir.join("config/quorate/contexts.json")).unwrap();
    assert!(!file.contains("two"), "it is not current any more: {file}");
}
