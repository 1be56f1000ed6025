//! The faults of the tools that follow a cluster or feed it: followed backups, standbys and imports.
//!
//! A followed backup or a standby shows as a named reader, whose name begins with `backup-` or `export-`.

use keypact_catalog::{Catalog, Replication};
use keypact_features::FeedReader;
use keypact_support::sorted::{CompactSort, SortedMap};
use keypact_support::units::MS;
use serde::{Deserialize, Serialize};

use super::condition::{Subject, Verdict};
use super::{Case, Condition, Fields, Snapshot};

/// A follower is behind once it lacks a change of this age, or has not reported for this long.
const BEHIND_MS: u64 = 30_000;

/// Nodes send these to each other, encoded by position: only append variants.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ToolFault {
    /// An import has stopped with postponed deadlines.
    ExpirySuspended,
    /// The follower with this reader lacks old changes.
    Behind(String),
    /// The feed cannot continue from its cursor.
    Gap(String),
    /// It does not follow this keyspace, which could have a feed.
    Omits(String, String),
    /// It no longer reports, which it does even while the cluster is idle.
    Stopped(String),
}

/// The tool that a named reader stands for.
fn tool_of(reader: &str) -> Option<&'static str> {
    match reader.split_once('-')?.0 {
        "backup" => Some("followed backup"),
        "export" => Some("standby"),
        "copy" if reader.starts_with("copy-backup-") => Some("followed backup"),
        _ => None,
    }
}

/// Whether this reader belongs to a backup that has not finished its first full copy of this cluster.
fn is_first_copy(reader: &FeedReader, readers: &[FeedReader]) -> bool {
    let Some(own) = reader.name.strip_prefix("copy-") else { return false };
    !readers.iter().any(|other| other.name == own && other.earlier_cluster().is_none())
}

/// By name and keyspaces: the time of each follower's last save, and since when this node has known it. The saver's clock may be wrong.
#[derive(Debug, Default)]
pub(super) struct Followers(SortedMap<(String, String), (u64, u64)>);

impl Followers {
    pub(super) fn observe(
        &mut self,
        readers: &[FeedReader],
        catalog: &Catalog,
        now_ns: u64,
    ) -> Vec<ToolFault> {
        let before = core::mem::take(&mut self.0);
        let mut faults = Vec::new();
        // A reader of an earlier cluster is reported as missing instead.
        let is_judged =
            |reader: &&FeedReader| tool_of(&reader.name).is_some() && reader.earlier_cluster().is_none();
        for reader in readers.iter().filter(is_judged) {
            let name = || reader.name.clone();
            let key = (reader.name.clone(), reader.keyspaces.clone());
            let unchanged = before.get(&key).filter(|(saved_ms, _)| *saved_ms == reader.saved_ms);
            let since_ns = unchanged.map_or(now_ns, |(_, since_ns)| *since_ns);
            self.0.insert(key, (reader.saved_ms, since_ns));
            let is_silent = now_ns - since_ns >= BEHIND_MS * MS;
            if reader.name.starts_with("copy-") {
                if is_silent && is_first_copy(reader, readers) {
                    faults.push(ToolFault::Stopped(name()));
                }
                continue;
            }
            let keyspaces = catalog.topology().user_keyspaces().filter(|_| reader.keyspaces == "*");
            let unfollowed: Vec<_> =
                keyspaces.filter(|it| it.can_be_followed() && it.policy.feed_bytes() == 0).collect();
            let has_code = |code| reader.error.as_ref().is_some_and(|error| error.starts_with(code));
            if ["FEEDGAP", "FEEDLOST", "NOFEED"].into_iter().any(has_code) {
                faults.push(ToolFault::Gap(name()));
            } else if reader.lag_ms >= BEHIND_MS {
                faults.push(ToolFault::Behind(name()));
            } else if is_silent {
                faults.push(ToolFault::Stopped(name()));
            }
            let omitted = unfollowed.iter().filter(|it| it.policy.replication != Replication::Gossip);
            faults.extend(omitted.map(|keyspace| ToolFault::Omits(name(), keyspace.name.clone())));
        }
        faults.compact_sort();
        faults.dedup();
        faults
    }
}

/// Every node judges each follower by its own clock and catalog, so a delay counts only if most of them report it.
pub(super) fn conditions(snapshot: &Snapshot) -> Vec<Condition> {
    let mut nodes = 0;
    let mut reports = SortedMap::<&ToolFault, usize>::new();
    for (_, observation) in snapshot.observations() {
        nodes += 1;
        observation.tools.iter().for_each(|fault| *reports.entry(fault).or_default() += 1);
    }
    reports.retain(|fault, count| {
        !matches!(fault, ToolFault::Behind(_) | ToolFault::Stopped(_)) || 2 * *count > nodes
    });
    reports.into_keys().map(|fault| fault.condition(snapshot)).collect()
}

impl ToolFault {
    fn condition(&self, snapshot: &Snapshot) -> Condition {
        let about = |reader: &String| Fields {
            reader: Some(reader.clone()),
            ..Fields::detail(tool_of(reader).unwrap_or("follower"))
        };
        let late = |reader: &String| Fields { limit: Some(BEHIND_MS), ..about(reader) };
        let (case, fields) = match self {
            ToolFault::ExpirySuspended => (Case::ExpirySuspended, Fields::default()),
            ToolFault::Behind(reader) => (Case::FollowerBehind, late(reader)),
            ToolFault::Stopped(reader) => (Case::FollowerStopped, late(reader)),
            ToolFault::Gap(reader) => (Case::FollowerGap, about(reader)),
            ToolFault::Omits(reader, _) => (Case::FollowerOmitsKeyspace, about(reader)),
        };
        let subject = match self {
            ToolFault::Omits(_, keyspace) => Subject::Keyspace(keyspace),
            _ => Subject::Cluster,
        };
        snapshot.condition(&subject, Verdict::new(case, fields))
    }
}
