//! The catalog's log: its entries, its snapshots, and the external store that may hold it.

pub(crate) mod command;
pub(crate) mod history;
pub(crate) mod snapshot;
pub(crate) mod store;
pub(crate) mod update;
