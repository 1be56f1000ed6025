//! Changes a gossip keyspace in rounds, beside `keypact backup --follow --keep`, which is killed once. All moments are restored at the end.
//!
//! | property | must hold |
//! |---|---|
//! | `kept-moment-stays` | a moment within `--keep` that could once be restored is restored exactly at the end |
//! | `missed-moment-is-refused` | a moment long after the last copy of a killed command is refused, although the feeds cover it |

pub(in crate::cluster::swarm) mod succession;

use std::sync::Arc;
use std::time::Duration;

use keypact_backup::internal::Protection;
use keypact_migrate::backup::{follow, ranges};
use keypact_migrate::host;
use keypact_simulator::{Counters, Random, Violation};

use super::{Rehearsal, Side, offer};
use crate::clients::require;
use crate::cluster::swarm::followers::application::{Application, LATER_MS};
use crate::cluster::swarm::followers::contents::Contents;
use crate::cluster::swarm::followers::new_cluster::Tool;
use crate::cluster::swarm::followers::process::run_silently;
use crate::cluster::swarm::followers::{FollowedBackup, NewCluster};

const KEPT_MOMENT_CHECKED: &str = "kept-moment-checked";
const MISSED_MOMENT_REFUSED: &str = "missed-moment-refused";
pub(in crate::cluster::swarm) const COUNTERS: [&str; 2] = [KEPT_MOMENT_CHECKED, MISSED_MOMENT_REFUSED];

const PROPERTY: &str = "kept-moment-stays";
const ROUNDS: u64 = 10;
const POLL_MS: u64 = 200;
const POLLS_MAX: usize = 100;
/// Far longer than any copy of this cluster serves.
const OUTAGE_MS: u64 = 8_000;
/// `%` stands for the number of a key, `#` for the round, and `@` for a deadline.
const WRITES: [&str; 8] = [
    "SET cart:string% #",
    "SET cart:string% # PXAT @",
    "PERSIST cart:string%",
    "SADD cart:set% #",
    "RPUSH cart:list% # #",
    "HSET cart:hash% field #",
    "DEL cart:string% cart:set%",
    "DEL cart:list% cart:hash%",
];

struct Script<'a> {
    rehearsal: Rehearsal<'a>,
    backup: FollowedBackup,
    full_every: Duration,
    keep: Duration,
    readers_every: Duration,
    /// Each with the keys at that time.
    moments: Vec<(u64, Contents)>,
}

pub(in crate::cluster::swarm) fn run(random: Random, counters: &mut Counters) -> Result<(), Violation> {
    NewCluster::with(1, None, random, |cluster| {
        let mut backup = FollowedBackup::with_delay(|| host::thread::sleep(Duration::from_millis(1)));
        backup.allows_stale = false;
        let full_every = Duration::from_millis(cluster.random.pick(&[0, 0, 3_000]));
        let rehearsal = Rehearsal { cluster, application: Application::default(), only: None };
        let keep = Duration::from_secs(600);
        Script { rehearsal, backup, full_every, keep, readers_every: Duration::ZERO, moments: Vec::new() }
            .play(counters)
    })
}

impl Script<'_> {
    fn play(mut self, counters: &mut Counters) -> Result<(), Violation> {
        self.rehearsal.await_bootstrap()?;
        self.rehearsal.create_keyspace("cart REPLICATION gossip ACKS 0 PARTITIONS 2")?;
        self.write(0)?;
        let mut tool = self.start();
        let killed_round = self.rehearsal.cluster.random.pick(&[2, ROUNDS - 1]);
        let mut missed_ms = 0;
        for round in 1..=ROUNDS {
            self.note_moment(&mut tool)?;
            if round == killed_round {
                self.rehearsal.cluster.log("(killed)");
                tool.kill();
                self.write(round + ROUNDS)?;
                self.rehearsal.cluster.wait(OUTAGE_MS)?;
                missed_ms = self.now_ms();
                self.rehearsal.cluster.wait(POLL_MS)?;
                tool = self.start();
            }
            self.write(round)?;
        }
        self.rehearsal.finish(tool)?;
        self.check_moments(counters)?;
        let missed = self.backup.restore(Some(missed_ms))?;
        require(missed.is_none(), "missed-moment-is-refused", || {
            format!("{missed_ms} is restored from an older copy")
        })?;
        counters.add(MISSED_MOMENT_REFUSED, 1);
        Ok(())
    }

    fn check_moments(&self, counters: &mut Counters) -> Result<(), Violation> {
        for (at_ms, expected) in &self.moments {
            let restored = self.backup.restore(Some(*at_ms));
            let restored = restored.map_err(|violation| Violation::new(PROPERTY, violation.detail))?;
            let difference = match restored {
                Some(restored) => restored.exact_difference(expected),
                None => Some("it is refused".to_owned()),
            };
            if let Some(text) = difference {
                return Err(Violation::new(PROPERTY, format!("at {at_ms}: {text}")));
            }
            counters.add(KEPT_MOMENT_CHECKED, 1);
        }
        Ok(())
    }

    fn now_ms(&self) -> u64 {
        self.rehearsal.cluster.wall_ms()
    }

    fn start(&mut self) -> Tool<()> {
        let files = Arc::clone(&self.backup.files);
        let Script { full_every, keep, readers_every, .. } = *self;
        let compresses = self.rehearsal.cluster.random.chance(500_000);
        self.rehearsal.cluster.start_follower(move |source, on_start| {
            let options = follow::Options {
                source: source.clone(),
                target: "memory://backup".into(),
                protection: Protection::None,
                compresses,
                rate: 0,
                offer: offer(),
                full_every,
                keep: Some(keep),
                readers_every,
                json: false,
            };
            follow::run(&options, || files.location(0, true), on_start)
        })
    }

    /// Every round leaves other keys than the one before.
    fn write(&mut self, round: u64) -> Result<(), Violation> {
        let deadline_ms = self.now_ms() + LATER_MS;
        let random = &mut self.rehearsal.cluster.random;
        let mut commands = Vec::new();
        if random.chance(150_000) {
            commands.push("FLUSHALL".to_owned());
        }
        for _ in 0..4 {
            let template = random.pick(&WRITES);
            let key_number = random.below(2);
            let command = template.replace('%', &key_number.to_string());
            commands.push(command.replace('#', &round.to_string()).replace('@', &deadline_ms.to_string()));
        }
        commands.push(format!("SET cart:round {round}"));
        commands.push(format!("SET followed {round}"));
        self.rehearsal.cluster.log(&commands.join("; "));
        self.rehearsal.execute(Side::Cluster, &commands)
    }

    /// Runs the command until it can restore a moment after the last write.
    fn note_moment(&mut self, tool: &mut Tool<()>) -> Result<(), Violation> {
        let expected = self.rehearsal.contents(Side::Cluster)?;
        let mut pending = Vec::new();
        for _ in 0..POLLS_MAX {
            self.rehearsal.keep_running(tool, POLL_MS)?;
            let has_full_backup =
                run_silently(|| self.backup.files.location(0, false).and_then(ranges::open).is_ok());
            if !has_full_backup {
                continue;
            }
            for at_ms in pending.iter().copied() {
                let restored = self.backup.restore(Some(at_ms))?;
                if restored.is_some_and(|restored| restored.count_differences(&expected) == 0) {
                    self.moments.push((at_ms, expected));
                    return Ok(());
                }
            }
            pending.push(self.now_ms());
        }
        Err(Violation::new(PROPERTY, "no moment after the last write can be restored".to_owned()))
    }
}
