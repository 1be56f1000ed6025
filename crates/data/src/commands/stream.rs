//! Stream commands.

pub(crate) mod parse;
