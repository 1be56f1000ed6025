//! Long work, and partitions that jobs have borrowed.

use keypact_data::Partition;
use keypact_protocol::GroupId;
use keypact_replica::{Replica, loan_overdue_ns};
use keypact_shared::env::notices::Notice;
use keypact_shared::jobs::{Claim, Jobs, Lane, Owner};

use super::Services;

impl Services<'_> {
    /// The budget of the main thread, which decides whether work may run there now.
    pub fn jobs(&mut self) -> &mut Jobs {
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

    /// The same for work that needs a [reservation](Jobs::submit_metered).
    pub fn submit_metered_job<T: Send + 'static>(
        &mut self,
        tag: u64,
        lane: Lane,
        cost_ns: u64,
        claim: Claim,
        attempt: impl FnMut() -> Option<T> + Send + 'static,
    ) {
        self.env.shared.jobs.submit_metered(Owner::Module(self.module, tag), lane, cost_ns, claim, attempt);
    }

    /// Waits for memory [in turn](Jobs::submit_in_turn). The result is `key` with the reservation.
    pub fn await_turn(&mut self, tag: u64, lane: Lane, claim: Claim, key: u64) {
        let owner = Owner::Module(self.module, tag);
        self.env.shared.jobs.submit_in_turn(owner, lane, 0, claim, move |reservation| (key, reservation));
    }

    /// Whether a job has the group's partition. [`Notice::Returned`] follows, unless the replica is dropped.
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

    /// Whether any job waits for memory.
    pub fn is_short_of_memory(&self) -> bool {
        self.env.shared.jobs.has_memory_waiters()
    }

    /// Frees something large on a worker.
    pub fn discard(&mut self, garbage: impl Send + 'static) {
        self.env.shared.jobs.discard(garbage);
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
    pub fn load(&mut self, group: GroupId, load: keypact_data::internal::spill::Load) -> u64 {
        let replica = self.plane.groups.get_mut(group).expect("the caller has seen its partition");
        replica.misses.load_for_module(load, &mut replica.core, &mut self.env)
    }

    pub fn is_loading(&self, group: GroupId, load: u64) -> bool {
        self.plane.groups.get(group).is_some_and(|replica| replica.misses.is_loading(load))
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
}
