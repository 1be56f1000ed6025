//! How much memory a node may use besides its data, and for what.

use crate::api::options::NodeOptions;

const MIB: u64 = 1 << 20;
/// The budget of a node at `maxmemory` is this plus a quarter of `maxmemory`. Another quarter and 64 MiB are left for the allocator's
/// overhead and the program, which keeps the process within 1.5 x `maxmemory` + 256 MiB.
const BASE_BYTES: u64 = 192 * MIB;
/// One connection may always hold this much, so that the largest transaction of large values fits.
const CONNECTION_BYTES_MIN: u64 = 64 * MIB;
/// What it takes to read the largest string from disk and to return it. Requests get more of a small budget, so that this fits.
const LARGEST_READ_BYTES: u64 = 176 * MIB;
/// Stands for "no limit", and leaves room for arithmetic.
const UNLIMITED: u64 = 1 << 56;

/// A node's memory budget and its shares, in bytes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct Budget {
    /// Everything besides the data.
    pub total: u64,
    /// For the logs of all groups, and the old values that checkpoints keep.
    pub logs: u64,
    /// For change feeds. What they use of it is taken from `logs`.
    pub feeds: u64,
    /// For snapshots that are loaded beside the data that they replace.
    pub snapshots: u64,
    /// For client buffers and commands in flight.
    pub clients: u64,
    /// For the send queues to peers.
    pub peers: u64,
    /// How much data the node can hold: `maxmemory`, or less if the process's limit calls for it.
    pub data: u64,
}

impl Budget {
    /// The budget of a node that holds `data_bytes`. It includes the memory that the data may use and does not.
    /// Change feeds, backups, scans and tokens take their `borrowed_bytes` from the logs' share.
    pub fn new(options: &NodeOptions, data_bytes: u64, borrowed_bytes: u64) -> Budget {
        let or_unlimited = |bytes: u64| if bytes == 0 { UNLIMITED } else { bytes.min(UNLIMITED) };
        let maxmemory = or_unlimited(options.maxmemory_bytes);
        let limit = or_unlimited(options.memory_limit_bytes);
        let by_maxmemory = BASE_BYTES + maxmemory / 4 + maxmemory.saturating_sub(data_bytes);
        let by_limit = (limit / 4 * 3).saturating_sub(data_bytes).max(limit / 8);
        let total = options.memory_budget_bytes.unwrap_or(by_maxmemory.min(by_limit));
        // Checkpoints begin at a third of the logs' share. A log that is longer than the data saves little, however much memory is free.
        let useful_log =
            (options.config.checkpoint_after_bytes as u64).clamp(64 * MIB, UNLIMITED) + data_bytes;
        Budget {
            total,
            logs: (total / 4 * 3 - borrowed_bytes.min(total / 2)).min(3 * useful_log),
            feeds: total / 5,
            snapshots: total / 8,
            clients: total / 16,
            peers: total / 16,
            data: maxmemory.min(limit / 8 * 5),
        }
    }

    /// What one connection may hold in the node.
    pub fn connection_bytes(&self) -> usize {
        usize::try_from((self.total / 4).max(CONNECTION_BYTES_MIN)).unwrap_or(usize::MAX)
    }

    /// What the `ONCE` tokens of all partitions may take. They leave the least share of the logs.
    pub(crate) fn token_bytes(&self) -> u64 {
        (self.total / 4 * 3).max(32 * MIB)
    }

    /// The part of the tokens that lies in the memory which the data leaves unused. It must count against `maxmemory`, or the data could
    /// take it too.
    #[inline]
    pub(crate) fn tokens_in_data_bytes(options: &NodeOptions, token_bytes: u64) -> u64 {
        let full_node_bytes = BASE_BYTES + options.maxmemory_bytes / 4;
        token_bytes.saturating_sub(full_node_bytes / 4 * 3)
    }

    /// What requests may take, alone or together. The rest is for checkpoints, spills and short logs, without which nothing moves on.
    /// Tokens and cursors hold `lasting_bytes`, for which nobody can wait.
    pub(crate) fn request_bytes(&self, lasting_bytes: u64) -> u64 {
        let for_largest_value = (self.total / 16 * 13).min(LARGEST_READ_BYTES);
        let share = (self.total / 4 * 3).max(for_largest_value);
        share.saturating_sub(lasting_bytes).max(CONNECTION_BYTES_MIN)
    }

    /// What all open cursors may hold. Requests can take that much less.
    pub fn cursor_bytes(&self) -> usize {
        usize::try_from((self.total / 6).max(8 * MIB)).unwrap_or(usize::MAX)
    }

    /// What the partitions may send of their candidates' fields, before a search knows which are on its page.
    pub fn candidate_bytes(&self) -> usize {
        (self.total / 256).min(4 * MIB) as usize
    }

    /// What indexing one document may take. It does not follow the size of the data, so replicas with the same limits agree on it.
    pub fn indexed_document_bytes(&self) -> usize {
        usize::try_from(self.data / 4 + 64 * MIB).unwrap_or(usize::MAX)
    }

    /// What all indexes may take while they have no documents.
    pub fn empty_indexes_bytes(&self) -> u64 {
        (self.data / 4).max(64 * MIB)
    }

    /// What a request that runs without a meter may take beyond the size of its arguments and its data.
    pub fn headroom_bytes(&self) -> usize {
        usize::try_from((self.total / 2).max(CONNECTION_BYTES_MIN)).unwrap_or(usize::MAX)
    }

    /// What the table of tracked keys may take.
    pub fn tracking_bytes(&self) -> usize {
        usize::try_from(self.total / 8).unwrap_or(usize::MAX)
    }
}
