//! Rows of `SELECT` and of the transaction, scripting and publish/subscribe commands: ids 512 to 639.

use super::*;

#[rustfmt::skip]
pub(crate) const ROWS: &[Spec] = &[
    row!(260 "select" 2, ALWAYS_FAST, NONE &[], Connection "1.0.0" "O(1)",
        "Chooses a database; there is only number 0.", "index", &[], Node),
];
