//! The crash-recoverable state machine that executes a plan.

use alloc::vec::Vec;
use core::fmt;

use bytes::Bytes;
use keypact_protocol::{DecodeError, NodeId, Plant, Wire, planted};

use crate::codec;
use crate::holding::MoveId;
use crate::map::{Map, MapError};
use crate::placement::throttle::Debt;
use crate::placement::{Plan, PlanError, Step, Throttle};
use crate::slice::Position;

/// The progress of a plan's step. The discriminants are stored in checkpoints.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum StepState {
    /// The step has not started.
    Waiting = 0,
    /// The step is in flight: its nodes may be copying the slice.
    Started = 1,
    /// The map assigns the slice to the step's new replicas.
    Done = 2,
    /// The step was cancelled before it started.
    Cancelled = 3,
}

/// A log record of a change to an [`Executor`]. Persist it before sending any message that depends on the
/// change, and pass it to [`Executor::replay`] after a restart.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum ExecutorRecord<B> {
    /// A plan was accepted.
    Begun {
        /// The plan's number, greater than that of every earlier plan.
        plan_id: u64,
        /// The plan to execute.
        plan: Plan<B>,
    },
    /// A step started. Without this record, a restart would forget that the source may have stopped serving,
    /// and cancelling the step would leave the slice unavailable.
    Started(MoveId),
    /// A step completed: the map assigns its slice to the new replicas, at the next version.
    Switched(MoveId),
    /// Waiting steps were cancelled.
    Cancelled {
        /// The number of the steps' plan.
        plan_id: u64,
        /// The indexes of the cancelled steps.
        steps: Vec<u32>,
    },
    /// The map was split at this position, between plans. No data moved.
    Split(B),
    /// The two slices that met at this position were merged, between plans. No data moved.
    Merged(B),
}

/// Why an [`Executor`] rejected a call or a record. Its state is unchanged, except that replaying an invalid
/// `Cancelled` record may have cancelled the steps listed before the invalid one.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum ExecutorError {
    /// The plan is not valid for the current map.
    Plan(PlanError),
    /// The step belongs to another plan or is not in the required state, usually because a message was
    /// delayed or duplicated.
    Stale(MoveId),
    /// The current plan has unfinished steps.
    Busy,
    /// The map cannot be split or merged at that position.
    Map(MapError),
    /// The plan's number is not greater than the latest plan's.
    OldPlan {
        /// The rejected number.
        plan_id: u64,
        /// The latest plan's number.
        newest: u64,
    },
}

impl fmt::Display for ExecutorError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            ExecutorError::Plan(error) => write!(f, "{error}; nothing changed"),
            ExecutorError::Stale(id) => write!(f, "step {id} is not in progress; nothing changed"),
            ExecutorError::Map(error) => write!(f, "{error}"),
            ExecutorError::Busy => f.write_str("a plan is in progress; nothing changed"),
            ExecutorError::OldPlan { plan_id, newest } => {
                write!(f, "plan {plan_id} comes after plan {newest}; nothing changed")
            }
        }
    }
}

impl core::error::Error for ExecutorError {}

/// Owns a partition map and applies one plan at a time to it.
///
/// Call [`begin`](Self::begin), then [`start_next`](Self::start_next) for steps to send to their nodes, and
/// [`switch`](Self::switch) when a step's data has been copied. Each change returns an [`ExecutorRecord`] to
/// persist.
///
/// To recover, start from the initial map ([`Executor::new`]) or a checkpoint ([`Executor::decode`]) and
/// [`replay`](Self::replay) the later records. Then resend the [`started`](Self::started) steps; copying is
/// idempotent ([`crate::Holdings::take`]). A saved map alone is not a checkpoint: nodes reject plans whose
/// numbering restarts, and a source may have stopped serving for a step in flight.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Executor<B> {
    map: Map<B>,
    plan_id: u64,
    plan: Plan<B>,
    states: Vec<StepState>,
    throttle: Throttle,
    debt: Debt,
}

impl<B: Position> Executor<B> {
    /// Creates an idle executor for a map that no plan has changed yet.
    #[must_use]
    pub fn new(map: Map<B>, throttle: Throttle) -> Executor<B> {
        let plan = Plan { base: map.version(), steps: Vec::new() };
        Executor { map, plan_id: 0, plan, states: Vec::new(), throttle, debt: Debt::default() }
    }

    /// Returns the current map, which reflects all switched steps.
    #[must_use]
    pub fn map(&self) -> &Map<B> {
        &self.map
    }

    /// Returns the latest plan's number, or 0 before the first plan.
    #[must_use]
    pub fn plan_id(&self) -> u64 {
        self.plan_id
    }

    /// Returns the latest plan, finished or not. It is empty before the first plan.
    #[must_use]
    pub fn plan(&self) -> &Plan<B> {
        &self.plan
    }

    /// Returns the state of each step of the latest plan, in plan order.
    #[must_use]
    pub fn states(&self) -> &[StepState] {
        &self.states
    }

    /// Returns whether every step is done or cancelled. The caller must still notify the source and target of
    /// each switched step until they acknowledge, even after a later plan has begun.
    #[must_use]
    pub fn is_idle(&self) -> bool {
        self.states.iter().all(|state| matches!(state, StepState::Done | StepState::Cancelled))
    }

    /// Returns step `id` and its state, or `None` if it is not a step of the latest plan.
    #[must_use]
    pub fn step(&self, id: MoveId) -> Option<(&Step<B>, StepState)> {
        if id.plan != self.plan_id {
            return None;
        }
        let step = self.plan.steps.get(id.step as usize)?;
        Some((step, self.states[id.step as usize]))
    }

    /// Validates `plan` against the map and makes it the current plan, with all steps waiting. Persist the
    /// returned record before starting a step.
    ///
    /// # Errors
    /// [`ExecutorError::Busy`] unless idle; [`ExecutorError::OldPlan`] unless `plan_id` exceeds the latest
    /// number; [`ExecutorError::Plan`] if [`Plan::dry_run`] fails.
    pub fn begin(&mut self, plan_id: u64, plan: Plan<B>) -> Result<ExecutorRecord<B>, ExecutorError> {
        if !self.is_idle() {
            return Err(ExecutorError::Busy);
        }
        if plan_id <= self.plan_id {
            return Err(ExecutorError::OldPlan { plan_id, newest: self.plan_id });
        }
        if !planted(Plant::PlanMovesAKeyTwice) {
            plan.dry_run(&self.map, &self.throttle).map_err(ExecutorError::Plan)?;
        }
        let record = ExecutorRecord::Begun { plan_id, plan };
        self.adopt(record.clone());
        Ok(record)
    }

    fn adopt(&mut self, begun: ExecutorRecord<B>) {
        let ExecutorRecord::Begun { plan_id, plan } = begun else { return };
        self.states = alloc::vec![StepState::Waiting; plan.steps.len()];
        self.plan_id = plan_id;
        self.plan = plan;
        assert!(self.states.len() == self.plan.steps.len(), "each step has a state");
    }

    /// Splits the map at `at`, as [`Map::split`] does. Persist the returned record before publishing the map.
    ///
    /// # Errors
    /// [`ExecutorError::Busy`] unless idle; [`ExecutorError::Map`] if `at` is already a boundary.
    pub fn split(&mut self, at: &B) -> Result<ExecutorRecord<B>, ExecutorError> {
        if !self.is_idle() {
            return Err(ExecutorError::Busy);
        }
        self.map.split(at).map_err(ExecutorError::Map)?;
        Ok(ExecutorRecord::Split(at.clone()))
    }

    /// Merges the slices that meet at `at`, as [`Map::merge`] does. Persist the returned record before
    /// publishing the map.
    ///
    /// # Errors
    /// [`ExecutorError::Busy`] unless idle; [`ExecutorError::Map`] if the slices cannot be merged.
    pub fn merge(&mut self, at: &B) -> Result<ExecutorRecord<B>, ExecutorError> {
        if !self.is_idle() {
            return Err(ExecutorError::Busy);
        }
        self.map.merge(at).map_err(ExecutorError::Map)?;
        Ok(ExecutorRecord::Merged(at.clone()))
    }

    /// Starts the first waiting step that the throttle allows at `now_ms`, if any. Persist the returned
    /// record before contacting the step's nodes. Call repeatedly until it returns `None`. O(steps) per
    /// candidate examined.
    pub fn start_next(&mut self, now_ms: u64) -> Option<(MoveId, ExecutorRecord<B>)> {
        if !self.debt.is_paid(now_ms) {
            return None;
        }
        let in_flight = self.started().count();
        if in_flight >= self.throttle.steps_max.max(1) {
            return None;
        }
        let next = (0..self.states.len()).find(|at| {
            self.states[*at] == StepState::Waiting
                && self.matches_map(*at)
                && self.nodes_of(*at).all(|node| self.load_of(node) < self.throttle.steps_per_node_max.max(1))
        })?;
        self.states[next] = StepState::Started;
        self.debt.charge(&self.throttle, self.plan.steps[next].copied_bytes(), now_ms);
        assert!(self.started().count() == in_flight + 1, "exactly one step was started");
        let id = MoveId { plan: self.plan_id, step: next as u32 };
        Some((id, ExecutorRecord::Started(id)))
    }

    /// Returns whether the map has the replicas that step `at` expects. Only an injected bug makes this
    /// false.
    fn matches_map(&self, at: usize) -> bool {
        let step = &self.plan.steps[at];
        self.map.overlapping(&step.slice).iter().all(|part| part.replicas == step.from)
    }

    /// Returns the earliest time at which the bandwidth limit allows another step, on the clock of
    /// [`Executor::start_next`]. The concurrency limits may delay it further.
    #[must_use]
    pub fn next_start_ms(&self) -> u64 {
        self.debt.paid_at_ms()
    }

    /// Returns the receivers and the sender of step `at`.
    fn nodes_of(&self, at: usize) -> impl Iterator<Item = NodeId> {
        let step = &self.plan.steps[at];
        step.receivers().chain(core::iter::once(step.sender()))
    }

    /// Returns the number of steps in flight that involve `node`.
    fn load_of(&self, node: NodeId) -> usize {
        let takes_part = |id: &MoveId| self.nodes_of(id.step as usize).any(|other| other == node);
        self.started().filter(takes_part).count()
    }

    /// Returns the steps in flight. Resend each to its nodes until they acknowledge it.
    pub fn started(&self) -> impl Iterator<Item = MoveId> {
        let started = self.states.iter().enumerate().filter(|(_, state)| **state == StepState::Started);
        started.map(|(at, _)| MoveId { plan: self.plan_id, step: at as u32 })
    }

    /// Completes step `id`: assigns its slice to the new replicas and increments the map version. Call this
    /// once all receivers have stored the slice durably, and persist the returned record before publishing
    /// the map.
    ///
    /// # Errors
    /// [`ExecutorError::Stale`] if the step belongs to another plan or is not in flight.
    pub fn switch(&mut self, id: MoveId) -> Result<ExecutorRecord<B>, ExecutorError> {
        if self.step(id).is_none_or(|(_, state)| state != StepState::Started) {
            return Err(ExecutorError::Stale(id));
        }
        self.apply(id);
        Ok(ExecutorRecord::Switched(id))
    }

    fn apply(&mut self, id: MoveId) {
        let at = id.step as usize;
        let step = &self.plan.steps[at];
        let before = self.map.version();
        let assigned = self.map.assign(&step.slice, &step.from, &step.to);
        assert!(assigned.is_ok(), "the plan was validated: {assigned:?}");
        assert!(self.map.version() == before + 1, "a switch increments the version once");
        self.states[at] = StepState::Done;
    }

    /// Cancels all waiting steps and returns the record to persist, or `None` if none was waiting. Steps in
    /// flight must still complete. The map stays valid, because any subset of a plan's steps may be applied.
    pub fn cancel(&mut self) -> Option<ExecutorRecord<B>> {
        let waiting = self.states.iter().enumerate().filter(|(_, state)| **state == StepState::Waiting);
        let steps: Vec<u32> = waiting.map(|(at, _)| at as u32).collect();
        if steps.is_empty() {
            return None;
        }
        for step in &steps {
            self.states[*step as usize] = StepState::Cancelled;
        }
        assert!(!self.states.contains(&StepState::Waiting), "no step is left waiting");
        Some(ExecutorRecord::Cancelled { plan_id: self.plan_id, steps })
    }

    /// Appends a checkpoint of the map, the plan and its progress to `out`. The throttle is not included.
    ///
    /// Once the checkpoint is durable, earlier records may be deleted. The caller must itself keep the steps
    /// of earlier plans that nodes have not yet acknowledged (see [`Executor::is_idle`]).
    pub fn encode(&self, out: &mut Vec<u8>) {
        out.extend_from_slice(&self.map.framed());
        out.extend_from_slice(&self.plan.framed());
        out.extend_from_slice(&self.plan_id.to_le_bytes());
        out.extend(self.states.iter().map(|state| *state as u8));
    }

    /// Restores an executor from `bytes`, which must be exactly one checkpoint. The bandwidth limit starts
    /// with no debt.
    ///
    /// # Errors
    /// [`DecodeError`] if the checkpoint is malformed or its plan is inconsistent with its map.
    pub fn decode(mut bytes: Bytes, throttle: Throttle) -> Result<Executor<B>, DecodeError> {
        let map = Map::take_framed(&mut bytes)?.ok_or(DecodeError::new("a whole map"))?;
        let plan = Plan::take_framed(&mut bytes)?.ok_or(DecodeError::new("a whole plan"))?;
        let plan_id = codec::u64(&mut bytes)?;
        let states = bytes.iter().map(|byte| STATES.get(usize::from(*byte)).copied());
        let states = states.collect::<Option<_>>().ok_or(DecodeError::new("a step's state"))?;
        let executor = Executor { map, plan_id, plan, states, throttle, debt: Debt::default() };
        if !executor.fits() {
            return Err(DecodeError::new("a plan that fits its map"));
        }
        executor.assert_invariants();
        Ok(executor)
    }

    /// Returns whether the plan and its step states are consistent with the map.
    fn fits(&self) -> bool {
        let is_held = |(step, state): (&Step<B>, &StepState)| {
            let holders = if *state == StepState::Done { &step.to } else { &step.from };
            self.map.overlapping(&step.slice).iter().all(|part| part.replicas == *holders)
        };
        self.states.len() == self.plan.steps.len()
            && self.plan.base <= self.map.version()
            && self.plan.check_disjoint().is_ok()
            && self.plan.steps.iter().zip(&self.states).all(is_held)
    }

    /// Applies a persisted record during recovery. Replay records in the order in which they were written.
    ///
    /// # Errors
    /// An [`ExecutorError`] if the record cannot follow the current state.
    pub fn replay(&mut self, record: ExecutorRecord<B>) -> Result<(), ExecutorError> {
        match record {
            ExecutorRecord::Begun { plan_id, plan } => {
                if plan_id <= self.plan_id {
                    return Err(ExecutorError::OldPlan { plan_id, newest: self.plan_id });
                }
                self.adopt(ExecutorRecord::Begun { plan_id, plan });
            }
            ExecutorRecord::Started(id) => {
                if self.step(id).is_none_or(|(_, state)| state != StepState::Waiting) {
                    return Err(ExecutorError::Stale(id));
                }
                self.states[id.step as usize] = StepState::Started;
            }
            ExecutorRecord::Switched(id) => {
                let Some((step, state)) = self.step(id) else { return Err(ExecutorError::Stale(id)) };
                if state != StepState::Started {
                    return Err(ExecutorError::Stale(id));
                }
                let fits = self.map.clone().assign(&step.slice, &step.from, &step.to);
                fits.map_err(|why| ExecutorError::Plan(PlanError::Step { step: id.step as usize, why }))?;
                if !planted(Plant::ResumedPlanBeginsAnew) {
                    self.apply(id);
                }
            }
            ExecutorRecord::Cancelled { plan_id, steps } => {
                for step in steps {
                    let id = MoveId { plan: plan_id, step };
                    if self.step(id).is_none_or(|(_, state)| state != StepState::Waiting) {
                        return Err(ExecutorError::Stale(id));
                    }
                    self.states[step as usize] = StepState::Cancelled;
                }
            }
            ExecutorRecord::Split(at) => self.map.split(&at).map_err(ExecutorError::Map)?,
            ExecutorRecord::Merged(at) => self.map.merge(&at).map_err(ExecutorError::Map)?,
        }
        Ok(())
    }

    /// Checks the executor's invariants. O(1).
    ///
    /// # Panics
    /// If a step has no state, or the map is older than the plan's base version.
    pub fn assert_invariants(&self) {
        assert!(self.states.len() == self.plan.steps.len(), "each step has a state");
        assert!(
            self.map.version() >= self.plan.base || self.plan.steps.is_empty(),
            "the map is not older than the plan"
        );
    }
}

/// The step states, indexed by their encoding in a checkpoint.
const STATES: [StepState; 4] =
    [StepState::Waiting, StepState::Started, StepState::Done, StepState::Cancelled];

const BEGUN: u8 = 0;
const SWITCHED: u8 = 1;
const CANCELLED: u8 = 2;
const SPLIT: u8 = 3;
const MERGED: u8 = 4;
const STARTED: u8 = 5;

impl<B: Position> Wire for ExecutorRecord<B> {
    fn encode(&self, out: &mut Vec<u8>) {
        match self {
            ExecutorRecord::Begun { plan_id, plan } => {
                out.push(BEGUN);
                out.extend_from_slice(&plan_id.to_le_bytes());
                plan.encode(out);
            }
            ExecutorRecord::Started(id) | ExecutorRecord::Switched(id) => {
                let is_switched = matches!(self, ExecutorRecord::Switched(_));
                out.push(if is_switched { SWITCHED } else { STARTED });
                out.extend_from_slice(&id.plan.to_le_bytes());
                out.extend_from_slice(&id.step.to_le_bytes());
            }
            ExecutorRecord::Cancelled { plan_id, steps } => {
                out.push(CANCELLED);
                out.extend_from_slice(&plan_id.to_le_bytes());
                codec::push_len(steps.len(), out);
                for step in steps {
                    out.extend_from_slice(&step.to_le_bytes());
                }
            }
            ExecutorRecord::Split(at) => {
                out.push(SPLIT);
                at.encode(out);
            }
            ExecutorRecord::Merged(at) => {
                out.push(MERGED);
                at.encode(out);
            }
        }
    }

    fn decode(mut bytes: Bytes) -> Result<ExecutorRecord<B>, DecodeError> {
        let record = match codec::byte(&mut bytes)? {
            BEGUN => {
                let plan_id = codec::u64(&mut bytes)?;
                return Ok(ExecutorRecord::Begun { plan_id, plan: Plan::decode(bytes)? });
            }
            kind @ (STARTED | SWITCHED) => {
                let plan = codec::u64(&mut bytes)?;
                let id = MoveId { plan, step: codec::u32(&mut bytes)? };
                if kind == STARTED { ExecutorRecord::Started(id) } else { ExecutorRecord::Switched(id) }
            }
            CANCELLED => {
                let plan_id = codec::u64(&mut bytes)?;
                let count = codec::len(&mut bytes)?;
                let steps = (0..count).map(|_| codec::u32(&mut bytes)).collect::<Result<_, _>>()?;
                ExecutorRecord::Cancelled { plan_id, steps }
            }
            SPLIT => ExecutorRecord::Split(B::decode(&mut bytes)?),
            MERGED => ExecutorRecord::Merged(B::decode(&mut bytes)?),
            _ => return Err(DecodeError::new("an executor's record")),
        };
        codec::end(&bytes)?;
        Ok(record)
    }
}
