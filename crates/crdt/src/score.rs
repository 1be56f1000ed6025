//! Numbers that are both assigned and incremented, and sorted sets of them.

use core::fmt::Debug;

use alloc::collections::BTreeMap;
use alloc::vec::Vec;

use keypact_ordering::clock::{HybridStamp, ReplicaId};

use crate::causal::{DotFunction, Event};
use crate::codec::Codec;
use crate::delegate::delegate_store;
use crate::{Decimal, Latest, OrMap};

/// A fractional number for use as a value in an [`OrMap`]. The latest of concurrent assignments wins, and increments add up, also
/// onto a concurrent assignment.
///
/// As in a [`Tally`](crate::Tally), a replica that adds concurrently with an assignment or removal keeps its whole share.
#[derive(Clone, PartialEq, Debug, Default)]
pub struct Score((Latest<Decimal>, DotFunction<Decimal>));

delegate_store!(Score);

impl Score {
    /// Each replica's latest share. An older one is present while the delta that replaced it is missing.
    fn shares(&self) -> BTreeMap<ReplicaId, &Decimal> {
        let mut shares = BTreeMap::new();
        shares.extend(self.0.1.entries().map(|(dot, share)| (dot.replica, share)));
        shares
    }

    /// The latest assignment, or zero, plus all replicas' shares.
    #[must_use]
    pub fn value(&self) -> Decimal {
        self.shares().into_values().chain(self.0.0.value()).fold(Decimal::default(), |sum, term| sum + term)
    }

    /// Returns the delta that replaces all observed assignments and increments with `value`, written at `stamp`.
    #[must_use]
    pub fn assign(&self, value: Decimal, stamp: HybridStamp, event: &mut Event) -> Score {
        Score((self.0.0.assign(value, stamp, event), self.0.1.clear(event)))
    }

    /// Returns the delta that adds `by` to the share of `event`'s replica.
    #[must_use]
    pub fn add(&self, by: &Decimal, event: &mut Event) -> Score {
        let share = self.shares().remove(&event.dot().replica).cloned().unwrap_or_default();
        Score((Latest::default(), self.0.1.replace_own(share + by, event)))
    }
}

/// Members with a [`Score`] each. An update wins over a concurrent removal of its member.
///
/// ```
/// use keypact_crdt::{Lattice, ReplicaId, SortedSet};
///
/// let (mut ours, mut theirs) = (SortedSet::new(), SortedSet::new());
/// ours.update('a', ReplicaId(1), |score, event| score.add(&2.into(), event));
/// ours.update('b', ReplicaId(1), |score, event| score.add(&3.into(), event));
/// ours.apply(theirs.update('a', ReplicaId(2), |score, event| score.add(&5.into(), event)));
/// assert_eq!(ours.ranking(), [(3.into(), &'b'), (7.into(), &'a')]);
/// ```
pub type SortedSet<M> = OrMap<M, Score>;

impl<M: Ord + Clone + Debug + Codec> SortedSet<M> {
    /// The scores with their members, in ascending order. O(n log n).
    #[must_use]
    pub fn ranking(&self) -> Vec<(Decimal, &M)> {
        let mut ranking: Vec<_> =
            self.store().iter().map(|(member, score)| (score.value(), member)).collect();
        ranking.sort_unstable();
        ranking
    }
}
