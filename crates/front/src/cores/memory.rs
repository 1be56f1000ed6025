//! Divides a service's memory among its cores.
//!
//! Equal shares would refuse writes to a keyspace with one partition while most of the memory is free, and would evict most of the data
//! when `cores` is raised. So each core keeps what it holds, and only the free memory is divided.

use keypact_node::Node;

/// A core reports each change of its data by this part of the service's memory, but by no less than [`STEP_BYTES_MIN`].
const STEPS: u64 = 512;
const STEP_BYTES_MIN: u64 = 64 << 10;
/// A node's budget lets its data fill five eighths of the process's limit.
const DATA_EIGHTHS: u64 = 5;

/// The limits of the whole service. For each, 0 means none.
pub(super) struct MemoryDivision {
    pub(super) maxmemory_bytes: u64,
    pub(super) limit_bytes: u64,
    /// The change of this core's data that calls for a new division. It is `None` if there is nothing to divide.
    pub(super) step_bytes: Option<u64>,
}

impl MemoryDivision {
    /// Gives the node its share of both limits. `siblings` has the pinned memory of the other cores that have reported.
    ///
    /// Until `maxmemory` is known, none applies. `CONFIG SET` may have raised it, and a restarted core would evict down to the old one.
    pub(super) fn apply(
        &mut self,
        node: &mut Node,
        siblings: impl ExactSizeIterator<Item = u64>,
        count: u64,
        is_maxmemory_known: bool,
    ) {
        let mut maxmemory_bytes = self.maxmemory_bytes;
        let mut limit_bytes = self.limit_bytes;
        if node.options().location.core().is_some() {
            // Surplus cores count until they have left.
            let cores = count.max(siblings.len() as u64 + 1);
            let own = node.pinned_memory();
            let all = siblings.fold(own, u64::saturating_add);
            let data_limit_bytes = self.limit_bytes / 8 * DATA_EIGHTHS;
            maxmemory_bytes =
                if is_maxmemory_known { share(self.maxmemory_bytes, own, all, cores) } else { 0 };
            limit_bytes = share(data_limit_bytes, own, all, cores).div_ceil(DATA_EIGHTHS) * 8;
            let least = [self.maxmemory_bytes, data_limit_bytes].into_iter().filter(|bytes| *bytes > 0).min();
            self.step_bytes = least.map(|bytes| (bytes / STEPS).max(STEP_BYTES_MIN));
        }
        if node.options().maxmemory_bytes != maxmemory_bytes {
            node.set_maxmemory(maxmemory_bytes);
        }
        node.set_memory_limit(limit_bytes);
    }
}

/// The part of `total` for a core that holds `own` of the `all` bytes of `cores` cores. The parts add up to `total`.
///
/// A core with more data gets more of the free memory, so that a single cache can fill nearly all of it. Yet a smaller core gets more in
/// proportion to its size, so evicting cores converge to equal sizes. Beyond the total, each is over its share.
fn share(total: u64, own: u64, all: u64, cores: u64) -> u64 {
    if total == 0 {
        return 0;
    }
    debug_assert!(own <= all, "a core's data is a part of the service's");
    // The products below may exceed 64 bits.
    let [total, own, all, cores] = [total, own, all, cores].map(u128::from);
    let share = match total.checked_sub(all) {
        Some(free) => own + free * (own + total / cores) / (all + total),
        None => total * own / all,
    };
    // A share of 0 would mean no limit.
    (share as u64).max(1)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn shares(total: u64, held: &[u64]) -> Vec<u64> {
        held.iter().map(|own| share(total, *own, held.iter().sum(), held.len() as u64)).collect()
    }

    #[test]
    fn each_core_keeps_what_it_holds_and_the_shares_add_up() {
        assert_eq!(shares(8_000, &[0, 0, 0, 0]), [2_000; 4]);
        assert_eq!(shares(8_000, &[7_000, 0, 0, 0]), [7_600, 133, 133, 133]);
        assert_eq!(shares(8_000, &[12_000, 4_000]), [6_000, 2_000]);
        assert_eq!(shares(1, &[64, 0]), [1, 1]);
        assert_eq!(shares(0, &[64, 0]), [0, 0]);
        assert_eq!(shares(i64::MAX as u64, &[0]), [i64::MAX as u64]);
    }

    #[test]
    fn evicting_cores_fill_the_memory_and_become_equal() {
        // In each round, the busy cores end a twentieth below their shares, as eviction leaves them.
        let settle = |mut held: Vec<u64>, busy: usize| {
            for _ in 0..2_000 {
                let shares = shares(1_000_000, &held);
                for (bytes, share) in held.iter_mut().zip(shares).take(busy) {
                    *bytes = share - share / 20;
                }
            }
            held
        };
        assert!(settle(vec![0; 16], 1)[0] > 900_000);
        let held = settle(vec![990_000, 0, 0, 0], 4);
        assert!(held.iter().all(|bytes| (235_000..240_000).contains(bytes)), "{held:?}");
    }
}
