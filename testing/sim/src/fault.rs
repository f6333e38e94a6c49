//! The kinds of faults. `world/faults.rs` injects them.

use quorate_protocol::time::Millis;

/// The longest pause of a machine. Messages that arrive during a pause are held up until its planned end.
pub(crate) const PAUSE_MAX: Millis = Millis(5_000);

/// A kind of fault.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Fault {
    /// A node is killed and restarts later.
    Kill,
    /// Followers are killed in rotation, one per fault, and stay down long enough to be evicted.
    KillInTurn,
    /// The coordinator is killed while its successor lags, so that the takeover must fetch entries.
    LaggingSuccessor,
    /// The machine of a node loses power.
    Power,
    /// All machines lose power, including the servers.
    PowerAll,
    /// All nodes are killed.
    KillAll,
    /// A node is paused, often for longer than every timeout.
    Pause,
    /// The clock of a node jumps forward.
    ClockJump,
    /// Only the wall clock of a node jumps, forward or back, until the node restarts.
    WallClockJump,
    /// All messages from one node to another are dropped, in one direction only.
    CutOneWay,
    /// No message passes between two nodes in either direction.
    CutTwoWay,
    /// A node is cut off from all other nodes and the servers. Clients still reach it.
    Isolate,
    /// Each node can reach only its neighbours on a ring. Every node then sees a majority, but each sees a different
    /// majority.
    Ring,
    /// A network partition into two random groups.
    Split,
    /// A link holds back all messages, and then releases them at once.
    Clog,
    /// The connections between two machines are reset, with messages in flight.
    Reset,
    /// The latency of a machine rises.
    SlowLink,
    /// A machine's link carries few bytes per second.
    NarrowLink,
    /// A node or a server accepts no connections, but its own calls work.
    Deaf,
    /// Syncs take longer.
    SlowDisk,
    /// All syncs hang for a while.
    StallDisk,
    /// A sync fails, so the process exits.
    FailSync,
    /// The disk is full, so the process exits.
    FullDisk,
    /// A planned stop.
    Stop,
    /// A server is killed and restarts, perhaps at once.
    ServerKill,
    /// All servers are down for two seconds.
    ServerOutage,
    /// Writes take longer than `suspect_after` on one server or on all, or become fast again.
    SlowServerDisk,
    /// A server is paused.
    ServerPause,
    /// A server's disk is replaced by an empty one, or by the disk that it had before.
    ServerWipe,
    /// A server is cut off from about half of the nodes and other servers.
    ServerCut,
    /// A new node joins.
    Join,
    /// The operator removes a running node. The node exits, and restarts with an empty disk.
    RemoveNode,
    /// The operator removes a registry member, and adds it again later.
    RemoveServer,
    /// A machine restarts with another address.
    MoveMachine,
    /// A machine is lost, and the operator replaces it with an empty one at another address.
    ReplaceMachine,
    /// The operator moves the coordinator's role to another node.
    HandOver,
    /// The operator changes a setting or asks for the status, or a server gets a request that it must refuse.
    Operate,
    /// A node restarts with the newer release, or with the older one.
    SwapRelease,
    /// A stopped node's disk is restored from a copy that was taken when the node started.
    RollBackDisk,
    /// A bit flips in the log of a stopped node, or the whole log is lost.
    FlipLog,
    /// A bit flips in a value in memory.
    DamageRecord,
    /// A bit flips in the fingerprint in memory, so that only a comparison with other nodes, or a snapshot, notices.
    DamageFingerprint,
    /// A bit flips in the checkpoint of a stopped node.
    CorruptCheckpoint,
    /// A stopped node's checkpoint is replaced by the previous one.
    RevertCheckpoint,
    /// A node's disk is replaced by an empty one.
    Wipe,
    /// One node lags. A second node then loses the end of its log, while a third node that has the lost entries is
    /// down. The first two nodes could form a majority without these entries.
    Amnesia,
    /// One node lags. Then a [`Disaster`](crate::world::Disaster) strikes, and the operator recovers the cluster.
    Disaster,
    /// All network faults end.
    Heal,
}

impl Fault {
    /// The kinds that any run may combine. The plan adds each of the others to some runs.
    pub(crate) const ALL: &'static [Self] = &[
        Self::Kill,
        Self::KillInTurn,
        Self::LaggingSuccessor,
        Self::Power,
        Self::PowerAll,
        Self::KillAll,
        Self::Pause,
        Self::ClockJump,
        Self::WallClockJump,
        Self::CutOneWay,
        Self::CutTwoWay,
        Self::Isolate,
        Self::Ring,
        Self::Split,
        Self::Clog,
        Self::Reset,
        Self::SlowLink,
        Self::NarrowLink,
        Self::Deaf,
        Self::SlowDisk,
        Self::StallDisk,
        Self::FailSync,
        Self::FullDisk,
        Self::Stop,
        Self::ServerKill,
        Self::ServerOutage,
        Self::ServerPause,
        Self::SlowServerDisk,
        Self::HandOver,
        Self::Operate,
        Self::ServerWipe,
        Self::ServerCut,
        Self::Join,
        Self::RemoveNode,
        Self::RemoveServer,
        Self::FlipLog,
        Self::RollBackDisk,
        Self::DamageRecord,
        Self::DamageFingerprint,
        Self::CorruptCheckpoint,
        Self::RevertCheckpoint,
        Self::Wipe,
        Self::Amnesia,
        Self::Heal,
    ];

    /// The faults for a node that fetches entries during a takeover, or has just written a checkpoint.
    pub(crate) const AMBUSHES: &'static [Self] =
        &[Self::Power, Self::Pause, Self::Clog, Self::Reset, Self::SlowLink, Self::StallDisk];

    /// The faults that make a node lose data.
    pub(crate) const DAMAGE: &'static [Self] = &[
        Self::RemoveNode,
        Self::FlipLog,
        Self::RollBackDisk,
        Self::DamageRecord,
        Self::DamageFingerprint,
        Self::CorruptCheckpoint,
        Self::RevertCheckpoint,
        Self::Wipe,
        Self::Amnesia,
    ];

    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Kill => "kill",
            Self::KillInTurn => "kill-in-turn",
            Self::LaggingSuccessor => "lagging-successor",
            Self::RemoveNode => "remove-node",
            Self::RemoveServer => "remove-server",
            Self::Power => "power",
            Self::PowerAll => "power-all",
            Self::KillAll => "kill-all",
            Self::Pause => "pause",
            Self::ClockJump => "clock-jump",
            Self::WallClockJump => "wall-clock-jump",
            Self::CutOneWay => "cut-one-way",
            Self::CutTwoWay => "cut",
            Self::Isolate => "isolate",
            Self::Ring => "ring",
            Self::Split => "split",
            Self::Clog => "clog",
            Self::Reset => "reset",
            Self::SlowLink => "slow-link",
            Self::NarrowLink => "narrow-link",
            Self::Deaf => "deaf",
            Self::SlowDisk => "slow-disk",
            Self::StallDisk => "stall-disk",
            Self::FailSync => "fail-sync",
            Self::FullDisk => "full-disk",
            Self::Stop => "stop",
            Self::ServerKill => "server-kill",
            Self::ServerOutage => "server-outage",
            Self::ServerPause => "server-pause",
            Self::SlowServerDisk => "slow-server-disk",
            Self::HandOver => "hand-over",
            Self::Operate => "operate",
            Self::SwapRelease => "swap-release",
            Self::RollBackDisk => "roll-back-disk",
            Self::ServerWipe => "server-wipe",
            Self::ServerCut => "server-cut",
            Self::Join => "join",
            Self::FlipLog => "flip-log",
            Self::DamageRecord => "damage-record",
            Self::CorruptCheckpoint => "corrupt-checkpoint",
            Self::RevertCheckpoint => "revert-checkpoint",
            Self::DamageFingerprint => "damage-fingerprint",
            Self::MoveMachine => "move-machine",
            Self::ReplaceMachine => "replace-machine",
            Self::Wipe => "wipe",
            Self::Amnesia => "amnesia",
            Self::Disaster => "disaster",
            Self::Heal => "heal",
        }
    }

    pub(crate) fn is_damage(self) -> bool {
        Self::DAMAGE.contains(&self) || self == Self::ReplaceMachine
    }
}

/// A kind of fault that affects an observer. Partitions and cluster-wide power failures also affect observers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ObserverFault {
    Kill,
    Power,
    /// A planned stop, which saves the state.
    Stop,
    Pause,
    /// Checkpoints fail for a while.
    FullDisk,
    /// A bit flips in a value in memory.
    DamageRecord,
    /// The observer's disk is replaced by an empty one.
    Wipe,
    /// The observer's link to one node fails in one direction.
    Cut,
    Clog,
    Reset,
    SlowLink,
}

impl ObserverFault {
    pub(crate) const ALL: &'static [Self] = &[
        Self::Kill,
        Self::Power,
        Self::Stop,
        Self::Pause,
        Self::FullDisk,
        Self::DamageRecord,
        Self::Wipe,
        Self::Cut,
        Self::Clog,
        Self::Reset,
        Self::SlowLink,
    ];

    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Kill => "observer-kill",
            Self::Power => "observer-power",
            Self::Stop => "observer-stop",
            Self::Pause => "observer-pause",
            Self::FullDisk => "observer-full-disk",
            Self::DamageRecord => "observer-damage-record",
            Self::Wipe => "observer-wipe",
            Self::Cut => "observer-cut",
            Self::Clog => "observer-clog",
            Self::Reset => "observer-reset",
            Self::SlowLink => "observer-slow-link",
        }
    }
}
