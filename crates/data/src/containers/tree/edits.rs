//! Makes many scattered changes to a sorted tree in one walk.
//!
//! A single change descends twice, and waits for memory at each level. Sorted changes share their descents, and the loads of a leaf overlap.
//! A change that would split or empty its leaf is left to the ordinary methods.

use super::*;

/// Changes that wait to be made to a sorted tree. The last one for each key counts.
#[derive(Clone, Default)]
pub struct Edits {
    /// The packed items, in the order in which they were added.
    items: Vec<u8>,
    edits: Vec<Edit>,
    largest_bytes: usize,
}

#[derive(Clone, Copy)]
struct Edit {
    prefix: u128,
    /// The offset of its item.
    start: usize,
    is_deletion: bool,
}

impl Edits {
    /// Adds a [`Tree::put`], or without a value a [`Tree::delete`].
    #[inline]
    pub fn push(&mut self, key: &[u8], value: Option<&[u8]>) {
        self.edits.push(Edit { prefix: prefix(key), start: self.items.len(), is_deletion: value.is_none() });
        self.largest_bytes = self.largest_bytes.max(value.map_or(0, |value| key.len() + value.len()));
        packed::push(&mut self.items, (key, value.unwrap_or_default()));
    }

    /// Makes the changes.
    pub fn apply(self, tree: &mut Tree) {
        let Edits { items, mut edits, largest_bytes } = self;
        let key = |edit: &Edit| packed::key_at(&items, edit.start);
        edits.sort_unstable_by_key(|edit| edit.prefix);
        for tied in edits.chunk_by_mut(|a, b| a.prefix == b.prefix) {
            tied.sort_unstable_by(|a, b| key(a).cmp(key(b)).then(b.start.cmp(&a.start)));
        }
        edits.dedup_by(|a, b| a.prefix == b.prefix && key(a) == key(b));
        let mut walk = Walk { items: &items, left: Vec::new() };
        match &mut tree.root {
            Some(_) if edits.is_empty() => return,
            Some(root) => {
                walk.visit(root, &edits);
                root.skip_single_children();
            }
            None => walk.left = edits,
        }
        tree.largest_bytes = tree.largest_bytes.max(largest_bytes);
        for edit in &walk.left {
            let (key, value) = walk.item(edit);
            if edit.is_deletion {
                tree.delete(key);
            } else {
                tree.put(key, value);
            }
        }
    }
}

struct Walk<'a> {
    items: &'a [u8],
    /// The edits that it has not made.
    left: Vec<Edit>,
}

impl<'a> Walk<'a> {
    #[inline]
    fn item(&self, edit: &Edit) -> Item<'a> {
        Reader(&self.items[edit.start..]).next().expect("each edit has an item")
    }

    fn visit(&mut self, subtree: &mut Subtree, edits: &[Edit]) {
        match Arc::make_mut(&mut subtree.node) {
            Node::Leaf(leaf) => self.visit_leaf(leaf, edits),
            Node::Branch(children) => self.visit_children(children, edits),
            Node::Run(_) => unreachable!("only the trees of collections are sealed"),
        }
        subtree.recount();
    }

    fn visit_children(&mut self, children: &mut Vec<Subtree>, mut edits: &[Edit]) {
        if edits.len() >= children.len() {
            // Most children will be visited, and these cache misses overlap.
            core::hint::black_box(
                children.iter().filter(|child| matches!(*child.node, Node::Leaf(_))).count(),
            );
        }
        let mut has_shrunk = [false; MAX_CHILDREN];
        let mut index = 0;
        while let Some(first) = edits.first() {
            index += child_of(&children[index..], first.prefix, self.item(first).0).0;
            let count = children.get(index + 1).map_or(edits.len(), |next| {
                let is_before = |edit: &&Edit| {
                    edit.prefix < next.prefix()
                        || (edit.prefix == next.prefix() && !next.starts_at_or_before(self.item(edit).0))
                };
                edits.iter().take_while(is_before).count()
            });
            let child = &mut children[index];
            let old_bytes = child.bytes;
            self.visit(child, &edits[..count]);
            has_shrunk[index] = child.bytes < old_bytes;
            edits = &edits[count..];
            index += 1;
        }
        for index in (0..index).rev().filter(|index| has_shrunk[*index]) {
            merge_around(children, index);
        }
    }

    fn visit_leaf(&mut self, leaf: &mut Leaf, edits: &[Edit]) {
        leaf.prefetch();
        let mut rank = 0;
        for edit in edits {
            let item = self.item(edit);
            let fits = match edit.is_deletion {
                true => leaf.starts.len() > 1,
                false => leaf.data.len() + packed::size(item) <= PAGE_BYTES,
            };
            if !fits {
                self.left.push(*edit);
                continue;
            }
            let (found, exists) = search(leaf, rank, edit.prefix, item.0);
            rank = found;
            leaf.splice(rank..rank + usize::from(exists), (!edit.is_deletion).then_some(item));
        }
    }
}

/// The rank that a key has or would have, which is at least `low`, and whether it exists. It bisects by prefixes, which needs no branches.
#[inline]
fn search(leaf: &Leaf, mut low: usize, wanted: u128, key: &[u8]) -> (usize, bool) {
    let mut high = leaf.starts.len();
    while low < high {
        let middle = (low + high) / 2;
        let other = packed::key_at(&leaf.data, leaf.starts[middle].into());
        let found = prefix(other);
        let mut is_below = found < wanted;
        if found == wanted {
            match other.cmp(key) {
                Ordering::Equal => return (middle, true),
                order => is_below = order.is_lt(),
            }
        }
        low = core::hint::select_unpredictable(is_below, middle + 1, low);
        high = core::hint::select_unpredictable(is_below, high, middle);
    }
    (low, false)
}
