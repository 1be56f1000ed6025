//! Moves keys from source groups into fresh target groups while clients keep writing. Needs cluster version 3.
//!
//! ```text
//! source:  begin_copy, copy_step ...     fence, copy_step until drained            trim, or dropped
//! target:  open, import ...                                        import, seal    activate
//! ```
//! One replica of each source produces a stream of records for each target. It walks its table once, and then sends
//! what has changed behind the walk. That copy is local state. Everything that the commands change is replicated, and
//! each of them may be delayed, repeated or lost.

mod changes;
pub(crate) mod command;
pub(crate) mod copy;
mod output;
pub(crate) mod section;
pub(crate) mod source;
pub(crate) mod stream;
pub(crate) mod suitability;
pub(crate) mod target;
mod transfer;

use keypact_partitioning::range::{KeyOrder, RangeKey};

pub use self::command::{
    activate, check, estimate, fence, fence_epoch, import, is_trim, open, require_revision,
    required_revision, seal, trim, unfence,
};
use crate::store::scope::{position, position_of};

/// The keys that leave a source.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Selector {
    /// Every key.
    All,
    /// The keys of a range partition from this position on.
    From(RangeKey),
    /// The keys with this prefix, which ends with its only colon.
    Prefix(Vec<u8>),
}

/// A [`Selector`] as commands and snapshots have it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum Selection {
    All,
    /// An encoded position.
    From(Vec<u8>),
    Prefix(Vec<u8>),
}

impl From<&Selector> for Selection {
    fn from(selector: &Selector) -> Selection {
        match selector {
            Selector::All => Selection::All,
            Selector::From(start) => Selection::From(position_of(start).to_vec()),
            Selector::Prefix(prefix) => Selection::Prefix(prefix.clone()),
        }
    }
}

impl Selection {
    /// `order` is that of a range partition. Other partitions have no key at any position.
    #[inline]
    pub(crate) fn contains(&self, order: Option<KeyOrder>, key: &[u8]) -> bool {
        match self {
            Selection::All => true,
            Selection::From(start) => order.is_some_and(|order| *position(order, key) >= **start),
            Selection::Prefix(prefix) => key.starts_with(prefix),
        }
    }

    pub(crate) fn encode(&self) -> Vec<u8> {
        match self {
            Selection::All => b"*".to_vec(),
            Selection::From(start) => [b">", &start[..]].concat(),
            Selection::Prefix(prefix) => [b"=", &prefix[..]].concat(),
        }
    }

    pub(crate) fn decode(bytes: &[u8]) -> Option<Selection> {
        match bytes {
            b"*" => Some(Selection::All),
            [b'>', start @ ..] if !start.is_empty() => Some(Selection::From(start.to_vec())),
            [b'=', prefix @ ..] if crate::store::scope::prefix_of(prefix) == Some(prefix) => {
                Some(Selection::Prefix(prefix.to_vec()))
            }
            _ => None,
        }
    }
}

/// The kind of the targets, which decides what the stream may contain.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Format {
    /// Raft, chain or leader-follower groups.
    Logged,
    /// Gossip groups.
    Convergent,
}

/// A fence that a source has applied.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Fence {
    /// The catalog revision that asked for it.
    pub epoch: u64,
    /// Identifies the log entry, so that a fence that a failover replaced differs from the committed one. Below 2^63.
    pub mark: u64,
}

/// The progress of a copy.
#[derive(Clone, Copy, Debug, Default)]
pub struct CopyStatus {
    /// The moving keys that the first pass has seen.
    pub keys: u64,
    /// Their size.
    pub bytes: u64,
    /// 1000 exactly when the first pass is done, tokens included.
    pub walked_permille: u32,
    /// An estimate of the work left after the first pass. A key counts about 100 bytes more than its size.
    pub backlog_bytes: u64,
    /// Whether everything emitted so far equals the moving keys and tokens as they are now.
    pub is_drained: bool,
    /// The applied stamp as Unix time; 0 for gossip.
    pub unix_ms: u64,
}

/// Why a copy has ended. The source's data is unchanged.
#[derive(Clone, Debug)]
pub enum CopyError {
    /// The replica no longer knows what has changed. Restart with fresh targets.
    Lost,
    /// The targets cannot hold a key, or its value is damaged. The message names it.
    Unsupported(String),
}
