//! `keypact rebalance`, and the plan and progress that it shares with `keypact node drain`.

use std::thread;
use std::time::{Duration, Instant};

use clap::Args;
use serde_json::{Value as Json, json};

use super::keyspace::render::{items, rows, size, time_remaining};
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
/// While the same moves run, their progress is shown at this interval.
const LINE_INTERVAL: Duration = Duration::from_secs(2);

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
        let words = [command, &["CANCEL"]].concat();
        self.target.idempotently(|| self.target.keyspace(&words))?;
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
        let words = [command, self.dry_run.then_some("DRYRUN").as_slice()].concat();
        // Planning twice does no harm.
        let plan = self.target.idempotently(|| self.target.keyspace(&words)).map(select)?;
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
        let mut fewest = usize::MAX;
        let mut progressed = Instant::now();
        let mut shown = String::new();
        let mut shown_count = None;
        let mut next_line = Instant::now();
        loop {
            let (count, state) = match remaining() {
                Ok(moves) if moves.is_empty() => return Ok(()),
                Ok(moves) => {
                    if moves.len() < fewest {
                        (fewest, progressed) = (moves.len(), Instant::now());
                    }
                    (Some(moves.len()), format!("remaining: {}", summary(&moves)))
                }
                // An election or a restart does not stop the moves.
                Err(failure) => (None, failure.text),
            };
            if state != shown && (count != shown_count || Instant::now() >= next_line) {
                note(format!("  {state}"));
                shown = state;
                shown_count = count;
                next_line = Instant::now() + LINE_INTERVAL;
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
            return self
                .target
                .say_json(&json!({ "result": result, "moves": plan, "bytes": total(plan, "bytes") }));
        }
        say(text);
        Ok(())
    }
}

/// The sum of a field over the rows that have it.
fn total<'a>(moves: impl IntoIterator<Item = &'a Json>, field: &str) -> u64 {
    moves.into_iter().filter_map(|row| row[field].as_u64()).fold(0, u64::saturating_add)
}

/// The longest estimate, if every row has one. The row of a keyspace's change has only its own.
fn remaining_seconds(moves: &[Json]) -> Option<u64> {
    let estimate =
        |row: &Json| row.get("total_remaining_seconds").unwrap_or(&row["remaining_seconds"]).as_u64();
    moves.iter().map(estimate).collect::<Option<Vec<u64>>>()?.into_iter().max()
}

fn summary(moves: &[Json]) -> String {
    // The `bytes` of a replica's move include what it has copied, and those of a change do not.
    let copied_bytes = total(moves.iter().filter(|row| row["kind"] == "move"), "bytes_copied");
    let left_bytes = total(moves, "bytes").saturating_sub(copied_bytes);
    let mut text = format!("{}, {} to copy", counted(moves.len(), "move"), size(left_bytes));
    text += &time_remaining(&remaining_seconds(moves).into());
    let mut blocked = moves.iter().filter(|row| row["state"] == "blocked");
    // A node of an earlier release names no obstacle.
    match blocked.next().map(|row| row["obstacle"].as_str().unwrap_or("a node is down")) {
        None => text,
        Some(obstacle) => format!("{text}, {} blocked: {obstacle}", 1 + blocked.count()),
    }
}
