//! Deliberate bugs that prove the simulator's checks: each breaks one rule of the protocol, and the
//! simulator must find it (`docs/testing.md`).
//!
//! They exist only with the feature `mutants`. Without it [`is_on`] is always `false` and costs nothing.

use std::cell::Cell;

/// Declares the mutants, and the list of all.
macro_rules! mutants {
    ($($(#[$doc:meta])+ $name:ident,)+) => {
        /// A rule to break.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub enum Mutant {
            $($(#[$doc])+ $name,)+
        }

        impl Mutant {
            /// Every mutant.
            pub const ALL: &'static [Self] = &[$(Self::$name),+];
        }
    };
}

mutants! {
    /// A node answers before the log entry behind the answer is durable (INV-2).
    AcknowledgeBeforePersist,
    /// A node accepts appends of epochs below its promise (INV-3).
    SkipPromise,
    /// A coordinator asks for activation before a write quorum holds its barrier.
    ActivateBeforeBarrier,
    /// Learners count in takeovers and commits.
    CountLearner,
    /// A node counts in quorums after it lost data that it had acknowledged.
    CountAmnesiac,
    /// The server issues an epoch twice if the first candidate never activated it.
    ReuseEpoch,
    /// A coordinator answers majority reads from its own state, without a round.
    ReadWithoutRound,
    /// A read joins a round that began before the read arrived.
    ReuseRound,
    /// A coordinator ends leases early.
    EndLeasesEarly,
    /// A state drops sessions without noting it, so an old retry may run twice.
    ForgetSessions,
    /// A snapshot shows changes that were made while it was being read.
    SnapshotWithoutPins,
    /// A watcher's position skips changes that it was not sent.
    SkipChanges,
    /// A member answers a read round with the fingerprint of a later entry.
    LaterFingerprint,
    /// A node drops history on its own, without a command.
    CompactAlone,
    /// A coordinator renews leases without checking that it still leads.
    KeepLeasesDeposed,
    /// A node applies two entries in the wrong order.
    ApplyOutOfOrder,
    /// A node accepts entries although it lacks the one before them.
    TrustPrev,
    /// A node keeps entries that conflict with the coordinator's.
    KeepConflicts,
    /// The server elects with fewer answers than `r(n)`.
    ElectWithoutQuorum,
    /// `r(n)` is one too small for even numbers of members.
    WrongTakeoverQuorum,
    /// A node applies entries before they are committed (INV-6).
    ApplyBeforeCommit,
    /// A coordinator commits entries of older epochs by counting copies, before its own epoch is active (INV-5).
    CommitByCount,
    /// A node applies entries before the current coordinator has confirmed them.
    ApplyUnproven,
    /// A server that lost its disk votes as before.
    EmptiedSeatVotes,
    /// A server leads before a majority has the state under its new ballot.
    LeadBeforeWritten,
    /// A leader answers before a majority of the servers has stored the new state.
    AnswerBeforeMajority,
    /// A leader replaces a server in one step instead of two.
    ChangeTwoSeats,
    /// A leader ignores that another one has taken over.
    LeadDeposed,
    /// A rebuilt registry trusts nodes that lack the newest data.
    RebuildFromTooFew,
    /// Views shrink without a limit, so a write may be on one machine only (INV-12).
    NoMembersMin,
    /// An election asks only the members, although other nodes could complete a majority.
    ElectOnlyMembers,
    /// Only the coordinator checks the rights of a change, before it orders it.
    ApplyWithoutRights,
    /// A session drops an answer without noting it, so a retry runs again.
    ForgetDroppedAnswers,
    /// A login with an old password stays valid.
    KeepOldLogins,
    /// The rights of a watch are checked only when it arrives.
    WatchWithoutRights,
    /// An observer gets entries that are in its source's log, but not committed.
    ObserveUncommitted,
    /// An observer copies a snapshot that is not ahead of its state.
    ObserveOlderSnapshot,
    /// A prepared part does not lock what it has read.
    ShardNoSharedLocks,
    /// A majority read ignores the locks of prepared parts.
    ShardReadIgnoresLocks,
    /// A home forgets a decision before every part is finished.
    ShardForgetsEarly,
    /// A home answers that an attempt has not committed, and still lets it commit.
    ShardNoHorizon,
    /// A client drops its parts after a commit without an answer.
    ShardAbortsUnanswered,
    /// A session does not keep the answer `Moved`.
    ShardForgetsMoved,
    /// The target of a slice does not raise its revision above the source's.
    ShardKeepsRevision,
    /// A target takes a slice whose number it has passed.
    ShardStaleMove,
    /// An MQTT connection writes without the condition on its generation.
    MqttWithoutGeneration,
    /// An MQTT gateway sends PUBREL before it has stored the PUBREC.
    MqttReleaseBeforeStoring,
    /// An MQTT gateway does not store the id of a device's message of QoS 2.
    MqttForgetReceived,
    /// The sweeper deletes a message as soon as one session has passed it.
    MqttSweepTooEarly,
    /// The router publishes a will, or removes a session, without the condition on the session's record.
    MqttSettleBlindly,
    /// The router writes to the message log without the condition on its head.
    MqttRouteBlindly,
    /// An MQTT gateway sends retained messages without waiting for their place in the order.
    MqttRetainedOutOfOrder,
    /// An MQTT gateway keeps using the rights that it fetched first.
    MqttKeepOldRights,
    /// An MQTT gateway leaves the record of a CONNECT that it has given up.
    MqttKeepOrphans,
    /// A machine of a ledger remembers its votes after a restart, but not its lock.
    LedgerForgetsLock,
    /// Precommits and repeated proposals come without their prevotes.
    LedgerNoPolka,
    /// A machine that catches up takes blocks without checking their certificates.
    LedgerTrustsCertificates,
    /// A block may have a request that an earlier one had.
    LedgerReplays,
    /// A client takes `f + 1` equal answers for a strong one.
    LedgerWeakForStrong,
    /// A client takes equal results of different revisions for a strong read.
    LedgerUnequalRevisions,
}

thread_local! {
    static ON: Cell<Option<Mutant>> = const { Cell::new(None) };
}

/// Turns one bug on for this thread, and all others off.
///
/// # Panics
/// If one is turned on in a build without the feature `mutants`.
pub fn switch(mutant: Option<Mutant>) {
    assert!(cfg!(feature = "mutants") || mutant.is_none(), "built without the feature `mutants`");
    ON.set(mutant);
}

/// Whether a bug is on: never, without the feature `mutants`.
#[inline]
#[must_use]
pub fn is_on(mutant: Mutant) -> bool {
    cfg!(feature = "mutants") && ON.get() == Some(mutant)
}

/// Whether any bug is on.
#[inline]
#[must_use]
pub fn is_any_on() -> bool {
    cfg!(feature = "mutants") && ON.get().is_some()
}

/// Asserts an invariant of the protocol, in release builds too. It is off while a deliberate bug is on, because the
/// simulator's checkers must find that bug by its effects.
#[macro_export]
macro_rules! invariant {
    ($holds:expr, $($why:tt)+) => {
        assert!($holds || $crate::mutant::is_any_on(), $($why)+)
    };
}
