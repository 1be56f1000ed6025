//! Which parts a long run takes, and in which order.

use std::str::FromStr;

use clap::Args;
use clap::builder::PossibleValuesParser;

use super::history::{HISTORY_FILE, History};
use super::parts::Part;
use super::subjects::SUBJECTS;
use crate::process::{Failure, Task};
use crate::repository::Repository;

/// The options that choose parts.
#[derive(Args, Default)]
#[group(id = "parts")]
pub(crate) struct Options {
    /// Runs this part, or all numbered parts of this name; may be repeated.
    #[arg(long, value_name = "NAME", requires = "long", value_parser = part_names(), hide_possible_values = true)]
    part: Vec<String>,
    /// Continues through all parts, which takes many hours.
    #[arg(long, requires = "long", conflicts_with = "part")]
    all: bool,
    /// Continues through further parts, but starts no unit after this time.
    #[arg(long, value_name = "MINUTES", requires = "long")]
    pub(super) budget: Option<u32>,
    /// Takes the files that differ from this commit as changed [default: the last commit that recorded a long run]
    #[arg(long, value_name = "COMMIT", requires = "long")]
    since: Option<String>,
    /// Runs every Nth of all parts, from the Ith on.
    #[arg(long, value_name = "I/N", requires = "long")]
    shard: Option<Shard>,
}

fn part_names() -> PossibleValuesParser {
    let subjects = SUBJECTS.iter().map(|subject| subject.name.to_string());
    // Clap keeps the names for the rest of the process.
    let names = subjects.chain(Part::all().map(Part::name)).map(|name| &*name.leak());
    PossibleValuesParser::new(names.collect::<std::collections::BTreeSet<_>>())
}

/// One of several disjoint shares of the parts, for a machine of its own.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Shard {
    /// From 1 to `count`.
    number: usize,
    count: usize,
}

impl FromStr for Shard {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Shard, Self::Err> {
        let numbers = text.split_once('/').and_then(|(i, n)| Some((i.parse().ok()?, n.parse().ok()?)));
        match numbers {
            Some((number, count)) if (1..=count).contains(&number) => Ok(Shard { number, count }),
            _ => Err("expected I/N, with I from 1 to N"),
        }
    }
}

/// A part that the run takes.
pub(super) struct Chosen {
    pub(super) part: Part,
    /// A changed file that touches it.
    pub(super) touched_by: Option<String>,
}

impl Options {
    /// The files that have changed, committed or not, and the commit that they were compared with.
    pub(super) fn changed_files(&self, repository: &Repository) -> Result<(Vec<String>, String), Failure> {
        let git = |arguments: &[&str]| Task::new(repository, "git").arguments(arguments).output();
        let recorded = git(&["log", "-1", "--format=%h", "--", HISTORY_FILE])?;
        let default = if recorded.trim().is_empty() { "HEAD" } else { recorded.trim() };
        let since = self.since.as_deref().unwrap_or(default);
        let tracked = git(&["diff", "--name-only", "--no-renames", "-z", "--end-of-options", since, "--"])?;
        let untracked = git(&["ls-files", "-z", "--others", "--exclude-standard"])?;
        let files = tracked.split_terminator('\0').chain(untracked.split_terminator('\0'));
        Ok((files.map(str::to_string).collect(), since.to_string()))
    }

    /// The parts that `changed` touches, and then the others by how long they have waited.
    ///
    /// Of those others only the first is taken, unless an option asks for more, or the caller filters the units of all parts.
    pub(super) fn choose(&self, changed: &[String], history: &History, is_filtered: bool) -> Vec<Chosen> {
        let in_shard = |index: usize| self.shard.is_none_or(|shard| index % shard.count == shard.number - 1);
        let is_named = |part: &Part| {
            self.part.is_empty()
                || self.part.iter().any(|name| *name == part.name() || name == part.subject.name)
        };
        let candidates = Part::all().enumerate().filter(|(index, part)| in_shard(*index) && is_named(part));
        let mut parts: Vec<Part> = candidates.map(|(_, part)| part).collect();
        // Parts that never passed come first. Among those, the first part of each subject precedes any second one.
        parts.sort_by_key(|part| (history.latest(&part.name()).map(|pass| pass.time.clone()), part.index));

        let mut touched: Vec<Chosen> = Vec::new();
        let mut others = Vec::new();
        for part in parts {
            let has_sibling = touched.iter().any(|earlier| earlier.part.subject.name == part.subject.name);
            let file = changed.iter().find(|file| part.subject.is_touched_by(file));
            match file.filter(|_| !(part.subject.is_sampled() && has_sibling)) {
                Some(file) => touched.push(Chosen { part, touched_by: Some(file.clone()) }),
                None => others.push(Chosen { part, touched_by: None }),
            }
        }
        let asks_for_more =
            self.all || self.budget.is_some() || self.shard.is_some() || !self.part.is_empty();
        if !asks_for_more && !is_filtered {
            others.truncate(1);
        }
        touched.extend(others);
        touched
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::verify::scratch::Scratch;

    /// All parts passed in 2027, except for the given ones, which passed earlier and in this order.
    fn history(earliest: &[&str]) -> History {
        let year = |name: &str| earliest.iter().position(|it| *it == name).map_or(2027, |index| 2000 + index);
        let rows: String =
            Part::all().map(|part| format!("{} {} 1\n", part.name(), year(&part.name()))).collect();
        History::parse(&rows).unwrap()
    }

    fn names(options: &Options, changed: &[&str], history: &History) -> Vec<String> {
        let changed: Vec<String> = changed.iter().map(ToString::to_string).collect();
        options.choose(&changed, history, false).iter().map(|chosen| chosen.part.name()).collect()
    }

    #[test]
    fn touched_parts_come_first_and_then_the_one_that_has_waited_longest() {
        let history = history(&["fuzz", "swarm-3", "arm"]);
        let chosen = |changed| names(&Options::default(), changed, &history);
        assert_eq!(chosen(&[]), ["fuzz"]);
        assert_eq!(chosen(&["README.md"]), ["fuzz"]);
        assert_eq!(chosen(&["fuzz/fuzz_targets/query.rs"]), ["fuzz", "swarm-3"]);
        assert_eq!(chosen(&["crates/xtask/api/node.txt"]), ["api-1", "api-2", "fuzz"]);
    }

    #[test]
    fn a_change_takes_one_part_of_a_subject_that_samples_seeds_and_all_of_any_other() {
        let chosen = |file| names(&Options::default(), &[file], &history(&["fuzz", "swarm-3"]));
        let of = |subject: &str, file| {
            Vec::from_iter(chosen(file).into_iter().filter(|it| it.starts_with(subject)))
        };
        assert_eq!(of("swarm", "crates/node/src/lib.rs"), ["swarm-3"]);
        let chaos = Part::all().filter(|part| part.subject.name == "chaos").map(Part::name);
        assert_eq!(of("chaos", "tests/e2e/test_chaos.py"), Vec::from_iter(chaos));
    }

    #[test]
    fn repeated_runs_reach_every_part() {
        let mut rows = String::new();
        for run in 0..Part::all().count() {
            let next = names(&Options::default(), &[], &History::parse(&rows).unwrap()).remove(0);
            rows += &format!("{next} {run:03} 1\n");
        }
        let history = History::parse(&rows).unwrap();
        assert!(Part::all().all(|part| history.latest(&part.name()).is_some()));
    }

    #[test]
    fn options_choose_parts_by_name_or_shard() {
        let chosen = |options| names(&options, &[], &History::default());
        let part = |name: &str| Options { part: vec![name.to_string()], ..Options::default() };
        assert_eq!(chosen(part("swarm-2")), ["swarm-2"]);
        assert_eq!(chosen(part("swarm"))[..2], ["swarm-1", "swarm-2"]);
        let shard = |text: &str| Options { shard: text.parse().ok(), ..Options::default() };
        let mut sharded = [chosen(shard("1/2")), chosen(shard("2/2"))].concat();
        let mut all = chosen(Options { all: true, ..Options::default() });
        sharded.sort();
        all.sort();
        assert_eq!(all.len(), Part::all().count());
        assert_eq!(sharded, all);
        for text in ["0/3", "4/3", "0/0", "1", "1/", "a/b", "-1/2"] {
            assert!(text.parse::<Shard>().is_err(), "{text}");
        }
    }

    #[test]
    fn files_count_as_changed_until_a_long_run_is_committed() {
        let scratch = Scratch::new();
        let changed = || Options::default().changed_files(&scratch.repository).unwrap().0;
        scratch.write(HISTORY_FILE, "");
        scratch.write("old.rs", "");
        scratch.commit();
        scratch.write("committed.rs", "");
        scratch.commit();
        scratch.write("untracked.rs", "");
        assert_eq!(changed(), ["committed.rs", "untracked.rs"]);
        History::record(&scratch.repository, "fuzz", 1.0).unwrap();
        scratch.commit();
        assert_eq!(changed(), [""; 0]);
    }
}
