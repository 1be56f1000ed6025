//! Sequences, for lists and text.

use core::fmt::Debug;
use core::ops::Range;

use keypact_ordering::clock::ReplicaId;

use crate::causal::{Causal, CausalDelta, DotFunction, DotMap};
use crate::codec::Codec;
use crate::delegate::delegate_store;
use crate::{Delta, Position};

/// A list, or as `Sequence<char>` a text. Concurrent insertions all survive in one common order, and passages that are typed
/// concurrently at the same place do not interleave. A removal leaves no tombstone.
///
/// Finding an index skips up to 128 elements a step. See [`Position`] for the space that an element takes.
///
/// ```
/// use keypact_crdt::{Lattice, ReplicaId, Sequence};
///
/// let mut ours = Sequence::new();
/// ours.insert(0, "Buy tea.".chars(), ReplicaId(1));
/// let mut theirs = ours.clone();
///
/// let milk = ours.insert(7, ", milk".chars(), ReplicaId(1));
/// let rice = theirs.splice(0..3, "Get rice,".chars(), ReplicaId(2));
/// ours.apply(rice);
/// theirs.apply(milk);
/// assert_eq!(ours.iter().collect::<String>(), "Get rice, tea, milk.");
/// assert_eq!(ours, theirs);
/// ```
pub type Sequence<V> = Causal<Elements<V>>;

/// The dot store of a [`Sequence`]: its elements by position.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Elements<V>(DotMap<Position, DotFunction<V>>);

impl<V> Default for Elements<V> {
    fn default() -> Elements<V> {
        Elements(DotMap::default())
    }
}

delegate_store!(Elements<V>);

impl<V: Clone + PartialEq + Debug + Codec> Sequence<V> {
    /// The number of elements.
    #[must_use]
    pub fn len(&self) -> usize {
        self.store().0.len()
    }

    /// Whether there are no elements.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.store().0.is_empty()
    }

    /// The elements, in order.
    pub fn iter(&self) -> impl DoubleEndedIterator<Item = &V> {
        self.store().0.iter().filter_map(|(_, element)| Some(element.entries().next()?.1))
    }

    /// The element at `index`.
    #[must_use]
    pub fn get(&self, index: usize) -> Option<&V> {
        Some(self.store().0.nth(index)?.1.entries().next()?.1)
    }

    /// The position of the element at `index`. Other edits do not move it, so it can serve as a cursor.
    #[must_use]
    pub fn position(&self, index: usize) -> Option<&Position> {
        Some(&self.store().0.nth(index)?.0)
    }

    /// The number of elements before `position`, whose own element may have been removed. O(n).
    #[must_use]
    pub fn index_of(&self, position: &Position) -> usize {
        self.store().0.iter().take_while(|(other, _)| *other < position).count()
    }

    /// Inserts `values` at `index` on behalf of `replica`, and returns the delta.
    ///
    /// # Panics
    /// If `index` exceeds the length.
    pub fn insert(
        &mut self,
        index: usize,
        values: impl IntoIterator<Item = V>,
        replica: ReplicaId,
    ) -> CausalDelta<Elements<V>> {
        self.splice(index..index, values, replica)
    }

    /// Removes a range of elements on behalf of `replica`, and returns the delta. Concurrent insertions among them survive.
    ///
    /// # Panics
    /// If the range is reversed or exceeds the length.
    pub fn remove(&mut self, indexes: Range<usize>, replica: ReplicaId) -> CausalDelta<Elements<V>> {
        self.splice(indexes, [], replica)
    }

    /// Replaces a range of elements with `values` on behalf of `replica`, and returns the delta.
    ///
    /// # Panics
    /// If the range is reversed or exceeds the length.
    pub fn splice(
        &mut self,
        indexes: Range<usize>,
        values: impl IntoIterator<Item = V>,
        replica: ReplicaId,
    ) -> CausalDelta<Elements<V>> {
        assert!(
            indexes.start <= indexes.end && indexes.end <= self.len(),
            "the range is inside the sequence"
        );
        let mut delta = CausalDelta::default();
        // Inserting first keeps the values on the same side of concurrent insertions as the elements that they replace.
        let mut left = indexes.end.checked_sub(1).and_then(|index| self.position(index)).cloned();
        let right = self.position(indexes.end).cloned();
        for value in values {
            delta.join(self.mutate(replica, |elements, event| {
                let position = Position::between(left.as_ref(), right.as_ref(), event.dot());
                left = Some(position.clone());
                Elements(
                    elements.0.update(position, event, |element, event| element.replace_all(value, event)),
                )
            }));
        }
        for index in indexes.rev() {
            delta.join(self.mutate(replica, |elements, event| {
                let (position, _) = elements.0.nth(index).expect("the range was checked");
                Elements(elements.0.remove(position, event))
            }));
        }
        delta
    }
}
