//! When each group last showed progress on long work. Deadlines count from then.
//!
//! While jobs run, a periodic round (`data_plane/progress.rs`) records their groups here, and each leader tells the other nodes.

use keypact_catalog::Catalog;
use keypact_protocol::GroupId;
use keypact_support::sorted::SortedMap;
use keypact_support::table::Table;
use keypact_support::units::MS;

use crate::api::options::NodeOptions;
pub use crate::wire::Cause;

/// The shortest timeout covers this many rounds, so that a few lost messages do no harm.
const ROUNDS_PER_TIMEOUT: u64 = 8;
const ROUND_NS_MAX: u64 = 250 * MS;

/// Times on this node's monotonic clock; 0 means never.
#[derive(Clone, Copy, Debug, Default)]
pub struct Times {
    /// At the local replica, for either cause.
    pub local_ns: u64,
    /// At the leader, for either cause.
    pub leader_ns: u64,
    /// At the leader, for [`Cause::Jobs`].
    pub leader_jobs_ns: u64,
}

#[derive(Debug, Default)]
pub struct Progress {
    times: Table<GroupId, Times>,
    /// The local groups that have worked since the last round.
    noted: SortedMap<GroupId, Cause>,
    /// The commit indexes of the last round's groups.
    commits: SortedMap<GroupId, u64>,
}

/// The period of the rounds.
pub fn round_ns(options: &NodeOptions) -> u64 {
    let shortest_ms =
        options.command_timeout_ms.min(options.config.hold_ms).min(options.config.forward_timeout_ms);
    (shortest_ms.saturating_mul(MS) / ROUNDS_PER_TIMEOUT).clamp(MS, ROUND_NS_MAX)
}

impl Progress {
    pub fn of(&self, group: GroupId) -> Times {
        self.times.get(&group).copied().unwrap_or_default()
    }

    fn entry(&mut self, group: GroupId, catalog: &Catalog) -> &mut Times {
        if self.times.len().is_power_of_two() && !self.times.contains_key(&group) {
            self.times.retain(|group, _| catalog.group(*group).is_some());
        }
        self.times.entry(group).or_default()
    }

    pub fn record_local(&mut self, group: GroupId, catalog: &Catalog, now_ns: u64) {
        self.entry(group, catalog).local_ns = now_ns;
    }

    pub fn record_leader(&mut self, group: GroupId, cause: Cause, catalog: &Catalog, now_ns: u64) {
        let times = self.entry(group, catalog);
        times.leader_ns = now_ns;
        if cause == Cause::Jobs {
            times.leader_jobs_ns = now_ns;
        }
    }

    /// Begins a round. Returns the groups that were noted, and the commit indexes of the last round.
    pub fn begin_round(&mut self) -> (SortedMap<GroupId, Cause>, SortedMap<GroupId, u64>) {
        (core::mem::take(&mut self.noted), core::mem::take(&mut self.commits))
    }

    /// Has the next round consider a local group.
    pub(crate) fn note(&mut self, group: GroupId, cause: Cause) {
        let noted = self.noted.entry(group).or_insert(cause);
        *noted = cause.max(*noted);
    }

    pub fn remember_commit(&mut self, group: GroupId, index: u64) {
        self.commits.insert(group, index);
    }
}
