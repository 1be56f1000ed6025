//! The user's request that a follower catches up and ends.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use crate::host::Instant;

/// Its clones share the time of the first request. A follower that ends with success has every write that was acknowledged before that.
#[derive(Clone, Default)]
pub struct FinishRequest(Arc<OnceLock<Instant>>);

impl FinishRequest {
    /// Returns whether this is the first request.
    pub fn make(&self) -> bool {
        self.0.set(Instant::now()).is_ok()
    }

    pub(crate) fn is_made(&self) -> bool {
        self.0.get().is_some()
    }

    pub(crate) fn time(&self) -> Option<Instant> {
        self.0.get().copied()
    }

    /// Call this after each failure of a command. Returns whether `patience` has passed since the first one, and since the
    /// request to finish. One attempt can take longer than that, so its start does not count.
    pub(crate) fn has_waited(&self, first_failure: &mut Option<Instant>, patience: Duration) -> bool {
        let failed_at = *first_failure.get_or_insert_with(Instant::now);
        self.time().is_some_and(|time| failed_at.max(time).elapsed() >= patience)
    }
}
