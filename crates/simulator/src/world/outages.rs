//! Faults that a workload aims at chosen nodes.

use keypact_protocol::NodeId;

use super::faults::Active;
use super::{Event, World};
use crate::network::Cut;
use crate::{Clients, Disk, DiskDamage, Observer, Process, SECOND_NS, Traffic, Violation};

/// This is longer than any crashed process takes to restart.
const STANDSTILL_MIN_NS: u64 = 5 * SECOND_NS;

/// The drift of a monotonic clock that stands still. It keeps its readings before and after a pause apart.
const FROZEN_PPM: i64 = -999_999;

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
    /// Their processes stop, while their inputs queue up.
    Paused,
    /// Their machines sleep, so that messages to them are lost.
    Suspended,
    /// Their connections to the rest are reset once, as a server does after a long silence.
    Reset,
    /// Their disks complete no job.
    HungDisk,
    /// They crash and stay down, and their disks lose all data.
    Wiped,
    /// They crash and never start again, whatever the length of the outage.
    Lost,
    /// Their machines are paused, and their monotonic clocks stand still meanwhile. Their inputs queue up.
    Frozen,
    /// The same, but their wall clocks stand still too, and are behind from then on.
    FrozenWithWallClock,
}

impl Outage {
    /// The length of an outage that lasts until [`crate::ClientEffects::end_outages`].
    pub const ENDLESS_NS: u64 = 1 << 60;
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
        let mut faults = Vec::new();
        match outage {
            Outage::CutOff => {
                self.network.cut(&cut);
                faults.push(Active::Cut(cut));
            }
            Outage::Congested => {
                self.network.cut_class(&cut, Traffic::Bulk, 1);
                faults.push(Active::ClassCut(cut, Traffic::Bulk));
            }
            Outage::Down | Outage::Wiped | Outage::Lost => {
                for &node in &inside {
                    self.crash_node(node)?;
                    self.nodes[node].refused |= outage == Outage::Lost;
                    if outage == Outage::Wiped {
                        self.nodes[node].disk.damage(DiskDamage::Lost, &mut self.random);
                    }
                }
                faults.push(Active::Down(inside));
            }
            Outage::Paused | Outage::Suspended => {
                let asleep = outage == Outage::Suspended;
                for node in inside {
                    self.change_stopped(node, 1, asleep)?;
                    faults.push(Active::Stopped { node, asleep });
                }
            }
            Outage::Frozen | Outage::FrozenWithWallClock => {
                for node in inside {
                    self.change_stopped(node, 1, false)?;
                    let clock = &mut self.nodes[node].clock;
                    let wall_stopped_ns = (outage == Outage::FrozenWithWallClock).then_some(self.now_ns);
                    faults.push(Active::Frozen { node, drift_ppm: clock.drift_ppm(), wall_stopped_ns });
                    clock.drift(self.now_ns, FROZEN_PPM);
                }
            }
            Outage::Reset => cut.into_iter().for_each(|(node, peer)| self.hint(node, peer)),
            Outage::HungDisk => {
                for node in inside {
                    self.nodes[node].disk_hangs = true;
                    faults.push(Active::HungDisk { node, boot: self.nodes[node].boot });
                }
            }
        }
        for fault in faults {
            // A free slot may still have its end in the queue, if the safety phase ended first.
            self.queue.push(self.now_ns + length_ns, Event::FaultEnd { slot: self.active.len() as u32 });
            self.active.push(Some(fault));
        }
        Ok(())
    }

    /// The time until the next event, if that is long and no process runs. It does not count towards the limit of the liveness phase.
    pub(super) fn standstill_ns(&self) -> u64 {
        let gap_ns = self.queue.next_at().map_or(0, |at_ns| at_ns.saturating_sub(self.now_ns));
        let is_still = self.nodes.iter().all(|node| node.process.is_none() || node.stopped > 0);
        if is_still && gap_ns > STANDSTILL_MIN_NS { gap_ns } else { 0 }
    }

    pub(super) fn is_kept_down(&self, node: usize) -> bool {
        self.active
            .iter()
            .flatten()
            .any(|active| matches!(active, Active::Down(nodes) if nodes.contains(&node)))
    }
}
