//! Values as people type and save them. Each kind has one parser, which all flags and settings share.
//!
//! A text with two plausible meanings is refused, with a message that names both or says how to choose.

pub(crate) mod key_file;
pub(crate) mod moment;
#[cfg(test)]
mod tests;

use keypact_node::internal::input::unwrapped;
pub(crate) use keypact_node::internal::input::{duration, size};
