//! Records this process into memory, for as long as an administrator keeps fetching the trace.
//!
//! The first fetch starts the recording. A thread of its own ends it, so that no call waits for the writer of spans.

use std::sync::LazyLock;
use std::time::Duration;

use quorate_protocol::access::{AUDIT, Principal};
use quorate_protocol::rpc::trace::{CHUNK_BYTES, TraceFetch, TraceReply};
use quorate_traces::record::Buffer;
use quorate_traces::switch::Recording;
use quorate_traces::{ChromeTrace, Host, Level, ProcessIdentity, Recorder, current};

use crate::sync::Mutex;

/// A recording is dropped after this many ticks without a fetch. A frozen process counts no ticks.
const IDLE_TICKS_MAX: u32 = 200;
const TICK: Duration = Duration::from_millis(50);

static STATE: LazyLock<Mutex<State>> = LazyLock::new(Mutex::default);

#[derive(Default)]
struct State {
    /// `None` if this process cannot record.
    identity: Option<ProcessIdentity>,
    session: Option<Session>,
}

struct Session {
    id: u64,
    recorder: Recorder,
    /// The events, and the spans.
    buffers: [Buffer; 2],
    phase: Phase,
    idle_ticks: u32,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Phase {
    Recording,
    Stopped,
    /// The caller has everything, so another one may begin.
    Fetched,
}

/// Lets administrators record this process. Its subscriber must have the [layer](quorate_traces::switch::layer).
pub fn allow(identity: ProcessIdentity) {
    STATE.lock().identity = Some(ProcessIdentity { is_excerpt: true, ..identity });
}

/// Notes the cluster of this process and its name there, for the current trace and for later ones.
pub fn set_name(node: Option<&str>, cluster: &str) {
    if let Some(identity) = &mut STATE.lock().identity {
        identity.node = node.map(str::to_owned);
        identity.cluster = Some(cluster.to_owned());
    }
    if let Some(recorder) = current::get() {
        recorder.record_identity(node, cluster);
    }
}

/// Answers a call of `who`, who must be an administrator.
#[must_use]
pub fn fetch(fetch: &TraceFetch, who: &Principal) -> TraceReply {
    let State { identity, session } = &mut *STATE.lock();
    session.take_if(|it| it.id != fetch.id && it.phase == Phase::Fetched);
    match (&mut *session, identity) {
        (Some(own), _) if own.id == fetch.id => own.fetch(fetch).unwrap_or(TraceReply::Later),
        (Some(_), _) => TraceReply::Refused(
            "another recording is under way; an abandoned one ends within 10 s".into(),
        ),
        (None, None) => TraceReply::Refused(
            "it runs with --trace, is embedded, or was built without tracing".into(),
        ),
        (None, _) if fetch.stops || fetch.offsets != [0; 2] => TraceReply::Gone,
        (None, Some(identity)) => match Session::start(fetch, identity.clone()) {
            Ok(new) => {
                tracing::info!(target: AUDIT, %who, "recording a trace");
                session.insert(new).fetch(fetch).unwrap_or(TraceReply::Later)
            }
            Err(why) => TraceReply::Refused(why),
        },
    }
}

impl Session {
    fn start(fetch: &TraceFetch, identity: ProcessIdentity) -> Result<Self, String> {
        let host = Host::new(&fetch.host).map_err(|why| why.to_string())?;
        let buffers: [Buffer; 2] = Default::default();
        let recorder = Recorder::in_memory(host, buffers[0].clone(), identity);
        let recording = Recording::start(
            recorder.clone(),
            ChromeTrace::in_memory(&recorder, buffers[1].clone()),
        );
        let id = fetch.id;
        let thread = std::thread::Builder::new().name("recording".to_owned());
        thread.spawn(move || supervise(id, recording)).map_err(|why| why.to_string())?;
        Ok(Self { id, recorder, buffers, phase: Phase::Recording, idle_ticks: 0 })
    }

    /// Returns `None` for a call that a later one has overtaken.
    fn fetch(&mut self, fetch: &TraceFetch) -> Option<TraceReply> {
        self.idle_ticks = 0;
        if fetch.stops {
            self.recorder.stop();
        }
        self.recorder.flush();
        let [events, spans] =
            [0, 1].map(|at| self.buffers[at].read(fetch.offsets[at], CHUNK_BYTES));
        let chunks = [events?, spans?];
        if matches!(self.phase, Phase::Stopped | Phase::Fetched) && chunks.iter().all(Vec::is_empty)
        {
            self.phase = Phase::Fetched;
            return Some(TraceReply::Ended);
        }
        Some(TraceReply::Chunks {
            chunks: chunks.map(Into::into),
            is_recording: self.is_recording(),
        })
    }

    /// The recorder also stops when its buffer is full.
    fn is_recording(&self) -> bool {
        self.recorder.records(Level::Error)
    }
}

/// Ends a recording, and later frees its buffers.
fn supervise(id: u64, recording: Recording) {
    let wait_while = |holds: fn(&Session) -> bool| loop {
        std::thread::sleep(TICK);
        match STATE.lock().session.as_mut().filter(|it| it.id == id) {
            Some(session) if holds(session) && session.idle_ticks < IDLE_TICKS_MAX => {
                session.idle_ticks += 1;
            }
            _ => return,
        }
    };
    wait_while(Session::is_recording);
    drop(recording);
    if let Some(session) = &mut STATE.lock().session {
        session.phase = Phase::Stopped;
    }
    wait_while(|_| true);
    STATE.lock().session.take_if(|it| it.id == id);
}
