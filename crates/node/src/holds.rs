//! What a backup or a restore asks the rest of the node to put off.

use crate::SessionId;
use crate::notices::Module;

/// The deadlines are advisory and expire by themselves. A backup checks afterwards that nothing interfered.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Holds {
    /// No cross-partition transaction starts before this.
    pub(crate) transactions_until_ns: u64,
    /// No automatic split starts before this.
    pub(crate) splits_until_ns: u64,
    /// No move drops a replica before this.
    pub(crate) moves_until_ns: u64,
    /// Clients' data commands are refused with `LOADING`.
    pub(crate) is_restoring: bool,
}

impl Holds {
    /// Whether a restore forbids the data commands of this router connection. Those of `Transactions` are clients' too.
    #[inline]
    pub(crate) fn refuses(&self, session: SessionId) -> bool {
        self.is_restoring
            && ![Module::Session, Module::Controller, Module::Backup].map(Module::session).contains(&session)
    }
}
