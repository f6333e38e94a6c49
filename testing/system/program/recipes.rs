//! Runs the examples in the README, the tutorial and the recipes.

use std::path::Path;

use quorate_harness::{Detached, is_installed, quorate, stderr, stdout};
use regex::Regex;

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

#[test]
fn the_tour_of_the_readme_works_as_written() {
    if !["curl", "python3"].into_iter().all(is_installed) {
        return;
    }
    let (cluster, said) = Detached::start_and_listen(&["--temporary"]);
    // The test harness occupies the default ports, so `up` has chosen another HTTP port, and serves no etcd API.
    let http = Regex::new(r"http://(127\.0\.0\.1:\d+)/v1/").unwrap();
    let http = &http.captures(&said).unwrap_or_else(|| panic!("no HTTP API in: {said}"))[1];
    let text = include_str!("../../../README.md").replace("127.0.0.1:4780", http);
    let mut examples = examples(&text);
    examples.retain(|(command, _)| !command.starts_with("etcdctl"));
    assert!(examples.len() > 6);
    for (command, printed) in examples {
        assert_prints(&cluster, &command, &printed);
    }
    let python = text.split("```python\n").nth(1).unwrap().split("```").next().unwrap();
    std::fs::write(cluster.dir().join("example.py"), python).unwrap();
    assert_prints(&cluster, "python3 example.py", "red");
}
