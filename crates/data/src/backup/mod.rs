//! The record stream of a backup, which does not depend on how keys were partitioned.
//!
//! It consists of the records of a snapshot, with deadlines in Unix time, and three more kinds:
//!
//! ```text
//! tag    key             value                number
//! 0x40   empty           empty                the database of the keys that follow
//! 0x41   a row's key     the row's value      a catalog table
//! 0x42   empty           an encoded command   0; a `ONCE` token, or part of a gossip key
//! ```

mod replay;
#[cfg(test)]
mod tests;

use keypact_partitioning::range::RangeKey;

#[doc(hidden)]
pub use self::replay::Replay;
use crate::Partition;
pub use crate::entry::restore::{Operation, entry};
pub use crate::store::backup::{Page, Reader, Sink, needs_upgrade, put_database, put_row};
use crate::store::scope::position_of;

impl Partition {
    /// Whether no split has moved the end of the partition's range away from `end`.
    pub fn ends_at(&self, end: Option<&RangeKey>) -> bool {
        let own = &self.store.scope.end;
        own.is_empty() || end.is_some_and(|end| *position_of(end) == **own)
    }

    /// Whether this could be the target of a split or a relocation that has not received all its keys.
    pub fn may_await_import(&self) -> bool {
        let scope = &self.store.scope;
        let is_untouched = self.is_empty() && self.store.tokens.records == 0;
        self.store.target.is_importing
            || (scope.order.is_some() && !scope.imported && (is_untouched || !scope.import_cursor.is_empty()))
    }

    /// Starts an export of the current state, replacing one with the same `id`. Until it ends, the old value of each
    /// overwritten key is kept.
    pub fn begin_export(&mut self, id: u64) {
        self.walker().begin_export(id);
    }

    /// Whether the export is open. Installing a snapshot ends all exports.
    pub fn has_export(&self, id: u64) -> bool {
        self.walks().has_export(id)
    }

    /// The next page of the keys that `owns` accepts; `None` if the export is not open. The last page ends it.
    pub fn export_page(&mut self, id: u64, max_bytes: usize, owns: &dyn Fn(&[u8]) -> bool) -> Option<Page> {
        self.walker().export_page(id, max_bytes, owns)
    }

    /// Ends an export, if it is open.
    pub fn end_export(&mut self, id: u64) {
        self.walker().end_export(id);
    }

    /// The latest restore attempt, and how many of its entries are applied.
    pub fn restore_position(&self) -> (u64, u64) {
        (self.store.restore.attempt, self.store.restore.next)
    }
}
