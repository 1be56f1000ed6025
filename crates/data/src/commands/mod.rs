//! The commands that belong to no single value type, and the code that the types' commands share. Each family has a module with its
//! table rows and handlers.
//!
//! Ids 1 to 255 and 1024 to 2047 are partition commands. Each module with ids in between names its range. Ids 2048 to 3071
//! need cluster version 4, 3072 to 3583 need version 5, and 3584 to 4095 need version 6.

pub(crate) mod blocking;
pub(crate) mod panics;

use crate::table::owner::Owner;
use crate::table::prelude::*;

pub(crate) mod acl;
pub(crate) mod backup;
mod cluster;
pub(crate) mod expire;
pub(crate) mod feed;
pub(crate) mod internal;
pub(crate) mod key_range;
pub(crate) mod keys;
mod operations;
pub(crate) mod pop;
mod profile;
pub(crate) mod random;
pub(crate) mod relocation;
pub(crate) mod reply;
pub(crate) mod scan;
pub(crate) mod search;
mod sentinel;
mod server;
mod session;
pub(crate) mod topic;
mod tracking;
pub(crate) mod txn;

/// The rows that the server or a module of the node answers, except those that run on a partition.
pub(crate) const OWNERS: &[(Owner, &[Spec])] = &[
    (Owner::Controller, cluster::ROWS),
    (Owner::Transactions, txn::ROWS),
    (Owner::Backup, backup::ROWS),
    (Owner::Acl, acl::ROWS),
    (Owner::Feed, feed::ROWS),
    (Owner::Server, server::ROWS),
    (Owner::Server, operations::ROWS),
    (Owner::Server, tracking::ROWS),
    (Owner::Server, sentinel::ROWS),
    (Owner::Server, profile::ROWS),
];

/// The rows that follow [`crate::values::ROWS`] in the table.
pub(crate) const ROWS: &[&[Spec]] = &[
    key_range::ROWS,
    internal::ROWS,
    relocation::ROWS,
    server::ROWS,
    tracking::ROWS,
    operations::ROWS,
    session::ROWS,
    cluster::ROWS,
    txn::ROWS,
    topic::ROWS,
    backup::ROWS,
    acl::ROWS,
    sentinel::ROWS,
    profile::ROWS,
    feed::ROWS,
    search::ROWS,
    crate::commands::panics::ROWS,
    #[cfg(test)]
    &[
        row!(4095 "only-in-tests" 2, READ_FAST, ONE META, Generic "0.1.0" "O(1)", "Has the last number of cluster version 6.",
        "key", &[], Read(|_, _| Ok(Value::Integer(4))), CONSTANT),
    ],
];
