//! What the engines need to know about a value type.

use core::ops::Range;
use std::borrow::Cow;

use crate::Family;
use crate::containers::Item;
use crate::containers::tree::{Tree, runs};
use crate::convergent::edit::Edit as GossipEdit;
use crate::events::Class;
use crate::store::feed::effects::{Edit, Progress};
use crate::store::slot::Slot;
use crate::store::snapshot::records::Record;
use crate::values::collection::Collection;
use crate::values::rdb::decode::Part;
use crate::values::rdb::{DumpOptions, Restore};

/// The properties and operations of one value type. Most of them decide stored bytes or replicated behaviour, and so must not change
/// after a release.
pub(crate) struct TypeSpec {
    /// The reply of `TYPE`.
    pub(crate) name: &'static str,
    /// The reply of `OBJECT ENCODING`, given whether that command is revised.
    pub(crate) encoding: fn(&Slot, bool) -> &'static str,
    /// The class of its keyspace events.
    pub(crate) events: Class,
    pub(crate) waiters: Waiters,
    /// Whether its values may be written to disk whole. Blocked clients and clock rebases must need no more than a stub says.
    pub(crate) may_spill: bool,
    /// How its items are used, if a large value may leave memory in [runs](crate::containers::tree::runs).
    pub(crate) runs: Option<runs::Usage>,
    pub(crate) layout: Layout,
    pub(crate) commands: Commands,
    pub(crate) description: Description,
    /// Repeats the times that a collection holds, after the partition's clock was rebased. It returns false, and adds nothing, if only
    /// a description of the whole value can state them.
    pub(crate) describe_times: fn(&mut Edit<'_>) -> bool,
    pub(crate) rdb: Rdb,
    /// Recognizes the records of this type in a backup that a cluster of an earlier version must not load.
    pub(crate) newer_record: fn(Record<'_>) -> Option<Newer>,
    /// How a gossip keyspace holds the type. The error completes the sentence "The key ...", as in "is a stream".
    pub(crate) gossip: Result<GossipForm, &'static str>,
    /// Panics if a complete value is inconsistent.
    pub(crate) assert_invariants: fn(&Slot),
}

/// Why a record of a backup needs an upgraded cluster.
pub(crate) struct Newer {
    pub(crate) cluster_version: u32,
    /// The words before and after the key in the error.
    pub(crate) words: [&'static str; 2],
}

/// Which blocked clients a change of a value concerns.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Waiters {
    /// No command waits for this type.
    None,
    /// Clients wait for new elements.
    Elements,
    /// Clients wait for new elements, and must also learn that the value was deleted or replaced.
    ElementsOrReplacement,
}

/// How a [`Collection`] stores the type.
pub(crate) struct Layout {
    /// A packed collection is paged once it exceeds this size. With 0, the type is always paged.
    pub(crate) packed_bytes_max: usize,
    /// Adds a packed item to the trees of the items and of the index, when the collection is paged.
    pub(crate) page_item: fn([&mut Tree; 2], Item<'_>),
    pub(crate) index: Index,
    /// Adds milliseconds to the stamps in packed entries of the index. `None` if the index holds no times.
    pub(crate) shift_times: Option<ShiftTimes>,
}

type ShiftTimes = fn(&[u8], i64) -> Vec<u8>;

impl Layout {
    /// The layout of a type that is never packed, and has no times.
    pub(crate) const fn unpacked(index: Index) -> Layout {
        let page_item = |_: [&mut Tree; 2], _: Item<'_>| unreachable!("the type is never packed");
        Layout { packed_bytes_max: 0, page_item, index, shift_times: None }
    }
}

/// What the second tree of a paged collection holds.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Index {
    /// It stays empty.
    Unused,
    /// It maps each element's name to its value, since the items are in another order.
    Names,
    /// It holds the deadlines of elements.
    Deadlines,
    /// It holds a header and other state, by which the value exists even without items.
    State,
}

/// How a feed describes a whole value as changes.
#[derive(Clone, Copy)]
pub(crate) enum Description {
    /// One `SET` holds the string and its deadline.
    String,
    /// The function describes the items of a bounded range of ranks.
    Items(fn(&mut Edit<'_>, Range<usize>)),
    /// The function describes a bounded part, advances the progress, and returns whether that part was the last.
    Stages(fn(&mut Edit<'_>, &mut Progress) -> bool),
}

/// The type in `DUMP` payloads and RDB files.
pub(crate) struct Rdb {
    /// Returns the whole payload, with its version and checksum.
    pub(crate) dump: fn(&Slot, DumpOptions) -> Vec<u8>,
    /// The nanoseconds that `dump` spends on a collection's items, besides copying their bytes.
    pub(crate) dump_ns: fn(&Collection<'_>) -> f64,
    /// Starts to build a value, if the decoder's first part belongs to this type. That part is then passed to the result too.
    pub(crate) restore: fn(&Part<'_>) -> Option<Box<dyn Restore>>,
    /// `None` for a type whose encoding is that of Redis.
    pub(crate) module: Option<Module>,
}

/// A type that Redis has in a module, and that Keypact stores in a format of its own. Its shape is [`Shape::Chunks`].
pub(crate) struct Module {
    /// The nine characters that name Keypact's format in RDB.
    pub(crate) name: &'static str,
    /// The family of the type's commands. Redis's copy of a value cannot be rebuilt by repeating them.
    pub(crate) family: Family,
    /// The names of other servers' formats for the type, and what an import reports for such a value.
    pub(crate) foreign_names: &'static [&'static str],
    pub(crate) foreign_reason: &'static str,
}

/// How a value becomes the items of a gossip keyspace.
pub(crate) struct GossipForm {
    /// Writes the whole value to a key that has none.
    pub(crate) write: fn(&mut GossipEdit<'_>, &Slot),
    /// Splits a packed item into an element's name and its stored value.
    pub(crate) split_packed: for<'a> fn(Item<'a>) -> Item<'a>,
    /// Converts an element's stored value to the argument of a command.
    pub(crate) value_argument: fn(&[u8]) -> Cow<'_, [u8]>,
}

impl GossipForm {
    /// The form of a type whose items need no conversion.
    pub(crate) const fn plain(write: fn(&mut GossipEdit<'_>, &Slot)) -> GossipForm {
        GossipForm { write, split_packed: |item| item, value_argument: |value| Cow::Borrowed(value) }
    }
}

/// The ordinary commands that measure a value and rebuild it. Their names are in upper case.
#[derive(Debug)]
#[non_exhaustive]
pub struct Commands {
    /// Returns the number of elements, or of a string's bytes.
    pub length: &'static str,
    /// Adds elements. Its arguments are the key and those of [`Commands::element`].
    pub add: &'static str,
    /// How the value divides into elements.
    pub shape: Shape,
}

/// How a value divides into the elements that commands address.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum Shape {
    /// The value is a single string.
    String,
    /// The elements are ordered, and have values but no names.
    Sequence,
    /// Each element has a unique name.
    Named(Named),
    /// The elements are a stream's entries, which only its own commands can address.
    Entries,
    /// The value is opaque, and is copied in chunks. [`Commands::add`] takes a chunk's cursor and its bytes.
    Chunks(Chunks),
    /// The value is a JSON document. [`Commands::add`] takes the path `$` and its text.
    Document,
    /// The elements are suggestions. [`Commands::add`] takes one at a time, and only `DUMP` returns them as they were added.
    Suggestions,
}

/// The commands of a type that is copied in chunks.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct Chunks {
    /// Takes a cursor, at first 0, and returns the next cursor and a chunk. The cursor is 0 again after the last chunk.
    pub scan: &'static str,
    /// Returns the value's properties, as names and values.
    pub summary: &'static str,
}

/// The commands of a type whose elements have names.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct Named {
    /// Lists the elements from a cursor on, each name before its value.
    pub scan: &'static str,
    /// Removes elements by name.
    pub remove: &'static str,
    pub(crate) value: ValuePosition,
}

/// Where an element's value stands among the arguments that add it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum ValuePosition {
    None,
    AfterName,
    BeforeName,
}

impl Commands {
    /// The further commands, if the elements have names.
    pub fn named(&self) -> Option<Named> {
        if let Shape::Named(named) = self.shape { Some(named) } else { None }
    }

    /// The arguments of [`Commands::add`] for one element. A name or value that the type lacks is left out.
    pub fn element<T>(&self, name: T, value: T) -> impl Iterator<Item = T> + use<T> {
        let (first, second) = match self.named().map(|named| named.value) {
            None => (value, None),
            Some(ValuePosition::None) => (name, None),
            Some(ValuePosition::AfterName) => (name, Some(value)),
            Some(ValuePosition::BeforeName) => (value, Some(name)),
        };
        core::iter::once(first).chain(second)
    }

    /// The number of arguments for each element.
    pub fn width(&self) -> usize {
        self.element((), ()).count()
    }
}
