//! Loses the cluster of a continuous backup, and restores another one at its address. The same command must then resume.
//!
//! | property | must hold |
//! |---|---|
//! | `stranger-is-refused` | before the restore, the command refuses the new cluster and adds nothing to its target |
//! | `kept-moment-stays` | at the end, the moments of both clusters are restored exactly, although `--keep` covers only the new one's |

use std::time::Duration;

use keypact_migrate::host;
use keypact_simulator::{Counters, Random, Violation};

use super::{POLL_MS, Rehearsal, Script};
use crate::clients::require;
use crate::cluster::swarm::followers::application::Application;
use crate::cluster::swarm::followers::contents::Contents;
use crate::cluster::swarm::followers::process::run_silently;
use crate::cluster::swarm::followers::{FollowedBackup, NewCluster};

pub(in crate::cluster::swarm) const COUNTER: &str = "backup-resumed-in-successor";

/// A refusal takes a few requests.
const REFUSAL_MS: u64 = 2_000;

/// What outlasts a cluster: the backup's files, and the moments that they must restore.
struct Remains {
    backup: FollowedBackup,
    moments: Vec<(u64, Contents)>,
}

pub(in crate::cluster::swarm) fn run(mut random: Random, counters: &mut Counters) -> Result<(), Violation> {
    let mut backup = FollowedBackup::with_delay(|| host::thread::sleep(Duration::from_millis(1)));
    backup.allows_stale = false;
    let remains = NewCluster::with(1, None, random.fork(), |cluster| {
        let mut script = Script::in_cluster(cluster, Remains { backup, moments: Vec::new() })?;
        script.rehearsal.create_keyspace("cart REPLICATION gossip ACKS 0 PARTITIONS 2")?;
        script.follow_until_killed(1)?;
        Ok(Remains { backup: script.backup, moments: script.moments })
    })?;
    NewCluster::replacement(random, |cluster| {
        let mut script = Script::in_cluster(cluster, remains)?;
        script.check_refusal()?;
        script.backup.restore_into(script.rehearsal.cluster, None)?;
        script.follow_until_killed(2)?;
        script.check_moments(counters)
    })?;
    counters.add(COUNTER, 1);
    Ok(())
}

impl<'a> Script<'a> {
    fn in_cluster(cluster: &'a mut NewCluster, remains: Remains) -> Result<Script<'a>, Violation> {
        let mut rehearsal = Rehearsal { cluster, application: Application::default(), only: None };
        rehearsal.await_bootstrap()?;
        Ok(Script {
            rehearsal,
            backup: remains.backup,
            full_every: Duration::ZERO,
            keep: Duration::from_millis(1),
            readers_every: Duration::from_secs(1),
            moments: remains.moments,
        })
    }

    fn follow_until_killed(&mut self, round: u64) -> Result<(), Violation> {
        self.write(round)?;
        let mut tool = self.start();
        self.note_moment(&mut tool)?;
        self.rehearsal.cluster.log("(killed)");
        tool.kill();
        self.rehearsal.cluster.wait(POLL_MS)
    }

    fn full_backups(&self) -> Vec<u64> {
        run_silently(|| self.backup.files.numbers()).expect("memory can list files")
    }

    fn check_refusal(&mut self) -> Result<(), Violation> {
        let before = self.full_backups();
        let mut tool = self.start();
        let mut exit = None;
        for _ in 0..REFUSAL_MS {
            exit = self.rehearsal.cluster.step(&mut tool)?;
            if exit.is_some() {
                break;
            }
        }
        let is_refused = matches!(exit, Some(Err(failure)) if failure.text.contains("choose another target"));
        let after = self.full_backups();
        require(is_refused && after == before, "stranger-is-refused", || {
            format!(
                "the command has followed an empty cluster, and its full backups are {after:?} after {before:?}"
            )
        })
    }
}
