//! The table of findings. Each row has a code, a severity, a scope, a meaning and a remedy. A code never changes its meaning.

crate::kinds! {
    // What a process finds out about itself.
    THREAD_HUNG = "thread_hung", Unready, Machine,
        "A thread of the process has made no progress for 30 seconds.",
        "check the machine's disk and its log, then restart the process";
    CERTIFICATE_EXPIRED = "certificate_expired", Unready, Machine,
        "The machine's certificate has expired, so no new connection to it succeeds.",
        "run `quorate certs renew`, and copy the new files to the machine";
    CERTIFICATE_EXPIRING = "certificate_expiring", Warning, Machine,
        "The machine's certificate expires within 30 days.",
        "run `quorate certs renew`, and copy the new files to the machine";
    PORT_CERTIFICATE_EXPIRING = "port_certificate_expiring", Warning, Machine,
        "A port's own certificate, such as that of `--etcd-cert`, expires within 30 days, or has expired.",
        "get a new certificate from its issuer, and replace the files; no restart is needed";
    NO_CLUSTER = "no_cluster", Unready, Machine,
        "The machine is empty, and has neither founded nor joined a cluster.",
        "for a new cluster, run `quorate init`; if the cluster has lost its disks, run `quorate recover`; to join a \
         running cluster, run `quorate machine add`";
    NODE_CATCHING_UP = "node_catching_up", Unready, Machine,
        "The node or observer does not have the cluster's data yet, or the node is not a member yet.",
        "wait; if this persists while the cluster is available, check the machine's log";
    NODE_ISOLATED = "node_isolated", Unready, Machine,
        "The node or observer has no contact with an active coordinator, or cannot call it. Its data may be stale, and its requests may fail.",
        "if the cluster is available, check this machine's network and its log";
    OBSERVER_CANNOT_FORWARD = "observer_cannot_forward", Unready, Machine,
        "The observer follows a node, but cannot reach the coordinator. It serves only stale reads and watches.",
        "allow the observer to connect to the port of every node, because any node can become the coordinator";
    MEMBER_SLOW = "member_slow", Advice, Cluster,
        "A member needed more than a quarter of `suspect_after` for each of the last eight batches of writes.",
        "check that machine's disk, load and network; if it is only far away, raise suspect_after";
    DISK_STALLED = "disk_stalled", Warning, Machine,
        "A write to the node's log has been waiting for the disk for more than twice `suspect_after`.",
        "check that machine's disk, and the programs that share it; see docs/runbooks/disk-problems.md";
    DISK_SLOW = "disk_slow", Advice, Machine,
        "More than 1 % of the recent log writes took longer than a quarter of `suspect_after`.",
        "use a faster disk, or raise suspect_after and activation_timeout with `quorate settings set`, so that a \
         slow disk is not mistaken for a failed machine; see docs/runbooks/disk-problems.md";
    PROCESSOR_SHORT = "processor_short", Advice, Machine,
        "More than 1 % of the node's recent timers were late by more than a quarter of `suspect_after`.",
        "give the machine more processor time, or move other programs off it";
    NETWORK_SLOW = "network_slow", Warning, Cluster,
        "A round trip between two machines takes most of `suspect_after`, so a failover may be slow or fail.",
        "if the machines are that far apart, raise the settings that the message names";
    MACHINE_DRAINED = "machine_drained", Warning, Machine,
        "The machine was drained for maintenance. Its `/readyz` fails, so that load balancers avoid it.",
        "restart it; otherwise it is ready again after ten minutes, or when another machine is drained";
    CONNECTIONS_FULL = "connections_full", Warning, Machine,
        "The machine has refused new clients in the last minute. Those that are connected stay.",
        "give the machine more memory or a higher open file limit, or spread the clients over more machines or observers; \
         if a relay is full, let the clients reach all machines directly";
    DISK_LOW = "disk_low", Warning, Machine,
        "The disk lacks room for a full log, another checkpoint, and 1 GiB. A node stops when its disk is full.",
        "free some disk space, or enlarge the disk; see docs/runbooks/disk-problems.md";
    RETIRED_WRITES = "retired_writes", Warning, Machine,
        "Data that a recovery has set aside may contain writes that the cluster lacks.",
        "save them with `quorate backup FILE --from ADDRESS/retired/NAME`, and only then delete the data with \
         `quorate recover --delete-retired ADDRESS/retired/NAME`; see docs/runbooks/recover.md";
    RETIRED_DATA = "retired_data", Advice, Machine,
        "Data that a recovery has set aside uses disk space. That recovery has kept all its writes.",
        "delete it with `quorate recover --delete-retired ADDRESS`";
    PREDECESSOR_RUNNING = "predecessor_running", Degraded, Cluster,
        "A cluster that a recovery has replaced still answers at an address that the recovery named. It may accept writes \
         that this cluster never sees.",
        "save its keys with `quorate backup FILE --from ADDRESS`, then stop those machines, and keep them down; see \
         docs/runbooks/recover.md";
    STORE_FILLING = "store_filling", Warning, Cluster,
        "Keys and leases use more than 80 % of the store's limit.",
        "delete keys that you no longer need, or raise state_bytes_max if every machine has enough memory; see \
         docs/runbooks/store-full.md";
    STORE_FULL = "store_full", Degraded, Cluster,
        "Keys and leases have reached the store's limit. Reads and deletes work, but other writes are refused.",
        "delete keys that you no longer need, or raise state_bytes_max if every machine has enough memory; see \
         docs/runbooks/store-full.md";
    SHARD_SUSPENDED = "shard_suspended", Unready, Cluster,
        "The shard has lost data or was replaced, and serves no keys until an operator resumes it.",
        "run `quorate shard resume`, as described in docs/runbooks/shard-lost.md";
    SHARD_DISPLACED = "shard_displaced", Unready, Cluster,
        "The cluster runs at the addresses of a shard of another cluster. It serves no keys.",
        "if this cluster has no shards and is to replace that shard, add it to the other one. Otherwise decide \
         which cluster to keep. For the other one, save the keys of each shard with `quorate backup FILE --from ADDRESS`, \
         stop all of those shards, and keep them down; see docs/runbooks/shard-lost.md";
    STATES_DIFFER = "states_differ", Unready, Cluster,
        "No majority of the nodes has the same data, so reads and writes fail.",
        "start the machines that are down, but do not wipe, replace or stop any; if this persists, see \
         \"States differ\" in docs/runbooks/recover.md";
    // Availability.
    CLUSTER_UNAVAILABLE = "cluster_unavailable", Unavailable, Cluster,
        "The cluster has no coordinator with a majority. No data is lost if the disks are intact.",
        "start the machines that do not answer; see docs/runbooks/quorum-lost.md";
    CLUSTER_UNKNOWN = "cluster_unknown", Unavailable, Cluster,
        "The client cannot reach the coordinator, and cannot tell whether others can.",
        "check the network between this client and the advertised addresses, or run this command on one of the \
         machines";
    NO_SERVER = "no_server", Degraded, Cluster,
        "No server answers. Reads and writes may continue, but no new coordinator can be elected.",
        "start the machines that run a server, or check the network";
    REGISTRY_LEADERLESS = "registry_leaderless", Degraded, Cluster,
        "The servers have no leader, so they cannot elect a coordinator or change the membership.",
        "start a majority of the machines, or check the network; if machines are permanently lost, see \
         docs/runbooks/quorum-lost.md";
    NO_SPARE = "no_spare", Degraded, Cluster,
        "The cluster is available, but one more failure would stop it.",
        "start the machines that are down, check the network, or wait until they have caught up";
    MACHINE_DOWN = "machine_down", Degraded, Cluster,
        "A machine's node does not answer.",
        "start the machine, or check the network; a machine that stops by itself, as with a revoked certificate, logs why";
    MACHINE_CUT_OFF = "machine_cut_off", Warning, Cluster,
        "A machine answers this client, but calls between it and other machines fail.",
        "check the firewalls in both directions, and the path's packet loss and MTU";
    MACHINE_REJECTED = "machine_rejected", Degraded, Cluster,
        "A process answers at a machine's address, but the connection was rejected.",
        "fix the cause, such as an expired certificate, a release that is too old, or another program on the port. If \
         another cluster runs there, see \"Two clusters\" in docs/runbooks/recover.md";
    MACHINE_DISK_EMPTY = "machine_disk_empty", Degraded, Cluster,
        "A registry member is running without its registry files, and no leader can send it a copy.",
        "the machine cannot join until the registry has a leader";
    MACHINE_UNREACHABLE = "machine_unreachable", Warning, Cluster,
        "The client cannot reach a machine that may be running.",
        "check the network between this client and the advertised addresses, or run this command on one of the \
         machines";
    MACHINE_UNCONFIRMED = "machine_unconfirmed", Degraded, Cluster,
        "The cluster is available, but the client cannot confirm that it tolerates another failure.",
        "check the network between this client and the advertised addresses, or run this command on one of the \
         machines";
    SERVER_DOWN = "server_down", Warning, Cluster,
        "A registry member, such as a witness, does not answer or does not vote yet.",
        "start the server, check the network, or wait until it has caught up";
    ONE_COPY = "one_copy", Warning, Cluster,
        "The cluster has several machines, but currently stores each write on only one disk.",
        "start another machine that stores data";
    // Configuration.
    UNKNOWN_ADDRESS = "unknown_address", Warning, Cluster,
        "An address in `--server` does not answer, and the cluster does not know it.",
        "if the machine is no longer part of the cluster, remove its address from --server; otherwise check the \
         network";
    ALONE_IN_LIST = "alone_in_list", Degraded, Cluster,
        "A machine has no `--cluster` list. With an empty disk, it would create a second cluster.",
        "restart it with all registry members in --cluster";
    NOT_IN_REGISTRY = "not_in_registry", Warning, Cluster,
        "The `--cluster` lists, or the running machines, differ from the registry members.",
        "add the machines with `quorate machine add`, or remove them from --cluster";
    ZONE_HAS_MAJORITY = "zone_has_majority", Advice, Cluster,
        "One zone or provider has half of the registry members or more, so its outage stops the cluster.",
        "spread the machines over three zones with `quorate machine replace`; the third needs only a witness";
    ZONE_UNKNOWN = "zone_unknown", Advice, Cluster,
        "Some registry members have a `--zone`, but others have none or do not answer.",
        "give every machine a --zone";
    CLOCK_SKEW = "clock_skew", Warning, Cluster,
        "The clocks of two machines differ by more than a second. Logs are then hard to compare, and certificates \
         and tokens can expire early.",
        "synchronize the clocks of all machines with an NTP service such as chrony";
    UNENCRYPTED = "unencrypted", Advice, Cluster,
        "The machines are reachable beyond loopback, and do not use TLS.",
        "create certificates with `quorate certs`, and pass them with --tls; see \
         docs/guides/tls-and-access-control.md";
    ACCESS_OFF = "access_off", Advice, Cluster,
        "The cluster uses TLS, but every client with a certificate has full access.",
        "enable access control with `quorate auth enable`, or with `quorate user add root` if there is no user root";
    MIXED_VERSIONS = "mixed_versions", Advice, Cluster,
        "The nodes run different releases. A release is compatible only with the previous and the next one.",
        "upgrade the older nodes; see docs/guides/upgrades.md";
    UPGRADE_UNFINISHED = "upgrade_unfinished", Warning, Cluster,
        "A node supports a newer state machine version than the cluster uses.",
        "after every machine runs the new release, run `quorate upgrade finish`";
    ARCHIVE_DIFFERS = "archive_differs", Warning, Cluster,
        "The machines do not all have the same archive and key, or a machine or a shard has none. The archive may not be updated.",
        "give every machine with data the same --archive and --archive-key, and restart those that differ";
    // Cursors and observers.
    CURSOR_FAR_BEHIND = "cursor_far_behind", Warning, Cluster,
        "A cursor retains more than half of the history limit. At the limit, it loses changes.",
        "see `quorate cursor list`. A running reader may only be idle, and reports any real loss itself. If the \
         cursor has no reader, start one, or raise history_bytes";
    CURSOR_LOST = "cursor_lost", Warning, Cluster,
        "A cursor has lost changes. Its reader is told which revisions are missing.",
        "see `quorate cursor list`. A running reader may only be idle, and reports any real loss itself. If the \
         cursor has no reader, start one";
    OBSERVER_SILENT = "observer_silent", Warning, Cluster,
        "An observer has stopped reporting. The cluster does not depend on observers.",
        "start the observer, or check its network; if it was shut down permanently, the cluster forgets it within \
         ten minutes";
    OBSERVER_BEHIND = "observer_behind", Warning, Cluster,
        "An observer reports that its data is stale. It continues to serve stale reads.",
        "unless the message has other advice, check the observer's log, and its connection to the ports of the nodes";
    OBSERVER_NOT_FOLLOWING = "observer_not_following", Unavailable, Cluster,
        "Only observers answer, and none of them is following its cluster.",
        "check the cluster's machines, the observer's log, and its connection to the ports of the nodes";
    OBSERVER_OUTDATED = "observer_outdated", Advice, Cluster,
        "An observer's release does not support the newest state machine version of the nodes.",
        "install the new release on the observer; its data is kept";
    // Shards.
    SHARDS_NOT_CHECKED = "shards_not_checked", Advice, Cluster,
        "The client cannot read the shard map, so it knows nothing about the other shards.",
        "log in with --user root";
    SHARD_UNAVAILABLE = "shard_unavailable", Degraded, Cluster,
        "Another shard is unavailable, or the client cannot reach it.",
        "`quorate shard list` shows why; if its disks are lost, see docs/runbooks/shard-lost.md";
    SHARD_JOINING = "shard_joining", Degraded, Cluster,
        "A shard has no copy of the shard map, so it serves no keys.",
        "check that the machines of all shards can reach each other";
    SHARDS_CUT_OFF = "shards_cut_off", Degraded, Cluster,
        "Two shards are available, but one cannot reach the other.",
        "check the network between their machines, and the addresses in `quorate shard list`";
    SHARD_KEYS_LOCKED = "shard_keys_locked", Degraded, Cluster,
        "A shard keeps keys locked for transactions that another shard has to decide.",
        "start the deciding shard, or check that the shards can reach each other";
    SHARD_USER_BLOCKS = "shard_user_blocks", Degraded, Cluster,
        "One user's cross-shard transactions have held up the writes of other users.",
        "check the clients of that user, or revoke the user's permissions";
    SHARD_MOVE_WAITS = "shard_move_waits", Degraded, Cluster,
        "A range is being moved to a shard that is unavailable. Its keys are unavailable until that shard returns.",
        "start the shard that the keys are moving to";
    SHARD_REVOCATION_MISSING = "shard_revocation_missing", Degraded, Cluster,
        "A shard accepts a certificate that another shard has revoked.",
        "run `quorate certs revoke` again";
}
