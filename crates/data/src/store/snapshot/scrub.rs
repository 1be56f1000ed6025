//! Reads the values and runs that a [linked checkpoint](super::linked) refers to, so that their damage is found before they are needed.
//!
//! It continues after a failure, which is [noted](crate::disk::damage) for the replica like that of any other reader. The values can be
//! far larger than all other files, and outlast many checkpoints. So one turn reads only a part of them, and the next continues at the same
//! link of whichever checkpoint is current then. Checkpoints list their keys in about the same order.

use bytes::{Buf, BytesMut};

use super::linked::STUB;
use super::records::{HEADER_BYTES, Record};
use super::{CHECKSUM_BYTES, CHUNK_HEADER_BYTES, END, MAGIC_3, META_BYTES};
use crate::containers::tree::runs::links::{Piece, split_list};
use crate::disk::SpillArea;
use crate::disk::linked::LinkedFiles;
use crate::store::slot::Slot;
use crate::store::spill::{Load, StringReader};

/// A turn reads this much, and so many times what it has read of the checkpoint.
const TURN_BYTES: u64 = 256 << 20;
const TURN_BYTES_PER_CHECKPOINT_BYTE: u64 = 4;
/// Stubs are read together once they are so many, or their keys and values have this size. A larger value is read in such pieces.
const STUBS_MAX: usize = 4_096;
const BATCH_BYTES: u64 = 1 << 20;

type Pace<'a> = dyn FnMut(u64) -> bool + 'a;

/// How far the values of one group have been read.
#[derive(Clone, Copy, Default, Debug)]
pub struct ValueScrub {
    passed_links: u64,
}

impl ValueScrub {
    /// Takes one turn. `read_checkpoint` must pass the chunks of the group's checkpoint in order, until its argument returns false.
    /// `pace` is told of the bytes as they are read, and returns false to end the turn. It blocks.
    pub fn take_turn(
        &mut self,
        area: &SpillArea,
        pace: &mut Pace<'_>,
        read_checkpoint: impl FnOnce(&mut dyn FnMut(&[u8]) -> bool),
    ) {
        let mut turn = Turn {
            area,
            pace,
            first_link: self.passed_links,
            links: 0,
            left_bytes: TURN_BYTES,
            input: BytesMut::new(),
            ignored_bytes: META_BYTES,
            stubs: Vec::new(),
            batch_bytes: 0,
            is_complete: false,
        };
        read_checkpoint(&mut |chunk| turn.take_chunk(chunk).is_some());
        turn.read_stubs();
        self.passed_links = if turn.is_complete { 0 } else { turn.links.max(turn.first_link) };
    }
}

/// Its methods return `None` to end it.
struct Turn<'a, 'p> {
    area: &'a SpillArea,
    pace: &'a mut Pace<'p>,
    /// The number of the first link that it reads, and of the next one in the checkpoint.
    first_link: u64,
    links: u64,
    left_bytes: u64,
    /// The start of a record, after so many bytes that are of no interest.
    input: BytesMut,
    ignored_bytes: usize,
    stubs: Vec<Slot>,
    batch_bytes: u64,
    is_complete: bool,
}

impl Turn<'_, '_> {
    fn take_chunk(&mut self, chunk: &[u8]) -> Option<()> {
        let is_linked = chunk.get(CHECKSUM_BYTES..)?.starts_with(&MAGIC_3.to_le_bytes());
        (is_linked && (self.pace)(chunk.len() as u64)).then_some(())?;
        self.left_bytes += TURN_BYTES_PER_CHECKPOINT_BYTE * chunk.len() as u64;
        self.input.extend_from_slice(chunk.get(CHUNK_HEADER_BYTES..)?);
        loop {
            let ignored_bytes = self.ignored_bytes.min(self.input.len());
            self.input.advance(ignored_bytes);
            self.ignored_bytes -= ignored_bytes;
            let Some(&tag) = self.input.first() else { return Some(()) };
            if tag == END {
                self.is_complete = true;
                return None;
            }
            let is_link = Record { tag, key: &[], value: &[], number: 0 }.is_link();
            let length = Record::needed_bytes(&self.input);
            if self.input.len() < if is_link { length } else { HEADER_BYTES } {
                return Some(());
            }
            if is_link {
                let bytes = self.input.split_to(length);
                self.take_link(Record::parse(&bytes)?)?;
            } else {
                self.ignored_bytes = length;
            }
        }
    }

    fn take_link(&mut self, record: Record<'_>) -> Option<()> {
        (self.left_bytes > 0).then_some(())?;
        self.links += 1;
        if self.links <= self.first_link {
            return Some(());
        }
        if record.tag != STUB {
            return self.read_runs(record);
        }
        let stub = record.to_cold_slot()?;
        let length = u64::from(stub.position()?.length);
        if length > BATCH_BYTES {
            return self.read_in_pieces(&stub);
        }
        self.batch_bytes += length + record.key.len() as u64;
        self.stubs.push(stub);
        if self.stubs.len() >= STUBS_MAX || self.batch_bytes >= BATCH_BYTES {
            self.read_stubs()
        } else {
            Some(())
        }
    }

    fn charge(&mut self, bytes: u64) -> Option<()> {
        self.left_bytes = self.left_bytes.saturating_sub(bytes);
        (self.pace)(bytes).then_some(())
    }

    /// Here and below, a file is gone only if the checkpoint has been replaced meanwhile.
    fn read_runs(&mut self, record: Record<'_>) -> Option<()> {
        let (_, mut pieces) = split_list(record.value)?;
        while !pieces.is_empty() {
            if let Piece::Run(link) = Piece::take(&mut pieces)?
                && let Some(file) = self.area.file(link.file)
            {
                _ = link.read(&file).map_err(|failure| failure.of_key(record.key));
                self.charge(link.length as u64)?;
            }
        }
        Some(())
    }

    fn read_in_pieces(&mut self, stub: &Slot) -> Option<()> {
        let at = stub.position()?;
        let Some(file) = self.area.file(at.file) else { return Some(()) };
        let mut reader = StringReader::new(at, file);
        while reader.left_bytes() > 0
            && let Ok(piece) = reader.read(BATCH_BYTES as usize).map_err(|failure| failure.of_key(stub.key()))
        {
            self.charge(piece.len() as u64)?;
        }
        Some(())
    }

    fn read_stubs(&mut self) -> Option<()> {
        let mut files = LinkedFiles::default();
        let mut stubs = core::mem::take(&mut self.stubs);
        stubs.retain(|stub| {
            let file = stub.position().and_then(|at| self.area.file(at.file));
            file.inspect(|file| files.insert(file)).is_some()
        });
        self.batch_bytes = 0;
        let read_bytes = Load::new(stubs, |id| files.get(id)).verify();
        self.charge(read_bytes)
    }
}
