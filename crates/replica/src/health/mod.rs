//! Observes a replica for the operator, and stops one whose state is in doubt.

pub(crate) mod damage;
pub(crate) mod holdings;
pub(crate) mod monitor;
pub(crate) mod obstruction;
pub(crate) mod quarantine;
pub(crate) mod report;
