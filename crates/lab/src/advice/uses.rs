//! What a keyspace is for, and which policies would break that.

use keypact_node::Eviction;
use serde::Serialize;

use super::candidate::Candidate;

/// What an application keeps in a keyspace.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize)]
#[serde(rename_all = "lowercase")]
#[non_exhaustive]
pub enum Use {
    /// Data that can be rebuilt, and is evicted when memory runs out.
    Cache,
    /// Jobs in lists or streams, for which workers block.
    Queue,
    /// Login state, which the next request reads on any connection.
    Session,
    /// Keys that at most one client may hold.
    Lock,
    /// Integers that are incremented.
    Counter,
    /// Amounts that move between keys.
    Ledger,
    /// Sorted sets.
    Leaderboard,
    /// None of these, whatever the keyspace's name suggests.
    Other,
}

/// Words in a keyspace's name that suggest a use, in the singular.
const WORDS: [(Use, &[&str]); 7] = [
    (Use::Cache, &["cache", "cached", "caching", "memoize"]),
    (Use::Queue, &["queue", "job", "task", "celery", "sidekiq", "resque", "rq", "bull", "bullmq"]),
    (Use::Session, &["session", "sess", "login"]),
    (Use::Lock, &["lock", "mutex", "lease", "redlock", "semaphore"]),
    (Use::Counter, &["counter", "count", "ratelimit", "quota", "sequence"]),
    (Use::Ledger, &["ledger", "bank", "balance", "wallet", "payment"]),
    (Use::Leaderboard, &["leaderboard", "ranking", "score", "highscore", "scoreboard"]),
];

/// What a policy can do to a use without making it impossible.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Harm {
    pub(super) cause: Cause,
    pub(super) effect: &'static str,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Cause {
    Gossip,
    StaleReads,
    LostWrites,
    Eviction,
}

/// A cache has none: what it loses can be rebuilt, and `--reads` says how stale it may be.
const HARMS: [(Use, Cause, &str); 13] = [
    (Use::Queue, Cause::LostWrites, "a failover can lose a queued job, or hand out a finished one again"),
    (Use::Queue, Cause::StaleReads, "LLEN, LRANGE and XREAD can miss the newest jobs"),
    (
        Use::Session,
        Cause::StaleReads,
        "a user's next request, on another connection, can miss a login or logout",
    ),
    (Use::Session, Cause::LostWrites, "a failover can undo a login or logout"),
    (Use::Session, Cause::Gossip, "a session library that creates sessions with SET NX gets errors"),
    (Use::Session, Cause::Eviction, "eviction logs users out"),
    (
        Use::Counter,
        Cause::Gossip,
        "two INCRs can return the same number, so use no counter for ids or limits",
    ),
    (Use::Counter, Cause::LostWrites, "a failover can set a counter back, and INCR then repeats numbers"),
    (Use::Counter, Cause::StaleReads, "GET can return less than an earlier INCR did"),
    (Use::Counter, Cause::Eviction, "an evicted counter starts again from 0"),
    (Use::Leaderboard, Cause::Gossip, "of concurrent ZADDs the last one wins, even with GT or LT"),
    (Use::Leaderboard, Cause::LostWrites, "a failover can lose the latest scores"),
    (Use::Leaderboard, Cause::Eviction, "eviction removes a whole leaderboard at once"),
];

impl Use {
    pub(super) fn name(self) -> &'static str {
        WORDS.iter().find(|(usage, _)| *usage == self).map_or("other", |(_, words)| words[0])
    }

    /// The use that a name suggests. Its last known word decides: `cache-lock` is a lock.
    pub(super) fn suggested_by(name: &str) -> Option<Use> {
        let mut spaced = String::new();
        let mut previous = ' ';
        for letter in name.chars() {
            let begins_word = previous.is_ascii_lowercase() && letter.is_ascii_uppercase();
            if begins_word {
                spaced.push(' ');
            }
            spaced.push(letter.to_ascii_lowercase());
            previous = letter;
        }
        spaced.rsplit(|letter: char| !letter.is_ascii_alphabetic()).find_map(|word| {
            let singular = word.strip_suffix('s').unwrap_or(word);
            // `pagecache` is a cache, but `block` is no lock.
            let is_compound = |usage: Use| usage != Use::Lock && singular.ends_with(usage.name());
            let found = WORDS.iter().find(|(usage, words)| {
                words.contains(&word) || words.contains(&singular) || is_compound(*usage)
            });
            found.map(|(usage, _)| *usage)
        })
    }

    /// What evicting a key would do, if the use cannot bear that.
    pub(super) fn harm_of_eviction(self) -> Option<&'static str> {
        match self {
            Use::Queue => Some("eviction drops waiting jobs"),
            Use::Lock => Some("eviction releases held locks"),
            Use::Ledger => Some("eviction deletes balances"),
            _ => None,
        }
    }

    /// Why the policy cannot serve this use, if it cannot.
    pub(super) fn objection(self, candidate: &Candidate) -> Option<&'static str> {
        let is_gossip = candidate.is_gossip();
        let is_lossy = candidate.is_asynchronous();
        Some(match self {
            Use::Queue if is_gossip => {
                "under gossip, workers at different nodes can pop the same job, and XADD is refused"
            }
            Use::Lock if is_gossip => "gossip refuses SET NX and scripts",
            Use::Lock if is_lossy => "a failover can lose a lock, so that two clients hold it",
            Use::Lock if candidate.has_stale_reads() => "a stale read can name the wrong holder",
            Use::Ledger if is_gossip => "gossip has no transactions, so a balance can be spent twice",
            Use::Ledger if is_lossy => "a failover can lose a payment",
            Use::Ledger if candidate.has_stale_reads() => "a stale read can show half of a transfer",
            _ if candidate.policy.eviction != Eviction::NoEviction => return self.harm_of_eviction(),
            _ => return None,
        })
    }

    /// What the policy can do to this use, apart from [`Use::objection`].
    pub(super) fn harms(self, candidate: &Candidate) -> impl Iterator<Item = Harm> {
        let applies = |cause| match cause {
            Cause::Gossip => candidate.is_gossip(),
            Cause::StaleReads => candidate.has_stale_reads(),
            Cause::LostWrites => candidate.is_asynchronous(),
            Cause::Eviction => candidate.evicts(),
        };
        let rows = HARMS.into_iter().filter(move |(usage, cause, _)| *usage == self && applies(*cause));
        rows.map(|(_, cause, effect)| Harm { cause, effect })
    }

    /// What its user must not lose, unless it can be rebuilt or is not known.
    pub(super) fn contents(self) -> Option<&'static str> {
        match self {
            Use::Queue => Some("job"),
            Use::Session => Some("session"),
            Use::Lock => Some("lock"),
            Use::Counter => Some("increment"),
            Use::Ledger => Some("payment"),
            Use::Leaderboard => Some("score"),
            Use::Cache | Use::Other => None,
        }
    }
}
