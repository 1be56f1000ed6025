//! Invariant: no entry is stamped later than a majority of clocks allow.
//!
//! A clock's *error* is what it shows beyond true time. The greatest error that a majority of the voters' clocks have each shown at some moment,
//! and the bound on skew, limit all stamps: a minority of wrong clocks never moves the time by which keys expire. Where voters come and go, those
//! of every configuration count that a leader has used, and the members of every roster.

use keypact_node::{DEFAULT, Member};
use keypact_protocol::NodeId;
use keypact_simulator::{Counters, Violation};

use crate::node::process::NodeProcess;

const MS_NS: u64 = 1_000_000;

/// The clocks of a cluster's nodes, as they were seen.
#[derive(Debug)]
pub(crate) struct StampWatch {
    /// The greatest error that each node's wall clock has shown, or `None` before its first step.
    errors_ms: Vec<Option<i64>>,
    /// All sets of voters by which a node has led, and all rosters.
    voters: Vec<Vec<NodeId>>,
    /// How much faster one clock may run than another in this simulation, in parts per million.
    drift_ppm: u64,
    /// Steps of a leader whose clock was beyond the bound.
    steps_beyond_bound: u64,
}

impl StampWatch {
    pub(crate) fn new(nodes: usize, drift_ppm: u64) -> StampWatch {
        assert!(nodes > 0, "a cluster has at least one node");
        StampWatch { errors_ms: vec![None; nodes], voters: Vec::new(), drift_ppm, steps_beyond_bound: 0 }
    }

    /// A node has stepped, at true time `now_ns`. O(nodes).
    pub(crate) fn stepped(
        &mut self,
        now_ns: u64,
        node: NodeId,
        process: &NodeProcess,
    ) -> Result<(), Violation> {
        let now_ms = now_ns / MS_NS;
        let error_ms = signed(process.wall_ms()) - signed(now_ms);
        let seen = &mut self.errors_ms[node.0 as usize - 1];
        *seen = Some(seen.map_or(error_ms, |before| before.max(error_ms)));
        let Some(raft) = process.node().raft(DEFAULT) else { return Ok(()) };
        let leads = raft.leader() == Some(node);
        if leads {
            let members = raft.membership().members().iter();
            self.note_voters(members.filter(|member| member.seat.votes()).map(|member| member.id));
        }
        self.note_voters(process.node().roster().nodes().iter().map(Member::node_id));
        let Some(majority_ms) = self.majority_ms() else { return Ok(()) };
        let allowed_error_ms = majority_ms + signed(process.node().config().clock_skew_bound_ms);
        if leads && error_ms > allowed_error_ms {
            self.steps_beyond_bound += 1;
        }
        // Between messages, a node estimates a peer's clock by its own monotonic clock, which may be off by this much.
        let drift_ms = now_ms * self.drift_ppm / 1_000_000 + 1;
        let latest_ms = signed(now_ms) + allowed_error_ms + signed(drift_ms);
        let stamp_ms = process.seen().stamp_ms;
        if stamp_ms > latest_ms {
            let detail = format!(
                "{node} applied an entry whose timestamp is {} ms later than the majority's clocks and the skew bound allow",
                stamp_ms - latest_ms
            );
            return Err(Violation::new("stamps-within-a-majority", detail));
        }
        Ok(())
    }

    fn note_voters(&mut self, voters: impl Iterator<Item = NodeId> + Clone) {
        let is_known = self.voters.iter().rev().any(|known| voters.clone().eq(known.iter().copied()));
        if !is_known {
            self.voters.push(voters.collect());
        }
    }

    /// The greatest error that a majority of some leader's voters have shown.
    fn majority_ms(&self) -> Option<i64> {
        let of_set = |voters: &Vec<NodeId>| {
            let mut errors_ms: Vec<i64> =
                voters.iter().filter_map(|id| self.errors_ms[id.0 as usize - 1]).collect();
            errors_ms.sort_unstable_by(|a, b| b.cmp(a));
            errors_ms.get(voters.len() / 2).copied()
        };
        self.voters.iter().filter_map(of_set).max()
    }

    pub(crate) fn count(&self, counters: &mut Counters) {
        counters.add("leader-clock-too-far-ahead", self.steps_beyond_bound);
    }
}

fn signed(number: u64) -> i64 {
    i64::try_from(number).expect("simulated times are far below the limit")
}
