//! The gate: `verify` without `--long`. It runs the chosen steps to the end, whatever fails on the way.

use std::collections::VecDeque;
use std::sync::Mutex;
use std::time::{Duration, Instant};

use super::ledger::Ledger;
use super::sources::Inputs;
use super::{Context, Options, STEPS, Step};
use crate::process::{Failure, write_file};

/// The other steps leave the CPUs partly idle, so these run meanwhile, at the lowest priority. None of them measures time.
/// They start in this order, as soon as the test binary is built. `seeds` uses all CPUs, so it comes last.
const SIMULATING_STEPS: [&str; 5] = ["plants", "budget", "claims", "determinism", "seeds"];
/// These run in the background too. They hold Cargo's lock, so they start with `e2e`, when no other step needs it.
const COMPILING_STEPS: [&str; 2] = ["clippy", "api"];
/// The table, below the target directory. It is rewritten after each step, so an interrupted run leaves one too.
const TABLE_FILE: &str = "verify/times.txt";
const UNCHANGED: &str = "passed before on the same library sources";

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Verdict {
    Passed,
    /// None of the step's units ran.
    Skipped,
    Failed,
}

/// How a step went.
struct Outcome {
    name: &'static str,
    took: Duration,
    verdict: Verdict,
    summary: String,
}

struct Gate<'a> {
    context: &'a Context<'a>,
    outcomes: Mutex<Vec<Outcome>>,
}

/// Steps that wait for a background thread.
struct Queue<'a> {
    /// The builds that precede the steps, at the normal priority. Whichever step needs one reports its failure.
    build: fn(&Context),
    steps: Mutex<VecDeque<&'a Step>>,
}

impl<'a> Queue<'a> {
    /// Removes the steps with these names from `steps`, and queues them in the order of the names.
    fn take(steps: &mut Vec<&'a Step>, names: &[&str], build: fn(&Context)) -> Queue<'a> {
        let take = |name: &&str| steps.extract_if(.., |step| step.name == *name).next();
        Queue { build, steps: Mutex::new(names.iter().filter_map(take).collect()) }
    }

    fn next(&self) -> Option<&'a Step> {
        self.steps.lock().expect("no step panics").pop_front()
    }
}

/// Runs the chosen steps, prints the table, and fails if any step did.
pub(super) fn run(context: &Context, options: &Options) -> Result<(), Failure> {
    let gate = Gate { context, outcomes: Mutex::default() };
    // A step of the long run is an error if it was asked for by name, and otherwise no part of the gate.
    let is_chosen =
        |step: &&Step| options.has_step(step.name) && !(step.is_long_only() && options.only.is_empty());
    let mut steps: Vec<&Step> = STEPS.iter().filter(is_chosen).collect();
    if options.has_step("e2e") {
        let simulating = Queue::take(&mut steps, &SIMULATING_STEPS, |context| drop(context.test_binary()));
        // `e2e` needs these builds, and would otherwise wait for the lock.
        let build = |context: &Context| drop(context.debug_binary().and(context.current_suite()));
        let compiling = Queue::take(&mut steps, &COMPILING_STEPS, build);
        gate.run_with_background(&steps, &simulating, &compiling);
    } else {
        steps.iter().for_each(|step| gate.run_step(step, Instant::now()));
    }
    let outcomes = gate.outcomes.into_inner().expect("no step panics");
    print!("\n{}", table(&outcomes));
    let failed: Vec<&str> =
        outcomes.iter().filter(|o| o.verdict == Verdict::Failed).map(|o| o.name).collect();
    match failed.len() {
        0 if outcomes.is_empty() => Err(Failure::found("no step was chosen")),
        0 => Ok(()),
        _ => Err(Failure::found(format!("failed: {}", failed.join(", ")))),
    }
}

impl Gate<'_> {
    fn run_with_background<'a>(&self, foreground: &[&Step], simulating: &Queue<'a>, compiling: &Queue<'a>) {
        std::thread::scope(|scope| {
            scope.spawn(|| {
                (simulating.build)(self.context);
                self.run_at_lowest_priority(&[simulating]);
            });
            for step in foreground {
                let start = Instant::now();
                if step.name == "e2e" {
                    (compiling.build)(self.context);
                    scope.spawn(|| self.run_at_lowest_priority(&[compiling, simulating]));
                }
                self.run_step(step, start);
            }
        });
    }

    /// Empties the queues in their order.
    fn run_at_lowest_priority(&self, queues: &[&Queue]) {
        // On Linux this applies to the calling thread, and to the programs that it starts.
        if let Err(error) = rustix::process::nice(19) {
            eprintln!("warning: the background steps keep their priority: {error}");
        }
        while let Some(step) = queues.iter().find_map(|queue| queue.next()) {
            self.run_step(step, Instant::now());
        }
    }

    fn run_step(&self, step: &Step, start: Instant) {
        println!("\n{}: {}", step.name, step.about);
        let (verdict, summary) = self.run_units(step).unwrap_or_else(|failure| {
            println!("  {} FAILED: {failure}", step.name);
            (Verdict::Failed, failure.to_string())
        });
        if verdict == Verdict::Skipped {
            println!("  {} skipped: {summary}", step.name);
        }
        let mut outcomes = self.outcomes.lock().expect("no step panics");
        outcomes.push(Outcome { name: step.name, took: start.elapsed(), verdict, summary });
        if let Err(failure) = write_file(&self.context.repository.target.join(TABLE_FILE), &table(&outcomes))
        {
            eprintln!("warning: the times are not recorded: {failure}");
        }
    }

    fn run_units(&self, step: &Step) -> Result<(Verdict, String), Failure> {
        if step.is_long_only() {
            return Err(Failure::found("this step runs only with --long"));
        }
        let context = self.context;
        let mut ledger = Ledger::open(context.repository, "gate")?;
        let libraries = context.sources.fingerprint(Inputs::Libraries);
        let mut passed = Vec::new();
        let mut failed = Vec::new();
        let mut skipped = 0;
        for unit in step.units(context)? {
            let is_library = unit.inputs == Inputs::Libraries;
            if is_library && ledger.has_passed(&unit.name, libraries) {
                skipped += 1;
                continue;
            }
            let record = unit.run(context, &ledger).expect("only a long run has sums");
            if record.passed {
                passed.push(record.summary.clone());
            } else {
                failed.push(format!("{}: {}", unit.name, record.summary));
            }
            if is_library && context.is_unchanged(unit.inputs)? {
                ledger.append(record)?;
            }
        }
        Ok(summarize(&passed, &failed, skipped))
    }
}

/// A step's result, from the summaries of its units and the number that were skipped.
fn summarize(passed: &[String], failed: &[String], skipped: usize) -> (Verdict, String) {
    let ran = match (failed, passed) {
        ([only], _) => return (Verdict::Failed, only.clone()),
        ([first, ..], _) => return (Verdict::Failed, format!("{} units, first {first}", failed.len())),
        ([], []) if skipped == 0 => return (Verdict::Failed, "nothing to run".to_string()),
        ([], []) => return (Verdict::Skipped, UNCHANGED.to_string()),
        ([], [only]) => only.clone(),
        ([], _) => format!("{} passed", passed.len()),
    };
    match skipped {
        0 => (Verdict::Passed, ran),
        _ => (Verdict::Passed, format!("{ran}; {skipped} skipped ({UNCHANGED})")),
    }
}

fn table(outcomes: &[Outcome]) -> String {
    let mut text = format!("{:12} {:>8}  result\n", "step", "seconds");
    for Outcome { name, took, verdict, summary } in outcomes {
        let verdict = match verdict {
            Verdict::Passed => "ok",
            Verdict::Skipped => "skipped",
            Verdict::Failed => "FAILED",
        };
        let line = summary.lines().next().unwrap_or_default();
        text.push_str(format!("{name:12} {:>8.1}  {verdict:7}  {line}", took.as_secs_f64()).trim_end());
        text.push('\n');
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::process::Task;
    use crate::verify::Units::{LongOnly, One, Several};
    use crate::verify::scratch::Scratch;
    use crate::verify::unit::Unit;

    /// Runs the steps as the whole gate does, and returns the recorded table without its times.
    fn rows(scratch: &Scratch, steps: &[&Step]) -> Vec<String> {
        let gate = Gate { context: &scratch.context(false, None), outcomes: Mutex::default() };
        let mut steps = steps.to_vec();
        let simulating = Queue::take(&mut steps, &SIMULATING_STEPS, |_| ());
        let compiling = Queue::take(&mut steps, &COMPILING_STEPS, |_| ());
        gate.run_with_background(&steps, &simulating, &compiling);
        let table = std::fs::read_to_string(scratch.repository.target.join(TABLE_FILE)).unwrap();
        let mut rows: Vec<String> =
            table.lines().skip(1).map(|row| format!("{} {}", row[..12].trim(), &row[23..])).collect();
        rows.sort();
        rows
    }

    #[test]
    fn background_steps_have_the_lowest_priority_and_report_whatever_fails() {
        let fails = Step { name: "e2e", about: "", units: One(|_| Err(Failure::found("first\nsecond"))) };
        let nice = |name| Step { name, about: "", units: One(|c| Task::new(c.repository, "nice").output()) };
        let long = Step { name: "long", about: "", units: LongOnly(|_| panic!("it must not run")) };
        assert_eq!(
            rows(&Scratch::new(), &[&nice("clippy"), &fails, &nice("plants"), &long]),
            [
                "clippy ok       19",
                "e2e FAILED   e2e: first",
                "long FAILED   this step runs only with --long",
                "plants ok       19"
            ]
        );
        let mut background = SIMULATING_STEPS.iter().chain(&COMPILING_STEPS);
        assert!(background.all(|name| STEPS.iter().any(|step| step.name == *name)));
    }

    #[test]
    fn library_units_are_skipped_only_after_passing_on_the_same_sources() {
        let units = Several(|_| {
            let library = Unit::new("seeds/raft", |c| match c.repository.target.join("broken").exists() {
                true => Err(Failure::found("violated")),
                false => Ok(String::new()),
            });
            let node = Unit::new("seeds/node", |_| Ok("5 seeds".to_string()));
            Ok(vec![library.depending_on(Inputs::Libraries), node.depending_on(Inputs::Crates)])
        });
        let (scratch, step) = (Scratch::new(), Step { name: "seeds", about: "", units });
        let skipped = format!("seeds ok       5 seeds; 1 skipped ({UNCHANGED})");
        for (written, row) in [
            ("README.md", "seeds ok       2 passed"),
            ("crates/node/a.rs", &skipped),
            ("crates/log/a.rs", "seeds ok       2 passed"),
            ("target/broken", &skipped),
            ("crates/log/b.rs", "seeds FAILED   seeds/raft: violated"),
            ("crates/node/b.rs", "seeds FAILED   seeds/raft: violated"),
        ] {
            scratch.write(written, "");
            assert_eq!(rows(&scratch, &[&step]), [row], "after {written}");
        }
    }
}
