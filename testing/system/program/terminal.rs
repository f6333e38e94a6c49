//! The interactive shell, on a terminal that the program `script` provides (Debian's package `bsdutils`).

use std::io::{Read, Write};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::{Child, ChildStdin, Command, Stdio};
use std::sync::mpsc;
use std::time::Instant;

use quorate_harness::{Fleet, succeeds};

const PROMPT: &str = "quorate> ";

/// `quorate` on a terminal.
struct Terminal {
    script: Child,
    keys: ChildStdin,
    screen: mpsc::Receiver<Vec<u8>>,
    /// Output that `wait_for` has not consumed yet.
    seen: String,
}

impl Terminal {
    /// Starts `quorate` on a terminal.
    fn start(home: &Path, args: &str) -> Self {
        let line = format!("{} {args}", quorate_harness::program());
        let mut command = Command::new("script");
        for (name, _) in quorate_harness::quorate(home, &[]).get_envs() {
            command.env_remove(name);
        }
        command.args(["-q", "-e", "-c", &line, "/dev/null"]).current_dir(home);
        command.env("HOME", home).env_remove("XDG_STATE_HOME").env("TERM", "xterm");
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::null());
        let mut script = command.spawn().expect("this test needs `script`");
        let keys = script.stdin.take().unwrap();
        let mut out = script.stdout.take().unwrap();
        let (sender, screen) = mpsc::channel();
        std::thread::spawn(move || {
            let mut bytes = [0; 4_096];
            while let Ok(read @ 1..) = out.read(&mut bytes) {
                if sender.send(bytes[..read].to_vec()).is_err() {
                    return;
                }
            }
        });
        Self { script, keys, screen, seen: String::new() }
    }

    /// Consumes the output up to and including `text`.
    #[track_caller]
    fn wait_for(&mut self, text: &str) {
        let deadline = Instant::now() + quorate_harness::TIMEOUT;
        loop {
            if let Some(at) = self.seen.find(text) {
                self.seen.drain(..at + text.len());
                return;
            }
            let left = deadline.saturating_duration_since(Instant::now());
            let Ok(bytes) = self.screen.recv_timeout(left) else {
                panic!("never shown: {text:?}, but {:?}", self.seen);
            };
            self.seen.push_str(&String::from_utf8_lossy(&bytes));
        }
    }

    fn press(&mut self, keys: &str) {
        self.keys.write_all(keys.as_bytes()).unwrap();
    }

    /// Waits for the end of the program, and returns its exit code.
    fn wait(mut self) -> Option<i32> {
        self.script.wait().unwrap().code()
    }
}

#[test]
fn the_shell_has_editing_completion_and_history() {
    const UP: &str = "\x1b[A";
    let home = tempfile::tempdir().unwrap();
    let mut terminal = Terminal::start(home.path(), "up --temporary --nodes 1");
    terminal.wait_for(PROMPT);
    terminal.press("wri\tkey valu\r");
    terminal.wait_for("(written)");
    terminal.wait_for(PROMPT);
    // Deletes a letter, and then repeats the line from the history.
    terminal.press("read keyy\x7f\r");
    terminal.wait_for("valu\r\n");
    terminal.wait_for(PROMPT);
    terminal.press(UP);
    terminal.wait_for("read key");
    terminal.press("\r");
    terminal.wait_for("valu\r\n");
    terminal.wait_for(PROMPT);
    // Tab completes a key, one level at a time.
    terminal.press("write room/lamp bright\r");
    terminal.wait_for("(written)");
    terminal.wait_for(PROMPT);
    terminal.press("read ro\t\t\r");
    terminal.wait_for("bright\r\n");
    terminal.wait_for(PROMPT);
    terminal.press(" write secret word\r");
    terminal.wait_for("(written)");
    terminal.wait_for(PROMPT);
    terminal.press("read\r");
    terminal.wait_for("Usage: read");
    terminal.wait_for(PROMPT);
    // Ctrl-C clears the line. Ctrl-D ends the shell and stops the cluster.
    terminal.press("delete key\x03");
    terminal.wait_for(PROMPT);
    terminal.press("read key\r");
    terminal.wait_for("valu\r\n");
    terminal.wait_for(PROMPT);
    terminal.press("\x04");
    assert_eq!(terminal.wait(), Some(0), "a failed command does not make the shell fail");

    let history = home.path().join(".local/state/quorate/history");
    let kept = std::fs::read_to_string(&history).unwrap();
    assert!(kept.contains("write key valu\nread key\n"), "{kept}");
    assert!(!kept.contains("secret"), "{kept}");
    assert_eq!(history.metadata().unwrap().permissions().mode() & 0o777, 0o600);
}

#[test]
fn the_shell_waits_for_an_interrupted_command() {
    let home = tempfile::tempdir().unwrap();
    let mut terminal = Terminal::start(home.path(), "up --temporary --nodes 1");
    terminal.wait_for(PROMPT);
    let command = "trap \"sleep 1; echo ended; exit\" INT; echo begun; while :; do sleep 0.1; done";
    terminal.press(&format!("lock a -- sh -c '{command}'\r"));
    terminal.wait_for("begun\r\n");
    terminal.press("\x03");
    terminal.wait_for("ended\r\n");
    terminal.wait_for(PROMPT);
    terminal.press("quit\r");
    terminal.wait();
}

#[test]
fn the_shell_works_without_a_history_file() {
    let home = tempfile::tempdir().unwrap();
    std::fs::write(home.path().join(".local"), "in the way").unwrap();
    let mut terminal = Terminal::start(home.path(), "up --temporary --nodes 1");
    terminal.wait_for(PROMPT);
    terminal.press("write k v\r");
    terminal.wait_for("(written)");
    terminal.wait_for(PROMPT);
    terminal.press("quit\r");
    assert_eq!(terminal.wait(), Some(0));
}

#[test]
fn deleting_a_prefix_asks_a_person_and_never_a_script() {
    let fleet = Fleet::founded(1);
    let start = |args: &str| {
        Terminal::start(fleet.dir(), &format!("{args} --server {}", fleet.addresses[0]))
    };
    fleet.run_ok(&["txn", "write a/1 v", "write a/2 v", "write b v", "write c v", "write d v"]);
    for (answer, code, left) in [("\r", 2, "5\n"), ("y\r", 0, "3\n")] {
        let mut terminal = start("delete --prefix a/");
        terminal.wait_for("  a/2\r\nDelete 2 keys? [y/N]");
        terminal.press(answer);
        assert_eq!(terminal.wait(), Some(code));
        assert_eq!(fleet.run_ok(&["list", "--count"]), left);
    }

    let mut terminal = start("delete --prefix b");
    terminal.wait_for("Delete 1 key? [y/N]");
    fleet.run_ok(&["write", "b/late", "v"]);
    terminal.press("y\r");
    assert_eq!(terminal.wait(), Some(6));
    fleet.run_ok(&["delete", "b/late"]);

    std::fs::write(fleet.dir().join("script"), "delete --prefix b").unwrap();
    for args in ["run script", "delete --prefix c --yes"] {
        let mut terminal = start(args);
        terminal.wait_for("1\r\n");
        assert_eq!(terminal.wait(), Some(0));
    }
    let mut shell = start("shell");
    shell.wait_for(PROMPT);
    shell.press("delete --all\r");
    shell.wait_for("Delete 1 key? [y/N]");
    shell.press("n\r");
    shell.wait_for(PROMPT);
    shell.press("quit\r");
    shell.wait();
    assert_eq!(fleet.run_ok(&["list", "--keys"]), "d\n");
}

#[test]
fn adding_an_existing_user_asks_first() {
    let fleet = Fleet::founded(1);
    succeeds(fleet.command(&["user", "add", "ada"]).env("QUORATE_NEW_PASSWORD", "old"));
    let add = format!("user add ada --server {}", fleet.addresses[0]);
    let mut terminal = Terminal::start(fleet.dir(), &add);
    terminal.wait_for("The user ada already exists.");
    terminal.press("n\r");
    assert_eq!(terminal.wait(), Some(2));
}

#[test]
fn undo_does_nothing_if_a_key_changes_while_it_asks() {
    let fleet = Fleet::founded(1);
    fleet.run_ok(&["write", "a/1", "old"]);
    fleet.run_ok(&["write", "a/1", "new"]);
    let undo = format!("undo --prefix a/ --server {}", fleet.addresses[0]);
    let mut terminal = Terminal::start(fleet.dir(), &undo);
    terminal.wait_for("[y/N]");
    fleet.run_ok(&["write", "a/2", "meanwhile"]);
    terminal.press("y\r");
    assert_eq!(terminal.wait(), Some(6));
    assert_eq!(fleet.run_ok(&["read", "a/1"]), "new\n");
}

#[test]
fn a_new_password_must_be_typed_twice() {
    let fleet = Fleet::founded(1);
    let add = format!("user add ada --server {}", fleet.addresses[0]);
    for (repeated, code) in [("secrte\r", 2), ("secret\r", 0)] {
        let mut terminal = Terminal::start(fleet.dir(), &add);
        terminal.wait_for("New password for ada:");
        terminal.press("secret\r");
        terminal.wait_for("Repeat the password:");
        terminal.press(repeated);
        assert_eq!(terminal.wait(), Some(code));
        assert_eq!(fleet.run_ok(&["user", "list"]).contains("ada"), code == 0);
    }
}
