//! Finds the keys of a log without reading its values.
//!
//! Many commands on a stream only ask whether an id exists, or what its rank is. So a run of a [log](super::Usage::Log) keeps a list of its
//! keys in memory. A key is two 64-bit numbers, and the list holds the steps from each key to the next:
//!
//! ```text
//! each step   (rise of the high half) * 4 + (has a low half) * 2 + (is repeated), [low half], [times]     all as varints
//! ```
//! A step without a rise adds its low half to that of the key before. So the ids of one millisecond take four bytes together, and others
//! one or two each. A run whose items are too small to repay that has no list, and is read instead.
//!
//! Checkpoints hold the list in the run's [link](super::links), so this is a stored format.

use core::ops::{Range, RangeInclusive};
use std::sync::Arc;

use super::Run;
use crate::containers::tree::{Node, Subtree, Tree, child_of, prefix};

/// A list may take this fraction of its run's size, besides about the size of its first step.
const LIST_DIVISOR: usize = 32;
const FIRST_STEP_BYTES: usize = 8;

const IS_REPEATED: u128 = 1;
const HAS_LOW: u128 = 2;
const FLAG_BITS: u32 = 2;

/// The rank of a key, or else the rank that it would have.
pub(crate) type Position = Result<usize, usize>;

#[derive(Clone, Copy, PartialEq, Eq)]
struct Step {
    rise: u64,
    low: u64,
}

impl Step {
    fn between(previous: u128, key: u128) -> Step {
        let rise = (key >> 64) as u64 - (previous >> 64) as u64;
        let low = if rise == 0 { key - previous } else { key };
        Step { rise, low: low as u64 }
    }

    fn after(self, previous: u128) -> u128 {
        let base = match self.rise {
            0 => previous,
            rise => ((previous >> 64) + u128::from(rise)) << 64,
        };
        base + u128::from(self.low)
    }

    fn encode(self, times: usize, out: &mut Vec<u8>) {
        let has_low = if self.low > 0 { HAS_LOW } else { 0 };
        let is_repeated = if times > 1 { IS_REPEATED } else { 0 };
        push_varint(out, u128::from(self.rise) << FLAG_BITS | has_low | is_repeated);
        if self.low > 0 {
            push_varint(out, self.low.into());
        }
        if times > 1 {
            push_varint(out, times as u128);
        }
    }

    /// Takes the next step, with the number of times that it is made.
    fn decode(bytes: &mut &[u8]) -> Option<(Step, usize)> {
        let head = take_varint(bytes)?;
        let low = if head & HAS_LOW == 0 { 0 } else { take_varint(bytes)? };
        let times = if head & IS_REPEATED == 0 { 1 } else { take_varint(bytes)? };
        Some((Step { rise: (head >> FLAG_BITS) as u64, low: low as u64 }, times as usize))
    }
}

fn push_varint(out: &mut Vec<u8>, mut number: u128) {
    while number >= 0x80 {
        out.push(number as u8 | 0x80);
        number >>= 7;
    }
    out.push(number as u8);
}

fn take_varint(bytes: &mut &[u8]) -> Option<u128> {
    let last = bytes.iter().position(|byte| *byte < 0x80)?;
    let digits = bytes.split_off(..=last)?;
    Some(digits.iter().rev().fold(0, |number, byte| number << 7 | u128::from(byte & 0x7f)))
}

/// The ascending keys of a run.
pub(super) struct KeyList(Box<[u8]>);

impl KeyList {
    /// The list of a log's branch of leaves, unless it would be too large.
    pub(super) fn of(branch: &Subtree) -> Option<KeyList> {
        let mut steps = Vec::with_capacity(branch.len);
        let mut previous = 0;
        for key in keys_of(&branch.node) {
            steps.push(Step::between(previous, key));
            previous = key;
        }
        let mut bytes = Vec::new();
        for equal in steps.chunk_by(|a, b| a == b) {
            equal[0].encode(equal.len(), &mut bytes);
        }
        (bytes.len() <= FIRST_STEP_BYTES + branch.bytes / LIST_DIVISOR).then(|| KeyList(bytes.into()))
    }

    /// The inverse of [`KeyList::as_bytes`]. No list is empty.
    pub(super) fn from_bytes(bytes: &[u8]) -> Option<KeyList> {
        (!bytes.is_empty()).then(|| KeyList(bytes.into()))
    }

    pub(super) fn as_bytes(&self) -> &[u8] {
        &self.0
    }

    fn iter(&self) -> impl Iterator<Item = u128> {
        let mut rest = &self.0[..];
        let repeated = core::iter::from_fn(move || Step::decode(&mut rest));
        let steps = repeated.flat_map(|(step, times)| core::iter::repeat_n(step, times));
        steps.scan(0, |key, step| {
            *key = step.after(*key);
            Some(*key)
        })
    }

    fn locate(&self, wanted: u128) -> Position {
        match self.iter().enumerate().take_while(|(_, key)| *key <= wanted).last() {
            Some((rank, key)) if key == wanted => Ok(rank),
            Some((rank, _)) => Err(rank + 1),
            None => Err(0),
        }
    }
}

fn keys_of(branch: &Node) -> impl Iterator<Item = u128> {
    branch.children().iter().flat_map(|page| (0..page.len).map(move |at| prefix(page.leaf().item(at).0)))
}

fn locate_in(branch: &Node, key: u128) -> Position {
    let bytes = key.to_be_bytes();
    let (index, before) = child_of(branch.children(), key, &bytes);
    shifted(position_of(branch.children()[index].leaf().search(&bytes, None)), before)
}

fn position_of((rank, value): (usize, Option<&[u8]>)) -> Position {
    if value.is_some() { Ok(rank) } else { Err(rank) }
}

fn shifted(position: Position, ranks: usize) -> Position {
    position.map(|rank| rank + ranks).map_err(|rank| rank + ranks)
}

/// All of these are for a tree whose keys are sorted, and have 16 bytes. They pin nothing, and read only runs without a list.
impl Tree {
    /// Where a key is.
    #[inline]
    pub(crate) fn locate(&self, key: u128) -> Position {
        match self.run_of(key) {
            None => position_of(self.search(&key.to_be_bytes())),
            Some((run, ranks)) => shifted(self.locate_in_run(run, ranks.clone(), key), ranks.start),
        }
    }

    /// [`Tree::locate`] for many keys. It is quickest if they ascend.
    pub(crate) fn locator(&self) -> impl FnMut(u128) -> Position {
        // The keys of the last run that had a list, and the rank of the first.
        let mut listed = Vec::new();
        let mut first_rank = 0;
        move |key| {
            let is_listed = listed.first().is_some_and(|first| *first <= key) && Some(&key) <= listed.last();
            if !is_listed {
                let around = self.run_of(key).filter(|(run, _)| run.keys_range().contains(&key));
                let found = around.and_then(|(run, ranks)| Some((run.keys.as_ref()?, ranks)));
                let Some((list, ranks)) = found else { return self.locate(key) };
                listed = list.iter().collect::<Vec<u128>>();
                first_rank = ranks.start;
            }
            shifted(listed.binary_search(&key), first_rank)
        }
    }

    /// The key with this rank.
    pub(crate) fn key_at(&self, rank: usize) -> Option<u128> {
        let (branch, ranks) = self.lowest_branch(rank)?;
        match branch.node.run() {
            _ if rank == ranks.start => Some(branch.prefix()),
            Some(run) if rank + 1 == ranks.end => Some(run.last_prefix()),
            _ => self.keys(rank..rank + 1).next(),
        }
    }

    /// The keys with these ranks.
    pub(crate) fn keys(&self, ranks: Range<usize>) -> impl Iterator<Item = u128> {
        self.windows(ranks, false).flat_map(move |window| {
            let (branch, whole) = self.lowest_branch(window.start).expect("a window is inside the tree");
            let (sealed, unsealed) = match branch.node.run() {
                Some(run) => (self.keys_in_run(run, whole, window), 0..0),
                None => (Vec::new(), window),
            };
            sealed.into_iter().chain(self.range(unsealed).map(|(key, _)| prefix(key)))
        })
    }

    /// The run in which a search for the key would end, with its ranks.
    #[inline]
    fn run_of(&self, key: u128) -> Option<(&Arc<Run>, Range<usize>)> {
        let mut subtree = self.root.as_ref()?;
        let mut rank = 0;
        while subtree.sealed_bytes > 0 {
            if let Some(run) = subtree.node.run() {
                return Some((run, rank..rank + subtree.len));
            }
            let children = subtree.node.children();
            let (index, before) = child_of(children, key, &key.to_be_bytes());
            subtree = &children[index];
            rank += before;
        }
        None
    }

    /// The position of a key within the run at `ranks`.
    #[cold]
    fn locate_in_run(&self, run: &Arc<Run>, ranks: Range<usize>, key: u128) -> Position {
        let (first, last) = run.keys_range().into_inner();
        match &run.keys {
            _ if key < first => Err(0),
            _ if key == first => Ok(0),
            _ if key == last => Ok(ranks.len() - 1),
            _ if key > last => Err(ranks.len()),
            // A search in the pages is quicker than a pass over the list.
            Some(list) => run.resident().map_or_else(|| list.locate(key), |pages| locate_in(&pages, key)),
            None => self.fetch(run, ranks.end).map_or(Err(0), |pages| locate_in(&pages, key)),
        }
    }

    /// The keys at `window`, which is a part of the run at `ranks`.
    fn keys_in_run(&self, run: &Arc<Run>, ranks: Range<usize>, window: Range<usize>) -> Vec<u128> {
        let skipped = window.start - ranks.start;
        if let Some(list) = &run.keys {
            return list.iter().skip(skipped).take(window.len()).collect();
        }
        let Some(pages) = self.fetch(run, ranks.end) else { return Vec::new() };
        keys_of(&pages).skip(skipped).take(window.len()).collect()
    }
}

impl Run {
    fn keys_range(&self) -> RangeInclusive<u128> {
        prefix(&self.first_key)..=self.last_prefix()
    }
}
