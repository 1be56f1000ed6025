//! `keypact rebalance`, and the plan and progress that it shares with `keypact node drain`.

use std::thread;
use std::time::{Duration, Instant};

use clap::Args;
use serde_json::{Value as Json, json};

use super::keyspace::render::{items, rows, size};
use super::node::Target;
use crate::failure::Failure;
use crate::input::duration;
use crate::output::{counted, note, say};

const AFTER: &str = "\
Examples:
  keypact rebalance --dry-run
  keypact rebalance

Clients are served while replicas move. The cluster carries out the plan: it continues if this command is interrupted or a node restarts. \
Run the command again to see the progress.
Exit codes: 0 done; 1 refused, nothing has changed; 2 the cluster could not be reached or was silent for 30 s, or no move ended within --timeout.";

/// How often the cluster is asked to plan again.
const ROUNDS_MAX: usize = 5;
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Spread replicas and leaders evenly over the nodes
#[derive(Args)]
#[command(after_help = AFTER)]
pub(crate) struct Rebalance {
    #[command(flatten)]
    moves: MoveArgs,
    /// Discard the moves that have not started
    #[arg(long, conflicts_with = "dry_run")]
    cancel: bool,
}

impl Rebalance {
    pub(crate) fn run(self) -> Result<(), Failure> {
        if self.cancel {
            return self.moves.cancel(&["REBALANCE"], "queued moves are discarded; running ones will finish");
        }
        // Changes of keyspaces are listed with the moves, and may follow each other for ever.
        self.moves.run(&["REBALANCE"], |row| row["phase"].is_null(), "replicas and leaders are balanced")
    }
}

#[derive(Args)]
pub(super) struct MoveArgs {
    #[command(flatten)]
    pub(super) target: Target,
    /// Show the plan and change nothing
    #[arg(long)]
    dry_run: bool,
    /// How long to wait for the next move to end; 0: do not wait at all
    #[arg(long, alias = "patience", default_value = "600s", value_name = "DURATION", value_parser = duration::seconds)]
    timeout: u64,
}

impl MoveArgs {
    pub(super) fn cancel(&self, command: &[&str], done: &str) -> Result<(), Failure> {
        self.target.keyspace(&[command, &["CANCEL"]].concat())?;
        self.finish("cancelled", &[], done)
    }

    /// Runs a `KEYSPACE` subcommand that plans moves, and follows those that are `relevant`.
    pub(super) fn run(
        &self,
        command: &[&str],
        relevant: impl Fn(&&Json) -> bool,
        done: &str,
    ) -> Result<(), Failure> {
        let select = |reply: Json| items(&reply).iter().filter(&relevant).cloned().collect::<Vec<_>>();
        let ask = |words: &[&str]| self.target.keyspace(words).map(select);
        let words = [command, self.dry_run.then_some("DRYRUN").as_slice()].concat();
        // Planning twice does no harm.
        let plan = ask(&words).or_else(|failure: Failure| {
            if failure.text.starts_with("UNCERTAIN") { ask(&words) } else { Err(failure) }
        })?;
        if !self.target.json && !plan.is_empty() {
            say(rows(&["keyspace", "partition", "add", "remove", "leader", "bytes"], &plan) + "\n");
        }
        if self.dry_run {
            return self.finish("planned", &plan, &format!("{}; nothing has changed", summary(&plan)));
        }
        if self.timeout == 0 && !plan.is_empty() {
            return self.finish(
                "started",
                &plan,
                &format!("{}; the cluster carries them out", summary(&plan)),
            );
        }
        // A leadership transfer can time out, and elections during the moves can undo one.
        for _ in 0..ROUNDS_MAX {
            self.follow(&|| self.target.poll(&["MOVES"]).map(select))?;
            if self.target.poll(command).map(select).is_ok_and(|remaining| remaining.is_empty()) {
                return self.finish("done", &plan, done);
            }
        }
        Err(Failure::cannot("some leaders keep changing or cannot be transferred; --dry-run shows which"))
    }

    fn follow(&self, remaining: &dyn Fn() -> Result<Vec<Json>, Failure>) -> Result<(), Failure> {
        let (mut fewest, mut progressed, mut shown) = (usize::MAX, Instant::now(), String::new());
        loop {
            let state = match remaining() {
                Ok(moves) if moves.is_empty() => return Ok(()),
                Ok(moves) => {
                    if moves.len() < fewest {
                        (fewest, progressed) = (moves.len(), Instant::now());
                    }
                    format!("remaining: {}", summary(&moves))
                }
                // An election or a restart does not stop the moves.
                Err(failure) => failure.text,
            };
            if state != shown {
                note(format!("  {state}"));
                shown = state;
            }
            self.target.check_answering(
                "the moves continue once the nodes run; repeat the command to follow them",
            )?;
            if progressed.elapsed().as_secs() >= self.timeout {
                return Err(Failure::cannot(format!(
                    "no move ended in {} s ({shown}); the cluster keeps trying",
                    self.timeout
                )));
            }
            thread::sleep(POLL_INTERVAL);
        }
    }

    pub(super) fn finish(&self, result: &str, plan: &[Json], text: &str) -> Result<(), Failure> {
        if self.target.json {
            return self.target.say_json(&json!({ "result": result, "moves": plan, "bytes": bytes(plan) }));
        }
        say(text);
        Ok(())
    }
}

fn bytes(moves: &[Json]) -> u64 {
    moves.iter().filter_map(|row| row["bytes"].as_u64()).fold(0, u64::saturating_add)
}

fn summary(moves: &[Json]) -> String {
    let text = format!("{}, {} to copy", counted(moves.len(), "move"), size(bytes(moves)));
    let mut blocked = moves.iter().filter(|row| row["state"] == "blocked");
    // A node of an earlier release names no obstacle.
    match blocked.next().map(|row| row["obstacle"].as_str().unwrap_or("a node is down")) {
        None => text,
        Some(obstacle) => format!("{text}, {} blocked: {obstacle}", 1 + blocked.count()),
    }
}
