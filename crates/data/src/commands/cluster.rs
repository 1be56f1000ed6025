//! Rows of the `KEYSPACE`, `CLUSTER` and `FOLLOWER` commands: ids 640 to 767, 1720 to 1739, and 3200 to 3219.

use super::*;

const INSPECT: Flags = Flags::STALE.and(Flags::NOSCRIPT).and(Flags::NO_MULTI);
const ADMINISTER: Flags = INSPECT.and(Flags::ADMIN).and(Flags::DANGEROUS);

const DEFAULT_MAP: &str =
    "Shows the partitions of keyspace `default`. Nodes forward commands and never send MOVED.";
const BY_SCAN: &str =
    "Scans the keys that `SCAN` covers at this node, which by default are all of the database.";

#[rustfmt::skip]
pub(crate) const ROWS: &[Spec] = &[
    row!(640 "keyspace" -2, Flags::CONTAINER, NONE &[], Cluster "0.1.0" "as its subcommands",
        "Manages keyspaces and their replicas.", "", &[], Node),
    row!(641 "keyspace|create" -3, ADMINISTER, NONE &[], Cluster "0.1.0" "O(N) in partitions and in keys of `default`",
        "Creates a keyspace that owns the keys `name:*`, or one database.",
        "name [REPLICATION raft|chain|leader-follower|gossip] [PARTITIONING hash|range|ring] [PARTITIONS n] [REPLICAS n|auto] \
         [ACKS n] [READS level] [DURABILITY always|everysec|none] [DATABASE n] [MAXMEMORY size] [EVICTION policy] \
         [ATOMICITY global|partition] [ORDER bytes|integer] [SPLITSIZE size] [SPLITLOAD n] [FEED size|off] [RATE n|off] \
         [STORAGE memory|disk] \
         [HOME region] [REGIONS a,b] [SURVIVE zone|region] [READERS a,b] [MAXSTALENESS ms] [SPLIT point ...] [ADOPT] [DRYRUN]", &[], Node),
    row!(642 "keyspace|alter" -4, ADMINISTER, NONE &[], Cluster "0.1.0" "O(N) in partitions",
        "Changes a keyspace's policy while it serves, or cancels such a change.",
        "name [REPLICATION raft|chain|leader-follower|gossip] [PARTITIONING hash|range|ring] [PARTITIONS n] [REPLICAS n|auto] \
         [ACKS n] [READS level] [DURABILITY always|everysec|none] [MAXMEMORY size] [EVICTION policy] \
         [ATOMICITY global|partition] [ORDER bytes|integer] [SPLITSIZE size] [SPLITLOAD n] [FEED size|off] [RATE n|off] \
         [STORAGE memory|disk] \
         [HOME region|none] [REGIONS a,b|none] [SURVIVE zone|region|none] [READERS a,b|none] [MAXSTALENESS ms|none] \
         [SPLIT point ...] [DRYRUN] [CANCEL]", &[], Node),
    row!(643 "keyspace|drop" -3, ADMINISTER, NONE &[], Cluster "0.1.0" "O(N) in partitions",
        "Deletes a keyspace and all its keys, or returns the keys to `default`.", "name [KEEP] [DRYRUN]", &[], Node),
    row!(644 "keyspace|list" 2, INSPECT, NONE &[], Cluster "0.1.0" "O(N) in keyspaces",
        "Lists the keyspaces and their policies.", "", &[VARIES], Node),
    row!(645 "keyspace|info" 3, INSPECT, NONE &[], Cluster "0.1.0" "O(N) in replicas",
        "Shows a keyspace's partitions, roles, lag, keys and bytes.", "name", &[VARIES], Node),
    row!(646 "keyspace|contract" 3, INSPECT, NONE &[], Cluster "0.1.0" "O(N) in commands",
        "States what a keyspace guarantees and what it can lose.", "name", &[], Node),
    row!(647 "keyspace|losses" 3, INSPECT, NONE &[], Cluster "0.1.0" "O(N) in partitions",
        "Lists the writes that failovers of a leader-follower keyspace lost.", "name", &[VARIES], Node),
    row!(648 "keyspace|failover" -3, ADMINISTER, NONE &[], Cluster "0.1.0" "O(N) in partitions",
        "Changes a keyspace's leaders or chain heads.", "name [PARTITION n] [TO node] [FORCE]", &[], Node),
    row!(649 "keyspace|split" 4, ADMINISTER, NONE &[], Cluster "0.1.0" "O(N) in keys moved",
        "Splits a range partition at a key.", "name point", &[], Node),
    row!(650 "keyspace|move" 6, ADMINISTER, NONE &[], Cluster "0.1.0" "O(1)",
        "Queues a move of one replica to another node.", "name partition from-node to-node", &[], Node),
    row!(651 "keyspace|rebalance" -2, ADMINISTER, NONE &[], Cluster "0.1.0" "O(N*M) in replicas and nodes",
        "Queues the moves that spread replicas and leaders evenly.", "[DRYRUN|CANCEL]", &[], Node),
    row!(652 "keyspace|drain" -3, ADMINISTER, NONE &[], Cluster "0.1.0" "O(N*M) in replicas and nodes",
        "Moves all replicas off the nodes and keeps new ones away.", "node [node ...] [DRYRUN|CANCEL]", &[], Node),
    row!(653 "keyspace|moves" 2, INSPECT, NONE &[], Cluster "0.1.0" "O(N) in partitions",
        "Lists the moves that are running or queued.", "", &[VARIES], Node),
    row!(654 "keyspace|nodes" 2, INSPECT, NONE &[], Cluster "0.1.0" "O(N) in replicas",
        "Lists the nodes with their zones, hosts and numbers of replicas.", "", &[VARIES], Node),
    row!(655 "keyspace|help" 2, ALWAYS, NONE &[], Cluster "0.1.0" "O(1)",
        "Lists the subcommands of KEYSPACE.", "", &[], Node),
    row!(1730 "keyspace|merge" -3, ADMINISTER, NONE &[], Cluster "0.1.0" "O(N) in keys moved",
        "Merges the range partitions that meet at a key, or the smallest adjacent pair.", "name [point]", &[], Node),
    row!(3200 "keyspace|refuse" -4, ADMINISTER, NONE &[], Cluster "0.1.0" "O(N) in replicas",
        "Makes all replicas skip a log entry that has stopped their partition.", "name entry [FORCE] [WAIT]", &[], Node),
    row!(700 "cluster" -2, Flags::CONTAINER, NONE &[], Cluster "3.0.0" "as its subcommands",
        "Describes the cluster to Redis Cluster clients.", "", &[], Node),
    row!(701 "cluster|slots" 2, INSPECT, NONE &[], Cluster "3.0.0" "O(N) in partitions",
        "Maps slot ranges to nodes.", "", &[VARIES], Node).differs(DEFAULT_MAP),
    row!(702 "cluster|shards" 2, INSPECT, NONE &[], Cluster "7.0.0" "O(N) in nodes and partitions",
        "Lists each primary with its slots and replicas.", "", &[VARIES], Node).differs(DEFAULT_MAP),
    row!(703 "cluster|nodes" 2, INSPECT, NONE &[], Cluster "3.0.0" "O(N) in nodes and partitions",
        "Describes each node in one line.", "", &[VARIES], Node).differs(DEFAULT_MAP),
    row!(704 "cluster|info" 2, INSPECT, NONE &[], Cluster "3.0.0" "O(N) in partitions",
        "Summarizes the state of the cluster.", "", &[VARIES], Node).differs("Has no message counters."),
    row!(705 "cluster|keyslot" 3, INSPECT, NONE &[], Cluster "3.0.0" "O(N) in the key's length",
        "Returns a key's hash slot.", "key", &[], Node),
    row!(706 "cluster|myid" 2, INSPECT, NONE &[], Cluster "3.0.0" "O(1)",
        "Returns this node's id.", "", &[], Node),
    row!(1720 "cluster|myshardid" 2, INSPECT, NONE &[], Cluster "7.2.0" "O(N) in partitions",
        "Returns the id of this node's shard.", "", &[VARIES], Node)
        .differs("It is the id of the shard's primary, so a failover changes it."),
    row!(1721 "cluster|replicas" 3, ADMINISTER, NONE &[], Cluster "5.0.0" "O(N) in nodes and partitions",
        "Describes the replicas of a primary.", "node-id", &[VARIES], Node).differs(DEFAULT_MAP),
    row!(1722 "cluster|slaves" 3, ADMINISTER, NONE &[], Cluster "3.0.0" "O(N) in nodes and partitions",
        "The same as CLUSTER REPLICAS.", "node-id", &[VARIES], Node).differs(DEFAULT_MAP),
    row!(1723 "cluster|links" 2, INSPECT, NONE &[], Cluster "7.0.0" "O(N) in nodes",
        "Lists this node's links to and from its peers.", "", &[VARIES], Node),
    row!(1724 "cluster|count-failure-reports" 3, ADMINISTER, NONE &[], Cluster "3.0.0" "O(N) in nodes",
        "Counts the reports that a node has failed.", "node-id", &[VARIES], Node)
        .differs("Counts only this node's own view: 0 or 1."),
    row!(1725 "cluster|countkeysinslot" 3, INSPECT, NONE &[], Cluster "3.0.0" "O(N) in all keys",
        "Counts the keys in a hash slot.", "slot", &[], Node).differs(BY_SCAN),
    row!(1726 "cluster|getkeysinslot" 4, INSPECT, NONE &[], Cluster "3.0.0" "O(N) in all keys",
        "Lists keys in a hash slot.", "slot count", &[VARIES], Node).differs(BY_SCAN),
    row!(1727 "cluster|slot-stats" -4, INSPECT, NONE &[], Cluster "8.2.0" "O(N) in all keys",
        "Counts the keys in each hash slot.", "SLOTSRANGE start-slot end-slot | ORDERBY metric [LIMIT limit] [ASC | DESC]",
        &[VARIES, SHARDS], Node)
        .differs("Scans as `CLUSTER COUNTKEYSINSLOT` does. Every node lists all slots, and the only metric is `key-count`."),
    row!(1728 "cluster|getslotmigrations" 2, ADMINISTER, NONE &[], Cluster "9.0.0" "O(1)",
        "Lists slot migrations.", "", &[], Node).differs("Always empty; see `KEYSPACE MOVES`."),
    row!(1729 "cluster|migration" -4, ADMINISTER, NONE &[], Cluster "8.4.0" "O(1)",
        "Lists slot migrations.", "STATUS ALL | STATUS ID task-id", &[], Node)
        .differs("Only `STATUS`, which is always empty; see `KEYSPACE MOVES`."),
    row!(707 "cluster|help" 2, ALWAYS, NONE &[], Cluster "5.0.0" "O(1)",
        "Lists the subcommands of CLUSTER.", "", &[], Node),
    row!(3206 "follower" -2, Flags::CONTAINER, NONE &[], Cluster "0.1.0" "as its subcommands",
        "Keeps the late writes of an import or export out of its target.", "", &[], Node),
    row!(3207 "follower|attach" 3, INSPECT, NONE &[], Cluster "0.1.0" "O(1)",
        "Binds this connection to the current epoch of one or all databases, and returns the epoch and the registered run.",
        "database|*", &[VARIES], Node),
    row!(3208 "follower|fence" -3, INSPECT.and(Flags::DANGEROUS), NONE &[], Cluster "0.1.0" "O(N) in partitions",
        "Begins an epoch, so that connections of earlier ones can no longer write, and optionally registers a run.",
        "database|* [run ticket]", &[], Node),
    row!(3209 "follower|help" 2, ALWAYS, NONE &[], Cluster "0.1.0" "O(1)",
        "Lists the subcommands of FOLLOWER.", "", &[], Node),
];
