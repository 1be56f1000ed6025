//! Rows of the `KEYSPACE` and `CLUSTER` commands: ids 640 to 767.

use super::*;

#[rustfmt::skip]
pub(crate) const ROWS: &[Spec] = &[
];
