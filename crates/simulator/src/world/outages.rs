//! Faults that a workload aims at chosen nodes.

use keypact_protocol::NodeId;

use super::faults::Active;
use super::{Event, World};
use crate::network::Cut;
use crate::{Clients, Observer, Process, Traffic, Violation};

/// What happens to a set of nodes for a while.
#[doc(hidden)]
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum Outage {
    /// They reach only each other.
    CutOff,
    /// Only control messages pass between them and the rest.
    Congested,
    /// They crash and stay down.
    Down,
}

impl<P: Process, C: Clients<P>, O: Observer<P>> World<P, C, O> {
    pub(super) fn begin_outage(
        &mut self,
        outage: Outage,
        nodes: &[NodeId],
        length_ns: u64,
    ) -> Result<(), Violation> {
        self.print(format_args!("{nodes:?} are {outage:?} for {length_ns} ns"));
        let (inside, outside): (Vec<usize>, Vec<usize>) =
            (0..self.nodes.len()).partition(|index| nodes.contains(&self.nodes[*index].id));
        let cut: Cut =
            inside.iter().flat_map(|&a| outside.iter().flat_map(move |&b| [(a, b), (b, a)])).collect();
        let active = match outage {
            Outage::CutOff => {
                self.network.cut(&cut);
                Active::Cut(cut)
            }
            Outage::Congested => {
                self.network.cut_class(&cut, Traffic::Bulk, 1);
                Active::ClassCut(cut, Traffic::Bulk)
            }
            Outage::Down => {
                inside.iter().try_for_each(|node| self.crash_node(*node))?;
                Active::Down(inside)
            }
        };
        // A free slot may still have its end in the queue, if the safety phase ended first.
        self.queue.push(self.now_ns + length_ns, Event::FaultEnd { slot: self.active.len() as u32 });
        self.active.push(Some(active));
        Ok(())
    }

    pub(super) fn is_kept_down(&self, node: usize) -> bool {
        self.active
            .iter()
            .flatten()
            .any(|active| matches!(active, Active::Down(nodes) if nodes.contains(&node)))
    }
}
