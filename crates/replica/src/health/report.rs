//! What a replica reports about itself to the operator.

use serde::Serialize;

/// A replica's progress as its leader sees it.
#[derive(Clone, Copy, Debug, Serialize)]
#[non_exhaustive]
pub struct PeerReport {
    /// The node that hosts it.
    pub node: u64,
    /// Whether commits depend on it.
    pub voter: bool,
    /// Committed entries that it lacks.
    pub lag: u64,
    /// Whether it lacks entries and has stopped acknowledging them.
    pub stalled: bool,
}

/// The state of one local replica.
#[derive(Clone, Debug, Serialize)]
#[non_exhaustive]
pub struct ReplicaReport {
    /// The group's id.
    pub group: u64,
    /// The keyspace's name, or `catalog`.
    pub keyspace: String,
    /// The partition's number in its keyspace, as `KEYSPACE INFO` counts. `None` for the catalog and for a partition that is being split off.
    pub partition: Option<u32>,
    /// While a keyspace changes: `new` if the replica serves no keys yet, `old` if it serves none any more. Totals of keys leave it out.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub copy: Option<&'static str>,
    /// The database that the keyspace belongs to.
    pub database: u8,
    /// The replication protocol.
    pub replication: &'static str,
    /// The replica's role, in the protocol's terms.
    pub role: &'static str,
    /// The term or epoch.
    pub term: u64,
    /// The node that takes writes, if known.
    pub leader: Option<u64>,
    /// The index of the last entry in the local log.
    pub last: u64,
    /// The highest index known to be committed.
    pub commit: u64,
    /// The index of the last applied entry.
    pub applied: u64,
    /// At the leader, the entries that the slowest member lacks. Elsewhere, the committed entries not yet applied here.
    pub lag: u64,
    /// How long the replica has been behind without applying anything, in milliseconds.
    pub stalled_ms: u64,
    /// An upper bound on the age of a follower's data, in milliseconds, if the protocol knows one.
    pub staleness_ms: Option<u64>,
    /// The number of keys.
    pub keys: u64,
    /// The number of keys with an expiry time.
    pub expires: u64,
    /// The memory used by the data.
    pub bytes: u64,
    /// Commands executed by this replica since it started.
    pub operations: u64,
    /// At the leader, the other members.
    pub peers: Vec<PeerReport>,
    /// The index and result of the latest state hash. The index is 0 for gossip, which has no log.
    pub state_hash: Option<(u64, u64)>,
}
