//! Rebalancing plans: the difference between two maps, as a list of steps.

use alloc::collections::BTreeMap;
use alloc::vec::Vec;
use core::fmt;

use bytes::Bytes;
use keypact_protocol::{DecodeError, NodeId, Plant, Wire, planted};

use crate::codec;
use crate::map::{Map, MapError, is_valid_replica_set};
use crate::placement::Throttle;
use crate::slice::{Position, Slice};

/// One step of a [`Plan`]: the reassignment of a slice from one replica set to another.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Step<B> {
    /// The positions to reassign.
    pub slice: Slice<B>,
    /// The replicas before the step, owner first.
    pub from: Vec<NodeId>,
    /// The replicas after the step, owner first.
    pub to: Vec<NodeId>,
    /// The estimated size of one copy of the slice, in bytes.
    pub bytes: u64,
}

impl<B: Position> Step<B> {
    /// Returns the nodes that need a copy: those in `to` but not in `from`.
    pub fn receivers(&self) -> impl Iterator<Item = NodeId> {
        self.to.iter().copied().filter(|node| !self.from.contains(node))
    }

    /// Returns the nodes that may delete their copy after the step: those in `from` but not in `to`.
    pub fn leavers(&self) -> impl Iterator<Item = NodeId> {
        self.from.iter().copied().filter(|node| !self.to.contains(node))
    }

    /// Returns the node that sends the copies: the first departing replica, or the old owner if none departs.
    #[must_use]
    pub fn sender(&self) -> NodeId {
        self.leavers().next().unwrap_or(self.from[0])
    }

    /// Returns the bytes to transfer: the slice's size times the number of receivers, saturating.
    #[must_use]
    pub fn copied_bytes(&self) -> u64 {
        self.bytes.saturating_mul(self.receivers().count() as u64)
    }
}

impl<B: Position> fmt::Display for Step<B> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let names = |f: &mut fmt::Formatter<'_>, nodes: &[NodeId]| {
            nodes
                .iter()
                .enumerate()
                .try_for_each(|(at, node)| write!(f, "{}{node}", if at == 0 { "" } else { "," }))
        };
        write!(f, "{:?} ", self.slice)?;
        names(f, &self.from)?;
        f.write_str(" -> ")?;
        names(f, &self.to)?;
        write!(f, ", {} bytes", self.copied_bytes())
    }
}

/// The reassignments that turn one map into another. No two steps may overlap.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Plan<B> {
    /// The version of the map to which the plan applies.
    pub base: u64,
    /// The steps, in their preferred start order.
    pub steps: Vec<Step<B>>,
}

/// Why a plan cannot be executed. The map is unchanged.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum PlanError {
    /// The plan was made for a different version of the map.
    OtherBase {
        /// The plan's base version.
        planned: u64,
        /// The map's current version.
        found: u64,
    },
    /// A step cannot be applied to the map.
    Step {
        /// The step's index.
        step: usize,
        /// The error from [`Map::assign`].
        why: MapError,
    },
    /// Two steps move the same position.
    Twice {
        /// The index of the later step.
        step: usize,
    },
}

impl fmt::Display for PlanError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            PlanError::OtherBase { planned, found } => {
                write!(f, "the plan is for version {planned} of the map, which is at {found}; make a new one")
            }
            PlanError::Step { step, why } => write!(f, "step {step}: {why}"),
            PlanError::Twice { step } => write!(f, "step {step} overlaps an earlier step"),
        }
    }
}

impl core::error::Error for PlanError {}

/// The data that one node transfers during a plan.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Flow {
    /// Bytes received.
    pub in_bytes: u64,
    /// Bytes sent.
    pub out_bytes: u64,
}

/// The estimated cost of a plan, from [`Plan::dry_run`]. Byte counts saturate at `u64::MAX`.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct DryRun {
    /// The number of steps.
    pub steps: usize,
    /// The number of slice copies, one for each receiver of each step.
    pub copies: usize,
    /// The total size of those copies, in bytes.
    pub bytes: u64,
    /// The traffic of each node that sends or receives data.
    pub flows: BTreeMap<NodeId, Flow>,
    /// The map's version after all steps.
    pub version: u64,
    /// The time needed to transfer `bytes` at the throttle's bandwidth, in milliseconds.
    pub least_ms: u64,
}

impl<B: Position> Plan<B> {
    /// Computes the plan from `map` to `wanted` with the fewest copies: one step for each maximal slice that
    /// has the same old replicas and the same, different, new ones. `bytes` estimates the size of one copy of
    /// a slice. O(slices of both maps + steps * nodes).
    #[must_use]
    pub fn between(map: &Map<B>, wanted: &Map<B>, mut bytes: impl FnMut(&Slice<B>) -> u64) -> Plan<B> {
        let mut steps: Vec<Step<B>> = Vec::new();
        let (mut at, mut wanted_at) = (0, 0);
        while let (Some(old), Some(new)) = (map.parts().get(at), wanted.parts().get(wanted_at)) {
            let both = old.slice.intersection(&new.slice).expect("both maps cover the space");
            at += usize::from(old.slice.high() == both.high());
            wanted_at += usize::from(new.slice.high() == both.high());
            if old.replicas == new.replicas {
                continue;
            }
            let step = Step { slice: both, from: old.replicas.clone(), to: new.replicas.clone(), bytes: 0 };
            match steps.last_mut().filter(|last| last.slice.high() == Some(step.slice.low())) {
                Some(last) if last.from == step.from && last.to == step.to => {
                    last.slice.high = step.slice.high;
                }
                _ => steps.push(step),
            }
        }
        assert!(
            at == map.parts().len() && wanted_at == wanted.parts().len(),
            "both maps were walked to the end"
        );
        for step in &mut steps {
            step.bytes = bytes(&step.slice);
        }
        if planted(Plant::PlanMovesAKeyTwice) {
            detour(&mut steps, map);
        }
        Plan { base: map.version(), steps: ordered(steps) }
    }

    /// Validates the plan against `map` and estimates its cost, without changing anything. O(steps * slices).
    ///
    /// # Errors
    /// [`PlanError`] if the plan is for another map version, two steps overlap, or a step does not apply.
    pub fn dry_run(&self, map: &Map<B>, throttle: &Throttle) -> Result<DryRun, PlanError> {
        if self.base != map.version() {
            return Err(PlanError::OtherBase { planned: self.base, found: map.version() });
        }
        self.check_disjoint()?;
        let mut after = map.clone();
        let mut run = DryRun {
            steps: self.steps.len(),
            copies: 0,
            bytes: 0,
            flows: BTreeMap::new(),
            version: map.version(),
            least_ms: 0,
        };
        for (step, planned) in self.steps.iter().enumerate() {
            after
                .assign(&planned.slice, &planned.from, &planned.to)
                .map_err(|why| PlanError::Step { step, why })?;
            for receiver in planned.receivers() {
                run.copies += 1;
                run.bytes = run.bytes.saturating_add(planned.bytes);
                let taker = run.flows.entry(receiver).or_default();
                taker.in_bytes = taker.in_bytes.saturating_add(planned.bytes);
                let giver = run.flows.entry(planned.sender()).or_default();
                giver.out_bytes = giver.out_bytes.saturating_add(planned.bytes);
            }
        }
        after.assert_invariants();
        run.version = after.version();
        run.least_ms = throttle.least_ms(run.bytes);
        assert!(
            run.version == map.version() + self.steps.len() as u64,
            "each step increments the version once"
        );
        Ok(run)
    }

    /// Checks that no two steps overlap.
    pub(super) fn check_disjoint(&self) -> Result<(), PlanError> {
        let mut order: Vec<usize> = (0..self.steps.len()).collect();
        order.sort_by(|a, b| self.steps[*a].slice.low().cmp(self.steps[*b].slice.low()));
        for pair in order.windows(2) {
            let (first, second) = (&self.steps[pair[0]].slice, &self.steps[pair[1]].slice);
            if first.intersection(second).is_some() {
                return Err(PlanError::Twice { step: pair[0].max(pair[1]) });
            }
        }
        Ok(())
    }
}

/// Orders steps so that no node receives much data before it has shed some. Steps are queued by their first
/// receiver, in slice order, and the next one comes from the receiver with the lowest net gain so far.
/// O(steps * nodes).
fn ordered<B: Position>(steps: Vec<Step<B>>) -> Vec<Step<B>> {
    let count = steps.len();
    let mut queues: BTreeMap<NodeId, Vec<Step<B>>> = BTreeMap::new();
    for step in steps.into_iter().rev() {
        let receiver = step.receivers().next().unwrap_or(step.to[0]);
        queues.entry(receiver).or_default().push(step);
    }
    // Sizes are untrusted, but `i128` holds 2^20 steps of 2^64 bytes each.
    let mut gained: BTreeMap<NodeId, i128> = BTreeMap::new();
    let mut ordered = Vec::with_capacity(count);
    while let Some(receiver) = queues
        .iter()
        .filter(|(_, queue)| !queue.is_empty())
        .map(|(node, _)| *node)
        .min_by_key(|node| gained.get(node).copied().unwrap_or(0))
    {
        let step = queues.get_mut(&receiver).and_then(Vec::pop).expect("the queue is not empty");
        let size = i128::from(step.bytes.max(1));
        for node in step.receivers() {
            *gained.entry(node).or_default() += size;
        }
        for node in step.leavers() {
            *gained.entry(node).or_default() -= size;
        }
        ordered.push(step);
    }
    assert!(ordered.len() == count, "ordering keeps every step");
    ordered
}

/// An injected bug: routes the first step's slice through a third node.
fn detour<B: Position>(steps: &mut Vec<Step<B>>, map: &Map<B>) {
    let Some(first) = steps.first().cloned() else { return };
    let involved = |node: &NodeId| first.from.contains(node) || first.to.contains(node);
    let owners = map.parts().iter().map(|part| part.owner());
    if let Some(third) = owners.into_iter().find(|node| !involved(node)) {
        let back = Step { from: alloc::vec![third], ..first.clone() };
        steps[0].to = alloc::vec![third];
        steps.push(back);
    }
}

impl<B: Position> Wire for Plan<B> {
    fn encode(&self, out: &mut Vec<u8>) {
        out.extend_from_slice(&self.base.to_le_bytes());
        codec::push_len(self.steps.len(), out);
        for step in &self.steps {
            step.slice.encode_to(out);
            codec::push_nodes(&step.from, out);
            codec::push_nodes(&step.to, out);
            out.extend_from_slice(&step.bytes.to_le_bytes());
        }
    }

    fn decode(mut bytes: Bytes) -> Result<Plan<B>, DecodeError> {
        let base = codec::u64(&mut bytes)?;
        let count = codec::len(&mut bytes)?;
        let mut steps = Vec::new();
        for _ in 0..count {
            let slice = Slice::decode_from(&mut bytes)?;
            let from = codec::nodes(&mut bytes)?;
            let to = codec::nodes(&mut bytes)?;
            if !is_valid_replica_set(&from) || !is_valid_replica_set(&to) {
                return Err(DecodeError::new("a step with non-empty, duplicate-free replica sets"));
            }
            steps.push(Step { slice, from, to, bytes: codec::u64(&mut bytes)? });
        }
        codec::end(&bytes)?;
        Ok(Plan { base, steps })
    }
}
