//! Runs programs of this host in Docker containers, to limit their memory.

use std::path::Path;
use std::process::Command;

use crate::program::succeeds;

/// A container, which is removed with its image when this value is dropped.
#[derive(Debug)]
pub struct Container {
    name: String,
    /// The words that come before the program in the command that starts it.
    pub launcher: Vec<String>,
}

impl Container {
    /// Prepares an empty image, in which a program sees the host's network, its libraries and `dir`. The `options` are
    /// those of `docker run`.
    pub fn new(name: &str, options: &str, dir: &Path) -> Self {
        let name = format!("quorate-{name}-{}", std::process::id());
        let import = format!("tar --create --files-from /dev/null | docker import - {name}");
        succeeds(Command::new("sh").args(["-c", &import]));
        let dir = dir.display().to_string();
        let mut words = format!(
            "docker run --rm --interactive --name {name} --network host {options} --workdir {dir}"
        );
        words += " --ulimit nofile=20000";
        for path in ["/usr", "/lib", "/lib64", &dir, crate::program()] {
            words += &format!(" --volume {path}:{path}");
        }
        Self { launcher: words.split(' ').chain([&*name]).map(str::to_owned).collect(), name }
    }

    /// Returns the host's process id of the running program.
    pub fn pid(&self) -> u32 {
        let inspect = ["inspect", "--format", "{{.State.Pid}}", &self.name];
        succeeds(Command::new("docker").args(inspect)).trim().parse().unwrap()
    }
}

impl Drop for Container {
    fn drop(&mut self) {
        let _ = Command::new("docker").args(["rm", "--force", &self.name]).output();
        let _ = Command::new("docker").args(["rmi", &self.name]).output();
    }
}
