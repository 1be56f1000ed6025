//! `keypact import --follow` from the modelled Redis, into a database that no other workload uses.
//!
//! As the manual asks, the application stops writing before Ctrl-C. After exit code 0, both sides must therefore be equal.

use keypact_migrate::finish::FinishRequest;
use keypact_migrate::import;
use keypact_simulator::{MILLISECOND_NS, Random, Violation};

use super::contents::{Contents, Entry};
use super::gateway;
use super::operator::{Client, Follower};
use super::process::Program;
use super::redis::Redis;
use crate::clients::require;
use crate::cluster::swarm::snapshot::Snapshot;
use crate::cluster::swarm::stage::{Class, IMPORTED_DATABASE, Site, Stage};
use crate::exemptions::Exemption;
use crate::node::disk::WALL_START_MS;

/// No clock reaches a deadline that is this far away.
const LATER_MS: u64 = 100_000_000;

/// The types of the keys, each with pipelines that Redis replicates as they are. [`Import::expand`] replaces the words that begin with `%`.
const WRITES: [(&str, &[&str]); 6] = [
    (
        "string",
        &[
            "SET %key %serial",
            "SET %key %serial PXAT %soon",
            "SET %key %serial PXAT %later",
            "MSET %key %serial %other %serial",
            "INCR %key",
            "INCR %key",
            "APPEND %key 7",
            "MULTI; DECRBY %key 5; INCRBY %other 5; EXEC",
        ],
    ),
    (
        "list",
        &[
            "RPUSH %key %serial %element %serial",
            "LPUSH %key %serial %serial",
            "LMOVE %key %other RIGHT LEFT",
            "LMOVE %key %other LEFT RIGHT; LREM %other 1 %element",
            "RPOPLPUSH %key %other; RPOPLPUSH %other %key",
            "LPOP %key",
            "LSET %key 0 %serial",
            "SORT %key ALPHA STORE %other",
        ],
    ),
    (
        "hash",
        &[
            "HSET %key %element %serial %serial %serial",
            "HINCRBY %key %element 1",
            "HDEL %key %element",
            "HPEXPIREAT %key %later FIELDS 1 %element",
        ],
    ),
    (
        "set",
        &[
            "SADD %key %element %serial",
            "SREM %key %element",
            "SMOVE %key %other %element",
            "SUNIONSTORE %key %key %other",
        ],
    ),
    (
        "zset",
        &[
            "ZADD %key %serial %element 1 %serial",
            "ZINCRBY %key 1 %element",
            "ZPOPMIN %key",
            "ZUNIONSTORE %other 1 %key",
        ],
    ),
    ("stream", &["XADD %key %serial f %element", "XTRIM %key MAXLEN 2", "XGROUP CREATE %key %element 0"]),
];

const ANY_TYPE: &[&str] = &[
    "DEL %key",
    "PEXPIREAT %key %soon",
    "PEXPIREAT %key %later",
    "PERSIST %key",
    "RENAME %key %other",
    "COPY %key %other REPLACE",
    "SELECT 4; SET %key %serial",
];

/// What an operator does to the source.
const DISTURBANCES: &[&str] =
    &["FLUSHDB", "FLUSHALL", "SWAPDB 3 4", "CONFIG SET notify-keyspace-events x", UNANNOUNCED_WRITE];

/// No other pipeline writes this key, so no later event can make up for the missing one.
const UNANNOUNCED_WRITE: &str =
    "CONFIG SET notify-keyspace-events x; SET s7:unannounced %serial; CONFIG SET notify-keyspace-events EA";

pub(in crate::cluster::swarm) struct Import {
    redis: Redis,
    scans: bool,
    serial: u64,
    /// The target as it was at the first start after the last audit. A flush of it is nothing that the import could make good.
    site: Option<Site>,
}

impl Import {
    pub(in crate::cluster::swarm) fn new(random: &mut Random) -> Import {
        Import { redis: Redis::new(random.fork()), scans: random.chance(300_000), serial: 0, site: None }
    }

    fn expand(&mut self, word: &str, keys: &[String; 2], client: &mut Client<'_>) -> String {
        let wall_ms = WALL_START_MS + client.now_ns / MILLISECOND_NS;
        self.serial += 1;
        match word {
            "%key" => keys[0].clone(),
            "%other" => keys[1].clone(),
            "%element" => format!("e{}", client.random.below(4)),
            "%serial" => self.serial.to_string(),
            "%soon" => (wall_ms + client.random.between(1, 600)).to_string(),
            "%later" => (wall_ms + LATER_MS + client.random.below(LATER_MS)).to_string(),
            _ => word.to_owned(),
        }
    }

    fn draw_pipeline(&mut self, client: &mut Client<'_>) -> Vec<String> {
        let (kind, writes) = client.random.pick(&WRITES);
        let templates = match client.random.below(300) {
            0 | 1 => DISTURBANCES,
            2 | 3 if self.scans => &[UNANNOUNCED_WRITE],
            2..=50 => ANY_TYPE,
            _ => writes,
        };
        let keys = [(); 2].map(|()| format!("s7:k{}{kind}", client.random.below(4)));
        let template = format!("SELECT {IMPORTED_DATABASE}; {}", client.random.pick(templates));
        let mut expand = |command: &str| {
            command
                .split_whitespace()
                .map(|word| self.expand(word, &keys, client))
                .collect::<Vec<_>>()
                .join(" ")
        };
        template.split(';').map(&mut expand).collect()
    }
}

impl Follower for Import {
    const COMPLETED: &'static str = "import-completed";
    const AUDITS_EACH_RUN: bool = true;

    fn program(&mut self, _: bool, stage: &mut Stage, random: &mut Random) -> Program {
        let at = stage.keyspaces.iter().position(|keyspace| keyspace.class == Class::Imported);
        self.site.get_or_insert(stage.site(at.expect("an import has its keyspace")));
        let database = Some(IMPORTED_DATABASE.into());
        let (source, target) = (Redis::server(database), gateway::cluster(stage.nodes, random));
        let options = import::Options {
            source,
            target,
            database,
            replace: true,
            scan: self.scans,
            allowed_missing: Vec::new(),
            json: true,
        };
        Box::new(move |on_start| {
            let request = FinishRequest::default();
            on_start(request.clone())?;
            import::follow(options, request)
        })
    }

    fn redis(&mut self) -> Option<&mut Redis> {
        Some(&mut self.redis)
    }

    fn write(&mut self, client: &mut Client<'_>, _: &Stage) {
        for _ in 0..client.random.pick(&[1, 2, 8]) {
            let pipeline = self.draw_pipeline(client);
            self.redis.run(&pipeline, client.now_ns);
        }
    }

    fn succeeded(&mut self, _: u64, stage: &mut Stage, _: &mut Random) -> Result<(), Violation> {
        stage.counters.add("import-by-events", self.scans.into());
        Ok(())
    }

    fn audit(&mut self, cluster: &Snapshot, _: u64, stage: &mut Stage) -> Result<bool, Violation> {
        let site = self.site.take().expect("a run precedes the audit");
        if !stage.is_intact(site) {
            // The next import can be checked.
            return Ok(false);
        }
        let source =
            Contents::of(self.redis.databases().filter(|(database, _)| *database == IMPORTED_DATABASE));
        let copy = Contents::of(cluster.databases().filter(|(database, _)| *database == IMPORTED_DATABASE));
        let postponed = copy.postponed_key();
        require(postponed.is_none(), "copy-is-usable", || format!("{postponed:?} will not expire"))?;
        // From now on, each side expires keys by its own clock.
        let horizon_ms = (WALL_START_MS + LATER_MS / 2).cast_signed();
        let expires_soon = |_: &str, entry: &Entry| {
            Exemption::ExpiredAfterImport
                .applies(entry.earliest_deadline_ms().is_some_and(|at_ms| at_ms < horizon_ms))
        };
        let difference =
            copy.difference(&source, || Exemption::ClocksSetBack.applies(stage.has_rebased), expires_soon);
        stage.counters.add("import-compared", 1);
        difference.map_or(Ok(true), |difference| Err(Violation::new("success-is-complete", difference)))
    }
}
