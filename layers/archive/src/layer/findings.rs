//! The findings of the archive.

quorate_protocol::kinds! {
    ARCHIVE_FAILING = "archive_failing", Warning, Machine,
        "A machine cannot use the archive, or its uploads are late. Writes are not affected, but the archive may lack them.",
        "the machine keeps trying; see docs/guides/archive.md";
    ARCHIVE_GAP = "archive_gap", Warning, Machine,
        "Within the last hour, the archive has continued with a new snapshot, after an outage or the loss of an object. \
         The times in the gap cannot be restored. Later times can.",
        "`quorate verify` with the archive's address lists the times that can be restored";
    ARCHIVE_SHARED = "archive_shared", Degraded, Cluster,
        "The archive belongs to another cluster, or to a successor of this one. If this cluster has never written to it, it uploads nothing.",
        "if this cluster lacks data that it should have, run `quorate recover`; otherwise give it another path in --archive";
    ARCHIVE_STOPPED = "archive_stopped", Degraded, Cluster,
        "The archive has writes that the cluster has lost. To protect them, the cluster uploads and deletes nothing.",
        "run `quorate recover`, and choose the archive or the machines' data: see docs/runbooks/recover.md. If a copy of these \
         disks has written to the archive, stop that copy, and choose the machines' data";
}
