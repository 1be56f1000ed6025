//! The theme of commands.

use super::Theme;

pub(super) struct EveryCommand;

impl Theme for EveryCommand {}
