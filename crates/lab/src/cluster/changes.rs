//! The administrator's requests that relocate keys: `ALTER`, `CANCEL`, `ADOPT`, `KEEP`, `SPLIT` and `MERGE`. Any may be refused.

use keypact_simulator::Random;

use super::admin::{Admin, Task};
use super::keyspace::{Keyspace, Replication};

impl Admin {
    /// A request about the keyspace with index `at`; `None` if none is allowed now.
    pub(super) fn draw_relocation(
        &self,
        at: usize,
        keyspace: &mut Keyspace,
        now_ns: u64,
        random: &mut Random,
    ) -> Option<(Task, String)> {
        let name = keyspace.name.clone();
        let contract = &mut keyspace.contract;
        if keyspace.is_fixed {
            return None;
        }
        if contract.may_be_weak() && random.chance(400_000) {
            return Some((Task::Observe(at), format!("INFO {name}")));
        }
        contract.relocate();
        let may_leave = at > 0 && contract.weak.is_none() && !self.never_drops;
        let words = match random.below(16) {
            _ if keyspace.is_in_default => {
                keyspace.is_in_default = false;
                let replication = self.draw_strong(random)?;
                format!("CREATE {name} ADOPT {}", self.draw_policy(keyspace, replication, random))
            }
            0..=3 if may_leave => {
                keyspace.is_in_default = true;
                keyspace.may_be_in_default = true;
                format!("DROP {name} KEEP")
            }
            4..=7 if keyspace.is_ranged => format!("MERGE {name}"),
            8 if keyspace.is_ranged => format!("SPLIT {name} {}", keyspace.draw_point(random)),
            _ => return self.draw_alter(at, keyspace, now_ns, random),
        };
        Some((Task::Relocate(at), words))
    }

    fn draw_alter(
        &self,
        at: usize,
        keyspace: &mut Keyspace,
        now_ns: u64,
        random: &mut Random,
    ) -> Option<(Task, String)> {
        let strong = self.draw_strong(random).filter(|_| keyspace.contract.may_strengthen());
        let weak_ppm = if keyspace.contract.was_always_linearizable() { 800_000 } else { 200_000 };
        let weak = keyspace.contract.available_weak().filter(|_| strong.is_none() || random.chance(weak_ppm));
        let options = self.draw_policy(keyspace, weak.or(strong)?, random);
        let task = if let Some(weak) = weak {
            keyspace.contract.weaken(weak, &options, now_ns);
            Task::Weaken(at)
        } else {
            keyspace.contract.strengthen();
            Task::Relocate(at)
        };
        Some((task, format!("ALTER {} {options}", keyspace.name)))
    }

    fn draw_strong(&self, random: &mut Random) -> Option<Replication> {
        let strong: Vec<_> =
            self.replications.iter().copied().filter(|each| each.is_linearizable()).collect();
        (!strong.is_empty()).then(|| random.pick(&strong))
    }

    /// Options that replace every structural option of the current policy.
    fn draw_policy(&self, keyspace: &mut Keyspace, replication: Replication, random: &mut Random) -> String {
        // Gossip has no ranges.
        let choices = if replication == Replication::Gossip { 3 } else { 7 };
        let layout = match random.below(choices) {
            0 | 1 => format!("hash PARTITIONS {}", random.pick(&[1, 1, 2, 3])),
            2 => format!("ring PARTITIONS {}", random.between(1, 2)),
            3 => "range ORDER bytes".to_owned(),
            4 => format!("range ORDER integer SPLIT {}", random.between(1, 6)),
            _ => format!("range ORDER bytes SPLIT {}", keyspace.draw_point(random)),
        };
        keyspace.is_ranged = layout.starts_with("range");
        let placement = self.draw_placement(keyspace, random);
        format!(
            "REPLICATION {} PARTITIONING {layout} {placement}",
            replication.draw_options(self.loses_disks, random)
        )
    }
}
