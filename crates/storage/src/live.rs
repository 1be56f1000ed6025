//! Reads the checkpoints and the log of a directory that is in use, so that one replica can be reloaded without a restart.
//!
//! Nothing is written. Files come and go meanwhile, so a read can fail although the directory is sound, and may then be repeated.

use bytes::Bytes;
use keypact_protocol::{GroupId, Lsn};

use crate::checkpoint::CheckpointReader;
use crate::disk::Disk;
use crate::scrub::{LogExtent, read_segment};
use crate::segments::segment_name;
use crate::{StorageError, Wal, inventory};

/// A directory, and the part of its log that was durable at some moment.
#[derive(Debug)]
pub struct LiveReader<D> {
    disk: D,
    log: LogExtent,
}

impl<D: Disk> LiveReader<D> {
    /// `log` must describe the log on `disk`.
    pub fn new(disk: D, log: LogExtent) -> LiveReader<D> {
        LiveReader { disk, log }
    }

    /// Reads the directory of this log.
    pub fn beside(wal: &Wal<D>) -> LiveReader<D> {
        let mut log = LogExtent::default();
        log.update(wal);
        LiveReader::new(wal.disk.clone(), log)
    }

    /// Visits the metadata of the group's checkpoint and then its chunks, if it has one.
    ///
    /// # Errors
    /// [`StorageError`] if the file is damaged, missing or unreadable.
    pub fn checkpoint(&self, group: GroupId, visit: &mut dyn FnMut(Bytes)) -> Result<(), StorageError> {
        let mut listed = inventory::read(&self.disk)?.into_iter().flatten();
        let Some((_, id)) = listed.find(|(other, _)| *other == group) else { return Ok(()) };
        let reader = CheckpointReader::open(&self.disk, group, id)?;
        visit(reader.meta());
        for chunk in reader.chunks() {
            visit(chunk?);
        }
        Ok(())
    }

    /// Visits the records in order, from the start of the segment that holds `from`.
    ///
    /// # Errors
    /// [`StorageError`] if a segment is damaged, missing or unreadable.
    pub fn records(&self, from: Lsn, visit: &mut dyn FnMut(Lsn, GroupId, Bytes)) -> Result<(), StorageError> {
        for &(sequence, _) in self.log.0.iter().skip_while(|(_, last)| *last < from) {
            let name = segment_name(sequence);
            let shown = self.disk.describe(&name);
            let file =
                self.disk.open(&name).map_err(|error| StorageError::io("open", shown.clone(), error))?;
            read_segment(file, shown, sequence, &self.log, &mut |record| {
                visit(record.lsn, record.group, record.body)
            })?;
        }
        Ok(())
    }
}
