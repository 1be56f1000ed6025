//! How frames leave the node: in batches, in parts, paced, or as streams of changed keys.

pub mod large_frames;
pub(crate) mod outbox;
pub(crate) mod pacing;
pub mod tracking;
