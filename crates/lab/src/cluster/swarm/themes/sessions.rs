//! The theme of sessions.

use super::Theme;

pub(super) struct Sessions;

impl Theme for Sessions {}
