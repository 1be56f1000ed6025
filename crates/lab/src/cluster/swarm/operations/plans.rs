//! The steps of each reset. A plan first writes *witness* keys, and afterwards reads them to see that the reset did what it said.

use keypact_simulator::Random;

use crate::cluster::swarm::features::Feature;
use crate::cluster::swarm::stage::{Class, Keyspace, Stage};

/// The time to live of the witness of a restore. It outlasts every jump of a clock.
const WITNESS_SECONDS: u64 = 100_000;

/// One call before the reset. The plan is abandoned if it fails.
#[derive(Clone, Debug)]
pub(super) enum Preparation {
    Write(u8, String),
    /// Waits for a backup that began after the preceding writes.
    AwaitBackup,
    /// Finds the replicas of the first keyspace, and cuts one of them off until it counts as dead.
    LoseFollower,
}

/// A read of a witness key, and the integer or number of matches that it must give if the reset was applied and if it was refused.
#[derive(Clone, Debug)]
pub(super) struct Check {
    pub(super) database: u8,
    pub(super) command: String,
    pub(super) if_applied: i64,
    pub(super) if_refused: i64,
}

#[derive(Clone, Debug)]
pub(super) struct Plan {
    pub(super) feature: Feature,
    /// The indices of the keyspaces whose keys it may replace.
    pub(super) keyspaces: Vec<usize>,
    /// In reverse order.
    pub(super) preparations: Vec<Preparation>,
    /// The database to which the request is sent.
    pub(super) database: u8,
    /// The command. A restore has several commands instead.
    pub(super) request: String,
    /// Whether the command is sent in a transaction, where a flush keeps the indexes.
    pub(super) is_queued: bool,
    /// In reverse order.
    pub(super) checks: Vec<Check>,
    /// The counter of its successes.
    pub(super) counter: &'static str,
}

impl Plan {
    /// Adds the other keyspaces that it may affect. Call it just before the request, since one may have been created meanwhile.
    pub(super) fn widen(&mut self, stage: &Stage) {
        let own = self.keyspaces[0];
        // After a swap that is still open, the request may reach the other database.
        let may_swap =
            stage.keyspaces[own].open_resets.contains(&Feature::Swap) && self.feature != Feature::Swap;
        let is_covered = |at: &usize| {
            let other = &stage.keyspaces[*at];
            self.request == "FLUSHALL"
                || (self.request == "FLUSHDB" && other.database == self.database)
                || (may_swap && other.is_swapped())
        };
        self.keyspaces.extend((0..stage.keyspaces.len()).filter(is_covered).filter(|at| *at != own));
    }

    /// Sometimes puts a flush into a transaction. It then keeps the indexes, which must lose their documents.
    fn draw_transaction(&mut self, key: &str, stage: &Stage, random: &mut Random) {
        // The transaction is mostly refused if it covers a weaker keyspace.
        let has_weaker =
            stage.keyspaces.iter().any(|each| matches!(each.class, Class::Convergent | Class::Cache));
        self.is_queued = random.chance(if has_weaker { 200_000 } else { 700_000 });
        if self.is_queued && !stage.has(Feature::Upgrade) {
            let database = self.database;
            let query = format!("FT.SEARCH {key} *");
            let commands = [
                format!("HSET {key}-hash n 1"),
                format!("FT.CREATE {key} PREFIX 1 {key}-hash SCHEMA n NUMERIC"),
                query.clone(),
            ];
            self.preparations.extend(commands.map(|command| Preparation::Write(database, command)));
            self.checks.push(Check { database, command: query, if_applied: 0, if_refused: 1 });
        }
    }

    /// `number` makes the witness keys unique. Returns `None` if no keyspace fits.
    pub(super) fn draw(feature: Feature, stage: &Stage, number: u32, random: &mut Random) -> Option<Plan> {
        let fits = |keyspace: &Keyspace| match feature {
            Feature::Drop => keyspace.owns_prefix() && !keyspace.is_in_default,
            Feature::Restore => {
                keyspace.name != "default"
                    && !keyspace.is_in_default
                    && matches!(keyspace.class, Class::Linearizable | Class::Convergent)
            }
            Feature::Swap => keyspace.is_swapped(),
            _ => keyspace.class == Class::Linearizable,
        };
        let at = stage.pick(fits, random)?;
        let Keyspace { name, prefix, database, .. } = &stage.keyspaces[at];
        let database = *database;
        let key = format!("{prefix}:k1-witness-{number}");
        let check =
            |database, command, if_applied, if_refused| Check { database, command, if_applied, if_refused };
        let mut plan = Plan {
            feature,
            keyspaces: vec![at],
            preparations: vec![Preparation::Write(database, format!("SET {key} x EX {WITNESS_SECONDS}"))],
            database,
            request: String::new(),
            is_queued: false,
            checks: vec![check(database, format!("STRLEN {key}"), 0, 1)],
            counter: "",
        };
        match feature {
            Feature::Drop => {
                plan.request = format!("KEYSPACE DROP {name}");
                plan.counter = "keyspace-dropped";
            }
            Feature::Flush => {
                plan.request = random.pick(&["FLUSHDB", "FLUSHDB", "FLUSHALL"]).to_owned();
                plan.counter = "database-flushed";
                plan.draw_transaction(&key, stage, random);
            }
            Feature::Swap => {
                plan.request = "SWAPDB 1 2".to_owned();
                plan.counter = "databases-swapped";
                let swapped = (0..stage.keyspaces.len()).filter(|other| stage.keyspaces[*other].is_swapped());
                plan.keyspaces.extend(swapped.filter(|other| *other != at));
                let other_database = if database == 1 { 2 } else { 1 };
                // This check comes second, because a node that is cut off would hold it until the node has returned.
                plan.checks.insert(0, check(other_database, format!("STRLEN {key}"), 1, 0));
                if stage.nodes >= 5 && random.chance(700_000) {
                    plan.preparations.push(Preparation::LoseFollower);
                }
            }
            _ => {
                plan.counter = "keyspace-restored";
                let change = format!("MSET {key} changed {key}-new x");
                plan.preparations.extend([Preparation::AwaitBackup, Preparation::Write(database, change)]);
                plan.checks = vec![
                    check(database, format!("STRLEN {key}"), 1, 7),
                    check(database, format!("EXISTS {key}-new"), 0, 1),
                    // This changes the deadline only if the key has one.
                    check(database, format!("EXPIRE {key} {WITNESS_SECONDS} XX"), 1, 0),
                ];
            }
        }
        plan.preparations.reverse();
        Some(plan)
    }
}
