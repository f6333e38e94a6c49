//! The verified history: what each block has changed.

use quorate_protocol::command::{KeyChange, Range, WatchPosition, WatchScope};
use quorate_protocol::exact;
use quorate_protocol::ids::Revision;

use crate::format::{Action, Block, Failure, Height, Outcome, Outcomes, PublicKey, SignedMotion};
use crate::state::State;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LogEntry {
    pub height: Height,
    /// The key that has signed the request.
    pub signer: PublicKey,
    pub event: LogEvent,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LogEvent {
    Change(KeyChange),
    /// An approved motion, with the reason if it has failed.
    Motion(SignedMotion, Option<Failure>),
}

/// Returns the entries of `block`, which `state` has just applied. `before` is the revision before that block.
pub(super) fn entries(state: &State, block: &Block, before: Revision) -> Vec<LogEntry> {
    let mut changes = changes_after(state, before).into_iter().peekable();
    let answers = &state.applied(block.height).expect("the last block stays").answers;
    let mut entries = Vec::new();
    for (request, (_, outcomes)) in block.requests().iter().zip(answers) {
        let entry = |event| LogEntry { height: block.height, signer: request.writer, event };
        let Outcomes(outcomes) = exact::decode(outcomes).expect("they were just encoded");
        for pair in request.decode_actions().unwrap_or_default().into_iter().zip(outcomes) {
            match pair {
                (_, Outcome::Txn(result)) => {
                    while let Some(change) = changes.next_if(|it| it.revision <= result.revision) {
                        entries.push(entry(LogEvent::Change(change)));
                    }
                }
                (Action::Administer(motion), Outcome::Done) => {
                    entries.push(entry(LogEvent::Motion(motion, None)));
                }
                (Action::Administer(motion), Outcome::Failed(why)) if why.ends_motion() => {
                    entries.push(entry(LogEvent::Motion(motion, Some(why))));
                }
                _ => {}
            }
        }
    }
    entries
}

fn changes_after(state: &State, revision: Revision) -> Vec<KeyChange> {
    let store = state.store();
    let mut after = WatchPosition { revision, changes: 0 };
    let mut all = Vec::new();
    while after.revision < store.revision() {
        let page = store.changes_after(after, (&Range::all(), WatchScope::Events), usize::MAX);
        let (changes, up_to) = page.expect("the last block's changes are kept");
        all.extend(changes);
        after = up_to;
    }
    all
}
