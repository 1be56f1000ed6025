//! Commands and internal entries of backup and restore: ids 832 to 863.

use super::*;

#[rustfmt::skip]
pub(crate) const ROWS: &[Spec] = &[];
