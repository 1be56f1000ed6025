//! The rows of the table. `UPDATE=1 cargo test -p keypact-cli runbook` rewrites the alert rules and the runbook page from them.

use super::Next::{self, Anywhere, OnHost};
use super::{Runbook, Severity, Step, Wording, conditions};

const START: Step =
    Step::command("On the host of each node that is down, start it.", "systemctl start keypact");
const READ_EXIT: Step = Step::command(
    "If it does not stay up, the end of its log gives [the cause](troubleshooting.md#a-node-exits-or-does-not-start).",
    "journalctl -u keypact -n 50",
);
const CHECK_CUT_OFF: Step = Step::advice(
    "If it runs already, repair the network between it and the others. Its peer port must be open in both directions.",
);
const SHOW_STATUS: Step = Step::command(
    "See which other conditions there are. Those of nodes and links are the usual causes, so deal with them first.",
    "keypact status",
);
const SHOW_LOAD: Step = Step::command(
    "On its host, see whether it waits for a CPU (`r`, `st`), for the disk (`wa`) or for swap (`si`).",
    "vmstat 1 5",
);
const SHOW_SPACE: Step =
    Step::command("On the node's host, see which file system is short of space.", "df -h");
const AWAIT_STOP: Step = Step::command(
    "Before you stop any node, wait until the others can do without it.",
    "keypact node can-stop NODE --wait 600",
);
const READ_LOG: Step =
    Step::command("Read the end of the node's log, on its host.", "journalctl -u keypact -n 50");
const REPLACE: Step =
    Step::advice("If its host or disk is lost, [replace the node](nodes.md#replace-a-failed-node).");
const FREE_SPACE: Step = Step::advice(
    "Delete other files there, enlarge the volume, or delete keys. Never delete a file of the data directory.",
);
const CHECK_NETWORK: Step = Step::advice(
    "Repair the network. The peer ports must be open in both directions, and a node logs each connection that it rejects.",
);
const SHOW_MOVES: Step = Step::command(
    "Follow the moves. One that waits names its `obstacle`, which is usually a node that is down.",
    "redis-cli -h HOST -p PORT KEYSPACE MOVES",
);
const LIST_READERS: Step =
    Step::command("List the readers, with their lag and their last error.", "keypact feed --readers");
const FORGET_READER: Step =
    Step::command("If the tool is retired, delete its reader.", "keypact feed KEYSPACES --forget READER");
const RAISE_NODE_LIMIT: Step = Step::command(
    "If it is a node's `maxmemory` and the host has [enough memory](capacity.md#memory), raise it there and in the node's settings file.",
    "redis-cli -h HOST -p PORT CONFIG SET maxmemory SIZE",
);
const RAISE_KEYSPACE_LIMIT: Step = Step::command(
    "If it is a keyspace's own limit, raise that.",
    "keypact keyspace alter KEYSPACE --maxmemory SIZE",
);
const FIND_LARGE_KEYS: Step = Step::command(
    "To free memory instead, find the largest keys, and delete or shorten them.",
    "redis-cli -h HOST -p PORT --memkeys",
);
const EVICT: Step = Step::advice(
    "Let a cache [evict](../build/caching.md#eviction), and move data that must stay to a [disk keyspace](disk-keyspaces.md).",
);
const READ_TOOL_LOG: Step = Step::command(
    "On the tool's host, read why it has stopped or cannot write. The unit is `keypact-backup` or `keypact-standby`.",
    "journalctl -u UNIT -n 50",
);
const START_TOOL: Step = Step::command(
    "Remove that cause, and start the tool. It catches up, or takes a new copy.",
    "systemctl start UNIT",
);
const RESUME_IMPORT: Step = Step::command(
    "Run the import again as it was started. Ctrl-C ends it for good and [restores the deadlines](importing.md#expiry-while-following), even without the source.",
    "keypact import --follow SOURCE",
);

conditions! {
    Restoring "restoring", Critical, alert after 1 min {
        meaning: "A restore is running or was interrupted, so its keyspaces refuse data commands.",
        runbook: [
            Step::advice("Find out whether `keypact restore` still runs. If so, wait for it, and keep clients away."),
            Step::command("If it was interrupted, run it again, with the same source and [options](backup.md#restore).", "keypact restore SOURCE"),
            Step::command("To give it up instead, abort it. That deletes the keys that it has loaded.", "keypact restore --abort"),
        ],
        Restoring {
            problem: "a restore is unfinished, so its keyspaces refuse data commands",
            advice: "if it was interrupted, run `keypact restore` again, or `keypact restore --abort`",
            next: Next::Runbook,
        }
    }
    DiskFull "disk_full", Critical, alert after 1 min {
        meaning: "A node's disk is below its reserve, so its replicas take no writes.",
        runbook: [
            SHOW_SPACE,
            FREE_SPACE,
            Step::advice("The node resumes by itself once it has an eighth more than its [reserve](capacity.md#disk). It needs no restart."),
        ],
        DiskFull {
            problem: "node {node} has a nearly full disk, so its replicas take no writes",
            advice: "free space or enlarge the volume",
            next: OnHost("df -h"),
        }
    }
    EdgeOffline "edge_offline", Critical, alert after 1 min {
        meaning: "This edge site reaches no other node. The message lists what it still serves.",
        runbook: [
            Step::command("At the site, see since when the node has been disconnected, and why.", "journalctl -u keypact -n 50"),
            Step::advice("Repair the site's link. The node then [catches up by itself](regions.md#offline-sites)."),
            Step::advice("Keep its data directory meanwhile, because it may have the only copy of the site's writes."),
        ],
        EdgeOffline {
            problem: "this edge site is offline, and catches up when it reaches the other nodes again",
            advice: "it still serves {detail}",
            next: OnHost("journalctl -u keypact -n 50"),
        }
    }
    PartitionStopped "partition_stopped", Critical, alert after 1 min {
        meaning: "A write or an expiry has met a bug or a damaged value, and its partition has stopped.",
        runbook: [
            Step::advice("If the message names a damaged value, see [damaged values](nodes.md#damaged-values). The other steps are for a bug."),
            Step::advice("Stop the client that sends the command, because each new one stops the partition again."),
            Step::command("Refuse the entry that the message names. Its client gets an error, and no other write is lost.", "keypact keyspace refuse KEYSPACE ENTRY"),
            Step::advice("If that does not print `resumed`, [look up its answer](troubleshooting.md#a-partition-has-stopped)."),
            Step::command("Save the log of one of its nodes, and report the bug.", "journalctl -u keypact -n 500"),
        ],
        StoppedAtWrite {
            problem: "{partition} has stopped at entry {entry}[ ({command})] because of a bug",
            advice: "stop the client that sends it, and refuse the entry",
            next: Anywhere("keypact keyspace refuse {keyspace} {entry}"),
        }
        StoppedAtExpiry {
            problem: "{partition} has stopped at entry {entry}[ ({command})] because of a bug",
            advice: "refuse the entry, which lets that key expire without an event",
            next: Anywhere("keypact keyspace refuse {keyspace} {entry}"),
        }
        StoppedAtDamage {
            problem: "{partition} has stopped at entry {entry}[ ({command})] because of a damaged value",
            advice: "start its other nodes, or repair the disk; the replica tries again by itself",
            next: OnHost("journalctl -u keypact -n 50"),
        }
        StoppedUntilRestart {
            problem: "{partition} has stopped at entry {entry}[ ({command})] because of a bug[, and cannot reload ({detail})]",
            advice: "restart its nodes, if necessary with a release that has a fix",
            next: OnHost("journalctl -u keypact -n 50"),
        }
    }
    NoQuorum "no_quorum", Critical, alert after 1 min {
        meaning: "Too few of a partition's replicas are up.",
        runbook: [
            START,
            READ_EXIT,
            CHECK_CUT_OFF,
            Step::advice("Only if the nodes are lost for good, [recover from the survivors](recovery.md). That loses the writes that only the lost nodes had."),
        ],
        NoQuorum {
            problem: "{partition} has no quorum: it needs {limit} of its {detail} and has {value}",
            advice: "start the nodes that are down, or use `keypact recover` if they are lost",
            next: OnHost("systemctl start keypact"),
        }
    }
    NoLeader "no_leader", Critical, alert after 1 min {
        meaning: "A partition has had no leader or chain head for ten election timeouts. Chain and leader-follower partitions have none while the catalog is unavailable.",
        runbook: [
            SHOW_STATUS,
            START,
            Step::advice("If the catalog is in etcd, check that etcd runs and that the nodes reach it. Never [restore it from a snapshot](nodes.md#lost-etcd)."),
            Step::command("If all nodes run, read the log of one of the partition's nodes. Repeated elections point to [the network, a CPU or a disk](troubleshooting.md#leaders-keep-changing).", "journalctl -u keypact -n 50"),
        ],
        NoLeader {
            problem: "{partition} has no leader",
            advice: "if that lasts, start the nodes that are down and check the network",
            next: OnHost("journalctl -u keypact -n 50"),
        }
        NoLeases {
            problem: "{partition} has no leader while the catalog grants no leases",
            advice: "repair the catalog",
            next: Next::Runbook,
        }
        NoEtcd {
            problem: "{partition} has no leader",
            advice: "check that etcd runs and that the nodes reach it",
            next: OnHost("journalctl -u keypact -n 50"),
        }
    }
    NoSpace "no_space", Critical, alert after 1 min {
        meaning: "Too few of a partition's replicas have disk space.",
        runbook: [
            Step::command("On the host of each node that the message names, see which file system is short of space.", "df -h"),
            FREE_SPACE,
            Step::advice("Reads and deletions continue. Writes resume once [enough replicas have space](capacity.md#a-full-disk)."),
        ],
        NoSpace {
            problem: "{partition} refuses writes, because too few of its nodes have disk space",
            advice: "free space on them",
            next: OnHost("df -h"),
        }
    }
    Stuck "stuck", Critical, alert after 1 min {
        meaning: "A leader has been unable to commit for ten election timeouts.",
        runbook: [
            Step::command("See whether nodes are slow or links are down, and how far the replicas lag.", "keypact status"),
            READ_LOG,
            Step::command("On each host that the message names, see whether a process hangs on the disk (`b`, `wa`).", "vmstat 1 5"),
            Step::advice("Repair those [disks](nodes.md#slow-disks), or the network between the replicas. The partition then continues by itself."),
        ],
        Stuck {
            problem: "{partition} is stuck: node {node} leads it but commits nothing",
            advice: "check the network between its replicas, and their disks",
            next: OnHost("journalctl -u keypact -n 50"),
        }
    }
    PartitionStalled "partition_stalled", Critical, alert after 0 min {
        meaning: "A job has held a partition for 10 s, or commands have waited at it for that long.",
        runbook: [
            Step::command("If the message names a script, stop it at any node. Its writes are discarded.", "redis-cli -h HOST -p PORT SCRIPT KILL"),
            Step::command("Stop a function likewise.", "redis-cli -h HOST -p PORT FUNCTION KILL"),
            Step::command("Any other command runs to its end. Disconnect its client at the client's own node, and stop that application.", "redis-cli -h HOST -p PORT CLIENT KILL ID CLIENT_ID"),
            Step::command("If commands wait for locks, find the [transaction](../build/transactions.md#transactions-in-doubt) that has them.", "redis-cli -h HOST -p PORT TXN LIST"),
            Step::command("If they wait for memory, see [which requests hold it](capacity.md#large-requests).", "redis-cli -h HOST -p PORT INFO memory"),
            Step::advice("If they wait for the disk, check that node's disk. Otherwise give [long commands](capacity.md#long-commands) a keyspace of their own."),
        ],
        StalledByScript {
            problem: "{partition} has been stalled on node {node} for {value:duration} by a script[ ({command})][ with the key '{key}'][ from the client {client}][; {detail}]",
            advice: "stop it at any node, which discards its writes",
            next: Anywhere("{redis_cli} SCRIPT KILL"),
        }
        StalledByFunction {
            problem: "{partition} has been stalled on node {node} for {value:duration} by a function[ ({command})][ with the key '{key}'][ from the client {client}][; {detail}]",
            advice: "stop it at any node, which discards its writes",
            next: Anywhere("{redis_cli} FUNCTION KILL"),
        }
        StalledByCommand {
            problem: "{partition} has been stalled on node {node} for {value:duration} by a long command[ ({command})][ with the key '{key}'][ from the client {client}][; {detail}]",
            advice: "it cannot be interrupted, so wait for its end, and keep its client from sending another",
            next: Anywhere("{client_redis_cli} CLIENT KILL ID {client_id}"),
        }
        StalledForMemory {
            problem: "{partition} has been stalled on node {node} for {value:duration} by a job[ ({command})][ with the key '{key}'][ from the client {client}], which waits for memory",
            advice: "see which requests hold the memory, or raise maxmemory",
            next: Anywhere("{redis_cli} INFO memory"),
        }
        StalledByLocks {
            problem: "{partition} has been stalled on node {node} for {value:duration} by the locks of a transaction",
            advice: "repair the other partitions of that transaction, or its coordinator",
            next: Anywhere("{redis_cli} TXN LIST"),
        }
        StalledByDisk {
            problem: "{partition} has been stalled on node {node} for {value:duration} by a read of values from disk",
            advice: "check that node's disk",
            next: OnHost("vmstat 1 5"),
        }
        StalledByWork {
            problem: "{partition} has been stalled on node {node} for {value:duration} by {detail}",
            advice: "if that lasts, check that node's CPU and disk",
            next: OnHost("vmstat 1 5"),
        }
    }
    MemoryFull "memory_full", Critical, alert after 1 min {
        meaning: "A partition refuses writes at the node's or the keyspace's memory limit.",
        runbook: [RAISE_NODE_LIMIT, RAISE_KEYSPACE_LIMIT, FIND_LARGE_KEYS, EVICT],
        NodeMemoryFull {
            problem: "{partition} refuses writes at a memory limit on node {node}: the node uses {value:bytes} of its maxmemory of {limit:bytes}, and {detail}[, much of it in the key '{key}']",
            advice: "delete keys, choose an EVICTION policy, or give the node more memory[ by raising maxmemory to {proposal}]",
            next: Anywhere("{redis_cli} CONFIG SET maxmemory {proposal}"),
        }
        KeyspaceMemoryFull {
            problem: "{partition} refuses writes at a memory limit on node {node}: keyspace {keyspace} holds {value:bytes} of its own MAXMEMORY of {limit:bytes}[, much of it in the key '{key}']",
            advice: "delete keys, choose an EVICTION policy, or raise the keyspace's MAXMEMORY",
            next: Anywhere("keypact keyspace alter {keyspace} --maxmemory {proposal}"),
        }
        MemoryFull {
            problem: "{partition} refuses writes at a memory limit on node {node}",
            advice: "delete keys, choose an EVICTION policy, or raise the node's maxmemory or the keyspace's MAXMEMORY",
            next: Anywhere("keypact keyspace info {keyspace}"),
        }
    }
    NodeDown "node_down", Degraded, alert after 5 min {
        meaning: "A node does not answer.",
        runbook: [
            START,
            READ_EXIT,
            CHECK_CUT_OFF,
            Step::advice("If the message says that it does not accept the password, give all nodes the same `password`."),
            REPLACE,
        ],
        NodeDown {
            problem: "node {node} does not answer[: {detail}]",
            advice: "start it, or replace it if it is lost",
            next: OnHost("systemctl start keypact"),
        }
        PasswordRefused {
            problem: "node {node} runs, but does not accept the password ({detail})",
            advice: "give all nodes the same one",
            next: Next::Runbook,
        }
    }
    NodeNotReady "node_not_ready", Degraded, alert after 5 min {
        meaning: "A node runs, but its `/ready` fails.",
        runbook: [
            Step::advice("If the message says that it is catching up, wait. After a start, it also [builds its indexes](indexes.md#what-waits-for-a-build)."),
            READ_LOG,
            Step::advice("If it reaches no leader, repair the network. Its peer port must be open in both directions."),
            Step::advice("If it was removed from the cluster, stop it. The manual lists the [other reasons](monitoring.md#readiness)."),
        ],
        NodeNotReady {
            problem: "node {node} is not ready: {detail}",
            advice: "",
            next: OnHost("journalctl -u keypact -n 50"),
        }
    }
    LinkDown "link_down", Degraded, alert after 5 min {
        meaning: "Two running nodes cannot reach each other.",
        runbook: [READ_LOG, CHECK_NETWORK],
        LinkDown {
            problem: "node {node} cannot reach {nodes}",
            advice: "check the network between them",
            next: OnHost("journalctl -u keypact -n 50"),
        }
    }
    PlacementUnmet "placement_unmet", Degraded, alert after 5 min {
        meaning: "The nodes do not meet a keyspace's regional options.",
        runbook: [
            Step::command("List the nodes with their regions and zones.", "keypact keyspace nodes"),
            Step::command("If a node has the wrong `region` or `zone`, correct that setting, and restart the node.", "systemctl restart keypact"),
            Step::advice("Otherwise [add a node](nodes.md#add-a-node) where one is missing, or [alter the keyspace's options](regions.md#options)."),
        ],
        PlacementUnmet {
            problem: "keyspace {keyspace} is not placed as its options ask, and keeps its replicas until you correct the nodes' `region`, add a node or alter it: {detail}",
            advice: "",
            next: Anywhere("keypact keyspace nodes"),
        }
    }
    HostCrowded "host_crowded", Degraded, alert after 5 min {
        meaning: "A partition depends on one host, until its replicas have moved.",
        runbook: [
            SHOW_MOVES,
            Step::command("Before you stop [that host](nodes.md#several-nodes-on-one-host), wait until the others can do without it.", "keypact node can-stop NODE --whole-host --wait 600"),
        ],
        HostCrowded {
            problem: "{partition} would not survive the loss of {detail}",
            advice: "replicas are moving to other hosts, as `KEYSPACE MOVES` shows",
            next: Anywhere("{redis_cli} KEYSPACE MOVES"),
        }
    }
    ReplicaStopped "replica_stopped", Degraded, alert after 5 min {
        meaning: "One replica has met a bug or a damaged value in a write that others have applied.",
        runbook: [
            Step::advice("If the message names a damaged value, see [damaged values](nodes.md#damaged-values). The other steps are for a bug."),
            Step::command("Save the node's log, on its host, and report the bug.", "journalctl -u keypact -n 500"),
            Step::advice("If the message says that it cannot reload, do not restart it. [The cluster rebuilds it](troubleshooting.md#a-replica-cannot-reload)."),
            Step::command("Otherwise restart the node, once the others can do without it.", "keypact node can-stop NODE --wait 600 && systemctl restart keypact"),
            Step::advice("If it stops again, upgrade to a release with a fix, or [replace the node](nodes.md#replace-a-failed-node)."),
        ],
        ReplicaStopped {
            problem: "{partition} has a replica on node {node} that has stopped at entry {entry}[ ({command})] because of a bug",
            advice: "others have applied it, so restart, upgrade or replace that node",
            next: OnHost("keypact node can-stop {node} --wait 600 && systemctl restart keypact"),
        }
        ReplicaStoppedAtDamage {
            problem: "{partition} has a replica on node {node} that has stopped at entry {entry}[ ({command})] because of a damaged value",
            advice: "others have applied it, so wait for its rebuild, and check that node's disk",
            next: Anywhere("keypact status --check"),
        }
        ReplicaCannotReload {
            problem: "{partition} has a replica on node {node} that has stopped at entry {entry}[ ({command})] because of a bug, and cannot reload ({detail})",
            advice: "others have applied it, so wait for its rebuild, and replace that node if none begins",
            next: Anywhere("keypact status --check"),
        }
    }
    ReplicaDown "replica_down", Degraded, alert after 5 min {
        meaning: "A replica's node is down.",
        runbook: [START, READ_EXIT, CHECK_CUT_OFF, REPLACE],
        ReplicaDown {
            problem: "{partition} is under-replicated: its replica on node {node} is down",
            advice: "start or replace that node",
            next: OnHost("systemctl start keypact"),
        }
    }
    ReplicaRebuilding "replica_rebuilding", Degraded, alert after 5 min {
        meaning: "A replica is receiving the partition's data, other than in a move.",
        runbook: [
            Step::command("Wait until the condition ends. The replica needs no help, and receives up to `move_bytes_per_second`.", "keypact status --check"),
            Step::command("If that takes longer than its size explains, read the log on its host.", "journalctl -u keypact -n 50"),
            AWAIT_STOP,
        ],
        ReplicaRebuilding {
            problem: "{partition} is under-replicated: its replica on node {node} is being rebuilt",
            advice: "wait for it before you stop a node",
            next: Anywhere("keypact status --check"),
        }
    }
    ReplicaLagging "replica_lagging", Degraded, alert after 5 min {
        meaning: "A replica is ten election timeouts behind, reaches no leader, has no disk space, or has left its chain because its node is slow.",
        runbook: [
            SHOW_STATUS,
            READ_LOG,
            SHOW_LOAD,
            Step::advice("Give the node what it lacks: disk space, CPU time, a faster disk or a working network. It then catches up by itself."),
        ],
        ReplicaBehind {
            problem: "{partition} is under-replicated: its replica on node {node} is behind",
            advice: "if that lasts, check that node's disk, CPU and network",
            next: OnHost("journalctl -u keypact -n 50"),
        }
        ReplicaWithoutLeader {
            problem: "{partition} is under-replicated: its replica on node {node} reaches no leader",
            advice: "if that lasts, check that node's network",
            next: OnHost("journalctl -u keypact -n 50"),
        }
        ReplicaWithoutSpace {
            problem: "{partition} is under-replicated: its replica on node {node} has no disk space",
            advice: "free space on that node",
            next: OnHost("df -h"),
        }
        ReplicaOutOfChain {
            problem: "{partition} is under-replicated: its replica on node {node} is out of the chain",
            advice: "it returns once that node is no longer slow",
            next: Anywhere("keypact runbook node_slow"),
        }
    }
    ReplicaMissing "replica_missing", Degraded, alert after 5 min {
        meaning: "A partition has fewer replicas than `REPLICAS`.",
        runbook: [
            SHOW_MOVES,
            Step::advice("If nothing moves, there are too few nodes, so [add one](nodes.md#add-a-node)."),
            Step::command("Or accept fewer replicas, and with them fewer tolerated failures.", "keypact keyspace alter KEYSPACE --replicas COUNT"),
        ],
        TooFewNodes {
            problem: "{partition} is under-replicated: it has {value} of {limit:replicas}",
            advice: "add a node, or lower REPLICAS",
            next: Next::Runbook,
        }
        RepairPending {
            problem: "{partition} is under-replicated: it has {value} of {limit:replicas}",
            advice: "`KEYSPACE MOVES` shows the repair",
            next: Anywhere("{redis_cli} KEYSPACE MOVES"),
        }
    }
    FileDamaged "file_damaged", Degraded, alert after 5 min {
        meaning: "A node has found a damaged file, and has not replaced it yet.",
        runbook: [
            Step::advice("Do not stop the node. It [writes the file again](nodes.md#damaged-files) from memory, and could not start without it."),
            Step::command("That needs a quorum of the file's partitions, so see whether nodes are down, and start them.", "keypact status"),
            READ_LOG,
            Step::advice("If files are damaged repeatedly, replace the disk, and then [the node](nodes.md#replace-a-failed-node)."),
        ],
        FileDamaged {
            problem: "node {node} is replacing its damaged file {detail}",
            advice: "do not stop it meanwhile, and check its disk",
            next: OnHost("journalctl -u keypact -n 50"),
        }
    }
    ValueDamaged "value_damaged", Degraded, alert after 5 min {
        meaning: "A replica of a disk keyspace cannot read a value.",
        runbook: [
            Step::command("If the partition has other replicas, they [rebuild this one](nodes.md#damaged-values). See whether nodes are down, and start them.", "keypact status"),
            Step::command("Otherwise set the key again, from the application or a backup, or delete it.", "redis-cli -h HOST -p PORT DEL KEY"),
            READ_LOG,
            Step::advice("If values are damaged repeatedly, replace the disk, and then [the node](nodes.md#replace-a-failed-node)."),
        ],
        ValueDamaged {
            problem: "{partition} has a damaged value[ of the key '{key}'] on node {node} ({detail})",
            advice: "wait for the other replicas to rebuild that one, and check its disk",
            next: Anywhere("keypact status --check"),
        }
        OnlyValueDamaged {
            problem: "{partition} has a damaged value[ of the key '{key}'] on node {node} ({detail})",
            advice: "no other replica has it, so set or delete the key, and check the disk",
            next: OnHost("journalctl -u keypact -n 50"),
        }
    }
    NoPassword "no_password", Warning, alert after 15 min {
        meaning: "A node listens beyond loopback, and some user needs no password.",
        runbook: [
            Step::command("Find the users that are marked `nopass`.", "redis-cli -h HOST -p PORT ACL LIST"),
            Step::command("Give each [a password](users.md), which its clients need from their next login on.", "redis-cli -h HOST -p PORT ACL SETUSER NAME '>PASSWORD'"),
        ],
        NoPassword {
            problem: "node {node} listens beyond loopback and needs no password for some user",
            advice: "`ACL LIST` marks such users nopass, and `ACL SETUSER NAME >PASSWORD` closes them",
            next: Anywhere("{redis_cli} ACL LIST"),
        }
    }
    DiskLow "disk_low", Warning, alert after 15 min {
        meaning: "A node has less than twice its disk reserve free.",
        runbook: [
            SHOW_SPACE,
            FREE_SPACE,
            Step::advice("Act before the free space falls to the [reserve](capacity.md#disk), where the node stops storing writes."),
        ],
        DiskLow {
            problem: "node {node} is low on disk space",
            advice: "free space or enlarge the volume before it is full",
            next: OnHost("df -h"),
        }
    }
    MemoryLow "memory_low", Warning, alert after 1 min {
        meaning: "Data that can be neither evicted nor moved to disk fills 90 % of a node's or a keyspace's memory limit. The warning ends below 85 %.",
        runbook: [RAISE_NODE_LIMIT, RAISE_KEYSPACE_LIMIT, FIND_LARGE_KEYS, EVICT],
        NodeMemoryLow {
            problem: "node {node} is low on memory, and will refuse writes at its maxmemory of {limit:bytes}: it uses {value:bytes}, and {detail}[, much of it in the key '{key}']",
            advice: "delete keys, choose an EVICTION policy, or give the node more memory[ by raising maxmemory to {proposal}]",
            next: Anywhere("{redis_cli} CONFIG SET maxmemory {proposal}"),
        }
        KeyspaceMemoryLow {
            problem: "keyspace {keyspace} is low on memory, and will refuse writes at its own MAXMEMORY of {limit:bytes}: it holds {value:bytes}[, much of it in the key '{key}']",
            advice: "delete keys, choose an EVICTION policy, or raise the keyspace's MAXMEMORY",
            next: Anywhere("keypact keyspace alter {keyspace} --maxmemory {proposal}"),
        }
    }
    MemoryOvercommitted "memory_overcommitted", Warning, alert after 15 min {
        meaning: "A node has too little memory for its `maxmemory`, or for its keyspaces' limits.",
        runbook: [
            Step::advice("Give the node [more memory](capacity.md#memory), if you can."),
            Step::command("Otherwise lower its limit to the size in the message. If it holds more than that, it evicts keys or refuses writes.", "redis-cli -h HOST -p PORT CONFIG SET maxmemory SIZE"),
            Step::advice("Change the setting in its file too, so that it survives a restart."),
        ],
        MemoryOvercommitted {
            problem: "node {node} has {limit:mib} of memory, but needs {value:mib} for {detail}, so it may be killed before it reaches that limit",
            advice: "give it more memory[, or set maxmemory to at most {proposal}]",
            next: Anywhere("{redis_cli} CONFIG SET maxmemory {proposal}"),
        }
    }
    NodeSlow "node_slow", Warning, alert after 15 min {
        meaning: "A node is much slower than the others, and gives up its roles.",
        runbook: [
            SHOW_LOAD,
            READ_LOG,
            Step::advice("Lift its CPU limit, or repair its disk or network. It then [takes its roles back](nodes.md#slow-nodes) by itself."),
            Step::advice("Its own clients stay slow until then, so send them to other nodes."),
        ],
        SlowResponses {
            problem: "node {node} {detail}, so it gives up its roles where it can",
            advice: "check its CPU limit, its host and its network",
            next: OnHost("vmstat 1 5"),
        }
        SlowDisk {
            problem: "node {node} {detail}, so it gives up its roles where it can",
            advice: "check its disk",
            next: OnHost("vmstat 1 5"),
        }
    }
    LinkRelayed "link_relayed", Warning, alert after 15 min {
        meaning: "A node reaches another only through a third.",
        runbook: [
            READ_LOG,
            CHECK_NETWORK,
            Step::advice("Until then, do not stop the node that relays."),
        ],
        LinkRelayed {
            problem: "node {node} reaches {nodes} only through node {via}",
            advice: "check the network between them",
            next: OnHost("journalctl -u keypact -n 50"),
        }
    }
    TooFewHosts "too_few_hosts", Warning, alert after 15 min {
        meaning: "A partition depends on one host, and no other can take its replicas.",
        runbook: [
            Step::command("List the nodes with their hosts.", "keypact keyspace nodes"),
            Step::advice("[Add a node](nodes.md#add-a-node) on another host, or start one that is down. Replicas then move there by themselves."),
            Step::advice("If there are three hosts already, choose a number of replicas that [fits them](nodes.md#replicas-and-votes-on-one-host)."),
        ],
        TooFewHosts {
            problem: "{partition} would not survive the loss of {detail}",
            advice: "run nodes on more hosts",
            next: Anywhere("keypact keyspace nodes"),
        }
    }
    ReplicasReduced "replicas_reduced", Warning, alert after 15 min {
        meaning: "A keyspace with `REPLICAS auto` has fewer replicas, because nodes are drained.",
        runbook: [
            Step::advice("If the drained node is to leave, [add another](nodes.md#add-a-node)."),
            Step::command("Otherwise take it back.", "keypact node drain NODE --cancel"),
        ],
        ReplicasReduced {
            problem: "keyspace {keyspace} keeps only {value} of its {limit:replicas}, because nodes are drained",
            advice: "add a node, or run `keypact node drain --cancel`",
            next: Anywhere("keypact node drain {first_node} --cancel"),
        }
    }
    CertificateExpiring "certificate_expiring", Warning, alert after 60 min {
        meaning: "A node's TLS certificate, or the authority that has signed it, expires within 14 days or has expired.",
        runbook: [
            Step::advice("If it is the authority, [change that first](security.md#renewal)."),
            Step::command(
                "Issue a new certificate, with the directory of the authority. If another authority signs yours, ask that instead.",
                "keypact cert --dir AUTHORITY --host HOST --out NEW_FILES",
            ),
            Step::advice("Replace the node's `tls_cert` and `tls_key` with the new files. It loads them within two seconds."),
            Step::command("If the condition stays, the node has refused the files. Its log says why.", "journalctl -u keypact -n 50"),
        ],
        CertificateExpiring {
            problem: "node {node} has a TLS certificate that expires in {value:duration}",
            advice: "renew it, or clients and peers will be unable to connect",
            next: Next::Runbook,
        }
        CertificateExpired {
            problem: "node {node} has an expired TLS certificate, so clients and peers cannot open new connections to it",
            advice: "renew it, which needs no restart",
            next: Next::Runbook,
        }
        AuthorityExpiring {
            problem: "the authority that has signed the TLS certificate of node {node} expires in {value:duration}",
            advice: "change the authority, or most clients will refuse the certificate",
            next: Next::Runbook,
        }
        AuthorityExpired {
            problem: "the authority that has signed the TLS certificate of node {node} has expired, so most clients refuse that certificate",
            advice: "change the authority",
            next: Next::Runbook,
        }
    }
    ClockSkew "clock_skew", Warning, alert after 5 min {
        meaning: "A node's clock differs from the cluster's time by more than a second.",
        runbook: [
            Step::command(
                "Compare the clock of every host with one that you trust. The [cluster's time](clocks.md) is that of a majority, so with two nodes, or if most clocks are wrong, the node that is named may be right.",
                "date -u",
            ),
            Step::command("On each host whose clock is wrong, turn on its synchronization. The node needs no restart.", "timedatectl set-ntp true"),
        ],
        ClockAhead {
            problem: "the clock of node {node} is {value:duration} ahead of the cluster's time[, and with only {nodes} to compare, either may be wrong]",
            advice: "synchronize the clocks of all hosts, since keys expire at the wrong time once most are wrong",
            next: OnHost("timedatectl set-ntp true"),
        }
        ClockBehind {
            problem: "the clock of node {node} is {value:duration} behind the cluster's time[, and with only {nodes} to compare, either may be wrong]",
            advice: "synchronize the clocks of all hosts, since keys expire at the wrong time once most are wrong",
            next: OnHost("timedatectl set-ntp true"),
        }
    }
    TransactionInDoubt "transaction_in_doubt", Warning, alert after 2 min {
        meaning: "A transaction across partitions has awaited its outcome for over 10 s, and may keep its keys locked.",
        runbook: [
            Step::command("List the unfinished transactions, with the partitions that they wait for.", "redis-cli -h HOST -p PORT TXN LIST"),
            Step::command("Find the partition that is unavailable. It is one of those, or their coordinator.", "keypact status"),
            Step::command(
                "Repair that partition, usually by starting its nodes. The transaction then ends by itself, and no command can force its outcome.",
                "systemctl start keypact",
            ),
        ],
        TransactionInDoubt {
            problem: "transaction {detail} has been in doubt for {value:duration} in {partition}[, so its keys stay locked, such as '{key}']",
            advice: "it ends by itself once its coordinator and all of its partitions are available",
            next: Anywhere("{redis_cli} TXN INFO {detail}"),
        }
    }
    ExpirySuspended "expiry_suspended", Warning, alert after 15 min {
        meaning: "A stopped import keeps keys from expiring.",
        runbook: [RESUME_IMPORT],
        ExpirySuspended {
            problem: "an import has stopped or stalled, and the keys that it copied do not expire",
            advice: "run the same `keypact import --follow` again and end it with Ctrl-C, which also works without the source",
            next: Next::Runbook,
        }
    }
    FollowerMissing "follower_missing", Warning, alert after 5 min {
        meaning: "A continuous backup, standby or named reader has not returned since a recovery or restore, or an import has stopped.",
        runbook: [
            LIST_READERS,
            Step::command(
                "For a backup, check that its endpoints and its user belong to this cluster, and restart it. It [resumes](recovery.md#after-a-recovery-or-restore) with a new full backup, and keeps the earlier moments.",
                "systemctl restart keypact-backup",
            ),
            Step::command(
                "A standby may have writes that this cluster has lost, so save those first. Then stop its export, and overwrite it. Once this command follows, Ctrl-C pauses it, and the service can take over.",
                "keypact export --follow --service --replace URL",
            ),
            RESUME_IMPORT,
            Step::command(
                "Any other reader must start again from a copy, so delete its cursor. Do the same for a tool that is retired or has a new target, or if this cluster is only a test of the backup.",
                "keypact feed KEYSPACES --forget READER",
            ),
        ],
        BackupMissing {
            problem: "the followed backup with the reader {reader} has not returned since the recovery or restore, so it stores no new writes",
            advice: "restart it on its host with the same target, or delete the reader with `keypact feed '{detail}' --forget {reader}` if it is retired",
            next: Anywhere("systemctl restart keypact-backup"),
        }
        StandbyMissing {
            problem: "the standby with the reader {reader} has not returned since the recovery or restore, so it lacks the new writes",
            advice: "wait if its new copy has begun; otherwise save any writes that only it has, stop its export and overwrite it, or delete the reader with `keypact feed '{detail}' --forget {reader}` if it is retired",
            next: Next::Runbook,
        }
        ReaderMissing {
            problem: "the reader {reader} of {detail} has not returned since the recovery or restore, and its cursor is of no use here",
            advice: "delete the cursor, and start the reader again from a copy",
            next: Anywhere("keypact feed {detail} --forget {reader}"),
        }
        ImportMissing {
            problem: "an import has not reported for {limit:duration}, so the cluster gets no new writes from its source",
            advice: "run the same `keypact import --follow` again, and end it with Ctrl-C once you no longer need it",
            next: Next::Runbook,
        }
    }
    FollowerGap "follower_gap", Warning, alert after 15 min {
        meaning: "A continuous backup or standby has missed changes, and has not finished a new copy.",
        runbook: [LIST_READERS, READ_TOOL_LOG, START_TOOL, FORGET_READER],
        FollowerGap {
            problem: "the {detail} with the reader {reader} has missed changes and needs a new copy, which it takes by itself",
            advice: "check that it runs, or delete the reader with `keypact feed KEYSPACES --forget NAME` if it is retired",
            next: Anywhere("keypact feed --readers"),
        }
    }
    FollowerBehind "follower_behind", Warning, alert after 15 min {
        meaning: "A continuous backup or standby lacks a write that is 30 s old, or has not reported for that long.",
        runbook: [LIST_READERS, READ_TOOL_LOG, START_TOOL, FORGET_READER],
        FollowerBehind {
            problem: "the {detail} with the reader {reader} lacks writes that are over {limit:duration} old",
            advice: "check that it runs and reaches its target, or delete the reader with `keypact feed KEYSPACES --forget NAME` if it is retired",
            next: Anywhere("keypact feed --readers"),
        }
        FollowerStopped {
            problem: "the {detail} with the reader {reader} has not reported for {limit:duration}, so it may lack writes",
            advice: "check that it runs, or delete the reader with `keypact feed KEYSPACES --forget NAME` if it is retired",
            next: Anywhere("keypact feed --readers"),
        }
    }
    FollowerOmitsKeyspace "follower_omits_keyspace", Warning, alert after 15 min {
        meaning: "A continuous backup or standby has at most periodic copies of a keyspace that could have a feed.",
        runbook: [Step::command("Turn the keyspace's feed on.", "keypact keyspace alter KEYSPACE --feed 64mb")],
        FollowerOmitsKeyspace {
            problem: "the {detail} with the reader {reader} has at most periodic copies of keyspace {keyspace}",
            advice: "turn its feed on with `KEYSPACE ALTER {keyspace} FEED 64mb`",
            next: Anywhere("keypact keyspace alter {keyspace} --feed 64mb"),
        }
    }
}
