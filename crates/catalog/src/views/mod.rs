//! Summaries of the catalog for the front end and the simulator, which see none of its own types.

pub(crate) mod claims;
pub(crate) mod layouts;
pub(crate) mod relocations;
