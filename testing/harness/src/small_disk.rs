//! A small file system, to be filled, enlarged or made read-only while in use.
//!
//! The file system is a tmpfs, which only root may mount.

use std::ffi::OsStr;
use std::path::Path;
use std::process::Command;

/// A mounted tmpfs. It is unmounted when dropped, even while in use, but stays mounted if the test run is killed.
#[derive(Debug)]
pub struct SmallDisk(tempfile::TempDir);

impl SmallDisk {
    /// Mounts a file system of `mib` MiB.
    pub fn mount(mib: u32) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let size = format!("size={mib}m");
        let args = ["-t", "tmpfs", "-o", &size, "quorate-test"].map(OsStr::new);
        let mounted = run("mount", args.into_iter().chain([dir.path().as_os_str()]));
        mounted.expect("this test needs root, to mount a small disk");
        Self(dir)
    }

    pub fn path(&self) -> &Path {
        self.0.path()
    }

    pub fn resize(&self, mib: u32) {
        self.remount(&format!("size={mib}m"));
    }

    pub fn make_read_only(&self) {
        self.remount("ro");
    }

    fn remount(&self, option: &str) {
        let options = format!("remount,{option}");
        let args = [OsStr::new("-o"), OsStr::new(&options), self.path().as_os_str()];
        run("mount", args).unwrap();
    }
}

impl Drop for SmallDisk {
    fn drop(&mut self) {
        // Unmount lazily, since a process may still use the file system for a moment.
        if let Err(why) = run("umount", [OsStr::new("-l"), self.path().as_os_str()]) {
            eprintln!("{} stays mounted: {why}", self.path().display());
        }
    }
}

fn run<'a>(program: &str, args: impl IntoIterator<Item = &'a OsStr>) -> Result<(), String> {
    let output = Command::new(program).args(args).output().map_err(|error| error.to_string())?;
    if output.status.success() {
        return Ok(());
    }
    Err(String::from_utf8_lossy(&output.stderr).trim().to_owned())
}
