//! The memory for blocks, which hold the changes of all feeds and the copies that backups and scans make ahead of their readers.
//!
//! Beyond the feeds' share, jobs write the oldest blocks to spill files (`groups/pressure/blocks.rs`). Writes that outrun them wait.

/// The blocks may exceed their memory by a quarter, or by this much, before writes wait.
const SLACK_BYTES_MIN: u64 = 1 << 20;
/// About the most that one job writes.
pub const BLOCK_WRITE_BYTES: u64 = 2 << 20;
const WRITERS_MAX: u64 = 3;
/// The pause after a failed write.
const RETRY_NS: u64 = 1_000_000_000;

#[derive(Debug, Default)]
pub struct Blocks {
    /// What is in memory, and what may stay there.
    resident_bytes: u64,
    allowed_bytes: u64,
    writers: u64,
    retry_ns: u64,
    is_behind: bool,
}

impl Blocks {
    #[inline]
    pub fn resident_bytes(&self) -> u64 {
        self.resident_bytes
    }

    /// Whether whatever makes blocks must wait for the disk.
    #[inline]
    pub fn is_behind(&self) -> bool {
        self.is_behind
    }

    /// Whether the disk takes blocks. Nothing waits for one that does not, because deletions must still be applied.
    pub(crate) fn can_spill(&self, now_ns: u64) -> bool {
        now_ns >= self.retry_ns
    }

    pub fn update(&mut self, resident_bytes: u64, allowed_bytes: u64, now_ns: u64) {
        self.resident_bytes = resident_bytes;
        self.allowed_bytes = allowed_bytes;
        self.is_behind = self.can_spill(now_ns)
            && resident_bytes > allowed_bytes + (allowed_bytes / 4).max(SLACK_BYTES_MIN);
    }

    /// Returns whether a further job should write blocks, and if so counts it.
    pub fn begin_write(&mut self, now_ns: u64) -> bool {
        // A smaller surplus is not worth a job.
        let least_bytes = (self.allowed_bytes / 32).min(BLOCK_WRITE_BYTES);
        let is_due = self.can_spill(now_ns)
            && self.writers < WRITERS_MAX
            && self.resident_bytes > self.allowed_bytes + least_bytes + self.writers * BLOCK_WRITE_BYTES;
        self.writers += u64::from(is_due);
        is_due
    }

    pub fn end_write(&mut self) {
        self.writers -= 1;
    }

    /// Notes that the disk takes no blocks for now.
    pub fn pause(&mut self, now_ns: u64) {
        self.retry_ns = now_ns + RETRY_NS;
    }
}
