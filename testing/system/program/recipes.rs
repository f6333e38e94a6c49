//! Runs the examples of `docs/guides/recipes.md`.

use std::path::Path;

use quorate_harness::{Detached, quorate, stderr, stdout};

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

#[test]
fn every_example_prints_what_the_page_shows() {
    let cluster = Detached::start(&["--temporary", "--nodes", "3"]);
    let text = include_str!("../../../docs/guides/recipes.md");
    let program = Path::new(quorate_harness::program());
    let path =
        format!("{}:{}", program.parent().unwrap().display(), std::env::var("PATH").unwrap());
    let examples = examples(text);
    assert!(examples.len() > 30);
    for (command, printed) in examples {
        let mut shell = std::process::Command::new("sh");
        // Remove the environment variables that `quorate` must not see.
        for (name, _) in quorate(cluster.dir(), &[]).get_envs() {
            shell.env_remove(name);
        }
        shell.env("XDG_CONFIG_HOME", cluster.dir().join("config"));
        shell.env("PATH", &path).args(["-c", &command]).current_dir(cluster.dir());
        let output = shell.output().unwrap();
        assert_eq!(stdout(&output), printed, "{command}\n{}", stderr(&output));
        assert!(output.status.success(), "{command}\n{}", stderr(&output));
    }
}
