//! `CLIENT PAUSE`.

/// Which commands are held back, and until when.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Pause {
    pub(crate) until_ns: u64,
    /// Reads too, not only writes.
    pub(crate) is_total: bool,
}

impl Pause {
    /// A second pause never shortens or weakens the first.
    pub(crate) fn merge(self, other: Option<Pause>) -> Pause {
        let Some(other) = other else { return self };
        Pause { until_ns: self.until_ns.max(other.until_ns), is_total: self.is_total || other.is_total }
    }
}
