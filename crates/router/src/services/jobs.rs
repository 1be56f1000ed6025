//! Long work, and partitions that jobs have borrowed.

use keypact_data::Partition;
use keypact_data::internal::spill::Load;
use keypact_protocol::GroupId;
use keypact_replica::{Culprit, Replica, loan_overdue_ns};
use keypact_shared::env::notices::Notice;
use keypact_shared::jobs::{Jobs, Lane, Owner};

use super::Services;

impl Services<'_> {
    #[inline]
    pub fn jobs(&self) -> &Jobs {
        &self.env.shared.jobs
    }

    /// The workers, and the budget of the main thread, which decides whether work may run there now.
    #[inline]
    pub fn jobs_mut(&mut self) -> &mut Jobs {
        &mut self.env.shared.jobs
    }

    /// Runs `work` on a worker. Its result comes as [`Notice::JobDone`].
    pub fn submit_job<T: Send + 'static>(
        &mut self,
        tag: u64,
        lane: Lane,
        cost_ns: u64,
        work: impl FnOnce() -> T + Send + 'static,
    ) {
        self.env.shared.jobs.submit(Owner::Module(self.module, tag), lane, cost_ns, work);
    }

    /// Whether a job has the group's partition. [`Notice::Returned`] follows, unless the replica is dropped.
    #[inline]
    pub fn is_lent(&self, group: GroupId) -> bool {
        self.plane.groups.get(group).is_some_and(|replica| replica.core.is_lent())
    }

    /// Whether the local replica has entries or reads that wait for a job.
    pub fn has_backlog(&self, group: GroupId) -> bool {
        self.plane.groups.get(group).is_some_and(Replica::has_backlog)
    }

    /// When a job of this cost that is submitted now becomes overdue.
    pub fn overdue_ns(&self, cost_ns: u64) -> u64 {
        loan_overdue_ns(cost_ns, &self.env)
    }

    /// Has a notice delivered again once a partition that is lent may have returned.
    pub fn postpone(&mut self, group: GroupId, notice: Notice) {
        let replica = self.plane.groups.get_mut(group).expect("the caller found it lent");
        replica.core.partition.postpone(self.module, notice);
    }

    /// Has a notice delivered again once a walk that waits for the disk may have received values.
    pub fn postpone_until_read(&mut self, group: GroupId, notice: Notice) {
        let replica =
            self.plane.groups.activate(group, self.env.shared).expect("the caller has seen its partition");
        replica.residency.postpone(self.module, notice);
    }

    /// Brings values of a local partition into memory, and returns the load's number. [`Notice::Returned`] follows its end.
    pub fn load(&mut self, group: GroupId, load: Load) -> u64 {
        let replica = self.plane.groups.get_mut(group).expect("the caller has seen its partition");
        replica.misses.load_for_module(load, &mut replica.core, &mut self.env)
    }

    /// Runs a [metered](Jobs::submit_metered) evaluation with a partition that is here. Its result comes as [`Notice::JobDone`], unless the replica is dropped.
    pub fn lend<T: Send + 'static>(
        &mut self,
        group: GroupId,
        tag: u64,
        cost_ns: u64,
        known_bytes: usize,
        attempt: impl FnMut(&mut Partition) -> Option<T> + Send + 'static,
    ) {
        let replica = self.plane.groups.get_mut(group).expect("the caller has seen its partition");
        replica.lend_for((self.module, tag), cost_ns, known_bytes, &mut self.env, attempt);
    }

    /// Names the request for which the partition has just been lent, for the status of a stall.
    pub fn attribute_loan(&mut self, group: GroupId, culprit: Culprit) {
        let replica = self.plane.groups.get_mut(group).expect("the caller has just lent its partition");
        replica.core.partition.attribute(culprit);
    }
}
