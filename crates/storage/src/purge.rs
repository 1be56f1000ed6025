//! Removes old records from the log's files. Dropping them is not enough: a recycled segment keeps its bytes
//! until they are overwritten, and a quiet log stays in one segment for ever.

use keypact_protocol::Lsn;

use crate::disk::Disk;
use crate::error::StorageError;
use crate::wal::Wal;

#[doc(hidden)]
impl<D: Disk> Wal<D> {
    /// Continues the log in a new file. Returns the last LSN in the older files, or `None` if the disk has no
    /// room for another. A purge that a restart interrupts must begin again.
    pub fn begin_purge(&mut self) -> Result<Option<Lsn>, StorageError> {
        self.check_alive()?;
        self.fail_on_error(|wal| {
            wal.delete_spares()?;
            if !wal.prepare_first_pages()? {
                return Ok(None);
            }
            if wal.is_segment_empty() {
                wal.write_empty_frame()?;
            }
            wal.switch_segment()?;
            // Recovery needs a frame in the oldest segment, which this one may now become.
            wal.write_empty_frame()?;
            wal.sync()?;
            wal.recycled_from = wal.current.sequence;
            Ok(Some(wal.written))
        })
    }

    /// Durably deletes those older files. The caller must need none of their records.
    pub fn finish_purge(&mut self) -> Result<(), StorageError> {
        let older = self.segments.iter().take_while(|segment| segment.sequence < self.recycled_from);
        let Some((index, &newest)) = older.enumerate().last() else { return self.check_alive() };
        self.drop_before(newest.last.next());
        self.sync()?;
        self.note_durable()?;
        self.sync()?;
        assert!(self.droppable() > index, "a synced frame says that the segments are not needed");
        self.fail_on_error(|wal| (0..=index).try_for_each(|_| wal.drop_oldest()))
    }
}
