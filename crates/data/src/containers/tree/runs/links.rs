//! Describes the runs on disk for a [linked checkpoint](crate::store::snapshot::linked), and builds a tree from such descriptions.
//!
//! ```text
//! list    the tree's largest item, then each piece
//! piece   0 and a link, or the length of some packed items and those
//! link    file, offset, length, items, packed size, usage, length of the first key, length of the list of keys,
//!         checksum u64, first prefix u128, last prefix u128, first key, list of keys
//! ```
//! Numbers without a type are variable-length integers, and the others are little-endian. This is a stored format.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};

use bytes::{Buf, BufMut, Bytes};

use super::files::{Extent, Segment};
use super::keys::KeyList;
use super::{Place, Run, RunFiles, RunLocation, Usage, encoding};
use crate::containers::packed;
use crate::containers::tree::{MAX_CHILDREN, Node, Subtree, Tree};
use crate::disk::cache::Ticket;
use crate::disk::file::{File, ReadFailed};
use crate::disk::linked::LinkedFiles;
use crate::disk::lock::{Lock, lock};
use crate::integer::{put_number, take_number};

/// Where a run is, and what its tree keeps of it in memory.
pub(crate) struct RunLink<'a> {
    pub(crate) file: u32,
    offset: u64,
    pub(crate) length: usize,
    checksum: u64,
    pub(crate) items: usize,
    bytes: usize,
    usage: Usage,
    first_prefix: u128,
    last_prefix: u128,
    first_key: &'a [u8],
    /// The bytes of a [`KeyList`]. It is empty if the run has none.
    keys: &'a [u8],
}

impl<'a> RunLink<'a> {
    fn encode(&self, out: &mut Vec<u8>) {
        put_number(out, self.file.into());
        put_number(out, self.offset);
        for number in [self.length, self.items, self.bytes, self.usage as usize, self.first_key.len()] {
            put_number(out, number as u64);
        }
        put_number(out, self.keys.len() as u64);
        out.put_u64_le(self.checksum);
        out.put_u128_le(self.first_prefix);
        out.put_u128_le(self.last_prefix);
        out.extend_from_slice(self.first_key);
        out.extend_from_slice(self.keys);
    }

    /// Removes the first link from `bytes`. Returns `None` if it is malformed.
    fn take(bytes: &mut &'a [u8]) -> Option<RunLink<'a>> {
        let file = u32::try_from(take_number(bytes)?).ok()?;
        let offset = take_number(bytes)?;
        let mut size = || u32::try_from(take_number(bytes)?).ok().map(|size| size as usize);
        let length = size()?;
        let items = size().filter(|items| *items > 0)?;
        let packed_bytes = size().filter(|bytes| *bytes > 0)?;
        let usage = *[Usage::Sequence, Usage::Log, Usage::Map].get(size()?)?;
        let key_length = size()?;
        let list_length = size()?;
        Some(RunLink {
            file,
            offset,
            length,
            items,
            bytes: packed_bytes,
            usage,
            checksum: bytes.try_get_u64_le().ok()?,
            first_prefix: bytes.try_get_u128_le().ok()?,
            last_prefix: bytes.try_get_u128_le().ok()?,
            first_key: bytes.split_off(..key_length)?,
            keys: bytes.split_off(..list_length)?,
        })
    }

    /// Reads and checks the run. It blocks.
    pub(crate) fn read(&self, file: &File) -> Result<Bytes, ReadFailed> {
        file.read_checked(self.offset, self.length, self.checksum)
    }

    /// Appends the run's packed items to `out`. It blocks.
    pub(crate) fn read_items(&self, file: &File, out: &mut Vec<u8>) -> Result<(), ReadFailed> {
        self.read(file).map(|bytes| encoding::push_items(&bytes, out))
    }
}

/// A part of a list.
pub(crate) enum Piece<'a> {
    Run(RunLink<'a>),
    /// Items that were in memory, with their number.
    Items(&'a [u8], usize),
}

impl<'a> Piece<'a> {
    /// Removes the first piece from `bytes`. Returns `None` if it is malformed.
    pub(crate) fn take(bytes: &mut &'a [u8]) -> Option<Piece<'a>> {
        match usize::try_from(take_number(bytes)?).ok()? {
            0 => RunLink::take(bytes).map(Piece::Run),
            length => {
                let items = bytes.split_off(..length)?;
                Some(Piece::Items(items, packed::count(items)?))
            }
        }
    }
}

/// Divides a list into the size of its tree's largest item, and its pieces.
pub(crate) fn split_list(mut list: &[u8]) -> Option<(usize, &[u8])> {
    let largest_bytes = take_number(&mut list)?;
    Some((usize::try_from(largest_bytes).ok()?, list))
}

/// Some consecutive items of a tree, as a checkpoint stores them.
pub(crate) struct Stretch {
    /// Whether `bytes` is a list. If not, it has only the packed items.
    pub(crate) is_linked: bool,
    pub(crate) bytes: Vec<u8>,
    pub(crate) items: usize,
}

impl Tree {
    /// The items from `rank` on, which must be 0 or the end of another stretch. It reads no run, and adds the files that it refers to
    /// to `files`.
    ///
    /// A stretch ends at about `max_bytes`. Once it has `min_bytes`, it also ends between items on disk and items in memory.
    pub(crate) fn stretch_from(
        &self,
        rank: usize,
        min_bytes: usize,
        max_bytes: usize,
        files: &mut LinkedFiles,
    ) -> Stretch {
        let mut list = Stretch { is_linked: true, bytes: Vec::new(), items: 0 };
        put_number(&mut list.bytes, self.largest_bytes as u64);
        let is_complete = |stretch: &Stretch| {
            stretch.items > 0 && (stretch.bytes.len() >= min_bytes || rank + stretch.items == self.len())
        };
        while !is_complete(&list) {
            let linked_items = self.push_links(rank + list.items, max_bytes, &mut list.bytes, files);
            list.items += linked_items;
            if linked_items > 0 {
                continue;
            }
            let resident = self.resident_from(rank + list.items, max_bytes);
            if list.items == 0 && is_complete(&resident) {
                return resident;
            }
            // It is empty if a job has just written the next run.
            if resident.items > 0 {
                put_number(&mut list.bytes, resident.bytes.len() as u64);
                list.bytes.extend_from_slice(&resident.bytes);
                list.items += resident.items;
            }
        }
        list
    }

    /// The items in memory that follow each other from `rank` on. There may be none.
    fn resident_from(&self, rank: usize, max_bytes: usize) -> Stretch {
        let mut stretch = Stretch { is_linked: false, bytes: Vec::new(), items: 0 };
        while stretch.bytes.len() < max_bytes
            && let Some((branch, ranks)) = self.lowest_branch(rank + stretch.items)
        {
            if let Some(run) = branch.node.run() {
                // A job may write the run at any moment, so it is taken whole or not at all.
                let pages = match &lock(&run.state).place {
                    Place::Memory(pages) => Arc::clone(pages),
                    Place::Disk(_) => break,
                };
                pages.children().iter().for_each(|leaf| stretch.bytes.extend_from_slice(&leaf.leaf().data));
                stretch.items += branch.len;
                continue;
            }
            for item in self.range(rank + stretch.items..ranks.end) {
                packed::push(&mut stretch.bytes, item);
                stretch.items += 1;
                if stretch.bytes.len() >= max_bytes {
                    break;
                }
            }
        }
        stretch
    }

    /// Adds the runs on disk that follow each other from `rank` on to a list. Returns the number of their items, which may be 0.
    fn push_links(
        &self,
        rank: usize,
        max_bytes: usize,
        list: &mut Vec<u8>,
        files: &mut LinkedFiles,
    ) -> usize {
        let mut items = 0;
        while list.len() < max_bytes
            && let Some((branch, ranks)) = self.lowest_branch(rank + items)
            && let Some(run) = branch.node.run()
        {
            assert!(ranks.start == rank + items, "no stretch ends within a run");
            let address = match &lock(&run.state).place {
                Place::Disk(extent) => extent.address(),
                Place::Memory(_) => break,
            };
            files.insert(address.file());
            let link = RunLink {
                file: address.file().id,
                offset: address.offset,
                length: address.length,
                checksum: address.checksum,
                items: branch.len,
                bytes: branch.bytes,
                usage: run.usage,
                first_prefix: branch.prefix(),
                last_prefix: run.last_prefix(),
                first_key: &run.first_key,
                keys: run.keys.as_ref().map_or(&[], KeyList::as_bytes),
            };
            put_number(list, 0);
            link.encode(list);
            items += branch.len;
        }
        items
    }

    /// Appends a run. No item of it is larger than `largest_bytes`.
    pub(crate) fn append_run(&mut self, LinkedRun(run): LinkedRun, largest_bytes: usize) {
        self.largest_bytes = self.largest_bytes.max(largest_bytes);
        let Some(mut root) = self.root.take() else {
            self.root = Some(run);
            return;
        };
        if matches!(*root.node, Node::Leaf(_)) {
            root = Subtree::new(Node::Branch(vec![root]));
        }
        self.root = Some(match root.attach_run(run) {
            Some(sibling) => Subtree::new(Node::Branch(vec![root, sibling])),
            None => root,
        });
    }
}

impl Subtree {
    /// Adds a run at the end of a subtree that is not a leaf. Returns the new right sibling, if it needs one.
    fn attach_run(&mut self, run: Subtree) -> Option<Subtree> {
        if self.node.run().is_some() || self.is_branch_of_leaves() {
            return Some(run);
        }
        let Node::Branch(children) = Arc::make_mut(&mut self.node) else {
            unreachable!("a leaf has a parent");
        };
        let added = children.last_mut().expect("a branch has children").attach_run(run);
        children.extend(added);
        let upper = (children.len() > MAX_CHILDREN).then(|| children.split_off(children.len() / 2));
        self.recount();
        upper.map(|upper| Subtree::new(Node::Branch(upper)))
    }
}

/// A run on disk that is not in its tree yet.
pub(crate) struct LinkedRun(Subtree);

/// Turns the links of one checkpoint into runs.
#[derive(Default)]
pub(crate) struct RunLoader {
    segments: BTreeMap<u32, Arc<Segment>>,
    /// By file and offset. The copies of a collection share its runs again.
    runs: BTreeMap<(u32, u64), Arc<Node>>,
}

impl RunLoader {
    /// `file` is the one that the link names, and `files` are those of the partition.
    pub(crate) fn load(&mut self, link: &RunLink<'_>, file: &Arc<File>, files: &Arc<RunFiles>) -> LinkedRun {
        let segment = self.segments.entry(file.id).or_insert_with(|| files.add_segment(Arc::clone(file)));
        let node = self.runs.entry((file.id, link.offset)).or_insert_with(|| {
            let extent = Extent::at(segment, link.offset, link.length, link.checksum);
            let run = Arc::new(Run {
                id: files.area().next_id(),
                files: Arc::clone(files),
                usage: link.usage,
                first_key: link.first_key.into(),
                keys: KeyList::from_bytes(link.keys),
                last_prefix: link.last_prefix.to_ne_bytes(),
                memory_bytes: Subtree::memory_bytes_of(link.items, link.bytes) as u64,
                state: Lock::new(RunLocation {
                    place: Place::Disk(extent),
                    pages: Weak::new(),
                    ticket: Ticket::default(),
                }),
                reading: Lock::default(),
            });
            files.add_written(&run, segment);
            Arc::new(Node::Run(run))
        });
        LinkedRun(Subtree {
            prefix: link.first_prefix.to_ne_bytes(),
            len: link.items,
            bytes: link.bytes,
            sealed_bytes: link.bytes,
            node: Arc::clone(node),
        })
    }
}
