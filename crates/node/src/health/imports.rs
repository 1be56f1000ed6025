//! Detects an import that has stopped, which is urgent if it has suspended expiry.
//!
//! `keypact import --follow` stores deadlines far in the future, and restores them when it finishes. It keeps its state as JSON in a key,
//! which it rewrites every two seconds and deletes at the end. A state that no longer changes therefore belongs to a stopped import.

use keypact_protocol::GroupId;
use keypact_support::sorted::SortedMap;
use keypact_support::units::MS;
use xxhash_rust::xxh3::xxh3_64;

use super::{Case, Fields, Report};

/// The state of the source's first shard.
pub(super) const STATE_KEY: &[u8] = b"keypact-import-follow-0";
/// The members of the state that stand for postponed deadlines.
const POSTPONED: [&[u8]; 3] = [br#""keys":true"#, br#""fields":true"#, br#""others_may_postpone":true"#];
const STOPPED_AFTER_NS: u64 = 6_000 * MS;
/// The same for an import that keeps no key from expiring.
const MISSING_AFTER_MS: u64 = 30_000;

#[derive(Clone, Copy, Debug)]
struct Seen {
    hash: u64,
    since_ns: u64,
    suspends_expiry: bool,
}

/// The states of imports in the groups that this node leads.
#[derive(Debug, Default)]
pub(super) struct Imports(SortedMap<GroupId, Seen>);

impl Imports {
    pub(super) fn record(&mut self, before: &Imports, group: GroupId, state: &[u8], now_ns: u64) {
        let hash = xxh3_64(state);
        let has = |member: &&[u8]| state.windows(member.len()).any(|part| part == *member);
        let unchanged = before.0.get(&group).copied().filter(|seen| seen.hash == hash);
        let changed = || Seen { hash, since_ns: now_ns, suspends_expiry: POSTPONED.iter().any(has) };
        self.0.insert(group, unchanged.unwrap_or_else(changed));
    }

    /// For a group whose keys cannot be read at the moment.
    pub(super) fn keep(&mut self, before: &Imports, group: GroupId) {
        self.0.extend(before.0.get(&group).map(|seen| (group, *seen)));
    }

    pub(super) fn has_suspended_expiry(&self, now_ns: u64) -> bool {
        self.0.values().any(|seen| seen.suspends_expiry && now_ns >= seen.since_ns + STOPPED_AFTER_NS)
    }

    /// Reports an import that has stopped without suspending expiry.
    pub(super) fn stopped(&self, now_ns: u64) -> Option<Report> {
        let has_stopped =
            |seen: &Seen| !seen.suspends_expiry && now_ns >= seen.since_ns + MISSING_AFTER_MS * MS;
        let fields = Fields { limit: Some(MISSING_AFTER_MS), ..Fields::default() };
        self.0.values().any(has_stopped).then(|| Report::of_node(Case::ImportMissing, fields))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_unchanged_state_with_postponed_deadlines_counts() {
        let mut imports = Imports::default();
        for (second, serial, keys, expected) in [
            (0, 1, true, false),
            (5, 1, true, false),
            (6, 1, true, true),
            (7, 2, true, false),
            (8, 3, false, false),
            (99, 3, false, false),
        ] {
            let state = format!(r#"{{"serial":{serial},"postponed":{{"keys":{keys},"fields":false}}}}"#);
            let before = core::mem::take(&mut imports);
            let now_ns = second * 1_000 * MS;
            imports.record(&before, GroupId(7), state.as_bytes(), now_ns);
            assert_eq!(imports.has_suspended_expiry(now_ns), expected, "second {second}");
            assert_eq!(imports.stopped(now_ns).is_some(), second == 99, "second {second}");
        }
    }
}
