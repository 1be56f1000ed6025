//! The leases on the catalog: how a node keeps its own, and when those of a former leader have ended.

pub(crate) mod horizon;
pub(crate) mod renewal;
