//! The title and the introduction of each step of the demo.

pub(super) const APPOINTMENT: (&str, &str) = (
    "The registry appoints a coordinator",
    "Each machine runs a node, which stores the data. The machines also run the registry, which \
     assigns node ids and appoints one node as coordinator for a numbered term, called an epoch.",
);

pub(super) const WRITE: (&str, &str) = (
    "A write goes to every node",
    "The coordinator puts all writes in order and sends them to every node. It responds as soon as \
     a majority has the write on disk, so one slow node does not delay the client.",
);

pub(super) const READ: (&str, &str) = (
    "A read returns the majority's value",
    "Before it responds, the coordinator compares fingerprints with the other nodes. A fingerprint \
     is a hash of all of a node's data, so nodes with equal fingerprints have the same value.",
);

pub(super) const REPAIR: (&str, &str) = (
    "A node with corrupt data is outvoted and repaired",
    "The demo changes a value on one node's disk and keeps the checksums valid. Only the \
     comparison of fingerprints can detect this. The client still reads the correct value.",
);

pub(super) const ELECTION: (&str, &str) = (
    "The coordinator fails, and the nodes vote",
    "When the coordinator's heartbeats stop, each node votes for the lowest id that is still \
     alive. The registry appoints the new coordinator, which takes over all committed writes.",
);

pub(super) const REMOVAL: (&str, &str) = (
    "A failed node is reported and removed",
    "When any other node fails, its peers report it to the coordinator. The coordinator asks the \
     registry for a new epoch without that node. The node can rejoin later.",
);

pub(super) const DELETE: (&str, &str) = (
    "A delete is replicated like a write",
    "A delete is another entry in the log, and is committed when a majority has it on disk. The \
     three remaining nodes are enough. Afterwards, a read no longer finds the key.",
);
