//! Property tests of the clocks, each against a simple model: sets of events.

mod context;
mod goldens;
mod hybrid;
mod vector;
mod wire;

use super::{Dot, ReplicaId};

pub(super) fn dot(replica: u64, counter: u64) -> Dot {
    Dot::new(ReplicaId(replica), counter)
}
