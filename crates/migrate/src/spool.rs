//! Records that are written once and read once, in memory or beyond 8 MiB in an unnamed temporary file.

use std::fs::{self, File};
use std::io::{self, BufRead, BufReader, Cursor, Read, Seek, Write};
use std::os::unix::fs::OpenOptionsExt;

use crate::host::{self};

const MEMORY_BYTES: usize = 8 << 20;

/// Each record has `N` byte strings.
#[derive(Default)]
pub(super) struct Spool<const N: usize> {
    file: Option<File>,
    tail: Vec<u8>,
}

pub(super) fn temporary_file() -> io::Result<File> {
    let path = std::env::temp_dir().join(format!("keypact-spool-{:x}", host::random()?));
    let file = File::options().read(true).write(true).create_new(true).mode(0o600).open(&path)?;
    fs::remove_file(path).map(|()| file)
}

impl<const N: usize> Spool<N> {
    /// After an error the spool must be dropped.
    pub(super) fn push(&mut self, record: [&[u8]; N]) -> io::Result<()> {
        for string in record {
            self.tail.extend(u32::try_from(string.len()).map_err(io::Error::other)?.to_le_bytes());
            self.tail.extend_from_slice(string);
        }
        if self.tail.len() > MEMORY_BYTES {
            let file = self.file.take().map_or_else(temporary_file, Ok);
            file.and_then(|file| self.file.insert(file).write_all(&self.tail)).map_err(|error| {
                let directory = std::env::temp_dir();
                io::Error::other(format!("cannot write a temporary file in {}: {error}", directory.display()))
            })?;
            self.tail.clear();
        }
        Ok(())
    }

    pub(super) fn into_records(self) -> io::Result<impl Iterator<Item = io::Result<[Vec<u8>; N]>>> {
        let mut reader: Box<dyn BufRead> = match self.file {
            Some(mut file) => {
                file.rewind()?;
                Box::new(BufReader::new(file).chain(Cursor::new(self.tail)))
            }
            None => Box::new(Cursor::new(self.tail)),
        };
        Ok(std::iter::from_fn(move || read_record(&mut *reader).transpose()))
    }
}

fn read_record<const N: usize>(reader: &mut dyn BufRead) -> io::Result<Option<[Vec<u8>; N]>> {
    if reader.fill_buf()?.is_empty() {
        return Ok(None);
    }
    let mut record = std::array::from_fn(|_| Vec::new());
    for string in &mut record {
        let mut length = [0; 4];
        reader.read_exact(&mut length)?;
        string.resize(u32::from_le_bytes(length) as usize, 0);
        reader.read_exact(string)?;
    }
    Ok(Some(record))
}
