//! Slow start for pipelined reads. The size of a reply is unknown until it exists, and a command of a few bytes can return
//! 16 MiB, so a pipeline that ran all at once could fill the memory of the leader and of the forwarding node.

/// Reads of a new pipeline that start before any is answered.
const INITIAL_READS: usize = 32;

#[derive(Default, Debug)]
pub(super) struct ReadWindow {
    unanswered: usize,
    /// The expected size of a reply. It rises at once and falls gradually, so one small reply does not open the window.
    reply_bytes: usize,
}

impl ReadWindow {
    /// A new pipeline begins, whose replies may be unlike the last one's.
    #[inline]
    pub(super) fn restart(&mut self, limit_bytes: usize) {
        self.reply_bytes = self.reply_bytes.max(limit_bytes / INITIAL_READS);
    }

    #[inline]
    pub(super) fn begin(&mut self) {
        self.unanswered += 1;
    }

    #[inline]
    pub(super) fn end(&mut self, reply_bytes: usize) {
        self.unanswered -= 1;
        self.reply_bytes = reply_bytes.max(self.reply_bytes - self.reply_bytes / 8);
    }

    /// The expected size of all outstanding replies.
    #[inline]
    pub(super) fn expected_bytes(&self) -> usize {
        self.unanswered.saturating_mul(self.reply_bytes)
    }
}
