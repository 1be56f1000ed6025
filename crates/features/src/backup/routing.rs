//! Divides a backup's records among the partitions of the cluster that restores it.

use keypact_catalog::{Catalog, DATABASES, Feature, KeyspaceDescriptor, RecordChange, Table, quoted};
use keypact_data::acl::User;
use keypact_data::backup::{Reader, Sink, needs_upgrade};
use keypact_data::containment::contain;
use keypact_data::internal::PLAIN_VALUE_BYTES;
use keypact_data::{Command, Family};
use keypact_protocol::GroupId;
use keypact_resp::ErrorReply;
use keypact_router::Services;
use keypact_search::Row;
use keypact_support::plant::NodeBug;
use keypact_support::sorted::SortedMap;

use super::layout::{self, READERS_TABLE, TABLES};
use super::marker::Scope;
use crate::feed::consumers::Inherited;

/// More than the catalog's tables can hold, counting [`ROW_BYTES`] for each row.
const ROWS_BYTES_MAX: usize = 256 << 20;
const ROW_BYTES: usize = 16;

/// The position in a backup's stream, and the catalog rows found so far.
#[derive(Default)]
pub(super) struct Router {
    reader: Reader,
    /// The key of a huge record that is being passed on in pieces, and the number of bytes that it lacks.
    huge: (Vec<u8>, usize),
    state: RoutingState,
}

#[derive(Default)]
struct RoutingState {
    database: u8,
    rows: Vec<(usize, RecordChange)>,
    readers: Vec<Inherited>,
    rows_bytes: usize,
    needs_extension: bool,
    needs_version_5: bool,
}

/// Each partition's share of some bytes of the stream.
#[derive(Default)]
pub(super) struct Shares {
    pub(super) records: SortedMap<GroupId, Vec<u8>>,
    /// For gossip groups, with their sizes.
    pub(super) commands: SortedMap<GroupId, Vec<(usize, Command)>>,
}

struct Dividing<'a> {
    catalog: &'a Catalog,
    /// In the restore of one keyspace, it takes all keys, whatever their database in the backup.
    only: Option<&'a KeyspaceDescriptor>,
    state: &'a mut RoutingState,
    shares: Shares,
}

impl Router {
    pub(super) fn divide(
        &mut self,
        catalog: &Catalog,
        scope: &Scope,
        bytes: &[u8],
    ) -> Result<Shares, ErrorReply> {
        let only = scope.keyspace(catalog);
        if only.is_none() && *scope != Scope::Cluster && !bytes.is_empty() {
            return Err(ErrorReply::err(format!("{scope} does not exist")));
        }
        let mut dividing = Dividing { catalog, only, state: &mut self.state, shares: Shares::default() };
        let (piece, bytes) = bytes.split_at(bytes.len().min(self.huge.1));
        if !piece.is_empty() {
            dividing.piece(&self.huge.0, piece)?;
            self.huge.1 -= piece.len();
        }
        self.reader.read(bytes, &mut dividing)?;
        if catalog.supports(Feature::LargeValues)
            && let Some((key, start, missing)) = self.reader.take_huge_start()
        {
            dividing.data(&key, &[], None)?;
            dividing.piece(&key, &start)?;
            dividing.state.needs_extension = true;
            self.huge = (key, missing);
        }
        Ok(dividing.shares)
    }

    /// Whether a record so far can be loaded only by an extended write. The cluster then supports those.
    pub(super) fn needs_extension(&self) -> bool {
        self.state.needs_extension
    }

    /// The same for the version 5 mark.
    pub(super) fn needs_version_5(&self) -> bool {
        self.state.needs_version_5
    }

    /// The catalog rows with their sizes, after the last bytes.
    pub(super) fn finish(self, cx: &Services<'_>) -> Result<Vec<(usize, RecordChange)>, ErrorReply> {
        if !self.reader.is_at_boundary() || self.huge.1 > 0 {
            return Err(ErrorReply::err("the backup ends inside a record"));
        }
        let mut rows = self.state.rows;
        rows.extend(Inherited::rows(cx, self.state.readers));
        Ok(rows)
    }
}

impl RoutingState {
    /// Returns the row's size.
    fn count_row(&mut self, key: &[u8], value: &[u8]) -> Result<usize, ErrorReply> {
        let size = key.len() + value.len() + ROW_BYTES;
        self.rows_bytes += size;
        if self.rows_bytes > ROWS_BYTES_MAX {
            return Err(ErrorReply::err("the backup's catalog is too large"));
        }
        Ok(size)
    }
}

impl Dividing<'_> {
    fn group_of(&self, key: &[u8]) -> Result<GroupId, ErrorReply> {
        let database = self.only.map_or(self.state.database, |only| self.catalog.databases().number_of(only));
        self.catalog
            .resolve(database, key)
            .ok_or_else(|| ErrorReply::err(format!("database {database} has no keyspace")))
    }

    /// Passes on a piece of a record whose key has been checked.
    fn piece(&mut self, key: &[u8], bytes: &[u8]) -> Result<(), ErrorReply> {
        self.shares.records.entry(self.group_of(key)?).or_default().extend_from_slice(bytes);
        Ok(())
    }
}

impl Sink for Dividing<'_> {
    fn database(&mut self, database: u64) -> Result<(), ErrorReply> {
        let known = u8::try_from(database).ok().filter(|database| usize::from(*database) < DATABASES);
        self.state.database = known.ok_or(ErrorReply::err("the backup names an unknown database"))?;
        Ok(())
    }

    fn row(&mut self, table: u64, key: &[u8], value: &[u8]) -> Result<(), ErrorReply> {
        if self.only.is_some() {
            return Err(ErrorReply::err("the restore of one keyspace takes only keys"));
        }
        if table == READERS_TABLE && self.catalog.supports(Feature::InheritedReaders) {
            self.state.count_row(key, value)?;
            self.state.readers.push(Inherited::parse(key, value)?);
            return Ok(());
        }
        let table: Table =
            *TABLES.get(table as usize).ok_or(ErrorReply::err("the backup has an unknown table"))?;
        if table == Table::Users
            && let Some(user) = User::decode(value)
        {
            self.catalog.cluster_version().check_user(&user)?;
        }
        if table == Table::Indexes && !self.catalog.supports(Feature::Indexes) {
            return Err(ErrorReply::err("the backup has search indexes; upgrade all nodes first"));
        }
        if table == Table::Indexes
            && !self.catalog.supports(Feature::IndexOptions)
            && let Ok(Some(Row::Index(definition))) = contain(|| Row::decode(&value.to_vec().into()))
        {
            self.catalog.cluster_version().check_index(&definition)?;
        }
        let size = self.state.count_row(key, value)?;
        self.state.rows.push((size, RecordChange::put(table, key, value)));
        Ok(())
    }

    fn data(&mut self, key: &[u8], record: &[u8], command: Option<&Command>) -> Result<(), ErrorReply> {
        let group = self.group_of(key)?;
        if let Some(only) = self.only
            && self.catalog.group(group).is_none_or(|group| group.keyspace != only.id)
        {
            let key = quoted(key);
            let name = &only.name;
            return Err(ErrorReply::err(format!("key {key} does not belong to keyspace '{name}'")));
        }
        if let Some([before, after]) = needs_upgrade(record, self.catalog.version()) {
            return Err(ErrorReply::err(format!("{before}{}{after}; upgrade all nodes first", quoted(key))));
        }
        self.state.needs_extension |= needs_upgrade(record, Feature::ExtendedWrites.version() - 1).is_some();
        self.state.needs_version_5 |=
            needs_upgrade(record, Feature::Version5Commands.version() - 1).is_some();
        if record.len() > PLAIN_VALUE_BYTES && command.is_none() {
            // Without the mark, the partition refuses a string of this size.
            self.state.needs_extension |= self.catalog.supports(Feature::LargeValues);
        }
        let is_ranked =
            |command: &Command| matches!(command.spec().family(), Family::List | Family::SortedSet);
        if command.is_some_and(is_ranked) && !self.catalog.supports(Feature::GossipTypes) {
            let key = quoted(key);
            return Err(ErrorReply::err(format!(
                "{key} is a gossip list or sorted set; upgrade all nodes first"
            )));
        }
        if !layout::is_gossip(self.catalog, group) {
            self.shares.records.entry(group).or_default().extend_from_slice(record);
            if NodeBug::RestoreDropsDeadlines.is_planted() {
                let persist = Command::from_parts(&[b"PERSIST", key])?;
                self.shares.commands.entry(group).or_default().push((key.len(), persist));
            }
            return Ok(());
        }
        let command =
            command.filter(|command| command.spec().family() != Family::Internal).ok_or_else(|| {
                let key = quoted(key);
                let partition = layout::describe(self.catalog, group);
                ErrorReply::err(format!(
                    "key {key} would go to {partition}, which uses gossip, unlike its source"
                ))
            })?;
        self.shares.commands.entry(group).or_default().push((record.len() + key.len(), command.clone()));
        Ok(())
    }
}

/// Groups items in order, so that each group has at most `max_bytes` or one item.
pub(super) fn batches<T>(items: Vec<(usize, T)>, max_bytes: usize) -> Vec<Vec<T>> {
    let mut batches = Vec::<Vec<T>>::new();
    let mut bytes = 0;
    for (size, item) in items {
        bytes += size;
        match batches.last_mut().filter(|_| bytes <= max_bytes) {
            Some(batch) => batch.push(item),
            None => {
                batches.push(vec![item]);
                bytes = size;
            }
        }
    }
    batches
}
