//! The fan-out of a query. Every round goes to all partitions that can hold keys of the index, and fails if one of them does.

pub(crate) mod cursor;
pub(crate) mod supervision;

use bytes::Bytes;
use keypact_catalog::{Catalog, Feature, index_coverage};
use keypact_data::Command;
use keypact_protocol::GroupId;
use keypact_resp::{ErrorReply, Value};
use keypact_search::{Account, Gather, Next, unknown_index};
use keypact_shared::env::Shared;
use keypact_shared::queries::cursors::{Bookmark, Page};
use keypact_support::sorted::SortedMap;
use supervision::Supervision;

use crate::fan_out::Progress;

/// The command that drops indexes once `command` has deleted their keys, and has checked its caller's access to them. By then, an alias
/// may stand for another index.
pub(crate) fn without_alias(command: &Command, database: u8, shared: &mut Shared) -> Command {
    let name = command.argument(1).filter(|_| Gather::answers(command));
    let indexes = shared.indexes.follow(&shared.catalog);
    name.and_then(|name| indexes.find(database, name).filter(|definition| definition.name() != name))
        .and_then(|definition| Command::from_parts(&[b"FT.DROPINDEX", definition.name(), b"DD"]).ok())
        .unwrap_or_else(|| command.clone())
}

#[derive(Default)]
pub(crate) struct Query {
    /// `None` if the index does not exist.
    gather: Option<Gather>,
    /// Where an `FT.CURSOR READ` begins, or why it cannot.
    bookmark: Option<Result<Bookmark, ErrorReply>>,
    skipped_groups: Vec<GroupId>,
    /// Whether it has begun to delete further keys since this was last reset.
    pub(crate) has_progressed: bool,
}

impl Query {
    /// Starts over. A partition refuses a part if its own catalog has another definition, so each attempt takes the latest.
    pub(crate) fn restart(
        &mut self,
        command: &Command,
        database: u8,
        supervision: Option<&mut Supervision>,
        shared: &mut Shared,
    ) {
        let gather = if command.spec().name == "ft.cursor|read" {
            self.resume(command, database, shared)
        } else {
            // A drop keeps to the index whose documents it has begun to delete.
            let begun = self.gather.as_ref().filter(|_| command.spec().is_write());
            let name = begun.map(|gather| gather.definition().name()).or(command.argument(1));
            // The drop of a temporary index gets its `DD` unasked, so it must not reach a permanent successor.
            let was_temporary = begun.is_some_and(|gather| gather.definition().idle_limit_ns().is_some());
            shared
                .indexes
                .follow(&shared.catalog)
                .find(database, name.unwrap_or_default())
                .filter(|definition| !was_temporary || definition.idle_limit_ns().is_some())
                .cloned()
                .map(Gather::new)
        };
        let Shared { catalog, memory, jobs, .. } = shared;
        // A drop has no supervision, and holds the keys of only one round.
        let account = supervision.map_or(Account::private(usize::MAX), |supervision| {
            let prefix = gather.as_ref().and_then(|gather| gather.definition().prefixes().first());
            let keyspace = prefix.and_then(|prefix| catalog.keyspace_of(database, prefix));
            supervision.register(keyspace.map(|keyspace| keyspace.id), jobs);
            supervision.open_account()
        });
        let allowance_bytes =
            catalog.supports(Feature::BoundedQueries).then(|| memory.budget().candidate_bytes());
        let is_compact = catalog.supports(Feature::CompactAggregates);
        self.gather = gather.map(|gather| {
            gather.charged_to(account).fetching_beyond(allowance_bytes).with_compact_aggregates(is_compact)
        });
    }

    fn resume(&mut self, command: &Command, database: u8, shared: &mut Shared) -> Option<Gather> {
        let (bookmark, gather) = match cursor::resume(command, database, shared) {
            Ok((bookmark, gather)) => (Ok(bookmark), Some(gather)),
            Err(error) => (Err(error), None),
        };
        self.bookmark = Some(bookmark);
        self.skipped_groups = cursor::skipped_groups(database, shared);
        gather
    }

    /// Drops what the current attempt holds.
    pub(crate) fn undo(&mut self) {
        self.gather = self.gather.take().map(Gather::restarted);
    }

    pub(crate) fn timeout_ms(&self) -> Option<u64> {
        self.gather.as_ref()?.timeout_ms()
    }

    pub(crate) fn cost_ns(&self, command: &Command) -> u64 {
        self.gather
            .as_ref()
            .map_or(0, |gather| Gather::cost_ns(command, gather.definition()) + gather.extra_cost_ns())
    }

    pub(crate) fn advance(
        &mut self,
        command: &Command,
        mut replies: Vec<Value>,
        database: u8,
        catalog: &Catalog,
    ) -> Result<Progress, ErrorReply> {
        if let Some(Err(error)) = &self.bookmark {
            return Err(error.clone());
        }
        let gather = self.gather.as_mut().ok_or_else(|| unknown_index(command))?;
        let groups = index_coverage::groups(catalog, database, gather.definition())?;
        // These are the replies to deletions, and those of gossip groups.
        replies.retain(|reply| !matches!(reply, Value::Integer(_)));
        loop {
            let parts: Vec<_> = match gather.advance(command, core::mem::take(&mut replies), groups.len())? {
                Next::Done(reply) => {
                    return Ok(match (self.bookmark.take().transpose()?, gather.take_cursor()) {
                        (None, None) => Progress::Done(reply),
                        (from, to) => Progress::Page(Box::new(Page { reply, from, to })),
                    });
                }
                Next::Ask(part) => groups
                    .iter()
                    .filter(|group| !self.skipped_groups.contains(group))
                    .map(|group| Ok((*group, part_for(*group, &part, catalog)?)))
                    .collect::<Result<_, ErrorReply>>()?,
                Next::Delete(keys) => {
                    self.has_progressed = true;
                    deletions(&keys, database, catalog)?
                }
            };
            if !parts.is_empty() {
                return Ok(Progress::Send(parts));
            }
        }
    }
}

/// A gossip group has no documents. It is asked only to show that its keys have not gone to a group that this catalog lacks.
fn part_for(group: GroupId, part: &Command, catalog: &Catalog) -> Result<Command, ErrorReply> {
    if catalog.group(group).is_some_and(|group| group.keeps_own_state()) {
        Command::from_parts(&[b"dbsize"])
    } else {
        Ok(part.clone())
    }
}

fn deletions(keys: &[Bytes], database: u8, catalog: &Catalog) -> Result<Vec<(GroupId, Command)>, ErrorReply> {
    let mut shares: SortedMap<GroupId, Vec<&[u8]>> = SortedMap::new();
    for (group, key) in keys.iter().filter_map(|key| Some((catalog.resolve(database, key)?, key))) {
        shares.entry(group).or_insert_with(|| vec![b"unlink"]).push(key);
    }
    shares.into_iter().map(|(group, words)| Ok((group, Command::from_parts(&words)?))).collect()
}
