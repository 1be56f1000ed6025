//! Counts with pipelines of writes, reads, scripts and transactions, and waits for the node's own deadline. So it sees what resends make of them.
//!
//! | property | must hold |
//! |---|---|
//! | `exactly-once` | until a pipeline's first error, each reply counts exactly the increments before it |
//! | `no-early-uncertain` | a node answers `UNCERTAIN` only at the command's deadline, after `drain_ms` of a stop, or if the partition was replaced meanwhile |
//! | `liveness` | finally a whole pipeline succeeds |

use keypact_resp::Value;
use keypact_simulator::{MILLISECOND_NS, Violation};

use crate::clients::{self, Answer, NO_REPLY, Workload, is_cut_short, require};
use crate::cluster::history::items;
use crate::cluster::swarm::stage::{Class, Shared, Site, Stage, is_uncertain, think_ns};
use crate::cluster::transactions::workload::multi;
use crate::exemptions::Exemption;

/// A call's purpose is its site, and the count that each reply must show, if it has one.
type Purpose = (Site, Vec<Option<i64>>);
type Client<'a> = clients::Client<'a, Purpose>;

/// The nodes' `command_timeout_ms`.
pub(in crate::cluster::swarm) const COMMAND_TIMEOUT_MS: u64 = 4_000;
/// A node's clock may run fast, but its deadline does not pass earlier than this.
const EARLIEST_DEADLINE_NS: u64 = COMMAND_TIMEOUT_MS * 3 / 4 * MILLISECOND_NS;

pub(in crate::cluster::swarm) struct Resends {
    stage: Shared,
    /// After an error, a write may still take effect, so later pipelines use another key.
    key_number: u64,
    is_finished: bool,
}

impl Resends {
    pub(in crate::cluster::swarm) fn new(stage: Shared) -> Resends {
        Resends { stage, key_number: 0, is_finished: false }
    }

    /// Checks the errors that a node has sent for an intact site.
    pub(in crate::cluster::swarm) fn check_errors(stage: &Stage, answer: &Answer) -> Result<(), Violation> {
        let may_relocate = stage.conditions.relocating_ns >= Some(answer.sent_ns);
        let is_explained = |reply: &Value| {
            let mentions = |text: &str| matches!(reply, Value::Error(error) if error.message.contains(text));
            (answer.is_broken && mentions(NO_REPLY))
                || Exemption::StoppedNode.applies(is_cut_short(reply))
                || Exemption::ReplacedPartition
                    .applies(may_relocate && mentions("the partition was replaced"))
                || Exemption::MovedTransaction
                    .applies(may_relocate && mentions("the commit was not confirmed"))
                || Exemption::OldResends.applies(stage.was_below(4, answer.sent_ns))
        };
        let early = answer.replies.iter().zip(&answer.returned_ns).find(|(reply, at_ns)| {
            is_uncertain(reply) && **at_ns < answer.sent_ns + EARLIEST_DEADLINE_NS && !is_explained(reply)
        });
        require(early.is_none(), "no-early-uncertain", || format!("{answer:?}"))
    }
}

fn count_in(reply: &Value) -> Option<i64> {
    match reply {
        Value::Integer(count) => Some(*count),
        _ if let Some(replies) = items(reply) => count_in(replies.first()?),
        _ => str::from_utf8(reply.as_bytes()?).ok()?.parse().ok(),
    }
}

impl Workload for Resends {
    type Purpose = Purpose;

    fn clients(&self) -> usize {
        1
    }

    fn act(&mut self, client: &mut Client<'_>) {
        let stage = self.stage.borrow();
        let site = stage.pick_site(&[Class::Linearizable], client.random);
        let key = format!("{}{}", stage.stem(site, 0, "count"), self.key_number);
        // The second key is on the other side of a split, or mostly in another hash partition.
        let other = format!("{}{}", stage.stem(site, 3, "other-count"), self.key_number);
        let mut commands = vec![format!("SET {key} 0")];
        let mut counts = vec![None];
        let mut count = 0;
        for _ in 0..client.random.between(2, 8) {
            let (step, increment) = match client.random.below(10) {
                0..3 => (vec![format!("GET {key}")], 0),
                3..8 => (vec![format!("INCR {key}")], 1),
                8 => (vec![format!("EVAL return(redis.call('incr',KEYS[1])) 1 {key}")], 1),
                _ => (multi([format!("INCR {key}"), format!("SET {other} 1")]), 1),
            };
            commands.extend(step);
            count += increment;
            // Of a transaction, only the reply to `EXEC` has a count.
            counts.resize(commands.len() - 1, None);
            counts.push(Some(count));
        }
        client.connect_anywhere(100_000);
        stage.call(client, stage.keyspace(site).database, (site, counts), &commands, COMMAND_TIMEOUT_MS);
    }

    fn answered(
        &mut self,
        client: &mut Client<'_>,
        (site, counts): Purpose,
        mut answer: Answer,
    ) -> Result<(), Violation> {
        // `screen` makes up errors of its own, so this must come before it.
        if self.stage.borrow().is_intact(site) {
            Resends::check_errors(&self.stage.borrow(), &answer)?;
        }
        let stage = &mut *self.stage.borrow_mut();
        let has_succeeded = stage.screen(&[site], &mut answer)?;
        if !has_succeeded {
            self.key_number += 1;
        }
        self.is_finished = client.is_healed() && has_succeeded;
        let mut checked =
            answer.replies.iter().zip(&counts).take_while(|(it, _)| !matches!(it, Value::Error(_)));
        let is_exact = checked.all(|(reply, count)| count.is_none() || count_in(reply) == *count);
        require(is_exact, "exactly-once", || {
            format!("{site:?} should count {counts:?}, but got {:?}", answer.replies)
        })?;
        stage.counters.add("exact-pipeline-checked", answer.error().is_none().into());
        Ok(())
    }

    fn pause_ns(&mut self, client: &mut Client<'_>) -> Option<u64> {
        think_ns(client, 40).filter(|_| !self.is_finished)
    }

    fn unfinished(&self) -> Option<String> {
        (!self.is_finished).then(|| "a pipeline of increments".to_owned())
    }
}
