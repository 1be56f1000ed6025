//! Starts a pass of defragmentation when the process holds much more memory than its data and buffers explain, and paces that pass.

use std::rc::Rc;
use std::time::Duration;

use keypact_front::figures::memory::MemoryFigures;
use keypact_node::internal::DefragmentationPass;

use super::Engine;
use crate::platform::{self, clock};

const CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// A step takes about a quarter of a millisecond, and the main thread then does other work for at least three times as long.
const STEP_BYTES: usize = 1 << 20;
const PAUSE_FACTOR: u64 = 3;
/// A pass begins once the unexplained memory has grown by this much, and by a third of the data.
const WASTE_BYTES_MIN: u64 = 64 << 20;
/// The allocator takes this long to return what a pass has freed.
const SETTLING: Duration = Duration::from_secs(2);

/// Decides when a pass is worth its cost.
#[derive(Debug, Default)]
pub(crate) struct Defragmenter {
    /// The least unexplained memory since the last pass. Another would not release that either.
    floor_bytes: u64,
    pub(crate) is_running: bool,
    pub(crate) passes: u64,
}

impl Defragmenter {
    fn is_due(&mut self, waste_bytes: u64, data_bytes: u64) -> bool {
        self.floor_bytes = self.floor_bytes.min(waste_bytes);
        waste_bytes - self.floor_bytes >= WASTE_BYTES_MIN.max(data_bytes / 3)
    }

    /// Takes the unexplained memory and the data from before and after a pass. Gaps that have appeared meanwhile deserve another.
    fn end_pass(&mut self, (old_waste, old_data): (u64, u64), (waste, data): (u64, u64)) {
        self.floor_bytes = waste.saturating_sub(old_data.saturating_sub(data)).min(old_waste);
        (self.is_running, self.passes) = (false, self.passes + 1);
    }
}

impl Engine {
    /// The unexplained memory, and the size of the data.
    fn measure_waste(&self) -> (u64, u64) {
        let host = &self.core.borrow().front.host;
        let (data_bytes, other_bytes) = (host.node.used_memory(), MemoryFigures::of(host).used_bytes());
        (
            platform::usage()
                .map_or(0, |usage| usage.resident_bytes)
                .saturating_sub(data_bytes + other_bytes),
            data_bytes,
        )
    }

    pub(super) async fn defragment(self: Rc<Self>) {
        loop {
            tokio::time::sleep(CHECK_INTERVAL).await;
            let (waste_bytes, data_bytes) = self.measure_waste();
            if !self.core.borrow_mut().io_mut().defragmenter.is_due(waste_bytes, data_bytes) {
                continue;
            }
            self.core.borrow_mut().io_mut().defragmenter.is_running = true;
            let mut pass = DefragmentationPass::begin(&self.core.borrow().front.host.node);
            loop {
                let began_ns = clock::now_ns();
                if !pass.step(&mut self.core.borrow_mut().front.host.node, STEP_BYTES) {
                    break;
                }
                self.touch();
                tokio::time::sleep(Duration::from_nanos(PAUSE_FACTOR * (clock::now_ns() - began_ns))).await;
            }
            tokio::time::sleep(SETTLING).await;
            let after = self.measure_waste();
            self.core.borrow_mut().io_mut().defragmenter.end_pass((waste_bytes, data_bytes), after);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn memory_that_a_pass_has_not_released_causes_no_further_pass() {
        let mut defragmenter = Defragmenter { floor_bytes: 300 << 20, ..Defragmenter::default() };
        let mut is_due = |waste_mib: u64, data_mib: u64| defragmenter.is_due(waste_mib << 20, data_mib << 20);
        assert_eq!([is_due(350, 10), is_due(400, 10), is_due(400, 600)], [false, true, false]);
        assert_eq!([is_due(20, 10), is_due(100, 10)], [false, true]);
    }

    #[test]
    fn data_that_comes_and_goes_during_a_pass_causes_another() {
        let mut defragmenter = Defragmenter::default();
        defragmenter.end_pass((70 << 20, 20 << 20), (340 << 20, 30 << 20));
        assert!(defragmenter.is_due(340 << 20, 30 << 20));
    }
}
