//! The features of a node that need more than routing. This crate is internal. Only what `keypact_node` exports from it is within the
//! compatibility promise.
//!
//! **It owns** the state of each feature: a connection's `MULTI` and its blocking commands, subscriptions, transactions across
//! partitions, consumers of change feeds, and running backups.
//!
//! **It may call** [`Services`](keypact_router::Services), which is its only way to the router, the replicas and the catalog.
//!
//! **It must never** call the controller, step a protocol, or change a partition other than through a proposal.
//!
//! | module | contents |
//! |---|---|
//! | `session` | the state of a connection: `MULTI`, `WATCH`, scripts, blocking commands and tracking |
//! | `pubsub`, `feed` | channels and ordered topics; change feeds |
//! | `transaction` | commits across partitions |
//! | `backup` | backup, restore and the salvage of stopped nodes |
//! | `acl`, `search` | the commands that change users and index definitions |
//! | `command` | what all of them need to answer a client |

#![allow(missing_docs, rustdoc::private_intra_doc_links, reason = "only the crates of the node use this one")]

mod acl;
mod backup;
mod command;
mod feed;
mod pubsub;
mod search;
mod session;
mod transaction;

pub use crate::acl::Acl;
pub use crate::backup::indexes::StoredIndex;
pub use crate::backup::layout::{KeyspaceSummary, READERS_TABLE};
pub use crate::backup::marker::is_restore_unfinished;
pub use crate::backup::salvage::transactions::TransactionReport;
pub use crate::backup::salvage::{BestCopies, Loss, PartitionReport, Salvaged};
pub use crate::backup::{Backups, DRAINED, FORMAT};
pub use crate::command::Caller;
pub use crate::feed::Feeds;
pub use crate::feed::consumers::FeedReader;
pub use crate::feed::retention::RetentionReport;
pub use crate::pubsub::is_to_topic;
pub use crate::pubsub::topics::is_totally_ordered;
pub use crate::search::Search;
pub use crate::session::api::{ClientState, SessionStats};
pub use crate::session::front_end::{AbortReason, FrontEnd, FrontStep, OpenTransaction, Remainder};
pub use crate::session::functions::library_source;
pub use crate::session::tracking::TrackingStats;
pub use crate::session::tracking::options::{NO_SUCH_TARGET, TrackingOptions};
pub use crate::session::transaction::EXEC_ABORTED;
pub use crate::session::{Sessions, plain_envelope, select_behaviour};
pub use crate::transaction::Transactions;
pub use crate::transaction::inspect::{Doubt, TransactionStats};
