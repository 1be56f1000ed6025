//! Files for the parts of change feeds that have left memory. Each is a sequence of blocks, whose labels and bodies the caller defines.
//!
//! ```text
//! block   magic "kpS1", label bytes u32, body bytes u64, body checksum u64, checksum of those and the label u64, label, body
//! ```
//! Nothing is synced, because a lost block costs only a new copy for some reader. A crash may therefore damage any block, which
//! the checksums detect. For the same reason, no error here needs to stop the node.

use std::collections::BTreeMap;
use std::io;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use bytes::Bytes;

use crate::disk::{Disk, File, read_full};
use crate::layout::{body_checksum, checksum};

const MAGIC: [u8; 4] = *b"kpS1";
const HEADER_BYTES: usize = 32;
/// The part of the header that its checksum covers.
const CHECKED_BYTES: usize = 24;

pub(crate) fn name_of(number: u64) -> String {
    format!("feed-{number:016x}.seg")
}

pub(crate) fn number_of(name: &str) -> Option<u64> {
    let number = u64::from_str_radix(name.strip_prefix("feed-")?.strip_suffix(".seg")?, 16).ok()?;
    (name_of(number) == name).then_some(number)
}

/// Where a block's body is.
#[derive(Clone, Copy, Debug)]
struct Body {
    offset: u64,
    bytes: u64,
    checksum: u64,
}

impl Body {
    fn end(self) -> u64 {
        self.offset + self.bytes
    }
}

fn damaged(what: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, what)
}

/// The label and the body of the block at `offset`, if its header is whole and the file is long enough.
fn read_header(file: &impl File, offset: u64, file_bytes: u64) -> io::Result<Option<(Bytes, Body)>> {
    let mut header = [0; HEADER_BYTES];
    if read_full(file, offset, &mut header)? < HEADER_BYTES || header[..4] != MAGIC {
        return Ok(None);
    }
    let word = |at: usize| u64::from_le_bytes(*header[at..].first_chunk().expect("it is within the header"));
    let label_bytes = word(0) >> 32;
    let body =
        Body { offset: offset + HEADER_BYTES as u64 + label_bytes, bytes: word(8), checksum: word(16) };
    if body.offset.saturating_add(body.bytes) > file_bytes {
        return Ok(None);
    }
    let mut label = vec![0; label_bytes as usize];
    read_full(file, offset + HEADER_BYTES as u64, &mut label)?;
    let is_whole = body_checksum(&header[..CHECKED_BYTES], checksum(&label)) == word(CHECKED_BYTES);
    Ok(is_whole.then(|| (label.into(), body)))
}

/// Checks the blocks in the first `written_bytes` of a file. Returns the offset of the first damaged one. `pace` is told of the bytes as
/// they are read, and returns false to end the check early.
pub(crate) fn find_damage(
    file: &impl File,
    written_bytes: u64,
    pace: &mut dyn FnMut(u64) -> bool,
) -> io::Result<Option<u64>> {
    let file_bytes = file.len()?;
    let mut bytes = Vec::new();
    let mut offset = 0;
    while offset < written_bytes {
        let Some((_, body)) = read_header(file, offset, file_bytes)? else { return Ok(Some(offset)) };
        bytes.resize(body.bytes as usize, 0);
        read_full(file, body.offset, &mut bytes)?;
        if checksum(&bytes) != body.checksum {
            return Ok(Some(offset));
        }
        if !pace(body.end() - offset) {
            break;
        }
        offset = body.end();
    }
    Ok(None)
}

/// How many bytes of whole blocks each file must have. A clone follows the same files, from any thread.
#[derive(Clone, Debug, Default)]
pub struct FeedExtents(Arc<Mutex<BTreeMap<u64, u64>>>);

impl FeedExtents {
    pub(crate) fn lock(&self) -> MutexGuard<'_, BTreeMap<u64, u64>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The feed files of a data directory, by number. Blocks are addressed by their index in a file. No file is kept open.
#[derive(Debug)]
pub struct FeedFiles<D: Disk> {
    disk: D,
    /// For each file that was scanned or created.
    bodies: BTreeMap<u64, Vec<Body>>,
    extents: FeedExtents,
}

impl<D: Disk> FeedFiles<D> {
    /// Reads nothing yet.
    pub fn new(disk: D) -> FeedFiles<D> {
        FeedFiles { disk, bodies: BTreeMap::new(), extents: FeedExtents::default() }
    }

    /// What the files must hold, for scrubs.
    pub fn extents(&self) -> FeedExtents {
        self.extents.clone()
    }

    /// The numbers of the files that exist, in ascending order.
    ///
    /// # Errors
    /// The directory cannot be listed.
    pub fn list(&self) -> io::Result<Vec<u64>> {
        Ok(self.disk.list()?.iter().filter_map(|name| number_of(name)).collect())
    }

    /// Makes the file of an earlier process readable. Returns the labels of its blocks, up to the first damaged header.
    ///
    /// # Errors
    /// The file cannot be opened or read.
    pub fn scan(&mut self, number: u64) -> io::Result<Vec<Bytes>> {
        let file = self.disk.open(&name_of(number))?;
        let (file_bytes, mut labels, mut bodies) = (file.len()?, Vec::new(), Vec::<Body>::new());
        while let Some((label, body)) =
            read_header(&file, bodies.last().map_or(0, |it| it.end()), file_bytes)?
        {
            labels.push(label);
            bodies.push(body);
        }
        self.extents.lock().insert(number, bodies.last().map_or(0, |body| body.end()));
        self.bodies.insert(number, bodies);
        Ok(labels)
    }

    /// Appends the block with this index. Index 0 creates the file.
    ///
    /// # Errors
    /// The write has failed, or an earlier one to the same file has.
    pub fn append(&mut self, (number, index): (u64, usize), label: &[u8], body: &[u8]) -> io::Result<()> {
        let file =
            if index == 0 { self.disk.create(&name_of(number)) } else { self.disk.open(&name_of(number)) }?;
        let bodies = self.bodies.entry(number).or_default();
        if bodies.len() != index {
            return Err(damaged("the block before is missing"));
        }
        let (offset, body_sum) = (bodies.last().map_or(0, |it| it.end()), checksum(body));
        let label_bytes = u32::try_from(label.len()).map_err(io::Error::other)?.to_le_bytes();
        let body_bytes = body.len() as u64;
        let mut head =
            [&MAGIC[..], &label_bytes, &body_bytes.to_le_bytes(), &body_sum.to_le_bytes()].concat();
        head.extend(body_checksum(&head, checksum(label)).to_le_bytes());
        head.extend_from_slice(label);
        file.write_at(offset, &head)?;
        file.write_at(offset + head.len() as u64, body)?;
        bodies.push(Body { offset: offset + head.len() as u64, bytes: body_bytes, checksum: body_sum });
        self.extents.lock().insert(number, offset + head.len() as u64 + body_bytes);
        Ok(())
    }

    /// The body of a block.
    ///
    /// # Errors
    /// The block does not exist, cannot be read, or is damaged.
    pub fn read(&self, (number, index): (u64, usize)) -> io::Result<Bytes> {
        let body = self.bodies.get(&number).and_then(|bodies| bodies.get(index));
        let body = body.ok_or_else(|| damaged("the block was not written"))?;
        let mut bytes = vec![0; body.bytes as usize];
        read_full(&self.disk.open(&name_of(number))?, body.offset, &mut bytes)?;
        if checksum(&bytes) != body.checksum {
            return Err(damaged("a block does not match its checksum"));
        }
        Ok(bytes.into())
    }

    /// Deletes a file, if it exists. That is durable with the next sync of the directory.
    ///
    /// # Errors
    /// The file cannot be deleted.
    pub fn delete(&mut self, number: u64) -> io::Result<()> {
        self.bodies.remove(&number);
        self.extents.lock().remove(&number);
        match self.disk.remove(&name_of(number)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            result => result,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::MemoryDisk;

    const BLOCKS: [(&str, &str); 3] = [("a", "first"), ("", ""), ("ccc", "third")];

    fn written() -> MemoryDisk {
        let disk = MemoryDisk::new();
        let mut files = FeedFiles::new(disk.clone());
        for (index, (label, body)) in BLOCKS.iter().enumerate() {
            files.append((7, index), label.as_bytes(), body.as_bytes()).unwrap();
            assert_eq!(files.read((7, index)).unwrap(), body);
        }
        assert!(files.append((7, 4), b"", b"").is_err() && files.append((7, 0), b"", b"").is_err());
        disk
    }

    /// The blocks that another process finds whole.
    fn found(disk: &MemoryDisk) -> Vec<(Bytes, Bytes)> {
        let mut files = FeedFiles::new(disk.clone());
        let labels = files.scan(7).unwrap().into_iter().enumerate();
        labels.filter_map(|(index, label)| Some((label, files.read((7, index)).ok()?))).collect()
    }

    #[test]
    fn a_flipped_bit_loses_blocks_and_changes_none() {
        let all = BLOCKS.map(|(label, body)| (Bytes::from(label), Bytes::from(body)));
        assert_eq!(found(&written()), all);
        for bit in 0..written().open(&name_of(7)).unwrap().len().unwrap() * 8 {
            let (disk, mut byte) = (written(), [0]);
            let file = disk.open(&name_of(7)).unwrap();
            file.read_at(bit / 8, &mut byte).unwrap();
            file.write_at(bit / 8, &[byte[0] ^ 1 << (bit % 8)]).unwrap();
            assert!(find_damage(&file, file.len().unwrap(), &mut |_| true).unwrap().is_some(), "bit {bit}");
            let blocks = found(&disk);
            assert!(blocks.len() < all.len() && blocks.iter().all(|block| all.contains(block)), "bit {bit}");
        }
    }

    #[test]
    fn only_its_own_files_are_listed_and_deleted() {
        let disk = written();
        ["feed-7.seg", "feed-notes.txt"].iter().for_each(|name| _ = disk.create(name).unwrap());
        let mut files = FeedFiles::new(disk.clone());
        assert_eq!(files.list().unwrap(), [7]);
        (0..2).for_each(|_| files.delete(7).unwrap());
        assert_eq!(disk.list().unwrap(), ["feed-7.seg", "feed-notes.txt"]);
    }
}
