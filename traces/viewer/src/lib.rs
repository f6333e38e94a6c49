//! Reads and displays the traces that the crate in `traces/recorder` writes.
//!
//! A [`Trace`] merges the logs of all processes, even incomplete ones, and aligns the clocks of the machines. It can be
//! printed for Chrome and Perfetto, for ShiViz and TSViz, as text, or as the data of a web page.
//!
//! The modules, in reading order:
//!
//! * [`read`]: merges the logs of all processes into one trace.
//! * [`mod@print`]: the output formats of a trace.
//! * [`view`]: the web page that shows a trace as a space-time diagram.
//!
//! ```
//! use quorate_trace_viewer::print::{Question, explain};
//! use quorate_trace_viewer::{Limits, Trace};
//! use quorate_traces::{ProcessIdentity, Level, Options, Recorder};
//!
//! # fn main() -> Result<(), Box<dyn std::error::Error>> {
//! # let dir = tempfile::tempdir()?;
//! # let dir = dir.path();
//! // Two processes, here in one program. Each has its own recorder.
//! let alice = Recorder::start(dir, "alice", ProcessIdentity::default(), Options::default())?;
//! let bob = Recorder::start(dir, "bob", ProcessIdentity::default(), Options::default())?;
//!
//! // Alice sends a message. It carries the stamp, and must not leave before the flush.
//! let stamp = alice.prepare_send(Level::Debug, "greet", |out| {
//!     out.field("to", bob.host()).field("key", "k").words("hello");
//! });
//! alice.flush();
//!
//! // This event is concurrent with the send: Bob receives the message only afterwards.
//! bob.local_event(Level::Info, "think", |out| {
//!     out.field("key", "k");
//! });
//! if let Some(stamp) = &stamp {
//!     bob.unpack_receive(stamp, Level::Debug, "greet", |_| ());
//! }
//! drop((alice, bob));
//!
//! // Afterwards, on any machine: what happened to the key?
//! let trace = Trace::load(&[dir.to_owned()], &Limits::default())?;
//! assert!(trace.findings().is_empty());
//! let mut text = Vec::new();
//! explain(&trace, &Question::Key("k".to_owned()), &mut text)?;
//! let text = String::from_utf8(text)?;
//! assert!(text.contains("alice sent greet message to bob"));
//! assert!(text.contains("(concurrent with 1)"));
//! # Ok(())
//! # }
//! ```

pub mod read;
pub mod print;
pub mod view;

pub use read::{Finding, Limits, LoadError, Trace};
