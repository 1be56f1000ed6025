//! Lease exclusivity: once a newer leader has committed an entry, no older leader serves a lease read
//! (thesis, 6.4.1).
//!
//! A client history reveals an overlong lease only if the same key was written meanwhile. This check detects
//! it at the first read.

use alloc::format;
use alloc::vec;
use alloc::vec::Vec;

use super::{Observation, Violation};
use crate::raft::Raft;

#[derive(Debug)]
pub(super) struct LeaseExclusivity {
    /// For each member, the number of lease reads that it has served since it last started.
    answered: Vec<u64>,
    /// The newest term whose leader has committed an entry of its own.
    newest_term: u64,
}

impl LeaseExclusivity {
    pub(super) fn new(members: usize) -> LeaseExclusivity {
        LeaseExclusivity { answered: vec![0; members], newest_term: 0 }
    }

    /// Checks any lease reads served since `before`, the member's previous observation. O(1).
    #[inline]
    pub(super) fn check(&mut self, at: usize, before: &Observation, raft: &Raft) -> Result<(), Violation> {
        let known = if before.same_run { self.answered[at] } else { 0 };
        let answered = raft.counters().lease_reads;
        assert!(answered >= known, "the lease read count never decreases");
        self.answered[at] = answered;
        // A leader that saw a higher term in this batch served its reads in its previous term.
        let term = if before.same_run && before.leads { before.term } else { raft.term() };
        if answered > known && term < self.newest_term {
            return Err(Violation {
                property: "lease exclusivity",
                detail: format!(
                    "{}, leader of term {term}, served a lease read after the leader of term {} committed",
                    raft.config().id,
                    self.newest_term
                ),
            });
        }
        if raft.term() > self.newest_term
            && raft.term_start().is_some_and(|start| raft.commit_index() >= start)
        {
            self.newest_term = raft.term();
        }
        Ok(())
    }
}
