//! The theme of aimed.

use super::Theme;

pub(super) struct Aimed;

impl Theme for Aimed {}
