//! `keypact import --follow` from the modelled Redis, into a database that no other workload uses.
//!
//! As the manual asks, the application stops writing before Ctrl-C. After exit code 0, both sides must therefore be equal.

use keypact_migrate::finish::FinishRequest;
use keypact_migrate::import;
use keypact_simulator::{Random, Violation};

use super::application::{ANY_TYPE, Application, LATER_MS, WRITES};
use super::contents::{Contents, Entry, require_no_difference};
use super::gateway;
use super::operator::{Client, Follower};
use super::process::Program;
use super::redis::Redis;
use super::rehearsal;
use crate::clients::require;
use crate::cluster::swarm::snapshot::Snapshot;
use crate::cluster::swarm::stage::{Class, IMPORTED_DATABASE, Site, Stage};
use crate::exemptions::Exemption;
use crate::node::disk::WALL_START_MS;

/// What an operator does to the source.
const DISTURBANCES: &[&str] =
    &["FLUSHDB", "FLUSHALL", "SWAPDB 3 4", "CONFIG SET notify-keyspace-events x", UNANNOUNCED_WRITE];

/// No other pipeline writes this key, so no later event can make up for the missing one.
const UNANNOUNCED_WRITE: &str =
    "CONFIG SET notify-keyspace-events x; SET s7:unannounced %serial; CONFIG SET notify-keyspace-events EA";

pub(in crate::cluster::swarm) struct Import {
    redis: Redis,
    scans: bool,
    application: Application,
    /// The target as it was at the first start after the last audit. A flush of it is nothing that the import could make good.
    site: Option<Site>,
}

impl Import {
    pub(in crate::cluster::swarm) fn new(random: &mut Random) -> Import {
        Import {
            redis: Redis::new(random.fork()),
            scans: random.chance(300_000),
            application: Application::default(),
            site: None,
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
        self.application.expand(&template, &keys, client.now_ns, client.random)
    }
}

impl Follower for Import {
    const COMPLETED: &'static str = "import-completed";
    const REHEARSAL: rehearsal::Script = rehearsal::import;
    const AUDITS_EACH_RUN: bool = true;

    fn program(&mut self, _: bool, stage: &mut Stage, random: &mut Random) -> Program {
        let at = stage.keyspaces.iter().position(|keyspace| keyspace.class == Class::Imported);
        let at = at.expect("an import has its keyspace");
        if self.site.is_none() {
            self.site = Some(stage.site(at));
        }
        let database = Some(IMPORTED_DATABASE.into());
        let source = Redis::server(database);
        let target = gateway::cluster(stage.nodes, random);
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
        let may_shift = || Exemption::ClocksSetBack.applies(stage.has_rebased);
        let difference =
            copy.difference(&source, may_shift, expires_soon).map(|text| stage.with_clocks(&text));
        stage.counters.add("import-compared", 1);
        require_no_difference(difference, "success-is-complete")?;
        Ok(true)
    }
}
