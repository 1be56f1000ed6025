//! One replica's index: its documents under small local ids, and for each term the ids that have it.

mod column;
pub(super) mod document;
pub(super) mod tracker;

use std::sync::Arc;

use self::column::Column;
use self::document::{Document, List, Term, Vectors};
use self::tracker::{Change, Update};
use super::definition::Definition;
use super::source::Source;
use crate::containers::tree::Tree;
use crate::containers::{Item, Joined, join};
use crate::spill::PinnedFiles;
use crate::store::slot::Slot;

/// An index at one moment. Cloning it takes constant time.
#[derive(Clone)]
pub struct Index {
    pub(super) definition: Arc<Definition>,
    pub(super) contents: Arc<Contents>,
}

impl Index {
    /// An index without documents.
    pub fn new(definition: Arc<Definition>) -> Index {
        Index { contents: Arc::new(Contents::new(&definition)), definition }
    }

    /// The estimated time of [`Index::apply`].
    pub fn cost_ns(&self, update: &Update) -> u64 {
        // Removing a document takes about as long as adding it did, and the first change of a shared index copies its lists of pages.
        let removed_bytes = if update.is_reset {
            self.memory_bytes()
        } else {
            (update.len() * self.contents.terms_bytes_max) as u64
        };
        let copied =
            if Arc::strong_count(&self.contents) > 1 { self.contents.documents.capacity() } else { 0 };
        update.cost_ns.saturating_add(50 * removed_bytes + copied as u64)
    }

    /// It blocks if the update has values on disk.
    pub fn apply(&mut self, update: Update) {
        if update.is_reset {
            self.contents = Arc::new(Contents::new(&self.definition));
        }
        let contents = Arc::make_mut(&mut self.contents);
        for change in update.changes {
            match change {
                Change::Written(slot) => contents.put(&self.definition, &slot, 0, &update.files),
                Change::Moved(slot) => contents.replace_slot(slot),
                Change::Removed(key) => contents.remove(&key),
            }
        }
    }

    /// About the memory that it takes besides the partition's.
    pub fn memory_bytes(&self) -> u64 {
        self.contents.sizes().iter().sum::<usize>() as u64
    }
}

#[derive(Clone)]
pub(super) struct Contents {
    /// The id of each key.
    ids: Tree,
    unused_ids: Tree,
    pub(super) documents: Column<Arc<Document>>,
    /// For each [`List`], its [postings](Posting).
    postings: Vec<Tree>,
    /// By field.
    pub(super) vectors: Vec<Column<Arc<[f32]>>>,
    /// The keys that could not be indexed, with the reasons.
    pub(super) failures: Tree,
    /// The sum of the documents' lengths.
    pub(super) length: u64,
    document_bytes: usize,
    vector_bytes: usize,
    terms_bytes_max: usize,
}

/// A term in a document. As an item, the key is the term, a zero and the id, and the value is the frequency unless that is 1.
pub(super) struct Posting<'a> {
    pub(super) term: &'a [u8],
    pub(super) id: u32,
    pub(super) frequency: u32,
}

impl<'a> Posting<'a> {
    #[inline]
    pub(super) fn of((key, value): Item<'a>) -> Posting<'a> {
        Posting { term: &key[..key.len() - 5], id: last_u32(key), frequency: last_u32(value).max(1) }
    }

    fn key(term: Term<'_>, id: u32) -> Joined {
        join(&[term.text, &[0], &id.to_be_bytes()])
    }
}

fn last_u32(bytes: &[u8]) -> u32 {
    bytes.last_chunk().map_or(0, |bytes| u32::from_be_bytes(*bytes))
}

impl Contents {
    fn new(definition: &Definition) -> Contents {
        Contents {
            ids: Tree::default(),
            unused_ids: Tree::default(),
            documents: Column::new(),
            postings: vec![Tree::default(); definition.fields.len() * List::PER_FIELD],
            vectors: vec![Column::new(); definition.fields.len()],
            failures: Tree::default(),
            length: 0,
            document_bytes: 0,
            vector_bytes: 0,
            terms_bytes_max: 0,
        }
    }

    pub(super) fn len(&self) -> usize {
        self.ids.len()
    }

    pub(super) fn ids_by_key(&self) -> impl Iterator<Item = u32> {
        self.ids.iter().map(|(_, id)| last_u32(id))
    }

    pub(super) fn postings(&self, list: List) -> &Tree {
        &self.postings[usize::from(list.0)]
    }

    pub(super) fn posting_count(&self) -> usize {
        self.postings.iter().map(Tree::len).sum()
    }

    /// The bytes of the postings, the vectors, the documents and the keys.
    pub(super) fn sizes(&self) -> [usize; 4] {
        [
            self.postings.iter().map(Tree::memory_bytes).sum(),
            self.vector_bytes + self.vectors.iter().map(Column::memory_bytes).sum::<usize>(),
            self.document_bytes + self.documents.memory_bytes(),
            self.ids.memory_bytes() + self.unused_ids.memory_bytes() + self.failures.memory_bytes(),
        ]
    }

    /// Indexes an entry, without the fields that have expired at `at_ms`.
    pub(super) fn put(&mut self, definition: &Definition, slot: &Slot, at_ms: u64, files: &PinnedFiles) {
        let key = slot.key();
        match files
            .read(slot)
            .and_then(|loaded| Document::extract(definition, slot.clone(), &Source::of(&loaded, at_ms)))
        {
            Ok((document, vectors)) => {
                self.failures.delete(key);
                let id = self.find_or_add(key);
                self.replace(id, Some(document), vectors);
            }
            Err(error) => {
                self.remove(key);
                self.failures.put(key, error.message.as_bytes());
            }
        }
    }

    fn find_or_add(&mut self, key: &[u8]) -> u32 {
        let (rank, found) = self.ids.search(key);
        if let Some(id) = found {
            return last_u32(id);
        }
        let id = self.unused_ids.at(0).map_or(self.len() as u32, |(id, _)| last_u32(id));
        self.unused_ids.remove(0..self.unused_ids.len().min(1));
        self.ids.insert(rank, (key, &id.to_be_bytes()));
        id
    }

    fn remove(&mut self, key: &[u8]) {
        self.failures.delete(key);
        let (rank, Some(id)) = self.ids.search(key) else { return };
        let id = last_u32(id);
        self.ids.remove(rank..rank + 1);
        self.unused_ids.push((&id.to_be_bytes(), &[]));
        self.replace(id, None, Vec::new());
    }

    fn replace_slot(&mut self, slot: Slot) {
        let Some(id) = self.ids.get(slot.key()).map(last_u32) else { return };
        let mut document = self.documents.replace(id, None).expect("each id has a document");
        self.document_bytes -= document.memory_bytes();
        Arc::make_mut(&mut document).slot = slot;
        self.document_bytes += document.memory_bytes();
        self.documents.replace(id, Some(document));
    }

    fn replace(&mut self, id: u32, new: Option<Document>, mut vectors: Vectors) {
        let old = self.documents.replace(id, None);
        self.replace_postings(id, old.as_deref(), new.as_ref());
        if let Some(old) = old {
            self.length -= u64::from(old.length);
            self.document_bytes -= old.memory_bytes();
        }
        if let Some(new) = new {
            self.length += u64::from(new.length);
            self.document_bytes += new.memory_bytes();
            self.terms_bytes_max = self.terms_bytes_max.max(new.packed_terms.len());
            self.documents.replace(id, Some(Arc::new(new)));
        }
        let bytes = |vector: &Option<Arc<[f32]>>| vector.as_ref().map_or(0, |vector| 16 + 4 * vector.len());
        for (field, column) in self.vectors.iter_mut().enumerate().rev() {
            let vector = vectors.pop_if(|(own, _)| *own == field).map(|(_, vector)| vector);
            self.vector_bytes += bytes(&vector);
            self.vector_bytes -= bytes(&column.replace(id, vector));
        }
    }

    /// Touches only the postings that differ.
    fn replace_postings(&mut self, id: u32, old: Option<&Document>, new: Option<&Document>) {
        let mut old = old.into_iter().flat_map(Document::terms).peekable();
        for next in new.into_iter().flat_map(Document::terms).map(Some).chain([None]) {
            while let Some(gone) =
                old.next_if(|old| next.is_none_or(|new| (old.list, old.text) < (new.list, new.text)))
            {
                assert!(
                    self.postings[usize::from(gone.list.0)].delete(&Posting::key(gone, id)),
                    "each term has a posting"
                );
            }
            let Some(term) = next else { return };
            let (same, frequency) =
                (old.next_if(|old| (old.list, old.text) == (term.list, term.text)), term.positions().count());
            if same.is_none_or(|same| same.positions().count() != frequency) {
                let value = if frequency > 1 { &(frequency as u32).to_be_bytes()[..] } else { &[] };
                self.postings[usize::from(term.list.0)].put(&Posting::key(term, id), value);
            }
        }
    }
}
