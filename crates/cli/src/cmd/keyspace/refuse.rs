//! `keypact keyspace refuse`, which reports that a partition has resumed only once that is known.

use std::time::{Duration, Instant};

use super::Named;
use crate::cmd::node::is_uncertain;
use crate::failure::Failure;
use crate::output::note;

/// How long the replicas may take to reload.
const PATIENCE: Duration = Duration::from_secs(30 * 60);
/// Every error after the refusal itself has succeeded says this.
const RECORDED: &str = "the refusal is recorded";

pub(super) fn run(keyspace: &Named, entry: String, is_forced: bool) -> Result<(), Failure> {
    let words: Vec<String> = [entry].into_iter().chain(is_forced.then(|| "FORCE".to_owned())).collect();
    let waiting = [words.clone(), vec!["WAIT".to_owned()]].concat();
    let until = Instant::now() + PATIENCE;
    let mut has_noted = false;
    loop {
        let failure = match keyspace.target.idempotently(|| record(keyspace, &waiting)) {
            Ok(None) => return keyspace.report("resumed"),
            Ok(Some(failure)) => failure,
            Err(failure) if failure.text.ends_with("only FORCE may follow the entry") => {
                keyspace.target.idempotently(|| keyspace.send("REFUSE", &words))?;
                note(
                    "this node's release cannot tell whether the partition has resumed; check `keypact status`",
                );
                return keyspace.report("unconfirmed");
            }
            Err(failure) => return Err(failure),
        };
        if !is_uncertain(&failure) || Instant::now() >= until {
            let start = failure.text.find(RECORDED).unwrap_or(0);
            return Err(Failure { text: failure.text[start..].to_owned(), ..failure });
        }
        if !std::mem::replace(&mut has_noted, true) {
            note(format!("{RECORDED}; waiting for the replicas to reload"));
        }
    }
}

/// Succeeds if the refusal is recorded, and then returns why the partition has not resumed, unless it has.
fn record(keyspace: &Named, words: &[String]) -> Result<Option<Failure>, Failure> {
    match keyspace.send("REFUSE", words) {
        Ok(_) => Ok(None),
        Err(failure) if failure.text.contains(RECORDED) => Ok(Some(failure)),
        Err(failure) => Err(failure),
    }
}
