//! Checks before a transaction's commit that the node has the capacity for the commands that run after it.
//!
//! Those cannot undo the commit. So if a subscription, a library or a report would be refused for its memory, `EXEC` is refused instead.

use keypact_catalog::{Catalog, Table};
use keypact_data::{Command, Flags, script};
use keypact_resp::ErrorReply;
use keypact_router::Services;
use keypact_shared::ids::SessionId;
use keypact_support::sorted::{SortedMap, SortedSet};

use super::memory::{INDEXED_NAME_BYTES, names_bytes};
use super::transaction::{OUT_OF_MEMORY, Transaction};
use super::{Sessions, reply_limit, scripts};

/// An estimate of what a library's row takes besides its source. The names of its functions are known only once it has run.
const LIBRARY_OVERHEAD_BYTES: usize = 1 << 10;

/// The sizes of the catalog's tables, as the transaction's commands change them in turn.
struct Tables<'a> {
    catalog: &'a Catalog,
    sizes: SortedMap<Table, usize>,
    loaded_scripts: SortedSet<script::Digest>,
    longest_script_bytes: usize,
    are_scripts_flushed: bool,
}

impl Tables<'_> {
    fn new(catalog: &Catalog) -> Tables<'_> {
        Tables {
            catalog,
            sizes: SortedMap::new(),
            loaded_scripts: SortedSet::new(),
            longest_script_bytes: 0,
            are_scripts_flushed: false,
        }
    }

    fn bytes(&self, table: Table) -> usize {
        self.sizes.get(&table).copied().unwrap_or_else(|| self.catalog.tables().bytes(table))
    }

    fn grow(&mut self, table: Table, added_bytes: usize) -> Result<(), ErrorReply> {
        let bytes = self.bytes(table) + added_bytes;
        self.sizes.insert(table, bytes);
        table.check_size(bytes)
    }

    fn load_script(&mut self, source: &[u8]) -> Result<(), ErrorReply> {
        let digest = script::digest(source);
        self.longest_script_bytes = self.longest_script_bytes.max(source.len());
        let is_stored =
            !self.are_scripts_flushed && self.catalog.tables().get(Table::Scripts, &digest).is_some();
        if is_stored || !self.loaded_scripts.insert(digest) {
            return Ok(());
        }
        self.grow(Table::Scripts, digest.len() + source.len())
    }

    /// A replaced library still counts, as it does in the catalog's own check.
    fn load_library(&mut self, command: &Command, source: &[u8]) -> Result<(), ErrorReply> {
        let bytes_before = self.bytes(Table::Functions);
        self.grow(Table::Functions, source.len() + LIBRARY_OVERHEAD_BYTES)?;
        // Afterwards only the new one counts.
        if command.spec().name == "function|load" {
            let replaced_bytes = self.stored_library_bytes(library_name(source)).min(bytes_before);
            self.sizes.insert(Table::Functions, self.bytes(Table::Functions) - replaced_bytes);
        }
        Ok(())
    }

    fn stored_library_bytes(&self, name: &[u8]) -> usize {
        self.catalog.tables().get(Table::Functions, name).map_or(0, |row| row.len())
    }

    fn follow(&mut self, command: &Command) -> Result<(), ErrorReply> {
        let argument = |at| command.argument(at).unwrap_or_default();
        match command.spec().name {
            "script|load" => self.load_script(argument(2))?,
            "script|flush" => {
                self.sizes.insert(Table::Scripts, 0);
                self.loaded_scripts.clear();
                self.are_scripts_flushed = true;
            }
            "function|load" => self.load_library(command, argument(command.arguments().len() - 1))?,
            "function|restore" => {
                if argument(3).eq_ignore_ascii_case(b"flush") {
                    self.sizes.insert(Table::Functions, 0);
                }
                self.load_library(command, argument(2))?;
            }
            "function|delete" => {
                let deleted_bytes = self.stored_library_bytes(argument(2));
                self.sizes
                    .insert(Table::Functions, self.bytes(Table::Functions).saturating_sub(deleted_bytes));
            }
            "function|flush" => _ = self.sizes.insert(Table::Functions, 0),
            _ => {}
        }
        Ok(())
    }
}

/// The name in a library's first line, such as `#!lua name=jobs`.
fn library_name(source: &[u8]) -> &[u8] {
    let first_line = source.split(|byte| *byte == b'\n').next().unwrap_or_default();
    let mut words = first_line.split(u8::is_ascii_whitespace);
    words.find_map(|word| word.strip_prefix(b"name=")).unwrap_or_default()
}

impl Sessions {
    /// Takes a transaction that has left its connection. O(commands).
    ///
    /// # Errors
    /// The reason to discard it.
    pub(super) fn check_capacity(
        &self,
        cx: &Services<'_>,
        session: SessionId,
        transaction: &Transaction,
    ) -> Result<(), ErrorReply> {
        if transaction.has_failed || transaction.later_commands().next().is_none() {
            return Ok(());
        }
        self.check_subscriptions(cx, session, transaction)?;
        let mut tables = Tables::new(cx.catalog());
        let mut reply_bytes = transaction.report_bytes;
        for command in transaction.later_commands() {
            if command.spec().flags.contains(Flags::DENYOOM) && scripts::lacks_memory(cx) {
                return Err(OUT_OF_MEMORY);
            }
            tables.follow(command)?;
            reply_bytes += self.sources_in_reply_bytes(&tables, command);
        }
        if reply_bytes > transaction.reply_bytes_max && transaction.has_effects() {
            return Err(reply_limit::SPENT);
        }
        Ok(())
    }

    fn check_subscriptions(
        &self,
        cx: &Services<'_>,
        session: SessionId,
        transaction: &Transaction,
    ) -> Result<(), ErrorReply> {
        let is_subscription =
            |command: &&Command| matches!(command.spec().name, "subscribe" | "psubscribe" | "ssubscribe");
        let adds_names =
            |command: &&Command| is_subscription(command) || command.spec().name == "client|tracking";
        let adding = transaction.later_commands().filter(adds_names);
        self.check_growth(cx, session, adding.map(|command| names_bytes(command, INDEXED_NAME_BYTES)).sum())?;
        let subscriptions = transaction.later_commands().filter(is_subscription);
        let names = subscriptions.flat_map(|command| command.arguments().iter().skip(1));
        self.pubsub.subscriptions().check_growth(session, names)
    }

    /// The size of the scripts and libraries that a command returns.
    fn sources_in_reply_bytes(&self, tables: &Tables<'_>, command: &Command) -> usize {
        let has_word = |word: &[u8]| command.arguments().iter().any(|given| given.eq_ignore_ascii_case(word));
        match command.spec().name {
            "function|dump" => tables.bytes(Table::Functions),
            "function|list" if has_word(b"withcode") && !has_word(b"libraryname") => {
                tables.bytes(Table::Functions)
            }
            "function|list" => self.scripts.functions().listing_bytes(command),
            "script|show" => {
                let known = self.scripts.find(tables.catalog, command.argument(2).unwrap_or_default());
                known.map_or(tables.longest_script_bytes, |(_, source)| source.len())
            }
            _ => 0,
        }
    }
}
