//! Keys, values, commands: the deterministic state machine of a partition.
//!
//! ```text
//! Arguments -> Command::parse -> keys() for routing, encode() for the log and the wire
//! entry     -> Command::decode -> Partition::apply(index, stamp, seed) -> reply
//! read      -> Partition::read(time) -> reply
//! ```
//! [`Partition`] is the state: a pure function of the entries applied to it, so that replicas that applied the same
//! entries are equal, down to what has expired. Time comes in as the entries' stamps, chance as their seeds.
//! [`table`] is the one list of commands, for parsing, routing, dispatch and the `COMMAND` family ([`describe`]).
//!
//! Invariant: nothing here reads a clock, draws a random number of its own, or depends on the order in which a hash
//! table happens to keep things.

// Clippy accepts this exception only for a whole crate. Other lints still forbid printing, and the type of any other thread-local.
#![allow(clippy::disallowed_macros, reason = "`containment` keeps flags for each thread")]
#![warn(clippy::print_stdout, clippy::print_stderr)]

mod account;
pub mod acl;
mod arguments;
pub mod backup;
pub mod blocking;
mod case;
mod command;
mod commands;
mod containers;
#[doc(hidden)]
pub mod containment;
pub mod convergent;
mod demand;
pub mod describe;
mod disk;
pub mod entry;
mod events;
mod extended;
mod float;
pub mod glob;
mod indexing;
mod integer;
mod interruption;
mod key_log;
mod limits;
pub mod once;
mod partition;
mod prefetch;
mod quarantine;
#[doc(hidden)]
pub mod rdb;
mod scanner;
pub mod script;
#[doc(hidden)]
mod sort;
mod store;
mod summary;
pub mod table;
pub mod topic;
pub mod transaction;
mod usage;
mod values;

pub use command::{Command, DecodeError};
pub use commands::key_range::KeyRangeQuery;
pub use commands::scan::CURSOR_BITS;
#[doc(hidden)]
pub use entry::relocation;
pub use events::{EventClasses, KeyEvent};
pub use limits::Limits;
pub use partition::evaluation::Savepoint;
pub use partition::loader::{LoadError, Loader};
pub use partition::services::Statistics;
pub use partition::{Partition, is_listing};
pub use store::eviction::EvictionPolicy;
pub use store::listing::ListingId;
pub use store::snapshot::{MAX_CHUNK_BYTES, SnapshotMeta};
pub use table::{CommandId, Family, Flags, Group, Place, Spec, Support};

/// Plumbing for Keypact's own crates, outside the compatibility promise.
#[doc(hidden)]
pub mod internal {
    pub use keypact_protocol::Bug;

    pub use crate::case::fold_case;
    pub use crate::command::cost::{CostClass, cost_class};
    pub use crate::command::large::{has_sole_key, takes_large_values};
    pub use crate::commands::keys::object::AccessFigure;
    pub use crate::demand::{Changes, Demand, Supplier, Supply, Wanted};
    pub use crate::entry::refusals::{stated_bytes, stated_bytes_of};
    pub use crate::entry::script::{Program, is_read_only_call, program, transaction_covers_keyspace};
    pub use crate::entry::selecting::{Location, Redirect, SelectingCall};
    pub use crate::entry::transaction::staged::{STAGED_BYTES_MAX, Staging};
    pub use crate::entry::whole::whole_batch;
    pub use crate::key_log::{ChangedKeys, Extent, KeyLog};
    pub use crate::limits::PLAIN_VALUE_BYTES;
    pub use crate::partition::borrowed::ReadReply;
    pub use crate::partition::defragment::Defragmentation;
    pub use crate::partition::detach::Detached;
    pub use crate::partition::retired::RetiredTable;
    pub use crate::rdb::file::{FileEncoder, LibrarySource};
    pub use crate::script::drain::{DiskCredit, DiskDebt};
    pub use crate::script::limits::{COMPILE_NS_PER_BYTE, Capacity, KillSwitch};
    pub use crate::script::overlap::{Footprint, LogEnd};
    pub use crate::script::source::Selects;

    /// Hints to the processor's cache.
    pub mod prefetch {
        pub use crate::prefetch::{front, pop_front, value};
    }
    pub use crate::sort::CompactSort;
    pub use crate::store::eviction::Cohort;
    pub use crate::summary::{RequestSummary, escaped};
    pub use crate::table::Growth;
    pub use crate::table::across::Across;
    pub use crate::table::owner::Owner;
    pub use crate::values::rdb::format::FileFormat;

    pub mod account {
        pub use crate::account::{Account, Purpose, Reservation, Shortage, meter};
        pub use crate::command::refusal;
    }

    pub mod provisional {
        pub use crate::store::provisional::{LEAP_MS, ProvisionalTime, begin, end};
    }

    pub mod glob {
        pub use crate::glob::segments::{Budget, TooCostly};
    }

    pub mod feed {
        pub use crate::store::feed::*;
    }

    /// The data structures that the crate `search` builds its indexes from.
    pub mod containers {
        pub use crate::containers::tree::{Edits, Tree};
        pub use crate::containers::{Item, Joined, join, u64_at};
        pub use crate::integer::{put_number, take_number};

        pub mod packed {
            pub use crate::containers::packed::{Reader, push};
        }
    }

    pub mod float {
        pub use crate::float::{format, format_shortest, from_bfloat16, from_float16, parse};
    }

    /// What reads the arguments of a command and builds its reply.
    pub mod handlers {
        pub use keypact_resp::{ErrorReply, Value};

        pub use crate::arguments::{
            MALFORMED, Reply, Words, argument, at_least, either, error, is, quoted, require,
        };
        pub use crate::command::context::{MAX_REPLY_BYTES, REPLY_TOO_LARGE};
        pub use crate::commands::reply::{array, copied, named, number, pairs, unsigned};
        pub use crate::integer::{integer, integer_or_error};
        pub use crate::scanner::{Comparison, Scanner, unescape};
    }

    pub mod indexing {
        pub use crate::commands::search::{is_part, part};
        pub use crate::indexing::{Change, Moment, Schema, Update};
    }

    pub mod json {
        pub use crate::values::json::node::{Json, Node};
        pub use crate::values::json::path::Path;
        pub use crate::values::json::print::{compact, compact_list};
        pub use crate::values::json::{Nodes, root};
    }

    pub mod quarantine {
        pub use crate::quarantine::*;
    }

    pub mod sequence {
        pub use crate::entry::sequence::{
            CarriedReads, Obstacle, Sequence, is_overtaken, is_reply_lost, look_up,
        };
    }

    pub mod spill {
        pub use crate::command::bookkeeping::BookkeepingLimit;
        pub use crate::containers::tree::runs::access::unless_read_fails;
        pub use crate::disk::damage::{DAMAGED, Damage, catch as catch_damage, naming, shown_key};
        pub use crate::disk::{
            Block, BlockStream, BlockUse, FoundFiles, LinkedFiles, NamedFiles, PinnedBlock, SpillArea,
            SpillCounts, SpillDisk, Spool,
        };
        pub use crate::store::EmptyTable;
        pub use crate::store::snapshot::expand::{ChunkSource, ExpandError, Expander};
        pub use crate::store::snapshot::scrub::ValueScrub;
        pub use crate::store::spill::damage::{DamageReview, DamagedValue};
        pub use crate::store::spill::{Load, Loaded, Needs, Occupancy, PinnedFiles, Spill, Spilled};
    }

    pub mod values {
        pub use crate::store::slot::Slot;
        pub use crate::values::Kind;
        pub use crate::values::collection::Collection;
        pub use crate::values::json::rdb::normalize_json;
        pub use crate::values::sorted_set::geohash::Point;
        pub use crate::values::spec::{Chunks, Commands, Named, Shape};
        pub use crate::values::suggestions::Suggestion;
    }

    pub mod usage {
        pub use crate::usage::*;
    }
}
