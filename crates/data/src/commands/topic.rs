//! Commands and internal entries of ordered topics: ids 800 to 831.

use super::*;

#[rustfmt::skip]
pub(crate) const ROWS: &[Spec] = &[];
