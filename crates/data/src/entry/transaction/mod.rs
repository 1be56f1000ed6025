//! The entries of transactions across partitions, and the replicated state that they change.

pub(crate) mod fields;
pub(crate) mod locks;
pub(crate) mod operations;
pub(crate) mod request;
pub(crate) mod staged;
pub(crate) mod state;
pub(crate) mod steps;

pub(crate) use self::locks::{conflicts, locks_of};
pub(crate) use self::operations::rounds_of;
pub(crate) use self::request::Request;
pub(crate) use self::state::{Record, records_of};
