//! Lets a test decide when a node's jobs end. Set `inline_budget_ns` to 0 to make every command a job.

use std::collections::VecDeque;

use keypact_catalog::DEFAULT;

use super::cluster::{Cluster, World};
use crate::Event;

impl Cluster {
    fn world(&mut self, id: u64) -> &mut World {
        self.worlds.get_mut(&id).expect("every node has a data directory")
    }

    /// Keeps the node's jobs from running until they are released. A crash loses them and ends the hold.
    pub(super) fn hold_jobs(&mut self, id: u64) {
        self.world(id).held_jobs.get_or_insert_default();
    }

    pub(super) fn held_jobs(&self, id: u64) -> usize {
        self.worlds[&id].held_jobs.as_ref().map_or(0, VecDeque::len)
    }

    /// Runs one held job, where 0 is the oldest, and settles. The jobs that follow from it are held.
    pub(super) fn run_job(&mut self, id: u64, at: usize) {
        let job = self.world(id).held_jobs.as_mut().and_then(|held| held.remove(at));
        self.input(id, Event::JobDone(job.expect("the node has such a job").run()));
        self.settle();
    }

    /// Ends the hold, runs the held jobs in order, and settles.
    pub(super) fn release_jobs(&mut self, id: u64) {
        for job in self.world(id).held_jobs.take().unwrap_or_default() {
            self.input(id, Event::JobDone(job.run()));
        }
        self.settle();
    }
}

#[test]
fn a_write_is_answered_when_its_job_has_run() {
    let mut cluster = Cluster::current(1, |options| options.inline_budget_ns = 0);
    cluster.hold_jobs(1);
    let asked = [1, 2].map(|session| cluster.ask(1, session, "INCR n"));
    cluster.settle();
    assert!(cluster.nodes[&1].replicas().is_lent(DEFAULT));
    assert_eq!((cluster.held_jobs(1), cluster.told(asked[0]).as_str()), (1, "nothing"));
    cluster.run_job(1, 0);
    assert_eq!(cluster.told(asked[0]), ":1");
    cluster.release_jobs(1);
    assert_eq!(cluster.told(asked[1]), ":2");
    assert!(!cluster.nodes[&1].replicas().is_lent(DEFAULT));
}
