//! Replica placement, rebalancing plans, and their execution.
//!
//! ```text
//!   balance / even_out: choose replica sets, with few moves and across failure domains
//!        │ target map
//!        ▼
//!   Plan::between(map, wanted): one step per slice whose replicas change ── dry_run ──▶ cost estimate
//!        │
//!        ▼
//!   Executor, per step:  Waiting ──start_next (throttled)──▶ Started ──switch (map version + 1)──▶ Done
//! ```
//!
//! After a restart the caller resends every started step; a switched step is never executed again.
//!
//! A [`Plan`] is plain data that can be reviewed, stored or sent. Its steps are independent, so any order is
//! correct. They are ordered to keep a node from receiving much data before it has shed some.

mod balance;
mod execute;
mod plan;
mod throttle;

pub use balance::{PlacementError, Unit, balance, even_out};
pub use execute::{Executor, ExecutorError, ExecutorRecord, StepState};
pub use plan::{DryRun, Flow, Plan, PlanError, Step};
pub use throttle::Throttle;
