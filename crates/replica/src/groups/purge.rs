//! Removes a keyspace's values from the write-ahead log, once its `REGIONS` exclude this node and its local replicas are gone.
//!
//! ```text
//! the log continues in a new file -> all groups release the older ones -> those are deleted -> the manifest lists the keyspace
//! ```
//! The keyspace `default` may have held those values too. If it is on disk, its spill files are rewritten meanwhile.
//!
//! Only the last step is recorded, so a restart repeats the others. The same steps rid the log of a damaged file.

use keypact_catalog::{DEFAULT_KEYSPACE, KeyspaceId, KeyspaceState};
use keypact_protocol::Lsn;
use keypact_shared::api::io::LogLevel;
use keypact_shared::env::Env;
use keypact_shared::timers::TimerKey;
use keypact_support::plant::NodeBug;
use keypact_support::sorted::SortedSet;
use keypact_support::units::MS;

use super::Groups;
use super::manifest::Manifest;
use crate::replica::Replica;

const POLL_NS: u64 = 500 * MS;
/// The pause between requests for checkpoints doubles up to this. A group without a quorum cannot release uncommitted entries.
const PAUSE_NS_MAX: u64 = 60_000 * MS;

#[derive(Clone, Copy, Debug, Default)]
enum Step {
    #[default]
    Idle,
    AwaitingDriver,
    /// Some group needs a record up to `last`.
    Releasing {
        last: Lsn,
        since_ns: u64,
        next_request_ns: u64,
    },
}

#[derive(Debug, Default)]
pub(super) struct Purge {
    step: Step,
    /// The keyspaces that need a purge, and those of them that the running one covers.
    pending: SortedSet<KeyspaceId>,
    covered: SortedSet<KeyspaceId>,
    is_log_damaged: bool,
}

fn condemn_default_files(groups: &mut Groups, env: &mut Env<'_>) {
    let is_selected =
        |replica: &Replica| replica.core.keyspace() == DEFAULT_KEYSPACE && replica.residency.is_on_disk();
    groups.for_each(env, &is_selected, &mut |replica, _| {
        replica.core.partition.adjust(|partition| partition.spiller().condemn_files());
    });
}

impl Purge {
    /// Returns whether the manifest has changed. O(keyspaces + local replicas).
    pub(super) fn follow_catalog(&mut self, manifest: &mut Manifest, env: &mut Env<'_>) -> bool {
        let catalog = &env.shared.catalog;
        let region = env.shared.options.location.region();
        let keyspaces = catalog.topology().user_keyspaces();
        let mut excluded: SortedSet<KeyspaceId> =
            keyspaces.filter(|each| !each.policy.geography().allows(region)).map(|each| each.id).collect();
        let held =
            manifest.entries().filter_map(|(group, _)| catalog.group(group)).map(|group| group.keyspace);
        // `default` has the keys of an adopted prefix until the relocation has trimmed them.
        let trimmed = catalog.topology().relocations().iter().filter(|each| each.purpose.keeps_sources());
        let adopting = trimmed.map(|each| each.keyspace).filter(|id| !manifest.purged.contains(id));
        for id in held.chain(adopting) {
            excluded.remove(&id);
        }
        let is_new = |id| catalog.keyspace(id).is_some_and(|each| each.state == KeyspaceState::Creating);
        let (purged, pending) =
            excluded.into_iter().partition(|id| manifest.purged.contains(id) || is_new(*id));
        // Dropping the keyspace does not remove its values either.
        let earlier = core::mem::replace(&mut self.pending, pending);
        self.pending.extend(earlier.into_iter().filter(|id| catalog.keyspace(*id).is_none()));
        self.covered.retain(|id| self.pending.contains(id));
        self.schedule(env);
        let earlier_purged = core::mem::replace(&mut manifest.purged, purged);
        earlier_purged != manifest.purged
    }

    /// A purge that is running may not cover the damaged file, so call it until that is gone.
    pub(super) fn on_log_damaged(&mut self, env: &mut Env<'_>) {
        self.is_log_damaged = true;
        self.schedule(env);
    }

    fn is_needed(&self) -> bool {
        self.is_log_damaged || !self.pending.is_empty()
    }

    fn schedule(&self, env: &mut Env<'_>) {
        if self.is_needed() {
            env.shared.timers.set_no_later(TimerKey::Purge, env.context.now_ns + POLL_NS);
        }
    }

    pub(super) fn advance(&mut self, may_begin: bool, groups: &mut Groups, env: &mut Env<'_>) {
        let now_ns = env.now_ns();
        let is_needed = self.is_needed();
        let area = env.shared.options.spill_area.as_ref();
        let has_old_files = area.is_some_and(|area| area.has_condemned_files());
        match &mut self.step {
            Step::AwaitingDriver => return,
            // A full disk needs its recycled files, and has no room for checkpoints.
            _ if !is_needed || env.shared.disks.is_own_full() => {}
            Step::Idle if may_begin => {
                self.step = Step::AwaitingDriver;
                self.covered = self.pending.clone();
                if !self.covered.is_empty() {
                    condemn_default_files(groups, env);
                }
                env.io.begin_purge();
            }
            Step::Releasing { last, .. }
                if (groups.dropped_before > *last && !has_old_files)
                    || NodeBug::RepairDropsNeededLog.is_planted() =>
            {
                self.step = Step::AwaitingDriver;
                env.io.finish_purge();
            }
            Step::Releasing { last, since_ns, next_request_ns } if now_ns >= *next_request_ns => {
                *next_request_ns = now_ns + (now_ns - *since_ns).min(PAUSE_NS_MAX);
                groups.compact_through(*last, env);
            }
            Step::Idle | Step::Releasing { .. } => {}
        }
        self.schedule(env);
    }

    pub(super) fn on_begun(&mut self, last: Option<Lsn>, env: &mut Env<'_>) {
        assert!(matches!(self.step, Step::AwaitingDriver), "a purge begins only on request");
        self.step = Step::Idle;
        if let Some(last) = last {
            self.step = Step::Releasing { last, since_ns: env.now_ns(), next_request_ns: 0 };
            self.log("purging", env);
        }
        self.schedule(env);
    }

    pub(super) fn on_finished(&mut self, manifest: &mut Manifest, env: &mut Env<'_>) {
        assert!(matches!(self.step, Step::AwaitingDriver), "a purge finishes only on request");
        self.step = Step::Idle;
        self.is_log_damaged = false;
        self.log("purged", env);
        self.pending.retain(|id| !self.covered.contains(id));
        manifest.purged.extend(core::mem::take(&mut self.covered));
        self.schedule(env);
    }

    fn log(&self, verb: &str, env: &mut Env<'_>) {
        for id in &self.covered {
            let Some(keyspace) = env.shared.catalog.keyspace(*id) else { continue };
            let message =
                format!("{verb} keyspace {} from the log: its REGIONS exclude this node", keyspace.name);
            env.log(LogLevel::Info, "purge", None, message);
        }
    }
}
