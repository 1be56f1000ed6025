//! The course of one seed. Besides the [ledger's](super::ledger) properties:
//!
//! | property | must hold |
//! |---|---|
//! | `watch-is-renewed` | a watch lasts for more than two minutes while its node can renew it |
//! | `watch-is-broken` | a watch that its node could not renew does not hide a change |
//! | `redundancy-is-restored` | finally every partition has three replicas, and an abandoned backup holds up no change |
//! | `served-despite-lasting-fault` | the other nodes serve during the absence, and after the repair they can do without one more |

use keypact_node::Member;
use keypact_node::backup::FORMAT;
use keypact_protocol::NodeId;
use keypact_simulator::{MICROSECOND_NS, Outage, Random, SECOND_NS};

use super::script::{Check, NULL, Role, Step};
use super::{host_of, ledger};
use crate::clients::HISTORY_CHECKED;
use crate::scenarios::members;

const MINUTE_NS: u64 = 60 * SECOND_NS;
/// Within this running time, a leader forgets the replies that it kept for resends. A pause does not count for that.
const FORGETTING_NS: u64 = 55 * SECOND_NS;

/// What becomes of the absent nodes.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Fate {
    Return,
    /// They start with empty directories, and take over their ids.
    Replacement,
    /// They are removed, and return nevertheless. Then they are gone for good, or are added again with empty directories.
    Removal,
}

pub(super) struct Plan<'a> {
    random: &'a mut Random,
    present: Vec<NodeId>,
    absent: Vec<NodeId>,
    steps: Vec<Step>,
}

impl Plan<'_> {
    pub(super) fn draw(nodes: u64, random: &mut Random) -> Vec<Step> {
        let host = host_of(NodeId(random.between(1, nodes)), nodes);
        let (absent, present) = (1..=nodes).map(NodeId).partition(|node| host_of(*node, nodes) == host);
        let fate = match nodes {
            3 => random.pick(&[Fate::Return, Fate::Return, Fate::Return, Fate::Replacement, Fate::Removal]),
            _ => random.pick(&[Fate::Replacement, Fate::Removal, Fate::Removal, Fate::Removal]),
        };
        // The rest of the plan takes three to six minutes.
        let blackout_minutes = random.pick(&[1, 15, 50, 61, 48 * 60]);
        let mut plan = Plan { random, present, absent, steps: Vec::new() };
        plan.random.shuffle(&mut plan.present);
        plan.prepare();
        plan.leave();
        plan.outlast_watches();
        plan.steps.extend([Step::Begin(Outage::Reset, plan.absent.clone(), 0), Step::Wait(SECOND_NS / 10)]);
        let outage = plan.random.pick(&[Outage::Down, Outage::Suspended]);
        plan.stop_all(outage, blackout_minutes * MINUTE_NS);
        match fate {
            Fate::Return => plan.come_back(),
            Fate::Replacement => plan.replace(),
            Fate::Removal => plan.remove(),
        }
        plan.audit(blackout_minutes > 60);
        if fate != Fate::Return {
            plan.lose_another();
        }
        plan.steps.extend([
            Step::ReleaseOthers,
            Step::Count(HISTORY_CHECKED),
            Step::Count("lasting-fault-survived"),
        ]);
        plan.steps
    }

    fn members(&self) -> Vec<NodeId> {
        [&self.absent[..], &self.present].concat()
    }

    fn call(&mut self, checks: Vec<Check>) {
        let node = self.random.pick(&self.present);
        self.steps.push(Step::Call(Role::Operator, node, checks));
    }

    fn order(&mut self, command: String) {
        self.steps.push(Step::Order(self.present.clone(), command));
    }

    fn prepare(&mut self) {
        self.call(ledger::transactions());
        self.steps.push(Step::AwaitRedundancy(self.present[0]));
        self.steps.push(Step::Call(Role::Operator, self.absent[0], ledger::writes()));
        for node in self.members() {
            self.steps.push(Step::Call(Role::Operator, node, ledger::arrival()));
        }
        let backup_node = self.random.pick(&[self.present[0], self.absent[0]]);
        self.steps.extend([
            Step::Call(Role::PresentWatcher, self.present[0], vec![Check::succeeds("WATCH default:k0-long")]),
            Step::Call(
                Role::AbsentWatcher,
                self.absent[0],
                vec![Check::succeeds("WATCH default:k0-changed")],
            ),
            Step::Call(Role::Backup, backup_node, vec![Check::succeeds(format!("BACKUP BEGIN {FORMAT}"))]),
        ]);
    }

    /// The nodes vanish in the middle of a transaction, and before the replies to their writes.
    fn leave(&mut self) {
        let outage = self.random.pick(&[Outage::Down, Outage::Paused, Outage::Suspended, Outage::CutOff]);
        let writes_after_ns = self.random.below(1_200) * MICROSECOND_NS;
        let outage_after_ns = self.random.between(150, 400) * MICROSECOND_NS;
        self.steps.extend([
            Step::Send(Role::Transaction, self.absent[0], ledger::transaction_in_flight()),
            Step::Wait(writes_after_ns),
            Step::Send(Role::Writer, self.absent[0], ledger::writes_in_flight()),
            Step::Wait(outage_after_ns),
            Step::Begin(outage, self.absent.clone(), Outage::ENDLESS_NS),
        ]);
        self.call(ledger::changes());
        self.steps.push(Step::HoldOthers);
        self.call(ledger::transactions());
    }

    fn stop_all(&mut self, outage: Outage, length_ns: u64) {
        self.steps.extend([
            Step::Begin(Outage::Paused, self.absent.clone(), length_ns),
            Step::Begin(outage, self.present.clone(), length_ns),
            Step::Wait(length_ns),
        ]);
        self.call(vec![Check::succeeds("INCR default:k0-resumed")]);
    }

    /// Three minutes pass, in which the present nodes run often enough to renew a watch.
    fn outlast_watches(&mut self) {
        for _ in 0..4 {
            self.stop_all(Outage::Paused, 45 * SECOND_NS);
            self.steps.push(Step::Wait(SECOND_NS / 10));
        }
        self.commit_watched(
            Role::PresentWatcher,
            self.present[0],
            Check::new("watch-is-renewed", "EXEC", &[1]),
        );
    }

    /// A repeat would have no watch, so there is none.
    fn commit_watched(&mut self, role: Role, node: NodeId, exec: Check) {
        let checks = [Check::succeeds("MULTI"), Check::succeeds("INCR default:k0-watched"), exec];
        self.steps.push(Step::Call(role, node, checks.map(Check::optional).into()));
    }

    fn come_back(&mut self) {
        self.steps.extend([
            Step::Wait(FORGETTING_NS),
            Step::EndOutages,
            Step::ReleaseOthers,
            Step::Call(Role::Operator, self.absent[0], ledger::linearizable_reads()),
            Step::Count("node-returned-late"),
        ]);
        self.commit_watched(
            Role::AbsentWatcher,
            self.absent[0],
            Check::new("watch-is-broken", "EXEC", &[NULL]),
        );
    }

    fn replace(&mut self) {
        self.call(ledger::reads());
        self.steps.extend([
            Step::Begin(Outage::Wiped, self.absent.clone(), Outage::ENDLESS_NS),
            Step::EndOutages,
            Step::ReleaseOthers,
            // Until the catalog has admitted them, the old replicas are listed.
            Step::Wait(SECOND_NS),
            Step::Count("node-replaced"),
        ]);
    }

    fn remove(&mut self) {
        self.call(ledger::reads());
        for node in self.absent.clone() {
            self.order(format!("KEYPACT NODE REMOVE {}", node.0));
        }
        // The other workloads stay held, because the gossip writes of a removed node are discarded.
        let reads = ledger::linearizable_reads().into_iter().map(Check::optional).collect();
        let return_after_ns = self.random.between(SECOND_NS / 20, SECOND_NS);
        self.steps.extend([
            Step::Wait(return_after_ns),
            Step::EndOutages,
            Step::Call(Role::Operator, self.absent[0], reads),
            Step::Count("removed-node-returned"),
        ]);
        if self.present.len() >= 3 {
            let lost = std::mem::take(&mut self.absent);
            self.steps.extend([
                Step::Begin(Outage::Lost, lost, 0),
                Step::ReleaseOthers,
                Step::Count("host-lost"),
            ]);
            return;
        }
        self.steps.push(Step::Begin(Outage::Down, self.absent.clone(), Outage::ENDLESS_NS));
        let Member { id, resp, peer, http, .. } =
            members(self.absent[0].0 as usize).pop().expect("ids start at 1");
        self.order(format!("KEYPACT NODE ADD {id} 2 {resp} {peer} {http}"));
        self.replace();
    }

    fn audit(&mut self, has_hour_passed: bool) {
        self.steps.extend([Step::AwaitRedundancy(self.present[0]), Step::HoldOthers]);
        // The copy must take along the tokens and deadlines, and cannot end while the abandoned backup has its hold.
        let keyspace = self.random.pick(&["s1", "s2", "s4"]);
        self.order(format!("KEYSPACE ALTER {keyspace} PARTITIONING ring PARTITIONS 1"));
        self.steps.push(Step::AwaitRedundancy(self.present[0]));
        for node in self.members() {
            self.steps.push(Step::Call(Role::Operator, node, ledger::reads()));
        }
        self.call([ledger::expiries(has_hour_passed), ledger::transactions()].concat());
    }

    /// Shows that the new replicas and votes are real.
    fn lose_another(&mut self) {
        let node = self.present.remove(0);
        self.steps.push(Step::Begin(Outage::Down, vec![node], Outage::ENDLESS_NS));
        self.call([ledger::reads(), ledger::transactions()].concat());
        self.steps.push(Step::EndOutages);
    }
}
