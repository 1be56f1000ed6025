//! `keypact backup --follow` into files in memory. Each success is checked by the reading half of `keypact restore`.

use std::sync::Arc;
use std::time::Duration;

use keypact_backup::Location;
use keypact_backup::internal::{Keys, Protection, Series};
use keypact_migrate::backup::contents::Contents as Restore;
use keypact_migrate::backup::keyspaces::Regions;
use keypact_migrate::backup::layout::Layout;
use keypact_migrate::backup::session::Session;
use keypact_migrate::backup::survey::Survey;
use keypact_migrate::backup::{follow, ranges, restore};
use keypact_migrate::failure::Failure;
use keypact_migrate::feeds::FeedOffer;
use keypact_migrate::host;
use keypact_simulator::{MILLISECOND_NS, Random, Violation};

use super::contents::Contents;
use super::gateway;
use super::new_cluster::NewCluster;
use super::operator::{Client, Follower};
use super::process::{Program, run_silently};
use super::redis::Redis;
use super::rehearsal;
use super::witnesses::{Claim, Witnesses};
use crate::clients::{Answer, require};
use crate::cluster::swarm::features::Feature;
use crate::cluster::swarm::snapshot::Snapshot;
use crate::cluster::swarm::stage::{IMPORTED_DATABASE, Stage};
use crate::exemptions::Exemption;
use crate::node::disk::WALL_START_MS;

/// The flags `--enable-feed` and `--copy-every`. A small feed makes the follower miss changes.
pub(super) fn draw_offer(stage: &Stage, random: &mut Random) -> FeedOffer {
    let sizes: &[_] = if stage.has(Feature::Feeds) {
        &[None, Some("8mb")]
    } else {
        &[Some("8mb"), Some("8mb"), Some("4kb")]
    };
    let copy_every = Duration::from_millis(random.pick(&[0, 300, 10_000]));
    FeedOffer { size: random.pick(sizes).map(str::to_owned), copy_every }
}

/// Lets other threads run, and a signal or a kill arrive, between the requests to the store.
fn await_store() {
    let mut random = Random::new(host::random().expect("a simulation has random numbers"));
    let longest_ms = if random.chance(20_000) { 300 } else { 2 };
    host::thread::sleep(Duration::from_nanos(random.below(longest_ms * MILLISECOND_NS)));
}

pub(in crate::cluster::swarm) struct FollowedBackup {
    pub(super) files: Arc<Series>,
    witnesses: Witnesses,
    /// The Unix time up to which the current run has called the backup complete.
    complete_ms: Option<u64>,
    /// The restore of the last run that has succeeded.
    restored: Contents,
    /// Whether its restores have the flag `--allow-stale`.
    pub(super) allows_stale: bool,
}

impl FollowedBackup {
    pub(in crate::cluster::swarm) fn new() -> FollowedBackup {
        FollowedBackup::with_delay(await_store)
    }

    /// `delay` runs before and after each request to the store.
    pub(super) fn with_delay(delay: fn()) -> FollowedBackup {
        let files = Arc::new(Series::new(Location::in_memory(delay).expect("memory can hold files")));
        FollowedBackup {
            files,
            witnesses: Witnesses::default(),
            complete_ms: None,
            restored: Contents::default(),
            allows_stale: true,
        }
    }

    /// The stream that a restore of this moment would load, and its warnings.
    fn read(&self, at_ms: Option<u64>) -> Result<(Vec<u8>, Vec<String>), Failure> {
        let location = self.files.location(0, false)?;
        let candidate = ranges::choose(ranges::open(location)?, at_ms)?;
        let survey = Survey::plan(&candidate, at_ms, None, self.allows_stale, &Keys::default())?;
        let restore = Restore { backup: &candidate.backup, survey: survey.as_ref(), memory_bytes: u64::MAX };
        let mut stream = Vec::new();
        restore.send(&Layout::new(restore.keyspaces()), &mut |bytes| {
            stream.extend_from_slice(bytes);
            Ok(())
        })?;
        Ok((stream, survey.map(|survey| survey.warnings).unwrap_or_default()))
    }

    /// `None` if the backup cannot restore this moment.
    pub(super) fn restore(&self, at_ms: Option<u64>) -> Result<Option<Contents>, Violation> {
        Ok(self.restore_with_warnings(at_ms)?.map(|(contents, _)| contents))
    }

    /// Runs `keypact restore` against an empty cluster.
    pub(super) fn restore_into(&self, cluster: &mut NewCluster, at_ms: Option<u64>) -> Result<(), Violation> {
        let files = Arc::clone(&self.files);
        cluster.run(move |server| {
            let restore = restore::Restore {
                at_ms,
                keyspace: None,
                replaces: false,
                allows_stale: false,
                memory_bytes: u64::MAX,
                allow_no_password: false,
                skip_users: false,
                regions: Regions::Keep,
                connect: &|_| Ok(Session::open_any(server)?),
            };
            restore.run(ranges::open(files.location(0, false)?)?, &Keys::default()).map(drop)
        })
    }

    fn restore_with_warnings(
        &self,
        at_ms: Option<u64>,
    ) -> Result<Option<(Contents, Vec<String>)>, Violation> {
        let (stream, warnings) = match run_silently(|| self.read(at_ms)) {
            Err(failure) if failure.text.starts_with("the backup cannot restore") => return Ok(None),
            result => result.map_err(|failure| Violation::new("copy-is-usable", failure.text))?,
        };
        let mut snapshot = Snapshot::default();
        snapshot.add(&stream)?;
        snapshot.finish()?;
        let contents =
            Contents::of(snapshot.databases().filter(|(database, _)| *database != IMPORTED_DATABASE));
        Ok(Some((contents, warnings)))
    }

    /// Restores the last moment that was called complete, and two earlier ones. Only those may lie between two full backups.
    fn check_moments(&self, last_ms: u64, stage: &mut Stage, random: &mut Random) -> Result<(), Violation> {
        let recent_ms = last_ms - random.below(2_000);
        let older_ms = last_ms - random.below(4_000);
        for at_ms in [last_ms, recent_ms, older_ms] {
            let Some((restored, warnings)) = self.restore_with_warnings(Some(at_ms))? else {
                require(Exemption::MomentInGap.applies(at_ms < last_ms), "moment-is-exact", || {
                    format!("{at_ms} is complete, but not restorable")
                })?;
                continue;
            };
            let at_ns = at_ms.saturating_sub(WALL_START_MS) * MILLISECOND_NS;
            let has_skew = Exemption::ClockSkew.applies(!stage.are_clocks_right);
            let error_ns = if has_skew { stage.time_error_ms * MILLISECOND_NS } else { 0 };
            let from_ns = at_ns.saturating_sub(error_ns);
            let until_ns = at_ns + error_ns + MILLISECOND_NS;
            // An earlier moment has the keyspaces without a feed as of their last copy before it, and the restore says so.
            let covers_gossip = at_ms == last_ms;
            let claim =
                Claim { property: "moment-is-exact", from_ns, until_ns, covers_gossip, warnings: &warnings };
            let checked = self.witnesses.check(&restored, claim, stage)?;
            self.witnesses.check_order(&restored, claim, stage)?;
            stage.counters.add("moment-checked", checked);
        }
        Ok(())
    }
}

impl Follower for FollowedBackup {
    const COMPLETED: &'static str = "backup-completed";
    const REHEARSAL: rehearsal::Script = rehearsal::backup;

    fn program(&mut self, _: bool, stage: &mut Stage, random: &mut Random) -> Program {
        let options = follow::Options {
            source: gateway::cluster(stage.nodes, random),
            target: "memory://backup".into(),
            protection: Protection::None,
            compresses: false,
            rate: random.pick(&[0, 0, 50_000]),
            offer: draw_offer(stage, random),
            full_every: Duration::from_millis(random.pick(&[0, 0, 1_500])),
            keep: random.pick(&[None, None, Some(Duration::from_secs(1))]),
            readers_every: Duration::ZERO,
            json: true,
        };
        self.complete_ms = None;
        let files = Arc::clone(&self.files);
        Box::new(move |on_start| follow::run(&options, || files.location(0, true), on_start))
    }

    fn redis(&mut self) -> Option<&mut Redis> {
        None
    }

    fn write(&mut self, client: &mut Client<'_>, stage: &Stage) {
        self.witnesses.write("backup", client, stage);
    }

    fn written(&mut self, answer: &Answer, _: &Stage) -> Result<(), Violation> {
        self.witnesses.answered(answer);
        Ok(())
    }

    fn reported(&mut self, status: &serde_json::Value, _: u64, _: &mut Stage) -> Result<(), Violation> {
        if status["event"] == "stopped" {
            self.complete_ms = status["complete_ms"].as_u64();
        }
        Ok(())
    }

    fn succeeded(
        &mut self,
        requested_ns: u64,
        stage: &mut Stage,
        random: &mut Random,
    ) -> Result<(), Violation> {
        self.restored = self.restore(None)?.expect("only a moment can be out of range");
        let claim = Claim::at_least("success-is-complete", requested_ns);
        let checked = self.witnesses.check(&self.restored, claim, stage)?;
        stage.counters.add("witness-checked", checked);
        let Some(complete_ms) = self.complete_ms else { return Ok(()) };
        if Exemption::MostClocksWrong.applies(stage.were_most_clocks_wrong) {
            return Ok(());
        }
        self.check_moments(complete_ms - 1, stage, random)
    }

    fn audit(&mut self, cluster: &Snapshot, now_ns: u64, stage: &mut Stage) -> Result<bool, Violation> {
        self.witnesses.compare(&self.restored, cluster, now_ns, stage)
    }
}
