//! Checks that `SKIPINITIALSCAN` has nothing to skip. An index is derived from its replica's keys, which do not record when they were
//! written, so it cannot leave out the older ones.

use std::sync::Arc;

use bytes::Bytes;
use keypact_catalog::Catalog;
use keypact_data::{Command, entry};
use keypact_protocol::GroupId;
use keypact_resp::{ErrorReply, Value};
use keypact_search::Definition;
use keypact_shared::errors;
use keypact_support::sorted::CompactSort;

const FIRST_CURSOR: Bytes = Bytes::from_static(b"0");
const OCCUPIED: ErrorReply = ErrorReply::fixed(
    "ERR",
    "SKIPINITIALSCAN is supported only while no document has a prefix of the index; leave it out to index them",
);

/// A scan of the partitions, which ends at the first document.
pub(super) struct VacancyCheck {
    definition: Arc<Definition>,
    /// They ascend, and none begins with another.
    prefixes: Vec<Vec<u8>>,
    /// It matches what all prefixes have in common.
    pattern: Vec<u8>,
    group: GroupId,
    cursor: Bytes,
}

impl VacancyCheck {
    pub(super) fn new(definition: Arc<Definition>) -> VacancyCheck {
        let mut prefixes = definition.prefixes().to_vec();
        prefixes.compact_sort();
        prefixes.dedup_by(|longer, shorter| longer.starts_with(shorter));
        let first = prefixes[0].iter().enumerate();
        let common =
            first.take_while(|(at, byte)| prefixes.iter().all(|prefix| prefix.get(*at) == Some(*byte)));
        let pattern = common.flat_map(|(_, byte)| [b'\\', *byte]).chain(*b"*").collect();
        VacancyCheck { definition, prefixes, pattern, group: GroupId(0), cursor: FIRST_CURSOR }
    }

    /// Returns `None` once the check has passed.
    pub(super) fn next_page(&mut self, catalog: &Catalog, database: u8) -> Option<(GroupId, Command)> {
        let group = super::next_group(catalog, database, &self.definition, self.group)?;
        if self.group != group {
            self.group = group;
            self.cursor = FIRST_CURSOR;
        }
        let kind: &[u8] = if self.definition.is_on_hashes() { b"hash" } else { b"ReJSON-RL" };
        let words: [&[u8]; 8] =
            [b"SCAN", &self.cursor, b"MATCH", &self.pattern, b"TYPE", kind, b"COUNT", b"2000"];
        Some((group, Command::from_parts(&words).expect("it has its arity")))
    }

    /// An error is the client's reply.
    pub(super) fn take_page(&mut self, reply: Value) -> Result<(), Value> {
        let Value::Array(fields) = reply else {
            return Err(if entry::is_wrong_partition(&reply) { errors::repartitioning() } else { reply });
        };
        let mut fields = fields.into_iter();
        let cursor = fields.next();
        let is_document = |key: &[u8]| {
            let after = self.prefixes.partition_point(|prefix| prefix[..] <= *key);
            self.prefixes[..after].last().is_some_and(|prefix| key.starts_with(prefix))
        };
        if fields
            .flat_map(keypact_shared::wire::resp_value::elements)
            .any(|key| key.as_bytes().is_some_and(is_document))
        {
            return Err(OCCUPIED.into());
        }
        self.cursor = cursor.as_ref().and_then(Value::as_bytes).map_or(FIRST_CURSOR, Bytes::copy_from_slice);
        self.group.0 += u64::from(self.cursor == FIRST_CURSOR);
        Ok(())
    }
}
