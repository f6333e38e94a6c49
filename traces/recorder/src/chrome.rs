//! Writes spans to one Chrome trace file per process, for `chrome://tracing`, Perfetto and `quorate trace merge`.
//!
//! tracing-chrome writes the spans, on a thread of its own. This module adds what a long-running
//! process also needs:
//!
//! * Cheap spans: waking the writer thread for each span would cost more than the span itself. The thread therefore
//!   sleeps for [`FLUSH_INTERVAL`] after each flush, and then writes all queued spans.
//! * A bounded queue: beyond the limit, whole spans are dropped and counted.
//! * Regular flushes: tracing-chrome buffers the last 8 KiB. This module flushes them every [`FLUSH_INTERVAL`], so a
//!   killed process loses only the spans of that interval.
//! * No panic on write errors: after the first error, all writes are ignored, and the error is reported once.
//! * Rotation: when a file is full, the spans continue in a new file, and the oldest file is removed.
//! * A start time: tracing-chrome's times are relative to a start time that it does not write. This module writes that
//!   time in the first line of every file, with the name of the process.
//!
//! Create spans as roots (`parent: None`), and relate them through their fields. Spans under one root share an id, and
//! viewers merge them into one bar if they overlap.
//!
//! ```
//! use quorate_traces::{ChromeTrace, Options, ProcessIdentity, Recorder, chrome::SpanOptions};
//! use tracing_subscriber::prelude::*;
//!
//! # fn main() -> Result<(), Box<dyn std::error::Error>> {
//! # let dir = tempfile::tempdir()?;
//! # let dir = dir.path();
//! let recorder = Recorder::start(dir, "node", ProcessIdentity::default(), Options::default())?;
//! let (layer, trace) = ChromeTrace::beside(&recorder, SpanOptions::default())?;
//! let subscriber = tracing_subscriber::registry().with(layer);
//! tracing::subscriber::with_default(subscriber, || {
//!     drop(tracing::info_span!(parent: None, "step", request = "c1..0.7"));
//! });
//! let file = trace.file();
//! assert!(file.ends_with("node.1.trace.json"));
//! drop(trace); // writes the rest and closes the file
//! assert!(std::fs::read_to_string(file)?.contains("c1..0.7"));
//! # Ok(())
//! # }
//! ```

use std::fs::File;
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, LazyLock};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use parking_lot::{Condvar, Mutex, MutexGuard};
use tracing::{Subscriber, span};
use tracing_chrome::{ChromeLayer, ChromeLayerBuilder, FlushGuard, TraceStyle};
use tracing_subscriber::layer::Context;
use tracing_subscriber::registry::LookupSpan;
use tracing_subscriber::{Layer, Registry};

use crate::record::{Bounds, Buffer, OnError, Output, Recorder, RotatedFiles, TraceError};

/// The extension of span files.
pub const SPANS_EXTENSION: &str = "trace.json";

/// The interval at which the file is flushed.
pub const FLUSH_INTERVAL: Duration = Duration::from_millis(100);

/// The maximum number of span starts and ends that wait to be written. Beyond that, new spans are dropped.
pub const WAITING_MAX: u64 = 64 * 1024;

/// Options of a [`ChromeTrace`].
#[derive(Clone, Default)]
pub struct SpanOptions {
    /// The limits on the size of the files. A file can exceed its limit slightly, because spans that are already queued
    /// are still written to it.
    pub bounds: Bounds,
    /// Called if writing has to stop, or if spans are dropped.
    pub on_error: Option<OnError>,
}

/// Writes the spans of a process. Keep it for as long as the process runs: dropping it writes the
/// queued spans and closes the file.
pub struct ChromeTrace {
    shared: Arc<ChromeState>,
    supervisor: Option<JoinHandle<()>>,
}

/// The layer of tracing-chrome, and its thread.
struct SpanThread<S>
where
    S: Subscriber + for<'span> LookupSpan<'span> + Send + Sync,
{
    layer: Arc<ChromeLayer<S>>,
    guard: Arc<Mutex<FlushGuard>>,
    /// The moment from which the layer measures all times.
    began: Instant,
}

impl<S> SpanThread<S>
where
    S: Subscriber + for<'span> LookupSpan<'span> + Send + Sync,
{
    fn start() -> Self {
        let builder = ChromeLayerBuilder::new().include_args(true).include_locations(false);
        let (layer, guard) = builder.trace_style(TraceStyle::Async).writer(io::sink()).build();
        Self { layer: Arc::new(layer), guard: Arc::new(Mutex::new(guard)), began: Instant::now() }
    }
}

/// Shared by the layer, the file and the supervisor.
struct ChromeState {
    file: Mutex<PathBuf>,
    /// The total number of span starts and ends that have been queued.
    queued: AtomicU64,
    /// The number of queued entries that have left the queue.
    written: AtomicU64,
    /// The number of spans that were dropped instead of queued.
    left_out: AtomicU64,
    /// The size of the current file.
    bytes: AtomicU64,
    failed: AtomicBool,
    state: Mutex<FlushState>,
    state_changed: Condvar,
}

/// Coordinates the writer thread, which is tracing-chrome's, with the supervisor.
#[derive(Default)]
struct FlushState {
    stopping: bool,
    /// Set when the writer thread has paused. The thread pauses only at a flush, so the supervisor must queue another
    /// flush to make it pause again.
    wants_flush: bool,
    /// The number of flushes in the writer's queue: one for each pause, and one for each file to close.
    flushes_queued: u32,
    open_files: u32,
}

impl ChromeTrace {
    /// Creates the span file `HOST.trace.json` next to the recorder's log. Add the returned layer to the process's
    /// subscriber, alongside any other layers.
    ///
    /// # Errors
    /// Fails if the file cannot be created.
    pub fn beside<S>(
        recorder: &Recorder,
        options: SpanOptions,
    ) -> Result<(SpanLayer<S>, Self), TraceError>
    where
        S: Subscriber + for<'span> LookupSpan<'span> + Send + Sync,
    {
        let dir = recorder.file().parent().map(Path::to_owned).unwrap_or_default();
        let parts = RotatedFiles::new(&dir, recorder.host(), SPANS_EXTENSION, options.bounds);
        let path = parts.path();
        let file = File::options().append(true).create_new(true).mode(0o600).open(&path);
        let file = file.map_err(|why| TraceError::Unwritable { path: path.clone(), why })?;
        Ok(Self::start(&SpanThread::start(), recorder, Some(parts), Output::File(file), options))
    }

    /// Like [`beside`](Self::beside), but never waits for a disk.
    #[must_use]
    pub fn in_memory(recorder: &Recorder, buffer: Buffer) -> (SpanLayer<Registry>, Self) {
        // A thread sends all its spans to the first layer of tracing-chrome that it has used, so recordings share one.
        static THREAD: LazyLock<SpanThread<Registry>> = LazyLock::new(SpanThread::start);
        Self::start(&THREAD, recorder, None, Output::Memory(buffer), SpanOptions::default())
    }

    fn start<S>(
        thread: &SpanThread<S>,
        recorder: &Recorder,
        parts: Option<RotatedFiles>,
        file: Output,
        options: SpanOptions,
    ) -> (SpanLayer<S>, Self)
    where
        S: Subscriber + for<'span> LookupSpan<'span> + Send + Sync,
    {
        let shared =
            Arc::new(ChromeState::new(parts.as_ref().map(RotatedFiles::path).unwrap_or_default()));
        let unix_ns = recorder
            .time()
            .at(Instant::now())
            .saturating_sub(thread.began.elapsed().as_nanos() as u64);
        let header = SpanHeader { host: recorder.host().to_string(), unix_ns };
        let writer = SpanFile::new(file, &header, &shared);
        let guard = thread.guard.clone();
        guard.lock().start_new(Some(Box::new(writer)));
        let layer = SpanLayer { inner: thread.layer.clone(), shared: shared.clone() };
        let supervisor = Supervisor { guard, shared: shared.clone(), parts, header, options };
        // If the thread cannot start, the process is traced without spans.
        let thread = std::thread::Builder::new().name("trace".to_owned());
        let supervisor = thread.spawn(move || supervisor.run()).ok();
        (layer, Self { shared, supervisor })
    }

    /// The current file.
    #[must_use]
    pub fn file(&self) -> PathBuf {
        self.shared.file.lock().clone()
    }
}

impl Drop for ChromeTrace {
    fn drop(&mut self) {
        self.shared.state().stopping = true;
        self.shared.state_changed.notify_all();
        if let Some(supervisor) = self.supervisor.take() {
            // The supervisor panics only if tracing-chrome's thread did, and then nothing can be written anyway.
            let _ = supervisor.join();
        }
    }
}

impl ChromeState {
    fn new(file: PathBuf) -> Self {
        Self {
            file: Mutex::new(file),
            queued: AtomicU64::new(0),
            written: AtomicU64::new(0),
            left_out: AtomicU64::new(0),
            bytes: AtomicU64::new(0),
            failed: AtomicBool::new(false),
            state: Mutex::new(FlushState { wants_flush: true, ..FlushState::default() }),
            state_changed: Condvar::new(),
        }
    }

    fn state(&self) -> MutexGuard<'_, FlushState> {
        self.state.lock()
    }

    /// Waits until the condition holds or the trace ends, for [`FLUSH_INTERVAL`] at most.
    fn wait_for(&self, mut holds: impl FnMut(&FlushState) -> bool) -> MutexGuard<'_, FlushState> {
        let waits = |state: &mut FlushState| !state.stopping && !holds(state);
        let mut state = self.state();
        self.state_changed.wait_while_for(&mut state, waits, FLUSH_INTERVAL);
        state
    }

    /// Pauses the writer thread, so that new spans do not have to wake it. Returns once the next flush is in the
    /// writer's queue. That flush pauses the thread again.
    fn pause_writer(&self) {
        {
            let mut state = self.state();
            if state.stopping {
                return;
            }
            debug_assert!(state.flushes_queued > 0, "every flush is counted");
            state.flushes_queued = state.flushes_queued.saturating_sub(1);
        }
        let mut state = self.wait_for(|_| false);
        if state.flushes_queued == 0 && !state.stopping {
            state.wants_flush = true;
            drop(state);
            self.state_changed.notify_all();
            drop(self.wait_for(|state| state.flushes_queued > 0));
        }
    }

    /// Reserves a queue slot for the start of a span. If the queue is full, counts the span as dropped and returns
    /// `false`.
    fn reserve(&self) -> bool {
        let waiting = self.queued.load(Ordering::Relaxed);
        let waiting = waiting.saturating_sub(self.written.load(Ordering::Relaxed));
        if waiting >= WAITING_MAX || self.failed.load(Ordering::Relaxed) {
            self.left_out.fetch_add(1, Ordering::Relaxed);
            return false;
        }
        self.queued.fetch_add(1, Ordering::Relaxed);
        true
    }
}

/// A thread that requests flushes, rotates the files and reports problems.
struct Supervisor {
    guard: Arc<Mutex<FlushGuard>>,
    shared: Arc<ChromeState>,
    parts: Option<RotatedFiles>,
    header: SpanHeader,
    options: SpanOptions,
}

impl Supervisor {
    fn run(mut self) {
        let mut failure_reported = false;
        let mut drops_reported = false;
        loop {
            {
                let mut state = self.shared.wait_for(|state| state.wants_flush);
                if state.stopping {
                    break;
                }
                if std::mem::take(&mut state.wants_flush) {
                    self.guard.lock().flush();
                    state.flushes_queued += 1;
                    self.shared.state_changed.notify_all();
                }
            }
            // After an error nothing more is written, so do not rotate, which would remove older files.
            if !self.has_failed() {
                self.rotate_if_full();
            }
            if !drops_reported
                && self.shared.left_out.load(Ordering::Relaxed) > 0
                && !self.has_failed()
            {
                drops_reported = true;
                self.report(
                    "dropping spans from the trace: they arrive faster than they can be written",
                );
            }
            if !failure_reported && self.has_failed() {
                failure_reported = true;
                self.report(
                    "cannot write to the span file any more; the process continues without it",
                );
            }
        }
        let Self { guard, shared, header, options, .. } = self;
        guard.lock().start_new(Some(Box::new(io::sink())));
        shared.state_changed.wait_while(&mut shared.state(), |state| state.open_files > 0);
        let left_out = shared.left_out.load(Ordering::Relaxed);
        if drops_reported && let Some(report) = &options.on_error {
            report(&format!("{}: spans dropped from the trace: {left_out}", header.host));
        }
    }

    fn has_failed(&self) -> bool {
        self.shared.failed.load(Ordering::Relaxed)
    }

    fn rotate_if_full(&mut self) {
        let bytes = self.shared.bytes.load(Ordering::Relaxed);
        let Some(parts) = self.parts.as_mut().filter(|it| it.is_full(bytes)) else { return };
        match parts.rotate() {
            Ok(file) => {
                let path = parts.path();
                *self.shared.file.lock() = path;
                self.shared.bytes.store(0, Ordering::Relaxed);
                let file = SpanFile::new(Output::File(file), &self.header, &self.shared);
                // Starting a new file also flushes the old file, so count one more flush.
                let mut state = self.shared.state();
                self.guard.lock().start_new(Some(Box::new(file)));
                state.flushes_queued += 1;
            }
            Err(_) => self.shared.failed.store(true, Ordering::Relaxed),
        }
    }

    fn report(&self, message: &str) {
        if let Some(report) = &self.options.on_error {
            report(&format!("{}: {message}", self.header.host));
        }
    }
}

/// Passes spans to tracing-chrome while its queue has space. Ignores events, which an [`EventLayer`](crate::EventLayer)
/// records.
pub struct SpanLayer<S>
where
    S: Subscriber + for<'span> LookupSpan<'span> + Send + Sync,
{
    inner: Arc<ChromeLayer<S>>,
    shared: Arc<ChromeState>,
}

/// Marks a span whose start was written, and whose end must therefore be written too.
struct BeginWritten;

impl<S> Layer<S> for SpanLayer<S>
where
    S: Subscriber + for<'span> LookupSpan<'span> + Send + Sync,
{
    fn on_new_span(&self, attrs: &span::Attributes<'_>, id: &span::Id, ctx: Context<'_, S>) {
        if !self.shared.reserve() {
            return;
        }
        if let Some(span) = ctx.span(id) {
            span.extensions_mut().insert(BeginWritten);
        }
        self.inner.on_new_span(attrs, id, ctx);
    }

    fn on_record(&self, id: &span::Id, values: &span::Record<'_>, ctx: Context<'_, S>) {
        self.inner.on_record(id, values, ctx);
    }

    fn on_close(&self, id: span::Id, ctx: Context<'_, S>) {
        if ctx.span(&id).is_some_and(|span| span.extensions().get::<BeginWritten>().is_some()) {
            self.shared.queued.fetch_add(1, Ordering::Relaxed);
            self.inner.on_close(id, ctx);
        }
    }
}

/// The first line of a span file.
#[derive(Clone, Default)]
struct SpanHeader {
    host: String,
    /// The time that the file's times are relative to.
    unix_ns: u64,
}

impl SpanHeader {
    fn line(&self) -> String {
        let Self { host, unix_ns } = self;
        format!(
            r#"{{"ph":"M","pid":1,"tid":0,"name":"process_name","args":{{"name":"{host}","start_unix_ns":"{unix_ns}"}}}}"#
        )
    }
}

/// A file that ignores all writes after its first error, because tracing-chrome's thread would panic on an error.
struct SpanFile {
    file: Option<Output>,
    /// The header line, which is written after the opening bracket.
    header: Option<String>,
    /// Set if the header was the last thing written, so that the next entry needs a comma.
    comma: bool,
    shared: Arc<ChromeState>,
}

/// The first bytes that tracing-chrome writes.
const OPENING: &[u8] = b"[\n";

impl SpanFile {
    fn new(file: Output, header: &SpanHeader, shared: &Arc<ChromeState>) -> Self {
        shared.state().open_files += 1;
        Self { file: Some(file), header: Some(header.line()), comma: false, shared: shared.clone() }
    }

    fn append(&mut self, bytes: &[u8]) {
        if let Some(file) = &mut self.file {
            if file.write_all(bytes).is_ok() {
                self.shared.bytes.fetch_add(bytes.len() as u64, Ordering::Relaxed);
            } else {
                self.file = None;
                self.shared.failed.store(true, Ordering::Relaxed);
            }
        }
    }
}

impl Drop for SpanFile {
    fn drop(&mut self) {
        self.shared.state().open_files -= 1;
        self.shared.state_changed.notify_all();
    }
}

impl Write for SpanFile {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let mut rest = bytes;
        if rest.starts_with(OPENING)
            && let Some(header) = self.header.take()
        {
            rest = &rest[OPENING.len()..];
            self.append(OPENING);
            self.append(header.as_bytes());
            self.comma = true;
        }
        if self.comma
            && let Some(&first) = rest.first()
        {
            self.comma = false;
            if first == b'{' {
                self.append(b",\n");
            }
        }
        self.append(rest);
        // Each line is one entry. An entry has left the queue even if it could not be written.
        let lines = rest.iter().filter(|&&b| b == b'\n').count();
        self.shared.written.fetch_add(lines as u64, Ordering::Relaxed);
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        // A `File` has no buffer to flush.
        self.shared.pause_writer();
        Ok(())
    }
}

#[cfg(test)]
mod tests;
