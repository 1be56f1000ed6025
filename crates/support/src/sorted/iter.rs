//! The iterators over a map. They take slices apart by patterns, which instantiates no further code.

use std::mem;

/// Invariant: no chunk in `middle` is empty.
pub struct Range<'a, K, V> {
    pub(super) front: &'a [(K, V)],
    pub(super) middle: &'a [Vec<(K, V)>],
    pub(super) back: &'a [(K, V)],
}

impl<K, V> Clone for Range<'_, K, V> {
    fn clone(&self) -> Self {
        Range { ..*self }
    }
}

impl<'a, K, V> Iterator for Range<'a, K, V> {
    type Item = (&'a K, &'a V);

    fn next(&mut self) -> Option<Self::Item> {
        if self.front.is_empty() {
            if let [chunk, rest @ ..] = self.middle {
                self.front = chunk;
                self.middle = rest;
            } else {
                self.front = self.back;
                self.back = &[];
            }
        }
        let [(key, value), rest @ ..] = self.front else { return None };
        self.front = rest;
        Some((key, value))
    }

    fn last(mut self) -> Option<Self::Item> {
        self.next_back()
    }
}

impl<K, V> DoubleEndedIterator for Range<'_, K, V> {
    fn next_back(&mut self) -> Option<Self::Item> {
        if self.back.is_empty() {
            if let [rest @ .., chunk] = self.middle {
                self.back = chunk;
                self.middle = rest;
            } else {
                self.back = self.front;
                self.front = &[];
            }
        }
        let [rest @ .., (key, value)] = self.back else { return None };
        self.back = rest;
        Some((key, value))
    }
}

/// Defines an iterator over a whole map that yields a part of each entry.
macro_rules! whole_map_iterator {
    ($name:ident, $item:ty, $entry:pat => $part:expr) => {
        pub struct $name<'a, K, V> {
            pub(super) range: Range<'a, K, V>,
            pub(super) len: usize,
        }

        impl<K, V> Clone for $name<'_, K, V> {
            fn clone(&self) -> Self {
                $name { range: self.range.clone(), len: self.len }
            }
        }

        impl<'a, K, V> Iterator for $name<'a, K, V> {
            type Item = $item;

            fn next(&mut self) -> Option<$item> {
                if self.len == 0 {
                    return None;
                }
                self.len -= 1;
                let $entry = self.range.next()?;
                Some($part)
            }

            fn size_hint(&self) -> (usize, Option<usize>) {
                (self.len, Some(self.len))
            }

            fn last(mut self) -> Option<$item> {
                self.next_back()
            }
        }

        impl<'a, K, V> DoubleEndedIterator for $name<'a, K, V> {
            fn next_back(&mut self) -> Option<$item> {
                let $entry = self.range.next_back()?;
                self.len -= 1;
                Some($part)
            }
        }

        impl<K, V> ExactSizeIterator for $name<'_, K, V> {}
    };
}

whole_map_iterator!(Iter, (&'a K, &'a V), entry => entry);
whole_map_iterator!(Keys, &'a K, (key, _) => key);
whole_map_iterator!(Values, &'a V, (_, value) => value);

pub struct IterMut<'a, K, V> {
    pub(super) front: &'a mut [(K, V)],
    pub(super) middle: &'a mut [Vec<(K, V)>],
    pub(super) back: &'a mut [(K, V)],
    pub(super) len: usize,
}

impl<'a, K, V> Iterator for IterMut<'a, K, V> {
    type Item = (&'a K, &'a mut V);

    fn next(&mut self) -> Option<Self::Item> {
        if self.len == 0 {
            return None;
        }
        self.len -= 1;
        if self.front.is_empty() {
            if let [chunk, rest @ ..] = mem::take(&mut self.middle) {
                self.front = chunk;
                self.middle = rest;
            } else {
                self.front = mem::take(&mut self.back);
            }
        }
        let [(key, value), rest @ ..] = mem::take(&mut self.front) else { return None };
        self.front = rest;
        Some((key, value))
    }

    fn size_hint(&self) -> (usize, Option<usize>) {
        (self.len, Some(self.len))
    }
}

pub struct ValuesMut<'a, K, V>(pub(super) IterMut<'a, K, V>);

impl<'a, K, V> Iterator for ValuesMut<'a, K, V> {
    type Item = &'a mut V;

    fn next(&mut self) -> Option<&'a mut V> {
        Some(self.0.next()?.1)
    }

    fn size_hint(&self) -> (usize, Option<usize>) {
        self.0.size_hint()
    }
}

/// A range of a set.
pub struct Items<'a, T>(pub(super) Range<'a, T, ()>);

impl<'a, T> Iterator for Items<'a, T> {
    type Item = &'a T;

    fn next(&mut self) -> Option<&'a T> {
        Some(self.0.next()?.0)
    }
}

impl<T> DoubleEndedIterator for Items<'_, T> {
    fn next_back(&mut self) -> Option<Self::Item> {
        Some(self.0.next_back()?.0)
    }
}
