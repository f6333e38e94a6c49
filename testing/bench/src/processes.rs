//! Starts and kills the processes of a cluster, and reads their processor time and memory from `/proc`.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, bail};

use rustix::process::Signal;

use crate::testbed::Testbed;

/// The unit of processor times in `/proc`: `USER_HZ` is 100 on every common Linux.
const TICK: Duration = Duration::from_millis(10);

/// The file with the output of a process, in its directory.
const OUTPUT: &str = "output";

/// The processes of one cluster. Dropping this kills them.
#[derive(Debug)]
pub(crate) struct Processes {
    testbed: Testbed,
    all: Vec<Process>,
    /// If set, processor times count only the threads with this name.
    only_thread: Option<&'static str>,
}

#[derive(Debug)]
struct Process {
    program: PathBuf,
    args: Vec<String>,
    dir: PathBuf,
    child: Child,
}

/// Resident memory.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Resident {
    pub(crate) largest_kb: u64,
    /// The largest anonymous memory size of any process. Memory-mapped files are excluded.
    pub(crate) largest_anon_kb: u64,
    pub(crate) total_kb: u64,
}

impl Processes {
    pub(crate) fn new(testbed: &Testbed) -> Self {
        Self { testbed: testbed.clone(), all: Vec::new(), only_thread: None }
    }

    /// Starts a process in a directory, and appends its output to a file there.
    pub(crate) fn start(&mut self, program: &Path, args: &[String], dir: &Path) -> Result<()> {
        let child = spawn(&self.testbed, program, args, dir)?;
        let program = program.to_owned();
        let dir = dir.to_owned();
        self.all.push(Process { program, args: args.to_vec(), dir, child });
        Ok(())
    }

    /// Kills a process with SIGKILL, and waits for it to exit.
    pub(crate) fn kill(&mut self, which: usize) -> Result<()> {
        let child = &mut self.all[which].child;
        child.kill()?;
        child.wait()?;
        Ok(())
    }

    /// Sends a signal without waiting for its effect.
    pub(crate) fn signal(&self, which: usize, signal: Signal) -> Result<()> {
        let pid = rustix::process::Pid::from_child(&self.all[which].child);
        Ok(rustix::process::kill_process(pid, signal)?)
    }

    pub(crate) fn has_exited(&mut self, which: usize) -> Result<bool> {
        Ok(self.all[which].child.try_wait()?.is_some())
    }

    /// All output of a process since its first start.
    pub(crate) fn output(&self, which: usize) -> String {
        self.all[which].output()
    }

    /// Restarts a process that has exited, with the same arguments.
    pub(crate) fn restart(&mut self, which: usize) -> Result<()> {
        let Process { program, args, dir, child } = &mut self.all[which];
        *child = spawn(&self.testbed, program, args, dir)?;
        Ok(())
    }

    /// Fails if a process has exited. The error includes its last lines of output.
    pub(crate) fn check(&mut self) -> Result<()> {
        for process in &mut self.all {
            if let Some(status) = process.child.try_wait()? {
                let output = process.output();
                let lines: Vec<_> = output.lines().rev().take(5).collect();
                let name = process.program.display();
                bail!("{name} ended with {status}: {}", lines.join(" | "));
            }
        }
        Ok(())
    }

    /// The processor time of all processes since their start, user and system.
    pub(crate) fn cpu(&self) -> Duration {
        self.cpu_of_each().into_iter().sum()
    }

    pub(crate) fn cpu_of_each(&self) -> Vec<Duration> {
        let ticks = |process: &Process| match self.only_thread {
            Some(name) => thread_ticks(process.child.id(), name),
            None => cpu_ticks(&process.child.id().to_string()).unwrap_or(0),
        };
        self.all.iter().map(|it| TICK * u32::try_from(ticks(it)).unwrap_or(u32::MAX)).collect()
    }

    pub(crate) fn count_only_thread(&mut self, name: &'static str) {
        self.only_thread = Some(name);
    }

    pub(crate) fn pid(&self, which: usize) -> u32 {
        self.all[which].child.id()
    }

    pub(crate) fn resident_bytes(&self, which: usize) -> u64 {
        status_kb(self.pid(which), "VmRSS:").unwrap_or(0) * 1_024
    }

    pub(crate) fn resident(&self) -> Resident {
        let kb = |name| {
            let of = move |process: &Process| status_kb(process.child.id(), name).unwrap_or(0);
            self.all.iter().map(of)
        };
        Resident {
            largest_kb: kb("VmRSS:").max().unwrap_or(0),
            largest_anon_kb: kb("RssAnon:").max().unwrap_or(0),
            total_kb: kb("VmRSS:").sum(),
        }
    }
}

impl Process {
    fn output(&self) -> String {
        fs::read_to_string(self.dir.join(OUTPUT)).unwrap_or_default()
    }
}

impl Drop for Processes {
    fn drop(&mut self) {
        for process in &mut self.all {
            // The process may have exited already.
            let _ = process.child.kill();
            let _ = process.child.wait();
        }
    }
}

/// The processor time of this process.
pub(crate) fn own_cpu() -> Duration {
    TICK * u32::try_from(cpu_ticks("self").unwrap_or(0)).unwrap_or(u32::MAX)
}

/// Returns the total busy time of the machine's processors, including steal time.
pub(crate) fn machine_cpu() -> Duration {
    let text = fs::read_to_string("/proc/stat").unwrap_or_default();
    let fields = text.lines().next().unwrap_or_default().split_whitespace().skip(1);
    let times = fields.map_while(|field| field.parse::<u64>().ok()).take(8).enumerate();
    // The fields: user, nice, system, idle, iowait, irq, softirq, steal.
    let ticks: u64 = times.filter(|(at, _)| ![3, 4].contains(at)).map(|(_, ticks)| ticks).sum();
    Duration::from_millis(10 * ticks)
}

fn spawn(testbed: &Testbed, program: &Path, args: &[String], dir: &Path) -> Result<Child> {
    let output = File::options().create(true).append(true).open(dir.join(OUTPUT))?;
    let child = Command::new(program)
        .args(args)
        .current_dir(dir)
        .stdin(Stdio::null())
        .stdout(output.try_clone()?)
        .stderr(output)
        .spawn()
        .with_context(|| format!("starting {}", program.display()))?;
    testbed.record_pid(child.id())?;
    Ok(child)
}

fn cpu_ticks(pid: &str) -> Option<u64> {
    let text = fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    // The program's name is in brackets, and may itself contain brackets and spaces.
    let fields: Vec<_> = text.rsplit_once(')')?.1.split_whitespace().collect();
    Some(fields.get(11)?.parse::<u64>().ok()? + fields.get(12)?.parse::<u64>().ok()?)
}

fn thread_ticks(pid: u32, name: &str) -> u64 {
    let threads = fs::read_dir(format!("/proc/{pid}/task")).into_iter().flatten().flatten();
    let has_name = |thread: &fs::DirEntry| {
        fs::read_to_string(thread.path().join("comm")).is_ok_and(|comm| comm.trim_end() == name)
    };
    let ticks =
        |thread: fs::DirEntry| cpu_ticks(&format!("{pid}/task/{}", thread.file_name().display()));
    threads.filter(has_name).filter_map(ticks).sum()
}

fn status_kb(pid: u32, name: &str) -> Option<u64> {
    let text = fs::read_to_string(format!("/proc/{pid}/status")).ok()?;
    let line = text.lines().find(|line| line.starts_with(name))?;
    line.split_whitespace().nth(1)?.parse().ok()
}
