//! A node's part in restores.

use keypact_features::is_restore_unfinished;

use super::Node;

impl Node {
    /// Whether a restore is running or was interrupted, so that data commands are refused.
    #[must_use]
    pub fn is_restoring(&self) -> bool {
        is_restore_unfinished(self.catalog())
    }
}
