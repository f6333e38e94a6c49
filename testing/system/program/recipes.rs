//! Runs the examples in the README, the tutorial and the recipes.

use std::path::Path;

use quorate_harness::{Detached, pids, quorate, stderr, stdout};

/// Each command in the examples, with its expected output.
pub(crate) fn examples(text: &str) -> Vec<(String, String)> {
    let mut examples: Vec<(String, String)> = Vec::new();
    let mut is_inside = false;
    for line in text.lines() {
        match (is_inside, line.strip_prefix("$ ")) {
            (_, None) if line.starts_with("```") => is_inside = line == "```console",
            (true, Some(command)) => examples.push((command.to_owned(), String::new())),
            (true, None) => examples.last_mut().unwrap().1 += &format!("{line}\n"),
            (false, _) => {}
        }
    }
    examples
}

/// Runs a shell command in the directory of `cluster`, and asserts that it succeeds with this output.
fn assert_prints(cluster: &Detached, command: &str, printed: &str) {
    let program = Path::new(quorate_harness::program());
    let path =
        format!("{}:{}", program.parent().unwrap().display(), std::env::var("PATH").unwrap());
    let mut shell = std::process::Command::new("sh");
    // Remove the variables that `quorate` must not see.
    for (name, _) in quorate(cluster.dir(), &[]).get_envs() {
        shell.env_remove(name);
    }
    shell.env("XDG_CONFIG_HOME", cluster.dir().join("config")).env("no_proxy", "127.0.0.1");
    shell.env("PATH", &path).args(["-c", command]).current_dir(cluster.dir());
    let output = shell.output().unwrap();
    assert_eq!(stdout(&output).trim_end(), printed.trim_end(), "{command}\n{}", stderr(&output));
    assert!(output.status.success(), "{command}\n{}", stderr(&output));
}

fn run_page(text: &str) {
    let cluster = Detached::start(&["--temporary", "--nodes", "3"]);
    let examples = examples(text);
    assert!(examples.len() > 10);
    for (command, printed) in examples {
        assert_prints(&cluster, &command, &printed);
    }
}

#[test]
fn every_example_prints_what_the_page_shows() {
    run_page(include_str!("../../../docs/guides/recipes.md"));
}

#[test]
fn the_tutorial_works_as_written() {
    run_page(include_str!("../../../docs/getting-started/tutorial.md"));
}

/// Returns the current HTTP address of one of the cluster's machines.
fn http_address(cluster: &Detached) -> String {
    let of_process = |pid| {
        let arguments = std::fs::read_to_string(format!("/proc/{pid}/cmdline")).ok()?;
        arguments.split('\0').skip_while(|it| *it != "--http").nth(1).map(str::to_owned)
    };
    pids(cluster.dir()).into_iter().find_map(of_process).expect("no machine has an HTTP port")
}

#[test]
fn the_tour_of_the_readme_works_as_written() {
    let cluster = Detached::start(&["--temporary"]);
    // The clusters of other tests compete for the default HTTP port, and a machine can get another one when it restarts.
    // This cluster also serves no etcd API, because the test harness occupies the default ports.
    let with_address = |text: &str| match text.contains("127.0.0.1:4780") {
        true => text.replace("127.0.0.1:4780", &http_address(&cluster)),
        false => text.to_owned(),
    };
    let text = include_str!("../../../README.md");
    let mut examples = examples(text);
    examples.retain(|(command, _)| !command.starts_with("etcdctl"));
    assert!(examples.len() > 6);
    for (command, printed) in examples {
        assert_prints(&cluster, &with_address(&command), &printed);
    }
    let python = text.split("```python\n").nth(1).unwrap().split("```").next().unwrap();
    let python = with_address(python);
    std::fs::write(cluster.dir().join("example.py"), python).unwrap();
    assert_prints(&cluster, "python3 example.py", "red");
}
