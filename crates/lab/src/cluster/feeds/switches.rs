//! Counts the relocations that have switched, so that a reader knows which of them its cursor has crossed.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::rc::Rc;

use keypact_protocol::NodeId;
use keypact_simulator::{Counters, Observer, Violation};

use crate::clients::WholeNode;
use crate::cluster::ClusterProcess;
use crate::node::disk::NodeDisk;

#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Switches {
    splits: u64,
    merges: u64,
    alters: u64,
    /// Those whose old partitions are gone.
    finished_alters: u64,
}

impl Switches {
    pub(super) fn is_any(self) -> bool {
        self.splits + self.merges + self.alters > 0
    }

    /// Counts the use of a cursor that was issued at `earlier`.
    pub(super) fn count_since(self, earlier: Switches, counters: &mut Counters) {
        counters.add("cursor-across-split", u64::from(self.splits > earlier.splits));
        counters.add("cursor-across-merge", u64::from(self.merges > earlier.merges));
        counters.add("cursor-across-finished-alter", u64::from(self.finished_alters > earlier.alters));
    }
}

#[derive(Debug, Default)]
pub(crate) struct SwitchWatch {
    switches: Rc<Cell<Switches>>,
    /// The relocations that have switched. An unfinished `ALTER` has the node that showed it first.
    switched: BTreeMap<u64, Option<NodeId>>,
}

impl SwitchWatch {
    pub(super) fn switches(&self) -> Rc<Cell<Switches>> {
        Rc::clone(&self.switches)
    }
}

impl Observer<ClusterProcess> for SwitchWatch {
    fn stepped(
        &mut self,
        _: u64,
        id: NodeId,
        process: &ClusterProcess,
        _: &NodeDisk,
    ) -> Result<(), Violation> {
        let mut switches = self.switches.get();
        let node = process.node();
        for state in node.catalog().topology().relocation_states().filter(|state| state.is_switched) {
            if self.switched.contains_key(&state.id) {
                continue;
            }
            match state.purpose {
                "split" => switches.splits += 1,
                "merge" => switches.merges += 1,
                "alter" => switches.alters += 1,
                _ => {}
            }
            let witness = (state.purpose == "alter").then_some(id);
            self.switched.insert(state.id, witness);
        }
        for (relocation, witness) in self.switched.iter_mut().filter(|(_, witness)| **witness == Some(id)) {
            if node.catalog().topology().relocation_states().all(|state| state.id != *relocation) {
                *witness = None;
                switches.finished_alters += 1;
            }
        }
        self.switches.set(switches);
        Ok(())
    }
}
