//! The event log of one process: its sends, receipts and local events, each with a vector clock.
//!
//! The format is GoVector's, as are the names [`Recorder::prepare_send`] and [`Recorder::unpack_receive`]. An event has
//! two lines. The first holds the time, the process and its clock, and the second describes what happened:
//!
//! ```text
//! 1764222000123456789 node-1.1 {"client-5f0c.1":2, "node-1.1":7}
//! DEBUG append from=client-5f0c.1:2 rpc=replica.append dir=request key=k
//! ```
//!
//! Events are buffered in memory, and [`Recorder::flush`] writes all of them at once. The transport flushes before it
//! sends messages. A killed process therefore never loses an event that another process's vector clock already counts.
//!
//! The recorder deliberately has no thread and no queue, and returns no errors after it has started. If the log cannot
//! be written, the recorder reports that once and stops, and the process continues.

mod fields;
mod local_clock;
mod output;
mod rotation;
mod time;

use std::cell::Cell;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

pub use fields::{EVENT_BYTES_MAX, Fields};
pub use output::Buffer;
pub(crate) use output::Output;
pub use rotation::{Bounds, TraceError};
pub use time::Time;

pub(crate) use rotation::RotatedFiles;
#[cfg(test)]
pub(crate) use rotation::file_name;

use crate::clock::Host;
use crate::level::Level;
use crate::stamp::Stamp;
use local_clock::{DIGITS_MAX, LocalClock, decimal};
use parking_lot::Mutex;

/// The version of the log format, in the first event of every file.
const FORMAT: u32 = 1;

/// The extension of log files.
pub const LOG_EXTENSION: &str = "govec";

/// The size above which the buffer is flushed.
const BUFFER_BYTES_MAX: usize = 256 * 1024;

/// Called with a message for the user if a trace cannot be written completely.
pub type OnError = Arc<dyn Fn(&str) + Send + Sync>;

/// Describes a process. Every file of the process's log starts with this description.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ProcessIdentity {
    /// The role of the process: `node`, `server` or `client`.
    pub role: String,
    /// The address at which other processes reach this one.
    pub address: Option<String>,
    /// The cluster that the process belongs to.
    pub cluster: Option<String>,
    /// The name of the process in the cluster, if it has one, such as `n3`.
    pub node: Option<String>,
    /// Whether the log begins and ends while the process runs.
    pub is_excerpt: bool,
}

/// Options of a [`Recorder`].
#[derive(Clone)]
pub struct Options {
    /// Local events below this level are left out.
    pub level: Level,
    /// Limits the size of the log.
    pub bounds: Bounds,
    /// Called once if the log cannot be written any more.
    pub on_error: Option<OnError>,
}

impl Default for Options {
    fn default() -> Self {
        Self { level: Level::Debug, bounds: Bounds::default(), on_error: None }
    }
}

/// The log of one process. Clones write to the same log; threads may share it.
///
/// Dropping the last clone, or calling [`Recorder::stop`], writes the buffered events and the event `stop`. A log
/// without `stop` may be missing its last events.
#[derive(Clone)]
pub struct Recorder(Arc<RecorderInner>);

struct RecorderInner {
    host: Host,
    level: Level,
    time: Time,
    on_error: Option<OnError>,
    /// Whether recording has ended.
    stopped: AtomicBool,
    /// The log files. If both locks are needed, lock `files` before `state`. The lock is held during each write. A
    /// flush that finds the buffer empty therefore still waits for another thread that is writing the buffered events.
    files: Mutex<Files>,
    state: Mutex<State>,
}

struct State {
    clock: LocalClock,
    /// Events not yet written.
    buffer: Vec<u8>,
    identity: ProcessIdentity,
}

struct Files {
    /// `None` for a log in memory.
    parts: Option<RotatedFiles>,
    file: Output,
    bytes: u64,
    /// An empty buffer. A flush swaps it with the full buffer, which avoids allocating a new one.
    spare: Vec<u8>,
}

thread_local! {
    /// Each thread formats the details of an event here, before it locks `state`.
    static SCRATCH: Cell<Vec<u8>> = const { Cell::new(Vec::new()) };
}

impl Recorder {
    /// Creates the log of a process in `dir`, creating `dir` if needed. In vector clocks, the process is called
    /// `NAME.N`, where `N` is the next number for which `dir` has no file, starting at 1.
    ///
    /// # Errors
    /// Fails if the directory or the file cannot be written, or if `name` cannot be part of a file name.
    pub fn start(
        dir: &Path,
        name: &str,
        identity: ProcessIdentity,
        options: Options,
    ) -> Result<Self, TraceError> {
        Self::start_at(dir, name, identity, options, Time::start())
    }

    /// Like [`start`](Self::start), but uses `time` instead of the system clock.
    pub fn start_at(
        dir: &Path,
        name: &str,
        identity: ProcessIdentity,
        options: Options,
        time: Time,
    ) -> Result<Self, TraceError> {
        let (host, file) = rotation::claim(dir, name, LOG_EXTENSION)?;
        let parts = RotatedFiles::new(dir, &host, LOG_EXTENSION, options.bounds);
        let recorder = Self::new(host, (Some(parts), Output::File(file)), identity, options, time);
        // Write now, so that a full disk makes the start fail.
        if let Err(why) = recorder.0.try_flush() {
            recorder.0.stopped.store(true, Ordering::Relaxed);
            // Report the directory as the path, because `why` already includes the file name.
            return Err(TraceError::Unwritable { path: dir.to_owned(), why });
        }
        Ok(recorder)
    }

    /// Creates a log that never waits for a disk. It stops if the buffer's reader falls too far behind.
    #[must_use]
    pub fn in_memory(host: Host, buffer: Buffer, identity: ProcessIdentity) -> Self {
        Self::new(host, (None, Output::Memory(buffer)), identity, Options::default(), Time::start())
    }

    fn new(
        host: Host,
        (parts, file): (Option<RotatedFiles>, Output),
        identity: ProcessIdentity,
        options: Options,
        time: Time,
    ) -> Self {
        let recorder = Self(Arc::new(RecorderInner {
            host: host.clone(),
            level: options.level,
            time,
            on_error: options.on_error,
            stopped: AtomicBool::new(false),
            files: Mutex::new(Files { parts, file, bytes: 0, spare: Vec::new() }),
            state: Mutex::new(State { clock: LocalClock::new(host), buffer: Vec::new(), identity }),
        }));
        recorder.0.append_identity("start", &mut recorder.0.state.lock());
        recorder
    }

    /// The name of the process in all clocks.
    #[must_use]
    pub fn host(&self) -> &Host {
        &self.0.host
    }

    /// The current file.
    #[must_use]
    pub fn file(&self) -> PathBuf {
        self.0.files.lock().path()
    }

    /// Whether local events of this level are recorded.
    #[must_use]
    pub fn records(&self, level: Level) -> bool {
        level <= self.0.level && !self.0.is_stopped()
    }

    /// Records the sending of a message and returns the stamp that the message must carry, or
    /// `None` if recording has ended.
    ///
    /// `kind` is one word. Call [`Recorder::flush`] before the message leaves.
    #[must_use = "the message must carry the stamp, or its receipt cannot be paired"]
    pub fn prepare_send(
        &self,
        level: Level,
        kind: &str,
        describe: impl FnOnce(&mut Fields<'_>),
    ) -> Option<Stamp> {
        if self.0.is_stopped() {
            return None;
        }
        self.0.record(level, kind, None, true, describe)
    }

    /// Records the receipt of a message, and merges the clock of its sender.
    pub fn unpack_receive(
        &self,
        stamp: &Stamp,
        level: Level,
        kind: &str,
        describe: impl FnOnce(&mut Fields<'_>),
    ) {
        if !self.0.is_stopped() {
            self.0.record(level, kind, Some(stamp), false, describe);
        }
    }

    /// Records a local event, if its level is enabled.
    pub fn local_event(&self, level: Level, kind: &str, describe: impl FnOnce(&mut Fields<'_>)) {
        if self.records(level) {
            self.0.record(level, kind, None, false, describe);
        }
    }

    /// Records which cluster the process belongs to, and its name there if it has one.
    pub fn record_identity(&self, node: Option<&str>, cluster: &str) {
        if self.0.is_stopped() {
            return;
        }
        {
            let identity = &mut self.0.state.lock().identity;
            identity.node = node.map(str::to_owned);
            identity.cluster = Some(cluster.to_owned());
        }
        self.0.record(Level::Info, "named", None, false, |out| {
            if let Some(node) = node {
                out.field("node", node);
            }
            out.field("cluster", cluster);
        });
    }

    /// Writes all events so far to the file, in one write. After that, killing the process does not
    /// lose them.
    pub fn flush(&self) {
        self.0.flush();
    }

    /// Writes the buffered events and the event `stop`. Later events are ignored.
    pub fn stop(&self) {
        self.0.stop();
    }

    #[cfg(feature = "subscriber")]
    pub(crate) fn time(&self) -> &Time {
        &self.0.time
    }
}

impl RecorderInner {
    fn is_stopped(&self) -> bool {
        self.stopped.load(Ordering::Relaxed)
    }

    fn record(
        &self,
        level: Level,
        kind: &str,
        received: Option<&Stamp>,
        send: bool,
        describe: impl FnOnce(&mut Fields<'_>),
    ) -> Option<Stamp> {
        // Format before locking, so that a slow `describe` does not block other threads.
        let mut details = SCRATCH.take();
        details.clear();
        describe(&mut Fields::new(&mut details));
        let (stamp, buffered) = {
            let mut state = self.state.lock();
            // Recording may have stopped since the caller checked.
            if self.is_stopped() {
                SCRATCH.set(details);
                return None;
            }
            self.append_event(&mut state, level, kind, received, &details);
            (send.then(|| state.clock.stamp()), state.buffer.len())
        };
        SCRATCH.set(details);
        if buffered > BUFFER_BYTES_MAX {
            self.flush();
        }
        stamp
    }

    /// Appends one event to the buffer.
    fn append_event(
        &self,
        state: &mut State,
        level: Level,
        kind: &str,
        received: Option<&Stamp>,
        details: &[u8],
    ) {
        let State { clock, buffer, .. } = state;
        if let Some(stamp) = received {
            clock.merge(stamp.clock());
        }
        clock.tick();
        // Read the time under the lock, so that the times of a log do not run backwards.
        let now = self.time.unix_ns();
        let mut digits = [0; DIGITS_MAX];
        buffer.extend_from_slice(decimal(now, &mut digits));
        buffer.push(b' ');
        buffer.extend_from_slice(self.host.as_str().as_bytes());
        buffer.push(b' ');
        buffer.extend_from_slice(clock.text());
        buffer.push(b'\n');
        buffer.extend_from_slice(level.as_str().as_bytes());
        buffer.push(b' ');
        let word = |b: u8| if b.is_ascii_graphic() && b != b'=' { b } else { b'_' };
        buffer.extend(kind.bytes().map(word));
        if let Some(stamp) = received {
            buffer.extend_from_slice(b" from=");
            buffer.extend_from_slice(stamp.host().as_str().as_bytes());
            buffer.push(b':');
            buffer.extend_from_slice(decimal(stamp.count(), &mut digits));
        }
        buffer.extend_from_slice(details);
        buffer.push(b'\n');
    }

    /// Appends an event that describes the process.
    fn append_identity(&self, kind: &str, state: &mut State) {
        let mut details = Vec::new();
        let mut out = Fields::new(&mut details);
        let identity = &state.identity;
        out.field("role", &identity.role);
        let optional = [
            ("address", &identity.address),
            ("cluster", &identity.cluster),
            ("node", &identity.node),
        ];
        for (name, value) in optional {
            if let Some(value) = value {
                out.field(name, value);
            }
        }
        if identity.is_excerpt {
            out.field("excerpt", true);
        }
        out.field("pid", std::process::id());
        for (name, file) in
            [("machine", "/proc/sys/kernel/hostname"), ("boot", "/proc/sys/kernel/random/boot_id")]
        {
            // These fields tell readers which processes share a system clock. Without the fields, readers assume that
            // each process has its own clock.
            if let Ok(text) = std::fs::read_to_string(file) {
                out.field(name, text.trim());
            }
        }
        out.field("trace", FORMAT);
        self.append_event(state, Level::Info, kind, None, &details);
    }

    fn flush(&self) {
        if !self.is_stopped()
            && let Err(error) = self.try_flush()
            && !self.stopped.swap(true, Ordering::Relaxed)
            && let Some(report) = &self.on_error
        {
            report(&format!(
                "stopped recording the trace of {}: {error}; the process continues",
                self.host
            ));
        }
    }

    fn try_flush(&self) -> io::Result<()> {
        let mut files = self.files.lock();
        self.write_buffer(&mut files)?;
        let bytes = files.bytes;
        let Some(parts) = files.parts.as_mut().filter(|it| it.is_full(bytes) && !self.is_stopped())
        else {
            return Ok(());
        };
        // Creating the next file and removing the oldest can be slow: do it before locking `state`.
        let next = Output::File(parts.rotate()?);
        // Write the events that were recorded during the rotation to the old file, because the new file must start with
        // the process's identity.
        let mut state = self.state.lock();
        let rest = std::mem::take(&mut state.buffer);
        files.write(&rest)?;
        files.file = next;
        files.bytes = 0;
        state.buffer = rest;
        state.buffer.clear();
        self.append_identity("part", &mut state);
        Ok(())
    }

    fn write_buffer(&self, files: &mut Files) -> io::Result<()> {
        let mut buffered = std::mem::take(&mut files.spare);
        std::mem::swap(&mut self.state.lock().buffer, &mut buffered);
        let outcome = files.write(&buffered);
        buffered.clear();
        files.spare = buffered;
        outcome
    }

    fn stop(&self) {
        {
            // Set the flag and append `stop` under one lock, so that no event follows it.
            let mut state = self.state.lock();
            if self.stopped.swap(true, Ordering::Relaxed) {
                return;
            }
            self.append_event(&mut state, Level::Info, "stop", None, &[]);
        }
        if let Err(error) = self.try_flush()
            && let Some(report) = &self.on_error
        {
            report(&format!("the end of the trace of {} is lost: {error}", self.host));
        }
    }
}

impl Drop for RecorderInner {
    fn drop(&mut self) {
        self.stop();
    }
}

impl Files {
    fn path(&self) -> PathBuf {
        self.parts.as_ref().map(RotatedFiles::path).unwrap_or_default()
    }

    fn write(&mut self, bytes: &[u8]) -> io::Result<()> {
        if bytes.is_empty() {
            return Ok(());
        }
        let written = self.file.write_all(bytes);
        match (&written, &self.file) {
            (Ok(()), _) => self.bytes += bytes.len() as u64,
            // Truncate the file to remove a partly written event. If the truncation fails, readers skip that event.
            (Err(_), Output::File(file)) => drop(file.set_len(self.bytes)),
            (Err(_), Output::Memory(_)) => {}
        }
        written.map_err(|error| {
            let path = self.path();
            io::Error::new(error.kind(), format!("{}: {error}", path.display()))
        })
    }
}

#[cfg(test)]
mod tests;
