//! What a node exchanges with an external store, such as etcd, that holds the catalog's log in place of its Raft group.
//!
//! The store is linearizable. It holds the log, a lease for each running node, and the name of the leader, which expires with that
//! node's lease. Each change of that name starts a higher term. The driver handles requests in order.

use bytes::Bytes;
use keypact_protocol::{Incarnation, NodeId};

/// One data directory of a node.
pub type LeaseHolder = (NodeId, Incarnation);

/// A request to the store. It has no effect unless the store is still in the term that is given with it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum StoreRequest {
    /// Starts a term with this leader, if it holds a lease.
    Elect(LeaseHolder),
    /// Leaves the catalog without a leader.
    Resign,
    /// Appends entries, if the log ends just before them.
    Append {
        /// The index of the first.
        first_index: u64,
        /// The entries.
        entries: Vec<Bytes>,
    },
    /// Replaces the start of the log.
    Compact {
        /// The last entry to replace.
        index: u64,
        /// The catalog at that index.
        snapshot: Bytes,
    },
    /// Asks for a [`StoreEvent::State`] that is read from now on. The numbers rise.
    Confirm(u64),
}

/// News from the store.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub enum StoreEvent {
    /// The next entry of the log.
    Entry {
        /// Its index.
        index: u64,
        /// Its content.
        entry: Bytes,
        /// If it is the result of this node's [`StoreRequest::Append`], that request's term.
        appended_in: Option<u64>,
    },
    /// The catalog, in place of entries that were compacted.
    Snapshot(Bytes),
    /// One consistent read, after all entries that the log had at that moment. Given at least twice a second.
    State {
        /// The leader.
        leader: Option<LeaseHolder>,
        /// Its term; 0 without a leader.
        term: u64,
        /// The nodes whose leases have not expired.
        live: Vec<LeaseHolder>,
        /// The latest [`StoreRequest::Confirm`] that preceded the read.
        confirmed: u64,
    },
    /// Earlier requests may or may not take effect.
    Disconnected,
}
