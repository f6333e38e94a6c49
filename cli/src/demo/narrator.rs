//! Prints the steps of the demo, and collects them as chapters for the web page.

use std::path::Path;
use std::time::{Duration, Instant};

use quorate_cli_io::exit::Failure;
use quorate_cli_io::output::print_data;
use quorate_trace_viewer::read::Chapter;
use quorate_trace_viewer::{Limits, Trace};

use super::TIMEOUT;
use super::events::{self, Events};
use super::steps::Narration;

/// The pause before the trace is read again. Nodes flush their traces with each heartbeat.
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(150);

pub(super) struct Narrator<'a> {
    trace: &'a Path,
    pub(super) chapters: Vec<Chapter>,
}

impl<'a> Narrator<'a> {
    pub(super) fn new(trace: &'a Path) -> Self {
        Self { trace, chapters: Vec::new() }
    }

    /// Starts a step, on the screen and in the trace. Only the web page shows the introduction.
    pub(super) fn start(&mut self, (title, introduction): (&str, &str)) -> Result<(), Failure> {
        let title = format!("{}. {title}", self.chapters.len() + 1);
        say(&format!("\n{title}"))?;
        events::mark(&title);
        let introduction = introduction.to_owned();
        self.chapters.push(Chapter { title, introduction, ..Chapter::default() });
        Ok(())
    }

    /// Prints an action of the demo.
    pub(super) fn act(&mut self, action: &str) -> Result<(), Failure> {
        self.add_line(format!("> {action}"))
    }

    /// Waits until the trace shows the current step, and prints its description.
    pub(super) async fn describe(
        &mut self,
        step: impl Fn(&Events) -> Narration,
    ) -> Result<(), Failure> {
        events::flush();
        let deadline = Instant::now() + TIMEOUT;
        loop {
            tokio::time::sleep(POLL_INTERVAL).await;
            let is_late = Instant::now() >= deadline;
            let events = Events::of(&load(self.trace)?);
            match step(&events) {
                Ok(description) => {
                    self.chapter().start = events.current()[0].id.clone();
                    self.chapter().subject = description.subject;
                    return description.lines.into_iter().try_for_each(|line| self.add_line(line));
                }
                Err(missing) if is_late => {
                    let seconds = TIMEOUT.as_secs();
                    let why = format!("after {seconds} s, the trace does not show {missing}");
                    return Err(Failure::unavailable(why));
                }
                Err(_) => {}
            }
        }
    }

    fn add_line(&mut self, line: String) -> Result<(), Failure> {
        say(&format!("   {line}"))?;
        self.chapter().lines.push(line);
        Ok(())
    }

    fn chapter(&mut self) -> &mut Chapter {
        self.chapters.last_mut().expect("a step has been started")
    }
}

pub(super) fn say(line: &str) -> Result<(), Failure> {
    print_data(format!("{line}\n"))
}

pub(super) fn load(trace: &Path) -> Result<Trace, Failure> {
    Trace::load(&[trace.to_owned()], &Limits::default()).map_err(Failure::unavailable)
}
