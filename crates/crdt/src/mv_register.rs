//! The multi-value register.

use core::fmt::Debug;

use keypact_ordering::clock::ReplicaId;

use crate::causal::{Causal, CausalDelta, DotFunction};
use crate::codec::Codec;

/// A multi-value register. It keeps all concurrently written values until a write that has observed them
/// replaces them.
pub type MvRegister<V> = Causal<DotFunction<V>>;

impl<V: Clone + PartialEq + Debug + Codec> MvRegister<V> {
    /// The current values, ordered by the dots that wrote them. There are several after concurrent writes,
    /// and none before the first write.
    pub fn values(&self) -> impl ExactSizeIterator<Item = &V> {
        self.store().entries().map(|(_, value)| value)
    }

    /// Replaces all observed values with `value` on behalf of `replica`, and returns the delta.
    pub fn assign(&mut self, value: V, replica: ReplicaId) -> CausalDelta<DotFunction<V>> {
        let delta = self.mutate(replica, |store, event| store.replace_all(value, event));
        assert!(self.values().len() == 1, "a write replaces all observed values");
        delta
    }

    /// Removes all observed values on behalf of `replica`, and returns the delta. Concurrent writes survive.
    pub fn clear(&mut self, replica: ReplicaId) -> CausalDelta<DotFunction<V>> {
        let delta = self.mutate(replica, DotFunction::clear);
        assert!(self.values().len() == 0, "all observed values are removed");
        delta
    }
}
