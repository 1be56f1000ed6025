//! The round that finds the local groups that are working, and tells the other nodes of those that this one leads.

use keypact_catalog::Feature;
use keypact_shared::api::io::Traffic;
use keypact_shared::env::Env;
use keypact_shared::jobs::progress::Cause;
use keypact_shared::wire::{Frame, Signal};

use super::DataPlane;

impl DataPlane {
    /// O(jobs + working groups · nodes). Rounds stop when no group is working.
    pub fn progress_round(&mut self, env: &mut Env<'_>) {
        let awaiting_memory: Vec<_> = env.shared.jobs.awaiting_memory().collect();
        for &(group, job) in &awaiting_memory {
            if let Some(replica) = self.groups.get_mut(group) {
                replica.core.partition.excuse_wait(job, group, env);
            }
        }
        let now_ns = env.now_ns();
        let shared = &mut *env.shared;
        let (mut causes, commits) = shared.progress.begin_round();
        let is_working =
            |group: &_| self.groups.get(*group).is_some_and(|replica| replica.is_working(now_ns));
        // After its own job, a gossip replica may wait for its peers to do the same work.
        let is_gossip = |group: &_| {
            self.groups.get(*group).is_some_and(|replica| replica.core.adapter.gossip().is_some())
        };
        let candidates = shared.jobs.replicas().chain(commits.keys().copied().filter(is_gossip));
        causes.extend(candidates.filter(is_working).map(|group| (group, Cause::Jobs)));
        causes.extend(awaiting_memory.into_iter().map(|(group, _)| (group, Cause::Jobs)));
        if !causes.is_empty() {
            shared.schedule_progress_round(now_ns);
        }
        let mut peers: Vec<_> = shared.peers.others().filter(|peer| shared.peers.is_alive(*peer)).collect();
        peers.retain(|_| shared.catalog.supports(Feature::ProgressReports));
        for (group, cause) in causes {
            let Some(replica) = self.groups.get(group) else { continue };
            let view = replica.core.view();
            let shared = &mut *env.shared;
            shared.progress.remember_commit(group, view.commit);
            // Commits do not wait for jobs. If they have stopped, the group lacks a quorum, however busy this replica is.
            let commits =
                view.commit >= view.last || commits.get(&group).is_some_and(|last| view.commit > *last);
            if !commits || view.paused || replica.core.partition.is_overdue(now_ns) {
                continue;
            }
            shared.progress.record_local(group, &shared.catalog, now_ns);
            if replica.core.leads() {
                shared.progress.record_leader(group, cause, &shared.catalog, now_ns);
                let signal = Signal::Working { group: group.0, cause };
                peers.iter().for_each(|peer| env.send(*peer, Traffic::Control, Frame::Signal(signal)));
            }
        }
    }
}
