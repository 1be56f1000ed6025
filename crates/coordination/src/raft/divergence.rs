//! Stopping when committed entries contradict the leader.
//!
//! Leader completeness (paper, 5.4.3) rules this out as long as disks keep what they synced. If it happens
//! anyway, a leader was elected with the vote of a member that lost data, and this member may hold the only
//! copy of acknowledged writes.

use core::fmt;

use keypact_log::Position;
use keypact_protocol::NodeId;

use super::Raft;

/// Evidence that the leader's log differs from entries that this member knows to be committed.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct Divergence {
    /// The leader.
    pub leader: NodeId,
    /// The leader's entry that differs.
    pub entry: Position,
    /// This member's commit index.
    pub commit_index: u64,
}

impl fmt::Display for Divergence {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Divergence { leader, entry: Position { index, term }, commit_index } = self;
        write!(
            f,
            "entry {index} (term {term}) of the leader, node {}, contradicts this replica's log, which is committed up to {commit_index}: \
             a node has lost synced data, and this directory may hold the only copy of acknowledged writes",
            leader.0
        )
    }
}

impl Raft {
    /// Set once the leader has contradicted a committed entry. The member then ignores every input, and its
    /// host should stop.
    #[must_use]
    pub fn divergence(&self) -> Option<Divergence> {
        self.divergence
    }

    /// Compares an entry of the leader's log with the committed part of this one. Returns whether they have
    /// diverged.
    pub(super) fn diverges_at(&mut self, leader: NodeId, entry: Position) -> bool {
        // A leader sends term 0 for an entry that it has compacted.
        if entry.index > self.commit || entry.term == 0 {
            return false;
        }
        let differs = match self.tail.term_at(entry.index) {
            Some(term) => term != entry.term,
            // The entry is compacted, but terms never decrease along a log.
            None => entry.term > self.tail.base().term,
        };
        if differs {
            assert!(!self.is_leader(), "only a follower compares its log");
            self.divergence = Some(Divergence { leader, entry, commit_index: self.commit });
            self.leader = None;
        }
        differs
    }
}
