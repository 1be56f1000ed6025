//! What eviction needs to know about the memory of an index.

/// The size of an index after an update.
#[derive(Clone, Copy, Debug, Default)]
pub struct Footprint {
    pub(super) bytes: u64,
    pub(super) documents: u64,
    pub(super) removals: u64,
}

impl Footprint {
    /// The memory that would be freed with all of its documents.
    pub fn document_bytes(&self) -> u64 {
        if self.documents == 0 { 0 } else { self.bytes }
    }

    /// About how much it will free once it has caught up with a backlog that counts so many removals.
    pub fn releasing_bytes(&self, removals: u64) -> u64 {
        removals.saturating_sub(self.removals).min(self.documents) * (self.bytes / self.documents.max(1))
    }
}
