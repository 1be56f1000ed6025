//! Runs a follower again, with a calm cluster of one node to itself.
//!
//! The seed's own cluster has the faults, but other workloads share it. Here the application can flush, swap and write to all
//! databases, and every key is compared after each round, before a later write or a new copy can hide a difference.

pub(super) mod definitions;
mod indexes;
pub(in crate::cluster::swarm) mod kept_moments;
mod refusals;

use std::sync::Arc;
use std::time::Duration;

use bytes::BytesMut;
use keypact_backup::internal::Protection;
use keypact_migrate::backup::follow;
use keypact_migrate::compare::compare;
use keypact_migrate::copy::{Source, copy};
use keypact_migrate::failure::Failure;
use keypact_migrate::feeds::FeedOffer;
use keypact_migrate::finish::FinishRequest;
use keypact_migrate::{export, import};
use keypact_resp::{Value, encode_command};
use keypact_simulator::{Counters, MILLISECOND_NS, Random, Violation};

use self::indexes::Aliases;
use super::application::{Application, DATABASES, SOON_MS, arguments};
use super::contents::{Contents, require_no_difference};
use super::new_cluster::Tool;
use super::redis::Redis;
use super::{Archive, FollowedBackup, NewCluster};
use crate::clients::require;
use crate::cluster::history::items;
use crate::cluster::swarm::HOUR_MS;
use crate::exemptions::Exemption;
use crate::node::disk::WALL_START_MS;
use crate::node::front::verbatim;

const PROPERTY: &str = "rehearsal-is-exact";
const ROUNDS: usize = 4;
const BURSTS_PER_ROUND: usize = 4;
/// A follower runs this long before each comparison, until one finds no difference.
const PAUSES_MS: [u64; 5] = [200, 400, 1_200, 4_000, 20_000];

pub(in crate::cluster::swarm) type Script = fn(&mut Rehearsal<'_>, &mut Counters) -> Result<(), Violation>;

#[derive(Clone, Copy)]
enum Side {
    Redis,
    Cluster,
}

pub(in crate::cluster::swarm) struct Rehearsal<'a> {
    cluster: &'a mut NewCluster,
    application: Application,
    /// The database that an import or export follows, unless it follows all.
    only: Option<u64>,
}

pub(super) fn run(script: Script, random: Random, counters: &mut Counters) -> Result<(), Violation> {
    NewCluster::with(1, None, random, |cluster| {
        let only = cluster.random.pick(&[None, None, None, Some(0), Some(1)]);
        cluster.log(&format!("(a rehearsal, limited to database {only:?})"));
        let mut rehearsal = Rehearsal { cluster, application: Application::default(), only };
        rehearsal.prepare()?;
        script(&mut rehearsal, counters)
    })
}

fn require_equal(copy: &Contents, source: &Contents) -> Result<(), Violation> {
    // An export leaves this key, so that it can resume.
    let difference = copy.difference_without(source, |key| key == "keypact-export-follow");
    require_no_difference(difference, PROPERTY)
}

/// Whether a follower keeps its position in this key.
fn is_state_key(key: &str) -> bool {
    key.starts_with("keypact-")
}

fn offer() -> FeedOffer {
    FeedOffer { size: Some("8mb".to_owned()), copy_every: Duration::from_millis(300) }
}

impl Rehearsal<'_> {
    fn call(&mut self, commands: &[impl AsRef<str>]) -> Result<Value, Violation> {
        let node = self.cluster.any_node();
        let commands = commands.iter().map(|command| {
            let mut bytes = BytesMut::new();
            encode_command(&arguments(command.as_ref()).iter().collect::<Vec<_>>(), &mut bytes);
            verbatim(&bytes)
        });
        self.cluster.pipeline(node, 0, commands.collect())
    }

    /// Runs commands on one side, whatever their replies are.
    fn execute(&mut self, side: Side, commands: &[String]) -> Result<(), Violation> {
        match side {
            Side::Redis => self.cluster.redis.run(commands, self.cluster.now_ns()),
            Side::Cluster => {
                self.call(commands)?;
            }
        }
        Ok(())
    }

    fn create_keyspace(&mut self, definition: &str) -> Result<(), Violation> {
        let reply = self.call(&[format!("KEYSPACE CREATE {definition}")])?;
        require(!matches!(reply, Value::Error(_)), "tool-succeeds", || format!("{reply:?}"))
    }

    fn await_bootstrap(&mut self) -> Result<(), Violation> {
        while matches!(self.call(&["DBSIZE"])?, Value::Error(_)) {
            self.cluster.wait(100)?;
        }
        Ok(())
    }

    /// Creates the keyspaces, and fills them with `keypact import`.
    fn prepare(&mut self) -> Result<(), Violation> {
        self.await_bootstrap()?;
        self.create_keyspace("s7 PARTITIONS 2")?;
        for _ in 0..BURSTS_PER_ROUND {
            self.write(Side::Redis)?;
        }
        for database in 0..DATABASES {
            let commands = [format!("SELECT {database}"), "INCR count".to_owned()];
            self.cluster.redis.run(&commands, self.cluster.now_ns());
        }
        self.cluster.wait(SOON_MS + 1)?;
        let source = Source::Server(Redis::server(None));
        let report = self.cluster.run(move |target| copy(&source, target.clone(), false, &[]))?;
        require(report.complete, PROPERTY, || "the first copy is incomplete".to_owned())?;
        let copied = self.contents(Side::Cluster)?;
        let original = self.contents(Side::Redis)?;
        require_equal(&copied, &original)?;
        self.compare_libraries()
    }

    fn write(&mut self, side: Side) -> Result<(), Violation> {
        let now_ns = self.cluster.now_ns();
        let commands = self.application.draw_burst(now_ns, &mut self.cluster.random);
        let shown: Vec<String> = commands.iter().map(|command| format!("{command:.60}")).collect();
        self.cluster.log(&shown.join("; "));
        self.execute(side, &commands)
    }

    fn contents(&mut self, side: Side) -> Result<Contents, Violation> {
        match side {
            Side::Redis => Ok(Contents::of(self.cluster.redis.databases())),
            Side::Cluster => {
                let archive = self.cluster.run(Archive::of_cluster)?;
                Ok(Contents::of(archive.snapshot()?.databases()))
            }
        }
    }

    fn compare_libraries(&mut self) -> Result<(), Violation> {
        let reply = self.call(&["FUNCTION LIST WITHCODE"])?;
        let listed = items(&reply).unwrap_or_default().iter();
        let codes = listed.filter_map(|library| items(library)?.last()?.as_bytes());
        require(codes.eq(self.cluster.redis.libraries()), PROPERTY, || {
            format!("Redis has other libraries than {reply:?}")
        })
    }

    fn keep_running(&mut self, tool: &mut Tool<()>, time_ms: u64) -> Result<(), Violation> {
        for _ in 0..time_ms {
            let exit = self.cluster.step(tool)?;
            require(exit.is_none(), "tool-succeeds", || "it has ended unasked".to_owned())?;
        }
        Ok(())
    }

    /// Starts a new process of the follower, and kills the old one.
    fn replace_process(&mut self, tool: &mut Tool<()>, start: impl Fn(&mut NewCluster) -> Tool<()>) {
        self.cluster.log("(killed)");
        let new = start(self.cluster);
        let old = std::mem::replace(tool, new);
        old.kill();
    }

    /// Writes while the follower runs, and sometimes replaces its process.
    fn play_round(
        &mut self,
        source: Side,
        tool: &mut Tool<()>,
        start: &impl Fn(&mut NewCluster) -> Tool<()>,
    ) -> Result<(), Violation> {
        for _ in 0..BURSTS_PER_ROUND {
            self.write(source)?;
            let pause_ms = self.cluster.random.below(40);
            self.keep_running(tool, pause_ms)?;
            if self.cluster.random.chance(50_000) {
                self.replace_process(tool, start);
            }
        }
        Ok(())
    }

    /// Sends Ctrl-C, and returns how the follower ends.
    fn interrupt(&mut self, mut tool: Tool<()>) -> Result<Result<(), Failure>, Violation> {
        while !tool.interrupt() {
            self.keep_running(&mut tool, 1)?;
        }
        self.cluster.finish(tool)
    }

    fn finish(&mut self, tool: Tool<()>) -> Result<(), Violation> {
        self.interrupt(tool)?.map_err(|failure| Violation::new("tool-succeeds", failure.text))
    }

    /// Runs an import or export, which must catch up after each round.
    fn mirror(
        &mut self,
        source: Side,
        target: Side,
        start: impl Fn(&mut NewCluster) -> Tool<()>,
    ) -> Result<(), Violation> {
        if self.cluster.random.chance(400_000) {
            // It has neither transactions nor a feed, so its keys are copied, and a flush goes key by key.
            self.create_keyspace("s8 REPLICATION gossip ACKS 0 PARTITIONS 1")?;
            self.application.has_gossip = true;
        }
        let before = self.contents(target)?;
        let mut tool = start(self.cluster);
        for _ in 0..ROUNDS {
            self.play_round(source, &mut tool, &start)?;
            let mut difference = None;
            for pause_ms in PAUSES_MS {
                self.keep_running(&mut tool, pause_ms)?;
                let expected = self.contents(source)?.within(self.only, &before);
                let mut copy = self.contents(target)?;
                copy.restore_deadlines();
                difference = copy.difference_without(&expected, is_state_key);
                if difference.is_none() {
                    break;
                }
            }
            require_no_difference(difference, PROPERTY)?;
        }
        // The two sides' clocks differ, so the near deadlines must pass first.
        self.cluster.wait(SOON_MS + 1)?;
        self.finish(tool)?;
        let copy = self.contents(target)?;
        let expected = self.contents(source)?.within(self.only, &before);
        require_equal(&copy, &expected)?;
        self.compare_libraries()
    }

    /// `keypact import --compare` must find each differing key. It also sees details that [`Contents`] omits.
    fn check_comparison(&mut self) -> Result<(), Violation> {
        let only = self.only;
        let is_changed = self.cluster.random.chance(500_000);
        if is_changed {
            self.write(Side::Cluster)?;
        }
        let target = self.contents(Side::Cluster)?;
        let source = self.contents(Side::Redis)?.within(only, &target);
        let expected = source.count_differences(&target) as u64;
        let report = self
            .cluster
            .run(move |target| compare(&Redis::server(None), target, only).map_err(Failure::cannot))?;
        let found = report.different;
        require(found == expected || (is_changed && found > expected), PROPERTY, || {
            format!("{expected} keys differ, but the comparison reports {found}")
        })
    }
}

fn start_import(cluster: &mut NewCluster, database: Option<u64>, scan: bool) -> Tool<()> {
    cluster.start_follower(move |target, on_start| {
        let options = import::Options {
            source: Redis::server(database),
            target: target.clone(),
            database,
            replace: true,
            scan,
            allowed_missing: Vec::new(),
            json: false,
        };
        let request = FinishRequest::default();
        on_start(request.clone())?;
        import::follow(options, request)
    })
}

pub(super) fn import(rehearsal: &mut Rehearsal<'_>, _: &mut Counters) -> Result<(), Violation> {
    let database = rehearsal.only;
    let scan = rehearsal.cluster.random.chance(250_000);
    let start = |cluster: &mut NewCluster| start_import(cluster, database, scan);
    rehearsal.mirror(Side::Redis, Side::Cluster, start)?;
    rehearsal.check_comparison()?;
    let aliases = if scan { Aliases::Unlisted } else { Aliases::Visible };
    indexes::rehearse(rehearsal, Side::Redis, aliases, start)?;
    refusals::rehearse(scan, rehearsal.cluster.random.fork())
}

pub(super) fn export(rehearsal: &mut Rehearsal<'_>, _: &mut Counters) -> Result<(), Violation> {
    let database = rehearsal.only;
    let start = |cluster: &mut NewCluster| {
        cluster.start_follower(move |source, on_start| {
            let options = export::Options {
                source: source.clone(),
                target: Redis::server(database),
                replace: true,
                is_service: false,
                allowed_missing: Vec::new(),
                json: false,
            };
            export::follow(&options, &offer(), on_start)
        })
    };
    rehearsal.mirror(Side::Cluster, Side::Redis, start)?;
    indexes::rehearse(rehearsal, Side::Cluster, Aliases::Visible, start)
}

fn start_backup(cluster: &mut NewCluster, backup: &FollowedBackup) -> Tool<()> {
    let files = Arc::clone(&backup.files);
    let compresses = cluster.random.chance(500_000);
    cluster.start_follower(move |source, on_start| {
        let options = follow::Options {
            source: source.clone(),
            target: "memory://backup".into(),
            protection: Protection::None,
            compresses,
            rate: 0,
            offer: offer(),
            full_every: Duration::ZERO,
            keep: None,
            readers_every: Duration::ZERO,
            json: false,
        };
        follow::run(&options, || files.location(0, true), on_start)
    })
}

/// The moment after each round must be restored exactly.
pub(super) fn backup(rehearsal: &mut Rehearsal<'_>, counters: &mut Counters) -> Result<(), Violation> {
    let backup = FollowedBackup::new();
    let start = |cluster: &mut NewCluster| start_backup(cluster, &backup);
    let mut tool = start(rehearsal.cluster);
    let mut moments = Vec::new();
    for _ in 0..ROUNDS {
        rehearsal.play_round(Side::Cluster, &mut tool, &start)?;
        rehearsal.keep_running(&mut tool, PAUSES_MS[0])?;
        let at_ms = WALL_START_MS + HOUR_MS + rehearsal.cluster.now_ns() / MILLISECOND_NS;
        moments.push((Some(at_ms), rehearsal.contents(Side::Cluster)?));
    }
    rehearsal.write(Side::Cluster)?;
    rehearsal.finish(tool)?;
    moments.push((None, rehearsal.contents(Side::Cluster)?));
    for (at_ms, expected) in moments {
        rehearsal.cluster.log(&format!("(restoring the moment {at_ms:?})"));
        let restored = backup.restore(at_ms)?;
        if !Exemption::MomentInGap.applies(restored.is_none() && at_ms.is_some()) {
            require_equal(&restored.unwrap_or_default(), &expected)?;
        }
    }
    definitions::rehearse(rehearsal.cluster.random.fork(), counters)
}
