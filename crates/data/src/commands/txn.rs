//! Commands and internal entries of transactions across partitions: ids 768 to 799.

use super::*;

#[rustfmt::skip]
pub(crate) const ROWS: &[Spec] = &[];
