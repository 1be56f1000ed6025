//! Appends values to a spill file, and replaces them by stubs. The same job writes the runs of large collections, which need no such step.
//!
//! Each [image](crate::store::image) follows a checksum that depends on its position, so bytes from another place never pass for it.

use core::ops::Range;
use std::sync::Arc;

use keypact_protocol::Bug;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::load::Load;
use crate::containers::tree::runs::RunFiles;
use crate::disk::file::File;
use crate::store::slot::Slot;
use crate::store::stub::{Body, Position};
use crate::store::{Store, image};

pub(super) const CHECKSUM_BYTES: usize = 8;

pub(super) fn checksum_seed(at: Position) -> u64 {
    u64::from(at.file) << 32 | u64::from(at.offset)
}

pub(super) fn checksum(at: Position, image: &[u8]) -> [u8; CHECKSUM_BYTES] {
    xxh3_64_with_seed(image, checksum_seed(at)).to_le_bytes()
}

/// What an entry must still be for its new stub to be valid.
enum Origin {
    Memory(Slot),
    Disk(Position),
}

/// Values and runs to be written by a job. Its result must be installed before the partition plans another.
#[derive(Default)]
pub struct Spill {
    values: Option<Append>,
    runs: Option<RunWork>,
    /// How long the most recently used of the values has been idle.
    pub idle_ms: u64,
}

enum RunWork {
    /// Writing the sealed runs frees this much memory.
    Write(Arc<RunFiles>, u64),
    Compact(Arc<RunFiles>),
}

/// The result of a [`Spill`].
pub struct Spilled {
    values: Option<Appended>,
    runs: Result<(), String>,
}

/// Whole values, and the file that they go to.
struct Append {
    file: Arc<File>,
    values: Vec<Slot>,
    /// The values that a compaction moves.
    moved: Load,
}

struct Appended {
    file: Arc<File>,
    /// The size of the write.
    bytes: Result<u64, String>,
    stubs: Vec<(Origin, Slot)>,
}

impl Spill {
    /// A step of the compaction of the runs' files.
    pub(super) fn compacting(runs: &Arc<RunFiles>) -> Spill {
        Spill { runs: Some(RunWork::Compact(Arc::clone(runs))), ..Spill::default() }
    }

    /// The memory that it will free.
    pub fn freed_bytes(&self) -> u64 {
        let run_bytes = if let Some(RunWork::Write(_, bytes)) = self.runs { bytes } else { 0 };
        run_bytes + self.values.as_ref().map_or(0, Append::freed_bytes)
    }

    /// Writes the values and the runs. It blocks.
    pub fn run(self) -> Spilled {
        let runs = match self.runs {
            Some(RunWork::Write(files, _)) => files.write(),
            Some(RunWork::Compact(files)) => files.compact(),
            None => Ok(()),
        };
        Spilled { values: self.values.map(Append::run), runs }
    }
}

impl Append {
    fn freed_bytes(&self) -> u64 {
        self.values.iter().map(Slot::value_bytes).sum()
    }

    fn run(self) -> Appended {
        let mut buffer =
            Vec::with_capacity((self.freed_bytes() + self.moved.bytes()) as usize + 16 * self.values.len());
        let Append { file, values, moved } = self;
        let moved = moved.run().values.into_iter().map(|(from, value)| (Some(from), value));
        let mut encoded = Vec::new();
        for (from, value) in moved.chain(values.into_iter().map(|value| (None, value))) {
            let start = buffer.len();
            buffer.extend_from_slice(&[0; CHECKSUM_BYTES]);
            image::encode(&value, &mut buffer);
            encoded.push((from, value, start..buffer.len()));
        }
        if encoded.is_empty() {
            return Appended { file, bytes: Ok(0), stubs: Vec::new() };
        }
        let position = |offset: u64, range: &Range<usize>| {
            let [offset, length] = [offset as usize + range.start, range.len()]
                .map(|bytes| u32::try_from(bytes).expect("a file has less than 4 GiB"));
            Position { file: file.id, offset, length }
        };
        let bytes = buffer.len() as u64;
        // A sync pads the file, so the offset is known only during the write.
        let written = file.append_with(|offset| {
            for (.., range) in &encoded {
                let (sum, image) = buffer[range.clone()].split_at_mut(CHECKSUM_BYTES);
                sum.copy_from_slice(&checksum(position(offset, range), image));
            }
            &buffer
        });
        let offset = *written.as_ref().unwrap_or(&0);
        let to_stub = |(from, value, range): (Option<Position>, Slot, Range<usize>)| {
            let stub = value.to_stub(Body::OnDisk(position(offset, &range)));
            (from.map_or(Origin::Memory(value), Origin::Disk), stub)
        };
        let stubs = encoded.into_iter().map(to_stub).collect();
        Appended { bytes: written.map(|_| bytes), file, stubs }
    }
}

impl Spilled {
    /// Why the write has failed, if it has. The values then stay where they are.
    pub fn error(&self) -> Option<&str> {
        let of_values = self.values.as_ref().and_then(|values| values.bytes.as_ref().err());
        of_values.or(self.runs.as_ref().err()).map(String::as_str)
    }
}

impl Store {
    /// `entries` are clones in the order of the table, whose values leave whole. Returns `None` if there are none, and no run waits either.
    pub(super) fn begin_spill(&mut self, entries: Vec<Slot>) -> Option<Spill> {
        let values = self.begin_append(entries);
        let files = Some(&self.spill.as_ref()?.runs).filter(|files| files.has_unwritten());
        let runs = files.map(|files| RunWork::Write(Arc::clone(files), files.unwritten_bytes()));
        (values.is_some() || runs.is_some()).then_some(Spill { values, runs, idle_ms: 0 })
    }

    fn begin_append(&mut self, entries: Vec<Slot>) -> Option<Append> {
        let rank = self.locate(entries.first()?.key()).rank();
        let (stubs, values): (Vec<_>, _) = entries.into_iter().partition(Slot::is_cold);
        let file = self.spill.as_mut()?.begin_write(rank);
        Some(Append { file, values, moved: self.load_of(stubs) })
    }

    pub(crate) fn finish_spill(&mut self, spilled: Spilled) {
        let Some(Appended { file, bytes, stubs }) = spilled.values else { return };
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
