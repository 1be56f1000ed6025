//! A user with a quota sends pipelines of twice its rate. In these seeds the keyspaces have a `RATE` too, which every copy, backup and
//! restart of the catalog must carry.
//!
//! | property | must hold |
//! |---|---|
//! | `quota-is-kept` | the second half of a pipeline takes at least half of the time that the rate prescribes, whatever the clocks do |
//! | `liveness` | finally a whole pipeline succeeds, if the cluster's version has allowed the user |

use keypact_node::internal::CatalogCheck;
use keypact_resp::Value;
use keypact_simulator::{SECOND_NS, Violation};

use crate::clients::{self, Answer, Workload, require};
use crate::cluster::swarm::stage::{Shared, think_ns};
use crate::exemptions::Exemption;

type Client<'a> = clients::Client<'a, Step>;

/// Commands a second. As many may run at once.
const RATE: usize = 5;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(in crate::cluster::swarm) enum Step {
    Create,
    LogIn,
    Pipeline,
}

pub(in crate::cluster::swarm) struct Quotas {
    stage: Shared,
    next: Step,
    is_served: bool,
}

impl Quotas {
    pub(in crate::cluster::swarm) fn new(stage: Shared) -> Quotas {
        Quotas { stage, next: Step::Create, is_served: false }
    }
}

impl Workload for Quotas {
    type Purpose = Step;

    fn clients(&self) -> usize {
        1
    }

    fn act(&mut self, client: &mut Client<'_>) {
        let is_new_connection = client.connect_anywhere(100_000);
        if is_new_connection && self.next == Step::Pipeline {
            self.next = Step::LogIn;
        }
        let commands = match self.next {
            Step::Create => vec![format!("ACL SETUSER metered on nopass ~* +@all rate={RATE}")],
            Step::LogIn => vec!["AUTH metered any".to_owned()],
            Step::Pipeline => vec!["EXISTS default:metered".to_owned(); 2 * RATE],
        };
        self.stage.borrow().call(client, 0, self.next, &commands, 2_000);
    }

    fn answered(&mut self, client: &mut Client<'_>, step: Step, answer: Answer) -> Result<(), Violation> {
        match (step, answer.error()) {
            (Step::Create, None) => self.next = Step::LogIn,
            (Step::LogIn, None) => self.next = Step::Pipeline,
            (Step::Pipeline, error) if !answer.is_broken => {
                let elapsed_ns = answer.now_ns - answer.sent_ns;
                let least_ns = least_duration_ns(&answer.replies);
                require(elapsed_ns >= least_ns, "quota-is-kept", || {
                    format!("{} commands took {elapsed_ns} ns at a rate of {RATE}", 2 * RATE)
                })?;
                self.stage.borrow_mut().counters.add("pipeline-throttled", u64::from(least_ns > 0));
                self.is_served = client.is_healed() && error.is_none();
            }
            // Only an earlier version may refuse the rule itself.
            (Step::Create, Some(reply @ Value::Error(error))) => {
                let stage = self.stage.borrow();
                let is_explained = stage.explains(error, &[], answer.span())
                    || Exemption::OldCommands.applies(stage.conditions.was_below(4, answer.sent_ns));
                if !is_explained {
                    return Err(clients::unexpected(reply));
                }
                client.disconnect();
            }
            // The node may not know the user yet.
            _ => client.disconnect(),
        }
        Ok(())
    }

    fn pause_ns(&mut self, client: &mut Client<'_>) -> Option<u64> {
        let is_finished = client.is_healed() && self.unfinished().is_none();
        think_ns(client, 500).filter(|_| !is_finished)
    }

    fn unfinished(&self) -> Option<String> {
        (self.next != Step::Create && !self.is_served)
            .then(|| "a pipeline of the user with a quota".to_owned())
    }
}

/// Half of the time that the rate prescribes. A node that cannot confirm its users refuses commands before any quota counts them.
fn least_duration_ns(replies: &[Value]) -> u64 {
    let is_refused = |reply: &Value| matches!(reply, Value::Error(error) if *error == CatalogCheck::REFUSAL);
    let counted = replies.iter().filter(|reply| !is_refused(reply)).count();
    counted.saturating_sub(RATE) as u64 * SECOND_NS / RATE as u64 / 2
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_commands_that_fail_the_catalog_check_use_no_quota() {
        let mut replies = vec![Value::error("CLUSTERDOWN", "no leader"); 2 * RATE];
        assert_eq!(least_duration_ns(&replies), SECOND_NS / 2);
        replies[0] = Value::Error(CatalogCheck::REFUSAL);
        assert_eq!(least_duration_ns(&replies), SECOND_NS * 2 / 5);
    }
}
