//! Boolean flags that replicas may enable and disable concurrently.

use keypact_ordering::clock::ReplicaId;

use crate::causal::{Causal, CausalDelta, DotSet, DotStore, Event};
use crate::delegate::delegate_store;

/// The store of an [`EnableWinsFlag`], also usable as a map value. It is enabled while it has a live dot.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct EnableWins(DotSet);

/// The store of a [`DisableWinsFlag`], also usable as a map value. It is disabled while it has a live dot.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct DisableWins(DotSet);

delegate_store!(EnableWins);
delegate_store!(DisableWins);

impl EnableWins {
    /// Whether the flag is enabled. It is initially disabled.
    #[must_use]
    pub fn is_enabled(&self) -> bool {
        !self.0.is_bottom()
    }

    /// Returns the delta that enables the flag.
    #[must_use]
    pub fn enable(&self, event: &mut Event) -> EnableWins {
        EnableWins(self.0.renew(event))
    }

    /// Returns the delta that disables the flag by cancelling all observed enables. A concurrent enable
    /// survives.
    #[must_use]
    pub fn disable(&self, event: &mut Event) -> EnableWins {
        EnableWins(self.0.clear(event))
    }
}

impl DisableWins {
    /// Whether the flag is enabled. It is initially enabled.
    #[must_use]
    pub fn is_enabled(&self) -> bool {
        self.0.is_bottom()
    }

    /// Returns the delta that enables the flag by cancelling all observed disables. A concurrent disable
    /// survives.
    #[must_use]
    pub fn enable(&self, event: &mut Event) -> DisableWins {
        DisableWins(self.0.clear(event))
    }

    /// Returns the delta that disables the flag.
    #[must_use]
    pub fn disable(&self, event: &mut Event) -> DisableWins {
        DisableWins(self.0.renew(event))
    }
}

/// A flag that is initially disabled. An enable wins over a concurrent disable.
pub type EnableWinsFlag = Causal<EnableWins>;

/// A flag that is initially enabled. A disable wins over a concurrent enable.
pub type DisableWinsFlag = Causal<DisableWins>;

impl EnableWinsFlag {
    /// Whether the flag is enabled.
    #[must_use]
    pub fn is_enabled(&self) -> bool {
        self.store().is_enabled()
    }

    /// Enables the flag on behalf of `replica`, and returns the delta.
    pub fn enable(&mut self, replica: ReplicaId) -> CausalDelta<EnableWins> {
        let delta = self.mutate(replica, EnableWins::enable);
        assert!(self.is_enabled(), "the flag is now enabled");
        delta
    }

    /// Disables the flag on behalf of `replica`, and returns the delta, which is empty if it was already
    /// disabled.
    pub fn disable(&mut self, replica: ReplicaId) -> CausalDelta<EnableWins> {
        let delta = self.mutate(replica, EnableWins::disable);
        assert!(!self.is_enabled(), "the flag is now disabled");
        delta
    }
}

impl DisableWinsFlag {
    /// Whether the flag is enabled.
    #[must_use]
    pub fn is_enabled(&self) -> bool {
        self.store().is_enabled()
    }

    /// Enables the flag on behalf of `replica`, and returns the delta, which is empty if it was already
    /// enabled.
    pub fn enable(&mut self, replica: ReplicaId) -> CausalDelta<DisableWins> {
        let delta = self.mutate(replica, DisableWins::enable);
        assert!(self.is_enabled(), "the flag is now enabled");
        delta
    }

    /// Disables the flag on behalf of `replica`, and returns the delta.
    pub fn disable(&mut self, replica: ReplicaId) -> CausalDelta<DisableWins> {
        let delta = self.mutate(replica, DisableWins::disable);
        assert!(!self.is_enabled(), "the flag is now disabled");
        delta
    }
}
