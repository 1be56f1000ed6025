//! The theme of availability.

use super::Theme;

pub(super) struct Availability;

impl Theme for Availability {}
