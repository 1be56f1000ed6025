//! Commands and internal entries of access control: ids 864 to 895.

use super::*;

#[rustfmt::skip]
pub(crate) const ROWS: &[Spec] = &[];
