//! What an export stores at its target.

use std::io;

use keypact_node::internal::sorted::SortedSet;
use keypact_resp::Value;
use serde::{Deserialize, Serialize};

use super::keyspaces::Keyspaces;
use super::skipped::Skipped;
use crate::import::deadlines::Postponed;
use crate::indexes::Copied;
use crate::link::permanent;
use crate::unsupported::Unsupported;

/// In database 0, or in the only one that is followed.
pub(crate) const STATE_KEY: &str = "keypact-export-follow";

#[derive(Clone, Copy, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum Stage {
    /// Deadlines are postponed, and the target is as the source was at the cursor.
    #[default]
    Following,
    /// Deadlines are restored, and clients may have written. The checksum is missing if the target could not be read.
    Finished(Option<u64>),
    /// A change failed at the target, while the rest of its batch was applied.
    Diverged,
    /// The target has replaced the source. No export may overwrite it.
    Promoted,
}

#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct ExportState {
    /// Counts the processes that have followed, with a random number for ties. The highest one may write.
    pub(super) owner: (u64, u64),
    /// Starts at random and counts the commits, so that no two values are equal.
    pub(super) serial: u64,
    /// The source's cluster id.
    pub(super) source: String,
    /// The only one that is followed.
    pub(super) database: Option<u64>,
    pub(super) stage: Stage,
    /// `None` while the target is not a complete copy.
    pub(super) cursor: Option<String>,
    /// The commit time of the latest transaction that was applied.
    pub(super) last_change_ms: Option<u64>,
    /// When the last copy of the keyspaces without a feed began, on the source's clock.
    pub(super) copied_ms: Option<u64>,
    /// Empty unless the target's keys are from this source.
    pub(super) keyspaces: Keyspaces,
    pub(super) libraries: SortedSet<String>,
    #[serde(skip_serializing_if = "Copied::is_empty")]
    pub(super) indexes: Copied,
    pub(super) postponed: Postponed,
    /// The operations that were left out or replaced, since the target lacks them.
    pub(super) missing_operations: SortedSet<String>,
    pub(super) skipped: Skipped,
    /// The types that the last export was allowed to leave out.
    pub(super) allowed_missing: Vec<Unsupported>,
}

impl ExportState {
    pub(super) fn parse(stored: &Value) -> io::Result<Option<ExportState>> {
        let state = stored.as_bytes().map(serde_json::from_slice).transpose();
        let mut state: Option<ExportState> =
            state.map_err(|error| permanent(format!("the target's key {STATE_KEY} is damaged: {error}")))?;
        // An earlier release has recorded skipped Bloom filters in this way.
        if let Some(ExportState { skipped, missing_operations, .. }) = &mut state {
            skipped
                .unlisted
                .extend(missing_operations.iter().filter_map(|name| Unsupported::of_operation(name)));
        }
        Ok(state)
    }

    pub(super) fn encode(&self) -> Vec<u8> {
        serde_json::to_vec(self).expect("a state has only numbers and text")
    }
}
