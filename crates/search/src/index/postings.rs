//! For each term, the documents that have it.
//!
//! Each term of a document lies in another leaf, so writing them one by one mostly waits for memory. The changes of an update are therefore
//! staged, and then written in the order of each list.

use keypact_data::containment::injected;
use keypact_data::internal::containers::{Edits, Tree};

use super::Posting;
use super::document::{Document, List, Term};

/// Staged changes are written once they take about this much memory.
const STAGED_BYTES_MAX: usize = 2 << 20;
const EDIT_BYTES: usize = 40;

#[derive(Clone, Default)]
pub(super) struct Postings {
    /// For each [`List`], its [postings](Posting). The lists after the last one in use are left out, and `empty` stands for them.
    lists: Vec<Tree>,
    empty: Tree,
    /// For each list, its changes and how many postings they add.
    staged: Vec<(Edits, isize)>,
    staged_bytes: usize,
}

impl Postings {
    #[inline]
    pub(super) fn list(&self, list: List) -> &Tree {
        assert!(self.staged.is_empty(), "postings are written before they are read");
        self.lists.get(usize::from(list.0)).unwrap_or(&self.empty)
    }

    pub(super) fn count(&self) -> usize {
        self.lists.iter().map(Tree::len).sum()
    }

    pub(super) fn memory_bytes(&self) -> usize {
        /// The allocations of a list's first leaf.
        const LIST_BYTES: usize = 128;
        let used = self.lists.iter().filter(|list| !list.is_empty());
        self.lists.capacity() * size_of::<Tree>()
            + used.map(|list| LIST_BYTES + list.memory_bytes()).sum::<usize>()
    }

    /// Stages only the postings that differ.
    pub(super) fn replace(&mut self, id: u32, old: Option<&Document>, new: Option<&Document>) {
        let mut old = old.into_iter().flat_map(Document::terms).peekable();
        for term in new.into_iter().flat_map(Document::terms) {
            while let Some(gone) = old.next_if(|old| (old.list, old.text) < (term.list, term.text)) {
                self.stage(gone, id, None, -1);
            }
            let same = old.next_if(|old| (old.list, old.text) == (term.list, term.text));
            let frequency = term.positions().count();
            if same.is_none_or(|same| same.positions().count() != frequency) {
                let value = if frequency > 1 { &(frequency as u32).to_be_bytes()[..] } else { &[] };
                injected::panic_on(term.text);
                self.stage(term, id, Some(value), same.is_none().into());
            }
        }
        old.for_each(|gone| self.stage(gone, id, None, -1));
    }

    fn stage(&mut self, term: Term<'_>, id: u32, value: Option<&[u8]>, added: isize) {
        let list = usize::from(term.list.0);
        if list >= self.staged.len() {
            self.staged.resize_with(list + 1, Default::default);
        }
        let (edits, growth) = &mut self.staged[list];
        edits.push(&Posting::key(term, id), value);
        *growth += added;
        self.staged_bytes += EDIT_BYTES + term.text.len();
        if self.staged_bytes >= STAGED_BYTES_MAX {
            self.write_staged();
        }
    }

    pub(super) fn has_staged(&self) -> bool {
        !self.staged.is_empty()
    }

    pub(super) fn write_staged(&mut self) {
        self.lists.resize_with(self.lists.len().max(self.staged.len()), Tree::default);
        for (list, (edits, growth)) in self.lists.iter_mut().zip(core::mem::take(&mut self.staged)) {
            let expected = list.len().checked_add_signed(growth);
            edits.apply(list);
            assert_eq!(Some(list.len()), expected, "each term has one posting");
        }
        self.staged_bytes = 0;
    }
}
