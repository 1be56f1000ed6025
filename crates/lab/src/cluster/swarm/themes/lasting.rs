//! The theme of lasting.

use super::Theme;

pub(super) struct LastingFaults;

impl Theme for LastingFaults {}
