//! The applications of scenario `swarm`. Those for tracking and topics are the workloads of scenarios `caching` and `topics`.

mod announcements;
mod bank;
mod cursors;
mod deadlines;
mod definitions;
mod documents;
mod evictions;
mod filters;
mod histories;
mod mirrors;
mod panics;
mod queues;
mod quotas;
mod resends;
mod revisions;
mod revocations;
mod temporaries;
mod users;

pub(super) use self::announcements::Announcements;
pub(super) use self::bank::Bank;
pub(super) use self::cursors::Cursors;
pub(super) use self::deadlines::Deadlines;
pub(super) use self::definitions::Definitions;
pub(super) use self::documents::Documents;
pub(super) use self::evictions::Evictions;
pub(super) use self::filters::Filters;
pub(super) use self::histories::Histories;
pub(super) use self::mirrors::Mirrors;
pub(super) use self::panics::{Panics, StopWatch};
pub(super) use self::queues::Queues;
pub(super) use self::quotas::Quotas;
pub(super) use self::resends::{COMMAND_TIMEOUT_MS, Resends};
pub(super) use self::revisions::Revisions;
pub(super) use self::revocations::Revocations;
pub(super) use self::temporaries::Temporaries;
pub(super) use self::users::Users;
