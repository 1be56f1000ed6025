//! One replica's index: its documents under small local ids, and for each term the ids that have it.
//!
//! A panic while a document's terms are extracted has changed nothing, so that document just counts as a failure. A panic while they are
//! inserted leaves the index in doubt. Its owner then rebuilds it, and the document is a failure for as long as it has the same terms.

mod column;
pub(crate) mod document;
mod footprint;
mod postings;
mod scratch;
pub(crate) mod sortable;

use std::collections::BTreeMap;
use std::sync::Arc;

use keypact_data::containment::contain;
use keypact_data::internal::account::{self, Purpose};
use keypact_data::internal::containers::{Item, Joined, Tree, join};
use keypact_data::internal::handlers::{error, require};
use keypact_data::internal::indexing::{Change, Schema, Update};
use keypact_data::internal::spill::{DAMAGED, PinnedFiles};
use keypact_data::internal::values::{Kind, Slot};

use self::column::Column;
use self::document::{Document, List, Term, Vectors};
pub use self::footprint::Footprint;
use self::postings::Postings;
use self::scratch::Scratch;
use crate::Account;
use crate::definition::Definition;
use crate::index_filter::FILTERED_OUT;
use crate::source::Source;
use crate::vector::codes::Codes;
use crate::words::Fallible;

const PANICKED: &str = "an internal error occurred while the document was indexed; see the node's log";

/// The old documents of so many changes are loaded together.
const PREFETCHED_CHANGES: usize = 16;

/// A document, or the reason why its key is left out.
type Extracted = Fallible<(Arc<Document>, Vectors)>;

fn hash_of(document: &Document) -> u64 {
    xxhash_rust::xxh3::xxh3_64(&document.packed_terms)
}

impl Schema for Definition {
    fn id(&self) -> u64 {
        Definition::id(self)
    }

    fn kind(&self) -> Kind {
        self.kind
    }

    fn prefixes(&self) -> &[Vec<u8>] {
        Definition::prefixes(self)
    }

    fn cost_ns(&self, change: &Change) -> u64 {
        const KEY_NS: u64 = 1_000;
        const TEXT_BYTE_NS: u64 = 40;
        const DISK_NS: u64 = 100_000;
        let Change::Written(slot) = change else { return KEY_NS };
        let filter_ns = self.filter.as_ref().map_or(0, |filter| filter.cost_ns(slot.value_bytes()));
        let paths_ns: u64 = self.fields.iter().map(|field| field.cost_ns(slot.value_bytes())).sum();
        KEY_NS
            + filter_ns
            + paths_ns
            + TEXT_BYTE_NS * slot.value_bytes()
            + DISK_NS * u64::from(slot.may_need_disk())
    }
}

/// An index at one moment. Cloning it takes constant time.
#[derive(Clone)]
pub struct Index {
    pub(crate) definition: Arc<Definition>,
    pub(crate) contents: Arc<Contents>,
    /// It is charged with the replaced documents that clones of the index keep.
    memory: account::Account,
    document_bytes_max: usize,
    /// The keys whose insertion has panicked, each with the hash of its terms.
    excluded: Arc<BTreeMap<Box<[u8]>, u64>>,
    is_in_doubt: bool,
    /// As the last update has counted them.
    removals: u64,
}

impl Index {
    /// An index without documents.
    pub fn new(definition: Arc<Definition>) -> Index {
        Index {
            definition,
            contents: Arc::new(Contents::new()),
            memory: account::Account::default(),
            document_bytes_max: usize::MAX,
            excluded: Arc::default(),
            is_in_doubt: false,
            removals: 0,
        }
    }

    /// Sets the account that its queries use, and the memory that indexing one document may take.
    pub fn set_limits(&mut self, memory: &account::Account, document_bytes_max: usize) {
        self.memory = memory.clone();
        self.document_bytes_max = document_bytes_max;
    }

    /// Whether a panic has interrupted an update. The index must then be [emptied](Index::take), and given all keys again.
    pub fn is_in_doubt(&self) -> bool {
        self.is_in_doubt
    }

    /// Takes a definition that [extends](Definition::extends) its own. A document gets the added fields when it is next written.
    pub fn redefine(&mut self, definition: Arc<Definition>) {
        self.definition = definition;
    }

    /// Empties it, and returns the old one to be freed.
    pub fn take(&mut self) -> Index {
        let empty = Index { contents: Arc::new(Contents::new()), is_in_doubt: false, ..self.clone() };
        core::mem::replace(self, empty)
    }

    /// The estimated time of [`Index::apply`].
    pub fn cost_ns(&self, update: &Update) -> u64 {
        // Removing a document takes about as long as adding it did, and the first change of a shared index copies its lists of pages.
        let removed_bytes = if update.is_reset {
            self.memory_bytes()
        } else {
            (update.changes.len() * self.contents.terms_bytes_max) as u64
        };
        let copied =
            if Arc::strong_count(&self.contents) > 1 { self.contents.documents.capacity() } else { 0 };
        update.cost_ns.saturating_add(50 * removed_bytes + copied as u64 + self.definition.update_ns())
    }

    /// It blocks if the update has values on disk.
    pub fn apply(&mut self, update: Update) {
        if update.is_reset {
            self.contents = Arc::new(Contents::new());
        }
        self.removals = update.removals;
        let mut scratch = Scratch::default();
        let mut changes = update.changes.into_iter();
        while changes.len() > 0 {
            for (likely_id, change) in
                self.contents.prefetch(changes.as_slice()).into_iter().zip(&mut changes)
            {
                let mut inserted = None;
                if contain(|| self.change(change, likely_id, &update.files, &mut scratch, &mut inserted))
                    .is_err()
                {
                    let exclusion = inserted.map(|document| (document.slot.key().into(), hash_of(&document)));
                    Arc::make_mut(&mut self.excluded).extend(exclusion);
                    self.is_in_doubt = true;
                    return;
                }
            }
        }
        self.is_in_doubt |= contain(|| self.write_postings()).is_err();
    }

    fn write_postings(&mut self) {
        if self.contents.postings.has_staged() {
            Arc::make_mut(&mut self.contents).postings.write_staged();
        }
    }

    /// A document is put into `inserted` before the index is touched for it.
    fn change(
        &mut self,
        change: Change,
        likely_id: Option<u32>,
        files: &PinnedFiles,
        scratch: &mut Scratch,
        inserted: &mut Option<Arc<Document>>,
    ) {
        let old = match change {
            Change::Written(slot) => {
                let extracted = self.extract(&slot, 0, files, scratch);
                *inserted = extracted.as_ref().ok().map(|(document, _)| Arc::clone(document));
                Arc::make_mut(&mut self.contents).put(slot.key(), likely_id, extracted)
            }
            Change::Moved(slot) => Arc::make_mut(&mut self.contents).replace_slot(slot),
            Change::Removed(key) => {
                if self.excluded.contains_key(&key) {
                    Arc::make_mut(&mut self.excluded).remove(&key);
                }
                Arc::make_mut(&mut self.contents).remove(&key)
            }
        };
        if let Some(old) = old.filter(|old| Arc::strong_count(old) > 1) {
            let value_bytes = if old.slot.is_cold() || old.slot.is_small() {
                0
            } else {
                old.slot.value_bytes() - old.slot.sealed_bytes()
            };
            let bytes = old.memory_bytes() + old.packed_terms.len() + value_bytes as usize;
            old.retained.get_or_init(|| Arc::new(self.memory.occupy(Purpose::Queries, bytes)));
        }
    }

    /// Reads an entry, without the fields that have expired at `at_ms`.
    fn extract(&self, slot: &Slot, at_ms: u64, files: &PinnedFiles, scratch: &mut Scratch) -> Extracted {
        let (document, vectors) = contain(|| {
            let loaded = files.read(slot)?;
            if let Some(filter) = &self.definition.filter {
                filter.check(slot.key(), &Source::of(&loaded, at_ms), self.document_bytes_max)?;
            }
            Document::extract(
                &self.definition,
                slot.clone(),
                &Source::of(&loaded, at_ms),
                self.document_bytes_max,
                scratch,
            )
        })
        .unwrap_or_else(|panic| {
            Err(panic.into_damage().map_or_else(|| error(PANICKED), |it| it.of_key(slot.key()).reply()))
        })?;
        require(self.excluded.get(slot.key()).is_none_or(|hash| *hash != hash_of(&document)), PANICKED)?;
        Ok((Arc::new(document), vectors))
    }

    /// An index follows the stored fields. A query's clone of it must lose those that have expired.
    pub(crate) fn drop_expired_fields(
        &mut self,
        at_ms: u64,
        files: &PinnedFiles,
        account: &Account,
    ) -> Fallible<()> {
        let mut scratch = Scratch::default();
        for id in self.contents.documents.ids() {
            let expired = self.contents.documents.get(id).filter(|document| {
                document.slot.first_field_deadline().is_some_and(|first_ms| first_ms <= at_ms)
            });
            let Some(document) = expired.cloned() else { continue };
            account.add(document.memory_bytes() + document.packed_terms.len())?;
            let extracted = self.extract(&document.slot, at_ms, files, &mut scratch);
            Arc::make_mut(&mut self.contents).put(document.slot.key(), Some(id), extracted);
        }
        self.write_postings();
        Ok(())
    }

    /// Its present size.
    pub fn footprint(&self) -> Footprint {
        Footprint {
            bytes: self.memory_bytes(),
            documents: self.contents.len() as u64,
            removals: self.removals,
        }
    }

    /// The number of keys that it leaves out because of an error.
    pub fn failure_count(&self) -> u64 {
        self.contents.failures.len() as u64
    }

    /// The keys among those whose values it could not read.
    pub fn damaged_keys(&self) -> impl Iterator<Item = &[u8]> {
        self.contents.damaged.iter().map(|(key, _)| key)
    }

    /// About the memory that it takes besides the partition's.
    pub fn memory_bytes(&self) -> u64 {
        self.contents.sizes().iter().sum::<usize>() as u64
    }
}

#[derive(Clone)]
pub(crate) struct Contents {
    /// The id of each key.
    ids: Tree,
    unused_ids: Tree,
    pub(crate) documents: Column<Arc<Document>>,
    postings: Postings,
    /// By field, up to the last one that has had a vector.
    pub(crate) vectors: Vec<Column<Arc<[f32]>>>,
    /// The codes of the fields that are searched approximately.
    pub(crate) codes: BTreeMap<usize, Codes>,
    /// The keys that could not be indexed, with the reasons.
    pub(crate) failures: Tree,
    /// Those of them whose values are damaged, with their errors. A query would not be complete without them.
    pub(crate) damaged: Tree,
    /// The sum of the documents' lengths.
    pub(crate) length: u64,
    document_bytes: usize,
    vector_bytes: usize,
    terms_bytes_max: usize,
}

/// A term in a document. As an item, the key is the term, a zero and the id, and the value is the frequency unless that is 1.
pub(crate) struct Posting<'a> {
    pub(crate) term: &'a [u8],
    pub(crate) id: u32,
    pub(crate) frequency: u32,
}

impl<'a> Posting<'a> {
    #[inline]
    pub(crate) fn of((key, value): Item<'a>) -> Posting<'a> {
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
    fn new() -> Contents {
        Contents {
            ids: Tree::default(),
            unused_ids: Tree::default(),
            documents: Column::new(),
            postings: Postings::default(),
            vectors: Vec::new(),
            codes: BTreeMap::new(),
            failures: Tree::default(),
            damaged: Tree::default(),
            length: 0,
            document_bytes: 0,
            vector_bytes: 0,
            terms_bytes_max: 0,
        }
    }

    pub(crate) fn len(&self) -> usize {
        self.ids.len()
    }

    pub(crate) fn id_of(&self, key: &[u8]) -> Option<u32> {
        self.ids.get(key).map(last_u32)
    }

    pub(crate) fn ids_by_key(&self) -> impl Iterator<Item = u32> {
        self.ids.iter().map(|(_, id)| last_u32(id))
    }

    pub(crate) fn postings(&self, list: List) -> &Tree {
        self.postings.list(list)
    }

    pub(crate) fn posting_count(&self) -> usize {
        self.postings.count()
    }

    /// The bytes of the postings, the vectors, the documents and the keys.
    pub(crate) fn sizes(&self) -> [usize; 4] {
        [
            self.postings.memory_bytes(),
            self.vector_bytes
                + self.codes.values().map(Codes::memory_bytes).sum::<usize>()
                + size_of_val(&self.vectors[..])
                + self.vectors.iter().map(Column::memory_bytes).sum::<usize>(),
            self.document_bytes + self.documents.memory_bytes(),
            self.ids.memory_bytes()
                + self.unused_ids.memory_bytes()
                + self.failures.memory_bytes()
                + self.damaged.memory_bytes(),
        ]
    }

    /// About the part of the [sizes](Contents::sizes) that is due to one document. It depends on no other.
    pub(crate) fn sizes_of(&self, id: u32, document: &Document) -> [usize; 4] {
        const ITEM_BYTES: usize = 12;
        [
            document.terms().map(|term| ITEM_BYTES + term.text.len()).sum(),
            self.vectors
                .iter()
                .filter_map(|column| column.get(id))
                .map(|vector| size_of_val(&**vector))
                .sum(),
            size_of::<Document>() + document.packed_terms.len() + document.sortables.memory_bytes(),
            ITEM_BYTES + document.slot.key().len(),
        ]
    }

    /// Loads the documents that the first changes will overwrite into the processor's cache, so that the misses overlap. Returns their ids.
    fn prefetch(&self, changes: &[Change]) -> [Option<u32>; PREFETCHED_CHANGES] {
        let ids = core::array::from_fn(|at| match changes.get(at)? {
            Change::Written(slot) => self.id_of(slot.key()),
            Change::Moved(_) | Change::Removed(_) => None,
        });
        let documents = ids.map(|id| self.documents.get(id?).map(|old| (old, Arc::strong_count(old))));
        for (old, _) in core::hint::black_box(documents).into_iter().flatten() {
            let ends = [old.packed_terms.first(), old.packed_terms.last(), old.slot.key().first()];
            core::hint::black_box(ends.map(|byte| byte.copied()));
        }
        ids
    }

    /// Like the other changes, it returns the document that the key had.
    fn put(&mut self, key: &[u8], likely_id: Option<u32>, extracted: Extracted) -> Option<Arc<Document>> {
        match extracted {
            Ok((document, vectors)) => {
                self.forget_failure(key);
                let has_key = |id: &u32| self.documents.get(*id).is_some_and(|old| old.slot.key() == key);
                let id = likely_id.filter(has_key).unwrap_or_else(|| self.find_or_add(key));
                self.replace(id, Some(document), vectors)
            }
            Err(error) if error == FILTERED_OUT => self.remove(key),
            Err(error) => {
                let old = self.remove(key);
                self.failures.put(key, error.message.as_bytes());
                if error.code == DAMAGED {
                    self.damaged.put(key, error.message.as_bytes());
                }
                old
            }
        }
    }

    fn forget_failure(&mut self, key: &[u8]) {
        if !self.failures.is_empty() {
            self.failures.delete(key);
            self.damaged.delete(key);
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

    fn remove(&mut self, key: &[u8]) -> Option<Arc<Document>> {
        self.forget_failure(key);
        let (rank, Some(id)) = self.ids.search(key) else { return None };
        let id = last_u32(id);
        self.ids.remove(rank..rank + 1);
        self.unused_ids.push((&id.to_be_bytes(), &[]));
        self.replace(id, None, Vec::new())
    }

    /// The rest of the document gets new allocations too, so that defragmentation also moves the index together.
    fn replace_slot(&mut self, slot: Slot) -> Option<Arc<Document>> {
        let id = self.id_of(slot.key())?;
        let old = self.documents.replace(id, None).expect("each id has a document");
        let mut new = Document::clone(&old);
        new.slot = slot;
        self.document_bytes = self.document_bytes + new.memory_bytes() - old.memory_bytes();
        self.documents.replace(id, Some(Arc::new(new)));
        for column in &mut self.vectors {
            // While a query shares a vector, a copy would free nothing.
            let moved = match column.replace(id, None) {
                Some(vector) if Arc::strong_count(&vector) == 1 => Some(Arc::from(&*vector)),
                kept => kept,
            };
            column.replace(id, moved);
        }
        Some(old)
    }

    fn replace(&mut self, id: u32, new: Option<Arc<Document>>, vectors: Vectors) -> Option<Arc<Document>> {
        let old = self.documents.replace(id, None);
        self.postings.replace(id, old.as_deref(), new.as_deref());
        if let Some(old) = &old {
            self.length -= u64::from(old.length);
            self.document_bytes -= old.memory_bytes();
        }
        if let Some(new) = new {
            self.length += u64::from(new.length);
            self.document_bytes += new.memory_bytes();
            self.terms_bytes_max = self.terms_bytes_max.max(new.packed_terms.len());
            self.documents.replace(id, Some(new));
        }
        self.replace_vectors(id, vectors);
        old
    }

    fn replace_vectors(&mut self, id: u32, mut vectors: Vectors) {
        let fields = vectors.last().map_or(0, |(field, ..)| field + 1);
        self.vectors.resize_with(self.vectors.len().max(fields), Column::new);
        let bytes = |vector: &Option<Arc<[f32]>>| vector.as_ref().map_or(0, |vector| 16 + 4 * vector.len());
        for (field, column) in self.vectors.iter_mut().enumerate().rev() {
            let found = vectors.pop_if(|(own, ..)| *own == field);
            if let Some((_, Some(quantizer), _)) = found {
                self.codes.entry(field).or_insert_with(|| Codes::new(quantizer));
            }
            let new = found.map(|(.., vector)| vector);
            let is_changed = new.as_ref() != column.get(id);
            self.vector_bytes += bytes(&new);
            self.vector_bytes -= bytes(&column.replace(id, new));
            if is_changed && let Some(codes) = self.codes.get_mut(&field) {
                codes.update(id, |id| column.get(id).map_or(&[], |vectors| vectors));
            }
        }
    }
}
