//! What a copy may send beyond the allowance for background work, so that it catches up however fast clients write.

/// The copy earns this multiple of the changes that writers add to its backlog.
const FACTOR: u64 = 2;

#[derive(Debug, Default)]
pub(super) struct Credit {
    bytes: u64,
    /// After the last step.
    backlog: Option<u64>,
}

impl Credit {
    pub(super) fn covers(&self, bytes: usize) -> bool {
        self.bytes >= bytes as u64
    }

    pub(super) fn spend(&mut self, bytes: usize) {
        self.bytes = self.bytes.saturating_sub(bytes as u64);
    }

    /// Takes the backlog after a step that has spent `drained` bytes on it. While the backlog does not shrink, the credit keeps growing.
    pub(super) fn observe(&mut self, backlog: u64, drained: usize) {
        let before = self.backlog.replace(backlog).unwrap_or(backlog);
        let growth = backlog.saturating_add(drained as u64).saturating_sub(before);
        self.bytes =
            self.bytes.saturating_add(growth.saturating_mul(FACTOR)).min(backlog.saturating_mul(FACTOR));
    }
}
