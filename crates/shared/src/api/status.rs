//! Status, reports and counters.

use serde::Serialize;

/// A node's part in a group.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Role {
    /// Takes writes.
    Leader,
    /// Follows a leader.
    Follower,
    /// Asks for votes.
    Candidate,
}

/// A member of a group as the answering node knows it.
#[derive(Clone, Debug, Serialize)]
pub struct SeatStatus {
    /// The node.
    pub node: u64,
    /// Under which life of its folder.
    pub incarnation: u64,
    /// `voter`, `learner`, `joining` or `leaving`.
    pub seat: &'static str,
    /// On the leader: how many entries it lacks. 0 for the leader itself.
    pub missing: Option<u64>,
}

/// One node as another sees it.
#[derive(Clone, Debug, Serialize)]
pub struct NodeStatus {
    /// Its id.
    pub id: u64,
    /// Which life of its folder belongs to the cluster.
    pub incarnation: u64,
    /// Where clients reach it.
    pub resp: String,
    /// Where peers reach it.
    pub peer: String,
    /// Its admin HTTP.
    pub http: String,
    /// Whether it was heard lately.
    pub alive: bool,
    /// Its part in group `default`, as the answering node sees it.
    pub role: Role,
}

/// One group as the answering node sees it.
#[derive(Clone, Debug, Serialize)]
pub struct GroupStatus {
    /// `catalog` or the keyspace's name.
    pub name: String,
    /// The term.
    pub term: u64,
    /// The leader's node id, if one is known.
    pub leader: Option<u64>,
    /// Index up to which the log is committed, as far as this node knows.
    pub commit: u64,
    /// Index up to which this node has applied it.
    pub applied: u64,
    /// On the leader: how many entries the slowest member lacks. Elsewhere: how many entries this node has yet to apply.
    pub lag: u64,
    /// Bytes of the log held in memory since the last checkpoint.
    pub tail_bytes: u64,
    /// Its members by the last configuration in this node's log, by node.
    pub members: Vec<SeatStatus>,
}

/// A life of a node's folder that was removed, and all before.
#[derive(Clone, Copy, Debug, Serialize)]
pub struct GoneStatus {
    /// The node.
    pub node: u64,
    /// The last of its lives that is over.
    pub incarnation: u64,
}

/// A node's answer to "how are you".
#[derive(Clone, Debug, Serialize)]
pub struct Status {
    /// The cluster's name.
    pub cluster: String,
    /// The node that answers.
    pub node: u64,
    /// Which life of its folder answers.
    pub incarnation: u64,
    /// Whether that life was removed from the cluster.
    pub removed: bool,
    /// All nodes of the cluster, as far as this one knows.
    pub nodes: Vec<NodeStatus>,
    /// Nodes that were removed.
    pub gone: Vec<GoneStatus>,
    /// Nodes that ask this one to be admitted, and that the cluster does not know.
    pub asking: Vec<u64>,
    /// The local replicas.
    pub groups: Vec<GroupStatus>,
    /// Keys in all local replicas.
    pub keys: u64,
    /// Bytes of keys and values in all local replicas.
    pub memory_bytes: u64,
}

/// What happened, counted since the start.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, serde::Serialize)]
pub struct Counters {
    /// Writes applied.
    pub writes_applied: u64,
    /// Reads answered.
    pub reads_answered: u64,
    /// Commands forwarded to another node.
    pub forwarded: u64,
    /// Forwarded commands taken from other nodes.
    pub forwards_taken: u64,
    /// Forwarded commands refused for another node to take.
    pub redirects: u64,
    /// Commands answered "uncertain".
    pub uncertain: u64,
    /// Commands refused because no leader was found in time.
    pub no_quorum: u64,
    /// Commands refused because too much was under way.
    pub overloaded: u64,
    /// Times that a command waited because the log had no room before a checkpoint was written.
    pub waits_for_room: u64,
    /// Empty entries proposed so that a read sees a deadline pass.
    pub ticks: u64,
    /// Empty entries proposed so that expired keys leave the memory.
    pub idle_ticks: u64,
    /// Times `KEYS` was answered in slices.
    pub listings: u64,
    /// Reads that waited for a write of their own connection.
    pub reads_after_own_write: u64,
    /// Writes that waited for a read of their own connection.
    pub writes_after_own_read: u64,
    /// Checkpoints begun.
    pub checkpoints: u64,
    /// Snapshots of peers installed.
    pub snapshots_installed: u64,
    /// Steps of a group's members towards what the catalog says, begun by this node as its leader.
    pub member_steps: u64,
    /// Times that this node asked to belong to the cluster.
    pub asked_to_join: u64,
    /// Nodes let in again under a later life of their folder.
    pub readmitted: u64,
}
