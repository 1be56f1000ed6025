//! The cores and the disk of one machine on which all processes and clients run.

use std::collections::VecDeque;

/// A machine that the processes and their clients share, for [`crate::World::share_host`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct SharedHost {
    /// The number of threads that can run at once.
    pub cores: usize,
    /// A client's processing time for one request and its reply, in nanoseconds.
    pub client_ns: u64,
    /// The processing time of a disk job that syncs, in nanoseconds. It is spent beside the process's steps.
    pub sync_cpu_ns: u64,
}

impl SharedHost {
    /// Returns a host with this many cores, on which clients and syncs take no processing time.
    #[must_use]
    pub const fn with_cores(cores: usize) -> SharedHost {
        SharedHost { cores, client_ns: 0, sync_cpu_ns: 0 }
    }
}

/// Gives cores to tasks in the order of their arrival. A task keeps its core until it ends.
#[derive(Debug)]
pub(crate) struct RunQueue<T> {
    idle_cores: usize,
    waiting: VecDeque<T>,
}

impl<T> RunQueue<T> {
    pub(crate) fn new(cores: usize) -> RunQueue<T> {
        assert!(cores > 0, "a host has a core");
        RunQueue { idle_cores: cores, waiting: VecDeque::new() }
    }

    /// Returns the task if it got a core. Otherwise a later [`RunQueue::release`] returns it.
    pub(crate) fn acquire(&mut self, task: T) -> Option<T> {
        if self.idle_cores == 0 {
            self.waiting.push_back(task);
            return None;
        }
        assert!(self.waiting.is_empty(), "no task waits beside an idle core");
        self.idle_cores -= 1;
        Some(task)
    }

    /// Ends a task, and returns the one that takes over its core.
    pub(crate) fn release(&mut self) -> Option<T> {
        let next = self.waiting.pop_front();
        if next.is_none() {
            self.idle_cores += 1;
        }
        next
    }
}

/// A disk that serves one sync at a time, in the order of their arrival.
#[derive(Debug, Default)]
pub(crate) struct SharedDisk {
    /// The true time at which it has finished all syncs so far.
    free_ns: u64,
}

impl SharedDisk {
    /// Returns when a sync is complete that arrives at `now_ns`, and takes `service_ns` on an idle disk.
    pub(crate) fn sync(&mut self, now_ns: u64, service_ns: u64) -> u64 {
        self.free_ns = self.free_ns.max(now_ns) + service_ns;
        self.free_ns
    }
}

#[cfg(test)]
mod tests {
    use super::{RunQueue, SharedDisk};

    #[test]
    fn tasks_get_cores_in_the_order_of_their_arrival() {
        let mut queue = RunQueue::new(2);
        assert_eq!(['a', 'b', 'c', 'd'].map(|task| queue.acquire(task)), [Some('a'), Some('b'), None, None]);
        assert_eq!([(); 3].map(|()| queue.release()), [Some('c'), Some('d'), None]);
        assert_eq!(['e', 'f'].map(|task| queue.acquire(task)), [Some('e'), None]);
    }

    #[test]
    fn a_sync_waits_for_all_earlier_ones() {
        let mut disk = SharedDisk::default();
        let arrivals_ns = [0, 10, 90, 150, 1_000];
        assert_eq!(arrivals_ns.map(|now_ns| disk.sync(now_ns, 100)), [100, 200, 300, 400, 1_100]);
    }
}
