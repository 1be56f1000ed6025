//! Describes a value that is kept as a string of bytes, either in a spill file or directly after the description.
//!
//! ```text
//! form u8, value bytes u32, [items u32], [first field deadline u64, last field deadline u64], position | image
//! position   file u32, offset u32, length u32
//! ```
//! A stub answers whatever expiry, eviction and blocked clients ask about a value, so that they need not decode it. Checkpoints hold the
//! stubs of values on disk, so this is a stored format.

use core::ops::Range;

use bytes::Buf;
use smallvec::SmallVec;

use crate::disk::damage::Place;
use crate::values::Kind;

const KIND_MASK: u8 = 0x0f;
const ON_DISK: u8 = 0x10;
const HAS_FIELD_DEADLINES: u8 = 0x20;
const MAY_EXCEED_GOSSIP: u8 = 0x40;

/// Where an [image](super::image) is on disk. No position is used twice while anything refers to it.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) struct Position {
    pub(crate) file: u32,
    pub(crate) offset: u32,
    pub(crate) length: u32,
}

impl Position {
    pub(crate) fn place(self) -> Place {
        Place { file: self.file, offset: self.offset.into() }
    }

    /// Its bytes in the file.
    pub(crate) fn range(self) -> Range<u64> {
        self.offset.into()..u64::from(self.offset) + u64::from(self.length)
    }
}

/// Where a stub's value is.
#[derive(Clone, Copy)]
pub(crate) enum Body<'a> {
    /// The value is *cold*.
    OnDisk(Position),
    /// The value is *compact*: a small paged hash, whose trees would take several times the memory of its fields.
    Inline(&'a [u8]),
}

#[derive(Clone, Copy)]
pub(crate) struct Stub<'a> {
    pub(crate) kind: Kind,
    /// What the value counts towards the partition's replicated size.
    pub(crate) value_bytes: u32,
    /// The length of a collection.
    pub(crate) items: u32,
    pub(crate) first_field_deadline: Option<u64>,
    /// It is set only if every field expires.
    pub(crate) last_field_deadline: Option<u64>,
    pub(crate) may_exceed_gossip: bool,
    pub(crate) body: Body<'a>,
}

impl<'a> Stub<'a> {
    pub(super) fn decode(mut bytes: &'a [u8]) -> Stub<'a> {
        let (form, value_bytes) = (bytes.get_u8(), bytes.get_u32_le());
        let kind = Kind::ALL[usize::from(form & KIND_MASK)];
        let items = if kind == Kind::String { 0 } else { bytes.get_u32_le() };
        let mut deadline =
            || (form & HAS_FIELD_DEADLINES != 0).then(|| bytes.get_u64_le()).filter(|ms| *ms != u64::MAX);
        let (first_field_deadline, last_field_deadline) = (deadline(), deadline());
        let body = match form & ON_DISK {
            0 => Body::Inline(bytes),
            _ => Body::OnDisk(Position {
                file: bytes.get_u32_le(),
                offset: bytes.get_u32_le(),
                length: bytes.get_u32_le(),
            }),
        };
        let may_exceed_gossip = form & MAY_EXCEED_GOSSIP != 0;
        Stub { kind, value_bytes, items, first_field_deadline, last_field_deadline, may_exceed_gossip, body }
    }

    /// Whether `bytes` are a whole stub of a value on disk.
    pub(super) fn is_valid_on_disk(bytes: &[u8]) -> bool {
        let Some(&form) = bytes.first() else { return false };
        let Some(&kind) = Kind::ALL.get(usize::from(form & KIND_MASK)) else { return false };
        let items_bytes = if kind == Kind::String { 0 } else { size_of::<u32>() };
        let deadlines_bytes = if form & HAS_FIELD_DEADLINES == 0 { 0 } else { 2 * size_of::<u64>() };
        form & ON_DISK != 0 && bytes.len() == 1 + 4 * size_of::<u32>() + items_bytes + deadlines_bytes
    }

    /// Returns two parts, which [`Stub::decode`] reads from one buffer.
    pub(super) fn encode(&self) -> (SmallVec<[u8; 40]>, &'a [u8]) {
        let mut head = SmallVec::new();
        head.push(self.kind as u8 | if self.may_exceed_gossip { MAY_EXCEED_GOSSIP } else { 0 });
        head.extend_from_slice(&self.value_bytes.to_le_bytes());
        if self.kind != Kind::String {
            head.extend_from_slice(&self.items.to_le_bytes());
        }
        if let Some(first_ms) = self.first_field_deadline {
            head[0] |= HAS_FIELD_DEADLINES;
            let deadlines = [first_ms, self.last_field_deadline.unwrap_or(u64::MAX)];
            head.extend_from_slice(deadlines.map(u64::to_le_bytes).as_flattened());
        }
        match self.body {
            Body::Inline(image) => (head, image),
            Body::OnDisk(Position { file, offset, length }) => {
                head[0] |= ON_DISK;
                head.extend_from_slice([file, offset, length].map(u32::to_le_bytes).as_flattened());
                (head, &[])
            }
        }
    }

    pub(crate) fn position(&self) -> Option<Position> {
        if let Body::OnDisk(position) = self.body { Some(position) } else { None }
    }
}
