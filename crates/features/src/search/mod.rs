//! Stores the definitions of indexes and their aliases in the catalog. Each replica then builds its own index (`searches` in
//! `keypact_replica`), and the router asks those (`queries` in `keypact_router`).
//!
//! Every change goes through the catalog's log, with the revision of the table that it has seen. So even a refusal is never based on an
//! outdated copy.

mod definitions;
mod deletion;
mod expiry;
mod vacancy;

use std::sync::Arc;

use bytes::Bytes;
use expiry::Expiry;
use keypact_catalog::{
    Catalog, DATABASES, ExpiryMark, Indexes, RecordChange, Replication, Table, Update, index_coverage,
    index_key,
};
use keypact_data::Command;
use keypact_data::containment::contain;
use keypact_protocol::GroupId;
use keypact_resp::{ErrorReply, Value};
use keypact_router::Services;
use keypact_search::{Definition, Gather, Row, unknown_index};
use keypact_shared::env::notices::{IndexDrop, Notice};
use keypact_shared::errors::has_code;
use keypact_shared::peers::inquiry::Outstanding;
use keypact_support::plant::NodeBug;
use keypact_support::sorted::SortedSet;
use vacancy::VacancyCheck;

use crate::command::Caller;

const NAMES_MAX: usize = 4_096;
const NAME_BYTES_MAX: usize = 1_024;
/// How often a change is planned again after another one came first.
const RETRIES_MAX: u32 = 1_000;
const INDEXES_REMAIN: ErrorReply = ErrorReply::fixed(
    "UNCERTAIN",
    "the keys were deleted, but the catalog could not drop their indexes; repeat the command to finish",
);

struct Request {
    caller: Caller,
    database: u8,
    command: Command,
    /// For a command that has deleted keys, its [`IndexDrop::revision`].
    began_at: Option<u64>,
    retries: u32,
    /// Whether it has passed its [`VacancyCheck`].
    is_vacant: bool,
}

impl Request {
    /// The index of a valid command with `SKIPINITIALSCAN`.
    fn skipping_index(&self, cx: &mut Services<'_>) -> Option<Arc<Definition>> {
        let command = &self.command;
        let is_option = |word: &[u8]| word.eq_ignore_ascii_case(b"SKIPINITIALSCAN");
        match command.spec().name {
            "ft.create" if command.arguments().iter().any(is_option) => {
                Definition::parse(command).ok().filter(Definition::skips_initial_scan).map(Arc::new)
            }
            "ft.alter" if command.argument(2).is_some_and(is_option) => {
                cx.indexes().1.find(self.database, command.argument(1)?).cloned()
            }
            _ => None,
        }
    }
}

#[derive(Default)]
pub struct Search {
    /// Each with its reply if it commits.
    saving: Outstanding<(Request, Value)>,
    scanning: Outstanding<(Request, VacancyCheck)>,
    expiry: Expiry,
}

impl Search {
    /// Takes an `FT.*` command that is no query.
    pub fn command(&mut self, cx: &mut Services<'_>, caller: Caller, database: u8, command: Command) {
        if !command.spec().is_write() {
            let reply = definitions::list(cx.indexes().1, database, &command);
            return cx.reply(caller.session, caller.seq, reply);
        }
        self.start(cx, Request { caller, database, command, began_at: None, retries: 0, is_vacant: false });
    }

    /// Finishes a command whose keys are already deleted.
    pub fn drop_indexes(&mut self, cx: &mut Services<'_>, caller: Caller, database: u8, drop: IndexDrop) {
        let IndexDrop { command, revision } = drop;
        self.start(
            cx,
            Request { caller, database, command, began_at: Some(revision), retries: 0, is_vacant: false },
        );
    }

    fn start(&mut self, cx: &mut Services<'_>, request: Request) {
        let (reply, changes) = plan(cx, request.database, &request.command, request.began_at);
        let skipping = (reply.is_ok() && !request.is_vacant).then(|| request.skipping_index(cx));
        if let Some(definition) = skipping.flatten() {
            return self.scan(cx, request, VacancyCheck::new(definition));
        }
        let tag = self.saving.begin((request, reply));
        cx.change_catalog(tag, Update::Records(changes).encode());
    }

    fn scan(&mut self, cx: &mut Services<'_>, request: Request, mut check: VacancyCheck) {
        let Some((group, page)) = check.next_page(cx.catalog(), request.database) else {
            return self.start(cx, Request { is_vacant: true, ..request });
        };
        let tag = self.saving.reserve();
        self.scanning.insert(tag, (request, check));
        cx.submit(group, tag, page);
    }

    pub fn notice(&mut self, cx: &mut Services<'_>, notice: Notice) {
        self.expiry.notice(cx, &notice);
        let Notice::Reply { tag, value: outcome } = notice else { return };
        if let Some((request, mut check)) = self.scanning.end(tag) {
            return match check.take_page(outcome) {
                Ok(()) => self.scan(cx, request, check),
                Err(reply) => cx.reply(request.caller.session, request.caller.seq, reply),
            };
        }
        let Some((request, reply)) = self.saving.end(tag) else { return };
        let has_deleted_keys = request.began_at.is_some();
        let reply = match &outcome {
            Value::Error(error) if error.message.starts_with("CONFLICT") && request.retries < RETRIES_MAX => {
                return self.start(cx, Request { retries: request.retries + 1, ..request });
            }
            Value::Error(_) if has_deleted_keys && !has_code(&outcome, "UNCERTAIN") => INDEXES_REMAIN.into(),
            Value::Error(_) => outcome,
            _ => reply,
        };
        cx.reply(request.caller.session, request.caller.seq, reply);
    }
}

/// The first partition from this id on that can have documents. Keys move only to higher ids, so a walk in this order misses none.
fn next_group(catalog: &Catalog, database: u8, definition: &Definition, first: GroupId) -> Option<GroupId> {
    let groups =
        definition.prefixes().iter().flat_map(|prefix| catalog.routes().groups_under(database, prefix));
    let is_indexed =
        |id| catalog.group(id).is_some_and(|group| group.policy.replication != Replication::Gossip);
    groups.filter(|id| *id >= first && is_indexed(*id)).min()
}

/// Returns the reply to a command, and the changes that must commit first.
fn plan(
    cx: &mut Services<'_>,
    database: u8,
    command: &Command,
    began_at: Option<u64>,
) -> (Value, Vec<RecordChange>) {
    let limit_bytes = cx.memory().budget().empty_indexes_bytes();
    let (catalog, indexes) = cx.indexes();
    let revision = catalog.tables().revision(Table::Indexes);
    let changes = vec![RecordChange::Expect { table: Table::Indexes, revision }];
    let mut plan = Plan { catalog, indexes, database, command, began_at, limit_bytes, changes };
    (plan.make().unwrap_or_else(Value::Error), plan.changes)
}

/// The changes for one command. A step fails before it adds any.
struct Plan<'a> {
    catalog: &'a Catalog,
    indexes: &'a Indexes,
    database: u8,
    command: &'a Command,
    /// See [`Request::began_at`].
    began_at: Option<u64>,
    /// What all indexes may take without documents.
    limit_bytes: u64,
    changes: Vec<RecordChange>,
}

impl<'a> Plan<'a> {
    fn make(&mut self) -> Result<Value, ErrorReply> {
        let Plan { indexes, database, command, .. } = *self;
        let [name, second] = [1, 2].map(|at| command.argument(at).unwrap_or_default());
        let younger = self.younger_rows()?;
        match (command.spec().name, indexes.row(database, name)) {
            ("flushall", _) if younger.is_empty() => {
                self.changes.push(RecordChange::Clear { table: Table::Indexes })
            }
            ("flushall", _) => (0..DATABASES as u8).for_each(|database| self.flush(database, &younger)),
            ("flushdb", _) => self.flush(database, &younger),
            ("ft.create", Some(_)) => return Err(ErrorReply::fixed("Index", "already exists")),
            ("ft.create", None) => {
                let definition = contain(|| Definition::parse(command))??;
                definition.check_expiry_right(command)?;
                self.define(definition)?;
            }
            ("ft.alter", _) => self.define(contain(|| self.existing(name)?.altered(command))??)?,
            ("ft.dropindex", _)
                if command.arguments().len() > 2 && !Gather::answers(command) && !second.is_empty() =>
            {
                return Err(ErrorReply::err("the only option of FT.DROPINDEX is DD"));
            }
            // Another command has dropped the index whose documents this one has deleted.
            ("ft.dropindex", _) if younger.contains(&index_key(database, name)) => {
                return Err(unknown_index(command));
            }
            ("ft.dropindex", _) => {
                let dropped = self.existing(name)?.name();
                let is_dropped = |(name, row): &(&[u8], &Row)| {
                    *name == dropped || matches!(row, Row::Alias(target) if target == dropped)
                };
                indexes.rows(database).filter(is_dropped).for_each(|(name, _)| self.delete(database, name));
            }
            ("ft.aliasdel", Some(Row::Alias(_))) => {
                self.existing(name).map(|_| self.delete(database, name))?
            }
            ("ft.aliasdel", _) => return Err(ErrorReply::fixed("Alias", "does not exist")),
            (_, Some(Row::Index(_))) => {
                return Err(ErrorReply::fixed("Alias", "conflicts with an existing index name"));
            }
            ("ft.aliasadd", Some(_)) => return Err(ErrorReply::fixed("Alias", "already exists")),
            (_, old) => {
                old.map(|_| self.existing(name)).transpose()?;
                self.put(name, &Row::Alias(Bytes::copy_from_slice(self.existing(second)?.name())))?;
            }
        }
        Ok(Value::ok())
    }

    /// The keys of the rows that were created after the command began to delete keys.
    fn younger_rows(&self) -> Result<SortedSet<Bytes>, ErrorReply> {
        match self.began_at.filter(|_| !NodeBug::FlushDropsNewIndex.is_planted()) {
            Some(revision) => self.catalog.tables().indexes_created_after(revision).ok_or(INDEXES_REMAIN),
            None => Ok(SortedSet::new()),
        }
    }

    /// Drops the indexes of a database, except the younger ones. An alias goes or stays with its index.
    fn flush(&mut self, database: u8, younger: &SortedSet<Bytes>) {
        let indexes = self.indexes;
        for (name, _) in indexes.rows(database) {
            let index = indexes.find(database, name);
            if index.is_none_or(|index| !younger.contains(&index_key(database, index.name()))) {
                self.delete(database, name);
            }
        }
    }

    /// An index that the user may change.
    fn existing(&self, name: &[u8]) -> Result<&'a Definition, ErrorReply> {
        let definition = self.indexes.find(self.database, name).ok_or_else(|| unknown_index(self.command))?;
        definition.check_access(self.command, false).map(|()| &**definition)
    }

    fn define(&mut self, definition: Definition) -> Result<(), ErrorReply> {
        // A temporary index deletes its documents.
        definition.check_access(self.command, definition.idle_limit_ns().is_some())?;
        index_coverage::check_future_gossip(self.catalog, self.database, &definition)?;
        self.catalog.cluster_version().check_index(&definition)?;
        index_coverage::groups(self.catalog, self.database, &definition)?;
        if !self.indexes.fit_with((self.database, &definition), self.catalog, self.limit_bytes) {
            return Err(ErrorReply::fixed(
                "OOM",
                "the indexes would take too much memory even without documents; drop some, or raise 'maxmemory'",
            ));
        }
        let definition = Arc::new(definition);
        self.put(definition.name(), &Row::Index(Arc::clone(&definition)))
    }

    fn put(&mut self, name: &[u8], row: &Row) -> Result<(), ErrorReply> {
        if name.len() > NAME_BYTES_MAX {
            return Err(ErrorReply::err(format!(
                "the name of an index or an alias can have {NAME_BYTES_MAX} bytes"
            )));
        } else if self.indexes.len() >= NAMES_MAX && self.indexes.row(self.database, name).is_none() {
            return Err(ErrorReply::err(format!("a cluster can have {NAMES_MAX} indexes and aliases")));
        }
        self.changes.push(RecordChange::Put {
            table: Table::Indexes,
            key: index_key(self.database, name),
            value: row.encode(),
        });
        Ok(())
    }

    fn delete(&mut self, database: u8, name: &[u8]) {
        let key = index_key(database, name);
        self.changes
            .extend(ExpiryMark::of(self.catalog.tables(), &key).map(|_| ExpiryMark::change(&key, None)));
        self.changes.push(RecordChange::Delete { table: Table::Indexes, key });
    }
}
