//! The theme of last_resort.

use super::Theme;

pub(super) struct LastResort;

impl Theme for LastResort {}
