//! Observes a replica for the operator, and stops one whose state is in doubt.

pub(crate) mod monitor;
pub(crate) mod quarantine;
pub(crate) mod report;
