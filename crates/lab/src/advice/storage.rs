//! Proposes `STORAGE disk` for a queue, and for a keyspace that is large, and of which little is used.

use serde_json::Value as Json;

use super::candidate::Candidate;
use super::live::Proposal;
use super::{Requirements, Use};

const LARGE_BYTES: u64 = 256 << 20;
/// With smaller entries, the keys that stay in memory are much of the data.
const ENTRY_BYTES_MIN: u64 = 400;
const COLD_KEY_BYTES: u64 = 80;
/// A keyspace is cold if the requests of one minute can name at most this share of its keys.
const USED_SHARE_MAX: f64 = 0.25;
/// Values of this mean size are taken to be collections, of which a request uses only a part.
const COLLECTION_BYTES_MIN: u64 = 1 << 20;

/// The note for a queue that is kept in memory.
pub(super) fn backlog_note(wanted: &Requirements, candidate: &Candidate) -> Option<String> {
    let is_possible = !candidate.is_gossip() && !candidate.evicts();
    (is_possible && wanted.enforced_use() == Some(Use::Queue)).then(|| {
        format!(
            "If the workers stop, the backlog grows until writes get OOM. With `KEYSPACE ALTER {} STORAGE disk`, it can be \
             many times larger than memory.",
            wanted.name
        )
    })
}

fn note(info: &Json, profile: &Json) -> Option<String> {
    let name = info["name"].as_str()?;
    let keys = info["keys"].as_u64()?;
    let bytes = info["bytes"].as_u64()?;
    let per_minute = profile["requests"].as_f64()? * 60_000.0 / profile["window_ms"].as_f64()?.max(1_000.0);
    let used_share = per_minute * (1.0 - profile["hottest_share"].as_f64().unwrap_or(0.0)) / keys as f64;
    let is_possible =
        info["storage"] == "memory" && info["replication"] != "gossip" && info["eviction"] == "noeviction";
    let is_large = bytes >= LARGE_BYTES.max(keys * ENTRY_BYTES_MIN);
    if !is_possible || !is_large {
        return None;
    }
    if bytes >= keys * COLLECTION_BYTES_MIN {
        return Some(format!(
            "The keyspace holds {} MiB in large values. With KEYSPACE ALTER {name} STORAGE disk, a replica needs memory only \
             for the parts of lists, streams, hashes, sets and sorted sets that are in use. Any other part then takes a disk read.",
            bytes >> 20
        ));
    }
    (used_share <= USED_SHARE_MAX).then(|| {
        format!(
            "The keyspace holds {} MiB, and at most {} % of its keys are used in a minute. With KEYSPACE ALTER {name} STORAGE disk, a \
             replica needs memory only for its keys, about {} MiB, and for the values in use. Any other value then takes a disk read.",
            bytes >> 20,
            (used_share * 100.0).ceil().max(1.0),
            (keys * COLD_KEY_BYTES).div_ceil(1 << 20)
        )
    })
}

impl Proposal {
    /// Adds a note if that pays. The arguments are the replies of `KEYSPACE INFO` and `KEYSPACE PROFILE`.
    pub fn consider_storage(&mut self, info: &Json, profile: &Json) {
        if !self.advice.command.contains("REPLICATION gossip")
            && let Some(note) = note(info, profile)
        {
            self.advice.notes.insert(0, note);
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_a_large_cold_keyspace_in_memory_gets_the_note() {
        let info = json!({"name": "docs", "keys": 1_000_000, "bytes": 2_u64 << 30, "storage": "memory", "replication": "raft", "eviction": "noeviction"});
        let profile = |requests: u64| json!({"requests": requests, "window_ms": 120_000});
        let text = note(&info, &profile(100_000)).unwrap();
        assert!(text.contains("at most 5 %") && text.contains("KEYSPACE ALTER docs STORAGE disk"), "{text}");
        assert_eq!(note(&info, &profile(600_000)), None);
        for (field, value) in [
            ("bytes", json!(1 << 20)),
            ("keys", json!(20_000_000)),
            ("storage", json!("disk")),
            ("storage", Json::Null),
            ("replication", json!("gossip")),
            ("eviction", json!("allkeys-lru")),
        ] {
            let mut other = info.clone();
            other[field] = value;
            assert_eq!(note(&other, &profile(100_000)), None, "{field}");
        }
    }

    #[test]
    fn a_few_large_collections_get_the_note_however_often_they_are_named() {
        let info = json!({"name": "logs", "keys": 3, "bytes": 2_u64 << 30, "storage": "memory", "replication": "raft", "eviction": "noeviction"});
        let text = note(&info, &json!({"requests": 600_000, "window_ms": 120_000})).unwrap();
        assert!(
            text.contains("2048 MiB in large values") && text.contains("ALTER logs STORAGE disk"),
            "{text}"
        );
    }
}
