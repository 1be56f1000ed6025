//! When each part of the long run last passed.
//!
//! The file is checked in, so that a fresh clone knows which part has waited longest. It only decides the order, and excuses no unit.

use std::collections::BTreeMap;

use crate::process::{Failure, Task, read_file, write_file};
use crate::repository::Repository;

pub(crate) const HISTORY_FILE: &str = "crates/xtask/long-run.txt";
const HEADER: &str = "\
# When each part of `cargo xtask verify --long` last passed, and its minutes without the shared builds.
# The command rewrites this file. Commit it with your change, so that the next run continues with another part.
";

/// A part's latest pass.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct Pass {
    /// In UTC and in the form of RFC 3339, so that the order of the texts is that of the times.
    pub(super) time: String,
    pub(super) minutes: f64,
}

/// The latest passes, by the part's name.
#[derive(Default)]
pub(super) struct History(BTreeMap<String, Pass>);

impl History {
    pub(super) fn read(repository: &Repository) -> Result<History, Failure> {
        History::parse(&read_file(&repository.root.join(HISTORY_FILE))?)
    }

    pub(super) fn parse(text: &str) -> Result<History, Failure> {
        let parse_row = |line: &str| {
            let [name, time, minutes] = line.split_whitespace().collect::<Vec<_>>()[..] else { return None };
            Some((name.to_string(), Pass { time: time.to_string(), minutes: minutes.parse().ok()? }))
        };
        let rows = text.lines().filter(|line| !line.trim().is_empty() && !line.starts_with('#'));
        let invalid = |line| Failure::found(format!("{HISTORY_FILE}: invalid row `{line}`"));
        Ok(History(rows.map(|line| parse_row(line).ok_or_else(|| invalid(line))).collect::<Result<_, _>>()?))
    }

    pub(super) fn latest(&self, part: &str) -> Option<&Pass> {
        self.0.get(part)
    }

    /// Records that `part` has passed now. It reads the file again, because another shard may have written it.
    pub(super) fn record(repository: &Repository, part: &str, minutes: f64) -> Result<(), Failure> {
        let now = Task::new(repository, "date").arguments(["-u", "+%FT%TZ"]).output()?;
        let mut history = History::read(repository)?;
        history.0.insert(part.to_string(), Pass { time: now.trim().to_string(), minutes });
        let mut text = HEADER.to_string();
        for (name, Pass { time, minutes }) in &history.0 {
            text.push_str(&format!("{name:24} {time} {minutes:5.1}\n"));
        }
        write_file(&repository.root.join(HISTORY_FILE), &text)
    }
}
