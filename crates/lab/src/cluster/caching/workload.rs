//! The keyspaces, and the commands of the writers and the administrator.

use keypact_simulator::{MILLISECOND_NS, Random};

/// A new key comes into use this often in each keyspace,
const KEY_GAP_NS: u64 = 250 * MILLISECOND_NS;
/// and the newest so many are written.
const WRITTEN_KEYS: u64 = 2;
/// Enough for a few keys.
const MEMORY_LIMIT: &str = " MAXMEMORY 1000 EVICTION allkeys-random";

/// Each with whether a leader answers its reads.
const REPLICATIONS: [(&str, bool); 9] = [
    ("raft", true),
    ("raft READS stale", false),
    ("chain READS tail", false),
    ("chain READS any", false),
    ("leader-follower ACKS 1", true),
    ("leader-follower ACKS 0", false),
    ("leader-follower ACKS 0 READS stale", false),
    ("gossip", false),
    ("gossip REPLICAS 2", false),
];

#[derive(Debug)]
pub(in crate::cluster) struct Keyspace {
    pub(super) name: String,
    options: String,
    pub(super) is_read_at_leader: bool,
    holds_hashes: bool,
    /// Whether it may be missing.
    pub(super) must_be_created: bool,
}

impl Keyspace {
    pub(super) fn draw(number: usize, random: &mut Random) -> Keyspace {
        let (replication, is_read_at_leader) = random.pick(&REPLICATIONS);
        // Gossip has no ranges and no field expiry, and runs without eviction here.
        let has_log = !replication.starts_with("gossip");
        let layouts = ["hash", "hash PARTITIONS 2", "range"];
        let layout = random.pick(if has_log { &layouts } else { &layouts[..2] });
        let limit = if has_log && random.chance(250_000) { MEMORY_LIMIT } else { "" };
        Keyspace {
            name: format!("s{number}"),
            options: format!("REPLICATION {replication} PARTITIONING {layout}{limit}"),
            is_read_at_leader,
            holds_hashes: has_log && random.chance(250_000),
            must_be_created: true,
        }
    }

    /// A keyspace that another workload creates and changes, so that its reads may come from any replica.
    pub(in crate::cluster) fn existing(name: &str, holds_hashes: bool) -> Keyspace {
        let name = name.to_owned();
        let options = String::new();
        Keyspace { name, options, is_read_at_leader: false, holds_hashes, must_be_created: false }
    }

    pub(super) fn holds(&self, key: &str) -> bool {
        key.starts_with(&self.name)
    }

    pub(super) fn read(&self, key: &str) -> String {
        if self.holds_hashes { format!("HGET {key} f") } else { format!("GET {key}") }
    }

    pub(super) fn create(&self) -> String {
        format!("KEYSPACE CREATE {} {}", self.name, self.options)
    }

    /// One of the newest `count` keys.
    pub(super) fn recent_key(&self, count: u64, now_ns: u64, random: &mut Random) -> String {
        format!("{}:k{:03}", self.name, (now_ns / KEY_GAP_NS).saturating_sub(random.below(count)))
    }

    /// A write of a value that no other has, and its keys.
    pub(super) fn write(&self, value: u64, now_ns: u64, random: &mut Random) -> (String, [String; 2]) {
        let [key, other] = [(); 2].map(|()| self.recent_key(WRITTEN_KEYS, now_ns, random));
        let command = match random.below(8) {
            0 => format!("DEL {key}"),
            // The other field keeps the key alive.
            1..=3 if self.holds_hashes => {
                format!("HSETEX {key} PX {} FIELDS 1 f {value}", random.between(100, 900))
            }
            _ if self.holds_hashes => format!("HSET {key} f {value} other {value}"),
            1 => format!("SET {key} {value} PX {}", random.between(100, 900)),
            2 => format!("EVAL return(redis.call(unpack(ARGV))) 1 {key} SET {key} {value}"),
            3 => format!("MSET {key} {value} {other} {value}"),
            _ => format!("SET {key} {value}"),
        };
        (command, [key, other])
    }

    /// A change that may be refused.
    pub(super) fn change(&mut self, nodes: u64, now_ns: u64, random: &mut Random) -> String {
        let name = &self.name;
        let [from, to] = [(); 2].map(|()| random.between(1, nodes));
        match random.below(13) {
            0 => "FLUSHALL".to_owned(),
            1 => {
                self.must_be_created = true;
                format!("KEYSPACE DROP {name}")
            }
            2..=4 => format!("KEYSPACE SPLIT {name} {}", self.recent_key(WRITTEN_KEYS, now_ns, random)),
            5..=8 => format!("KEYSPACE FAILOVER {name}"),
            9 | 10 => {
                // Reads that are judged as a leader's must remain so.
                let fitting: Vec<&str> = REPLICATIONS
                    .into_iter()
                    .filter(|(_, is_read_at_leader)| *is_read_at_leader || !self.is_read_at_leader)
                    .map(|(replication, _)| replication)
                    .collect();
                let replication = random.pick(&fitting);
                let layout = random.pick(&["hash PARTITIONS 1", "hash PARTITIONS 2", "range"]);
                format!("KEYSPACE ALTER {name} REPLICATION {replication} PARTITIONING {layout}")
            }
            _ => format!("KEYSPACE MOVE {name} 0 {from} {to}"),
        }
    }
}
