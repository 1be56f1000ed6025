//! Bulk operations find or change many items of a tree at once, with the same results as one at a time. A few changes are
//! made in place. When there are many, copying the items in order into full leaves is quicker, so the tree is rebuilt.

use super::*;

/// Fewer changes than this are made one by one.
pub(crate) const MIN_BULK_ITEMS: usize = 64;
/// Copying this many items in order takes as long as one change at an arbitrary place.
const COPIES_PER_CHANGE: usize = 16;

/// Packs items into full leaves.
pub(crate) struct Pages {
    full: Vec<Subtree>,
    full_memory_bytes: usize,
    /// The open leaf has the first `used` of these bytes. Their fixed size saves the capacity checks of a vector.
    data: Box<[u8; PAGE_BYTES]>,
    used: usize,
    starts: Vec<u16>,
    largest_bytes: usize,
}

impl Default for Pages {
    fn default() -> Pages {
        let (data, starts) = (Box::new([0; PAGE_BYTES]), Vec::with_capacity(MIN_BULK_ITEMS));
        Pages { full: Vec::new(), full_memory_bytes: 0, data, used: 0, starts, largest_bytes: 0 }
    }
}

impl Pages {
    #[inline(always)]
    pub(crate) fn push(&mut self, (key, value): Item<'_>) {
        let (start, bytes) = (self.used, key.len() + value.len());
        self.largest_bytes = self.largest_bytes.max(bytes);
        match self.data[start..].get_mut(..2 + bytes) {
            // Both lengths take one byte, and nothing has to grow.
            Some(place) if (key.len() | value.len()) < 0x80 && self.starts.len() < self.starts.capacity() => {
                self.starts.push(start as u16);
                self.used = start + place.len();
                packed::write(place, (key, value));
            }
            _ => self.push_any(key, value),
        }
    }

    #[inline(never)]
    fn push_any(&mut self, key: &[u8], value: &[u8]) {
        let size = packed::size((key, value));
        if self.used + size > PAGE_BYTES {
            self.close();
            if size > PAGE_BYTES {
                return self.add_full(Subtree::of_item((key, value)));
            }
        }
        self.starts.push(self.used as u16);
        packed::write(&mut self.data[self.used..][..size], (key, value));
        self.used += size;
    }

    /// A lower bound on the [`Tree::memory_bytes`] of the items, which leaves out the open leaf.
    pub(crate) fn min_memory_bytes(&self) -> usize {
        self.full_memory_bytes
    }

    /// The number of items and their packed bytes, unless they exceed one leaf.
    pub(crate) fn as_packed(&self) -> Option<(usize, &[u8])> {
        self.full.is_empty().then_some((self.starts.len(), &self.data[..self.used]))
    }

    /// The copy has no spare capacity, and the buffers are used again.
    fn close(&mut self) {
        if !self.starts.is_empty() {
            let leaf = Leaf { data: self.data[..self.used].to_vec(), starts: self.starts.clone() };
            self.add_full(Subtree::new(Node::Leaf(leaf)));
            self.starts.clear();
            self.used = 0;
        }
    }

    fn add_full(&mut self, leaf: Subtree) {
        self.full_memory_bytes += leaf.memory_bytes();
        self.full.push(leaf);
    }

    fn attach_to(mut self, tree: &mut Tree, at_front: bool) {
        self.close();
        tree.largest_bytes = tree.largest_bytes.max(self.largest_bytes);
        if at_front {
            self.full.reverse();
        }
        for leaf in self.full {
            match &mut tree.root {
                None => tree.root = Some(leaf),
                Some(root) => {
                    if let Some(sibling) = root.attach(leaf, at_front) {
                        *root = Subtree::new(Node::Branch(vec![root.clone(), sibling]));
                    }
                }
            }
        }
    }

    pub(crate) fn into_tree(self) -> Tree {
        let mut tree = Tree::default();
        self.attach_to(&mut tree, false);
        tree
    }
}

impl Subtree {
    /// Adds a leaf at one end. Returns the new right sibling if the node had to split.
    fn attach(&mut self, leaf: Subtree, at_front: bool) -> Option<Subtree> {
        if !matches!(*self.node, Node::Branch(_)) {
            // A run stays sealed, and gets a new branch as its neighbour.
            let added = if self.sealed_bytes > 0 { Subtree::new(Node::Branch(vec![leaf])) } else { leaf };
            return Some(if at_front { core::mem::replace(self, added) } else { added });
        }
        let Node::Branch(children) = Arc::make_mut(&mut self.node) else { return None };
        let index = if at_front { 0 } else { children.len() - 1 };
        if let Some(added) = children[index].attach(leaf, at_front) {
            children.insert(index + 1, added);
            if matches!(*children[index].node, Node::Leaf(_)) {
                merge_around(children, index);
            }
        }
        let upper = (children.len() > MAX_CHILDREN).then(|| children.split_off(children.len() / 2));
        self.recount();
        upper.map(|upper| Subtree::new(Node::Branch(upper)))
    }

    /// Passes every item to `visit`, in order.
    #[inline]
    fn for_each<'a>(&'a self, visit: &mut impl FnMut(Item<'a>)) {
        match &*self.node {
            Node::Leaf(leaf) => leaf.starts.iter().for_each(|start| visit(leaf.read(*start))),
            Node::Branch(children) => children.iter().for_each(|child| child.for_each(visit)),
            Node::Run(_) => unreachable!("a tree with runs is not rebuilt"),
        }
    }
}

/// Searches a sorted tree. A key that closely follows the one before is found by stepping forward.
pub(crate) struct Cursor<'a> {
    items: Iter<'a>,
    /// Where the last key was, or would have been.
    rank: usize,
}

impl<'a> Cursor<'a> {
    const MAX_STEPS: usize = 8;

    #[inline]
    pub(crate) fn get(&mut self, key: &[u8]) -> Option<&'a [u8]> {
        let tree = self.items.tree;
        if tree.has_runs() {
            // A step could read a run that the search does not need.
            return tree.get(key);
        }
        // A key is known to be missing only between a smaller and a greater one.
        let start = self.rank.saturating_sub(1);
        for rank in start..tree.len().min(start + Self::MAX_STEPS) {
            let (other, value) = self.items.item(rank)?;
            match compare(other, key) {
                Ordering::Less => {}
                Ordering::Greater if rank == start => break,
                order => {
                    self.rank = rank + usize::from(order.is_eq());
                    return order.is_eq().then_some(value);
                }
            }
        }
        let value;
        (self.rank, value) = tree.search(key);
        value
    }
}

impl Tree {
    pub(crate) fn cursor(&self) -> Cursor<'_> {
        Cursor { items: self.iter(), rank: 0 }
    }

    /// Adds items, in their order, before or after all others.
    pub(crate) fn extend<'a>(&mut self, items: impl Iterator<Item = Item<'a>>, at_front: bool) {
        let mut pages = Pages::default();
        items.for_each(|item| pages.push(item));
        pages.attach_to(self, at_front);
    }

    /// Whether copying the whole tree is quicker than `count` single changes. A tree with runs may not fit in memory.
    pub(crate) fn prefers_rebuild(&self, count: usize) -> bool {
        let (len, bytes) = self.root.as_ref().map_or((0, 0), |root| (root.len, root.bytes));
        count >= MIN_BULK_ITEMS
            && len / COPIES_PER_CHANGE <= count
            && bytes / PAGE_BYTES <= count
            && !self.has_runs()
    }

    /// Leaves only the items for which `keep` holds. It sees them in order.
    pub(crate) fn retain(&mut self, mut keep: impl FnMut(Item<'_>) -> bool) {
        if self.has_runs() {
            return self.retain_by_windows(keep);
        }
        let Some(root) = &self.root else { return };
        let mut pages = Pages::default();
        root.for_each(&mut |item| {
            if keep(item) {
                pages.push(item);
            }
        });
        *self = pages.into_tree();
    }

    /// Sets each key of a sorted tree to its value, or deletes it if that is `None`. The keys must be distinct and
    /// ascending. `on_old` gets the position in `edits` and the old value of each key that existed.
    pub(crate) fn edit_sorted<V: AsRef<[u8]>>(
        &mut self,
        edits: impl ExactSizeIterator<Item = (Joined, Option<V>)>,
        mut on_old: impl FnMut(usize, &[u8]),
    ) {
        if !self.prefers_rebuild(edits.len()) {
            for (position, (key, value)) in edits.enumerate() {
                let (rank, old) = self.search(&key);
                old.inspect(|old| on_old(position, old));
                match (old, value.as_ref().map(V::as_ref)) {
                    (old, new) if old == new => {}
                    (Some(_), Some(value)) => self.replace(rank, (&key, value)),
                    (None, Some(value)) => self.insert(rank, (&key, value)),
                    (_, None) => self.remove(rank..rank + 1),
                }
            }
            return;
        }
        let (mut pages, mut items) = (Pages::default(), self.iter());
        let mut next = items.next();
        for (position, (key, value)) in edits.enumerate() {
            while let Some(item) = next {
                let order = compare(item.0, &key);
                match order {
                    Ordering::Less => pages.push(item),
                    Ordering::Equal => on_old(position, item.1),
                    Ordering::Greater => break,
                }
                next = items.next();
                if order.is_eq() {
                    break;
                }
            }
            if let Some(value) = value {
                pages.push((&key, value.as_ref()));
            }
        }
        next.into_iter().chain(items).for_each(|item| pages.push(item));
        *self = pages.into_tree();
    }
}

impl<'a> FromIterator<Item<'a>> for Tree {
    fn from_iter<I: IntoIterator<Item = Item<'a>>>(items: I) -> Tree {
        let mut tree = Tree::default();
        tree.extend(items.into_iter(), false);
        tree
    }
}
