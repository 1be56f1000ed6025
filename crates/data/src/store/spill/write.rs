//! Appends values to a spill file, and replaces them by stubs.
//!
//! Each [image](crate::store::image) follows a checksum that depends on its position, so bytes from another place never pass for it.

use std::sync::Arc;

use keypact_protocol::Bug;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::load::Load;
use crate::disk::area::File;
use crate::store::slot::Slot;
use crate::store::stub::{Body, Position};
use crate::store::{Store, image};

pub(super) const CHECKSUM_BYTES: usize = 8;

pub(super) fn checksum(at: Position, image: &[u8]) -> [u8; CHECKSUM_BYTES] {
    xxh3_64_with_seed(image, u64::from(at.file) << 32 | u64::from(at.offset)).to_le_bytes()
}

/// What an entry must still be for its new stub to be valid.
enum Origin {
    Memory(Slot),
    Disk(Position),
}

/// Values to be written by a job. Its result must be installed before the partition plans another.
pub struct Spill {
    file: Arc<File>,
    offset: u64,
    values: Vec<Slot>,
    /// The values that a compaction moves.
    moved: Load,
    /// How long the most recently used of the values has been idle.
    pub idle_ms: u64,
}

/// The result of a [`Spill`].
pub struct Spilled {
    file: Arc<File>,
    /// The new size of the file.
    bytes: Result<u64, String>,
    stubs: Vec<(Origin, Slot)>,
}

impl Spill {
    /// The memory that it will free.
    pub fn freed_bytes(&self) -> u64 {
        self.values.iter().map(Slot::value_bytes).sum()
    }

    /// Writes the values. It blocks.
    pub fn run(self) -> Spilled {
        let mut buffer =
            Vec::with_capacity((self.freed_bytes() + self.moved.bytes()) as usize + 16 * self.values.len());
        let Spill { file, offset, values, moved, .. } = self;
        let mut append = |value: &Slot| {
            let start = buffer.len();
            buffer.extend_from_slice(&[0; CHECKSUM_BYTES]);
            image::encode(value, &mut buffer);
            let [offset, length] = [offset as usize + start, buffer.len() - start]
                .map(|bytes| u32::try_from(bytes).expect("a file has less than 4 GiB"));
            let (at, (sum, image)) =
                (Position { file: file.id, offset, length }, buffer[start..].split_at_mut(CHECKSUM_BYTES));
            sum.copy_from_slice(&checksum(at, image));
            value.to_stub(Body::OnDisk(at))
        };
        let mut stubs: Vec<_> = moved
            .run()
            .values
            .into_iter()
            .map(|(from, value)| (Origin::Disk(from), append(&value)))
            .collect();
        for value in values {
            let stub = append(&value);
            stubs.push((Origin::Memory(value), stub));
        }
        let written = if buffer.is_empty() { Ok(()) } else { file.append(offset, &buffer) };
        Spilled { bytes: written.map(|()| offset + buffer.len() as u64), file, stubs }
    }
}

impl Spilled {
    /// Why the write has failed, if it has. The values then stay where they are.
    pub fn error(&self) -> Option<&str> {
        self.bytes.as_ref().err().map(String::as_str)
    }
}

impl Store {
    /// `entries` are clones in the order of the table. Returns `None` if there are none.
    pub(super) fn begin_spill(&mut self, entries: Vec<Slot>) -> Option<Spill> {
        let rank = self.locate(entries.first()?.key()).rank();
        let (stubs, values): (Vec<_>, _) = entries.into_iter().partition(Slot::is_cold);
        let (file, offset) = self.spill.as_mut()?.begin_write(rank);
        Some(Spill { file, offset, values, moved: self.load_of(stubs), idle_ms: 0 })
    }

    pub(crate) fn finish_spill(&mut self, Spilled { file, bytes, stubs }: Spilled) {
        let bytes = bytes.ok();
        let is_valid =
            self.spill.as_mut().is_some_and(|files| files.end_write(&file, bytes)) && bytes.is_some();
        for (origin, stub) in stubs {
            // The copy is made on this thread. The worker's own would keep a page of its allocator alive.
            self.change_form(Slot::clone(&stub), |current| match &origin {
                _ if !is_valid => false,
                Origin::Memory(clone) => {
                    current.is_unchanged_from(clone) || Bug::ChangedValueSpilled.is_planted()
                }
                Origin::Disk(from) => current.position() == Some(*from),
            });
            if let Origin::Memory(clone) = origin {
                self.garbage.add_clone(clone);
            }
        }
    }
}
