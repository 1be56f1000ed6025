//! `keypact export --follow` into the modelled Redis.

use keypact_migrate::export;
use keypact_migrate::unsupported::Unsupported;
use keypact_simulator::{MILLISECOND_NS, Random, SECOND_NS, Violation};

use super::backup::draw_offer;
use super::contents::Contents;
use super::gateway;
use super::latest::LatestReads;
use super::operator::{Client, Follower};
use super::process::Program;
use super::redis::Redis;
use super::rehearsal;
use super::witnesses::{Claim, Witnesses};
use crate::clients::{Answer, require};
use crate::cluster::swarm::snapshot::Snapshot;
use crate::cluster::swarm::stage::{IMPORTED_DATABASE, Stage};
use crate::exemptions::Exemption;

/// The export shows no older measurement of its lag.
const LAG_LIFETIME_NS: u64 = 3 * SECOND_NS;
/// The nodes' `clock_skew_bound_ms`.
const SKEW_BOUND_MS: u64 = 500;

pub(in crate::cluster::swarm) struct Standby {
    redis: Redis,
    witnesses: Witnesses,
    latest: Option<LatestReads>,
    lacks_modules: bool,
    /// Whether the current run only pauses at its end, and so leaves the deadlines postponed.
    is_service: bool,
    /// When the current run has started. It has no measurement from before.
    started_ns: u64,
}

impl Standby {
    pub(in crate::cluster::swarm) fn new(random: &mut Random) -> Standby {
        let mut redis = Redis::new(random.fork());
        let mut own = random.clone().fork();
        let lacks_modules = own.chance(500_000);
        if lacks_modules {
            redis.unload_modules();
        }
        Standby {
            redis,
            lacks_modules,
            latest: own.chance(500_000).then(LatestReads::default),
            witnesses: Witnesses::default(),
            is_service: false,
            started_ns: 0,
        }
    }

    fn contents(&self) -> Contents {
        Contents::of(self.redis.databases().filter(|(database, _)| *database != IMPORTED_DATABASE))
    }
}

impl Follower for Standby {
    const COMPLETED: &'static str = "standby-completed";
    const REHEARSAL: rehearsal::Script = rehearsal::export;

    fn program(&mut self, is_last: bool, stage: &mut Stage, random: &mut Random) -> Program {
        // After the end of any other run, the standby expires keys by its own clock.
        self.is_service = is_last || random.chance(600_000);
        let source = gateway::cluster(stage.nodes, random);
        let offer = draw_offer(stage, random);
        let excuses_modules = self.lacks_modules && (is_last || random.chance(300_000));
        self.witnesses.excuses_modules = excuses_modules;
        let options = export::Options {
            source,
            target: Redis::server(None),
            replace: true,
            is_service: self.is_service,
            allowed_missing: if excuses_modules {
                vec![Unsupported::Json, Unsupported::Bloom, Unsupported::Suggestions]
            } else {
                Vec::new()
            },
            json: true,
        };
        Box::new(move |on_start| export::follow(&options, &offer, on_start))
    }

    fn started(&mut self, now_ns: u64) {
        self.started_ns = now_ns;
    }

    fn redis(&mut self) -> Option<&mut Redis> {
        Some(&mut self.redis)
    }

    fn write(&mut self, client: &mut Client<'_>, stage: &Stage) {
        if let Some(latest) = &mut self.latest
            && client.random.chance(200_000)
        {
            latest.call(client, stage);
        } else {
            self.witnesses.write("standby", client, stage);
        }
    }

    fn written(&mut self, answer: &Answer, stage: &Stage) -> Result<(), Violation> {
        self.witnesses.answered(answer);
        match &mut self.latest {
            Some(latest) => latest.answered(answer, stage),
            None => Ok(()),
        }
    }

    fn reported(
        &mut self,
        status: &serde_json::Value,
        now_ns: u64,
        stage: &mut Stage,
    ) -> Result<(), Violation> {
        let Some(lag_ms) = status["lag_ms"].as_u64() else { return Ok(()) };
        // Only a lag of 0 does not depend on the nodes' clocks.
        let has_feed_lag = status["feed_lag_ms"] != 0;
        let is_distorted = has_feed_lag
            && (Exemption::MostClocksWrong.applies(stage.were_most_clocks_wrong)
                || Exemption::OldClock.applies(!stage.are_clocks_right && stage.was_below(5, 0)));
        let is_incomplete = self.lacks_modules && !self.witnesses.excuses_modules;
        if is_distorted || Exemption::MissingModule.applies(is_incomplete) {
            return Ok(());
        }
        let measured_ns = now_ns.saturating_sub(LAG_LIFETIME_NS).max(self.started_ns);
        // A lag is the difference between the times of two nodes.
        let error_ms = if has_feed_lag { stage.time_error_ms } else { SKEW_BOUND_MS };
        let behind_ns = if lag_ms == 0 { 0 } else { (lag_ms + error_ms) * MILLISECOND_NS };
        let claim = Claim::at_least("lag-is-true", measured_ns.saturating_sub(behind_ns));
        // A periodic copy reads only one gossip replica.
        let claim = Claim { covers_gossip: lag_ms == 0, ..claim };
        let checked = self.witnesses.check(&self.contents(), claim, stage)?;
        stage.counters.add("lag-checked", checked);
        Ok(())
    }

    fn succeeded(&mut self, requested_ns: u64, stage: &mut Stage, _: &mut Random) -> Result<(), Violation> {
        let contents = self.contents();
        let checked =
            self.witnesses.check(&contents, Claim::at_least("success-is-complete", requested_ns), stage)?;
        stage.counters.add("witness-checked", checked);
        let postponed = if self.is_service { None } else { contents.postponed_key() };
        require(postponed.is_none(), "copy-is-usable", || format!("{postponed:?} will not expire"))
    }

    fn audit(&mut self, cluster: &Snapshot, now_ns: u64, stage: &mut Stage) -> Result<bool, Violation> {
        let mut contents = self.contents();
        contents.restore_deadlines();
        self.witnesses.compare(&contents, cluster, now_ns, stage)
    }
}
