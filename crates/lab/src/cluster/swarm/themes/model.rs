//! The theme of model.

use super::Theme;

pub(super) struct ExactReplies;

impl Theme for ExactReplies {}
