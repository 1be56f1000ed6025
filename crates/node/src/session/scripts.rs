//! Script sources at the client's node. `SCRIPT LOAD` and `FUNCTION` change the catalog; `EVAL` fills a local cache.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use keypact_data::script::{self, Call, Digest, Limits};
use keypact_data::{Command, Family, Flags, once};
use keypact_resp::{ErrorReply, Value};

use super::functions::Functions;
use super::pacing::{LONG_SOURCE_BYTES, PacedEngine};
use super::{Caller, Completion, Started, require_upgrade, tag};
use crate::catalog::{Catalog, RecordChange, Table, Update};
use crate::services::Services;

/// The oldest script leaves the local cache beyond either limit.
const MAX_CACHED_BYTES: usize = 64 << 20;
const MAX_CACHED_SCRIPTS: usize = 100_000;
/// A setting that every `SCRIPT FLUSH` changes, so that all nodes empty their local caches.
const FLUSH_MARK: &[u8] = b"script-flush";
/// How often a change of the libraries is planned again after another one came first.
const MAX_RETRIES: u32 = 100;
const NO_SCRIPT: ErrorReply = ErrorReply::fixed("NOSCRIPT", "No matching script. Please use EVAL.");

/// `EVAL`, `FCALL` and their variants.
pub(super) fn is_invocation(command: &Command) -> bool {
    command.spec().family() == Family::Scripting && command.spec().has_keys()
}

/// What a subcommand changes in the catalog, and its reply once that is done.
pub(super) type Change = (Vec<RecordChange>, Value);

struct Saving {
    caller: Caller,
    command: Command,
    reply: Value,
    retries: u32,
}

#[derive(Default)]
struct Cache {
    sources: BTreeMap<Digest, Vec<u8>>,
    order: VecDeque<Digest>,
    bytes: usize,
    flush_mark: Option<Bytes>,
}

pub(super) struct Scripts {
    lua: PacedEngine,
    cache: Cache,
    functions: Functions,
    saving: BTreeMap<u64, Saving>,
    last_tag: u64,
}

impl Scripts {
    pub(super) fn new(limits: Limits) -> Scripts {
        Scripts {
            lua: PacedEngine::new(limits),
            cache: Cache::default(),
            functions: Functions::default(),
            saving: BTreeMap::new(),
            last_tag: tag::FIRST_FREE,
        }
    }

    pub(super) fn lua(&mut self) -> &mut PacedEngine {
        &mut self.lua
    }

    /// Whether a client's command may start now, given what it has to compile. If not, timer [`tag::EVALUATOR`] fires.
    pub(super) fn admits(&mut self, cx: &mut Services<'_>, command: &Command) -> bool {
        let is_eval = |at| {
            command
                .argument(at)
                .and_then(|name| name.get(..4))
                .is_some_and(|name| name.eq_ignore_ascii_case(b"eval"))
        };
        let source = match command.spec().name {
            "eval" | "eval_ro" => command.argument(1),
            "script|load" | "function|load" | "function|restore" => {
                command.arguments().iter().max_by_key(|part| part.len())
            }
            "exec" => None,
            "once" if is_eval(2) || is_eval(4) => {
                return once::inner(command).is_none_or(|inner| self.admits(cx, &inner));
            }
            _ => return true,
        };
        let new = source.filter(|source| {
            source.len() >= LONG_SOURCE_BYTES && !self.cache.sources.contains_key(&script::digest(source))
        });
        self.lua.is_ready_to_compile(cx, new.map_or(0, <[u8]>::len))
    }

    pub(super) fn functions(&self) -> &Functions {
        &self.functions
    }

    pub(super) fn count(&self, catalog: &Catalog) -> usize {
        let loaded =
            catalog.records(Table::Scripts).filter(|(digest, _)| !self.cache.sources.contains_key(*digest));
        self.cache.sources.len() + loaded.count()
    }

    pub(super) fn catalog_changed(&mut self, cx: &Services<'_>) {
        let flush_mark = cx.catalog().record(Table::Settings, FLUSH_MARK);
        if flush_mark != self.cache.flush_mark.as_ref() {
            self.cache = Cache { flush_mark: flush_mark.cloned(), ..Cache::default() };
        }
        self.functions.refresh(cx.catalog());
    }

    /// Compiles a script and keeps it on this node.
    pub(super) fn cache(&mut self, source: &[u8]) -> Result<Digest, ErrorReply> {
        let (digest, cache) = (script::digest(source), &mut self.cache);
        if let Entry::Vacant(entry) = cache.sources.entry(digest) {
            self.lua.engine().load_script(&digest, source)?;
            entry.insert(source.to_vec());
            cache.order.push_back(digest);
            cache.bytes += source.len();
        }
        while (cache.bytes > MAX_CACHED_BYTES || cache.order.len() > MAX_CACHED_SCRIPTS)
            && let Some(oldest) = cache.order.pop_front()
        {
            cache.bytes -= cache.sources.remove(&oldest).map_or(0, |source| source.len());
        }
        Ok(digest)
    }

    fn find<'a>(&'a self, catalog: &'a Catalog, name: &[u8]) -> Option<(Digest, &'a [u8])> {
        let mut digest = Digest::try_from(name).ok()?;
        digest.make_ascii_lowercase();
        let cached = self.cache.sources.get(&digest).map(Vec::as_slice);
        Some((digest, cached.or_else(|| catalog.record(Table::Scripts, &digest).map(|source| &source[..]))?))
    }

    pub(super) fn is_read_only(&self, catalog: &Catalog, command: &Command) -> bool {
        let first = command.argument(1).unwrap_or_default();
        match command.spec().name {
            "eval" => script::declares_no_writes(first),
            "evalsha" => {
                self.find(catalog, first).is_some_and(|(_, source)| script::declares_no_writes(source))
            }
            name => name == "fcall" && self.functions.is_read_only(first),
        }
    }

    /// Turns an invocation into a call that carries its source, so that any leader can run it.
    pub(super) fn resolve(&mut self, cx: &Services<'_>, command: &Command) -> Result<Command, ErrorReply> {
        let (digest, source) = self.source(cx, command)?;
        Ok(Call::new(command, &digest, source)?.to_command())
    }

    /// The script or library that an invocation names.
    pub(super) fn source<'a>(
        &'a mut self,
        cx: &'a Services<'_>,
        command: &'a Command,
    ) -> Result<(Digest, &'a [u8]), ErrorReply> {
        require_upgrade(cx)?;
        let first = command.argument(1).unwrap_or_default();
        match command.spec().name {
            "eval" | "eval_ro" => Ok((script::key_count(command).and_then(|_| self.cache(first))?, first)),
            "evalsha" | "evalsha_ro" => self.find(cx.catalog(), first).ok_or(NO_SCRIPT),
            _ => self.functions.find(first).ok_or(ErrorReply::err("Function not found")),
        }
    }

    /// A subcommand of `SCRIPT` or `FUNCTION`.
    pub(super) fn command(
        &mut self,
        cx: &mut Services<'_>,
        caller: Caller,
        command: Command,
    ) -> Result<Started, ErrorReply> {
        require_upgrade(cx)?;
        if command.spec().flags.contains(Flags::DENYOOM) && cx.is_out_of_memory(crate::DEFAULT) {
            return Ok(Started::Answered(crate::errors::out_of_memory()));
        }
        Ok(self.run(cx, caller, command, 0).map_or(Started::Pending, Started::Answered))
    }

    fn run(
        &mut self,
        cx: &mut Services<'_>,
        caller: Caller,
        command: Command,
        retries: u32,
    ) -> Option<Value> {
        let (changes, reply) = self.plan(cx, &command).unwrap_or_else(|error| (Vec::new(), error.into()));
        if changes.is_empty() {
            return Some(reply);
        }
        self.last_tag += 1;
        self.saving.insert(self.last_tag, Saving { caller, command, reply, retries });
        cx.change_catalog(self.last_tag, Update::Records(changes).encode());
        None
    }

    pub(super) fn saved(&mut self, cx: &mut Services<'_>, tag: u64, outcome: Value) -> Option<Completion> {
        let Saving { caller, command, reply, retries } = self.saving.remove(&tag)?;
        self.catalog_changed(cx);
        let reply = match &outcome {
            Value::Error(error) if error.message.starts_with("CONFLICT") && retries < MAX_RETRIES => {
                self.run(cx, caller, command, retries + 1)?
            }
            Value::Error(_) => outcome,
            _ => reply,
        };
        Some((caller, reply))
    }

    fn plan(&mut self, cx: &Services<'_>, command: &Command) -> Result<Change, ErrorReply> {
        let arguments: Vec<&[u8]> = command.arguments().iter().skip(2).collect();
        match command.spec().name {
            "script|load" => {
                let digest = self.cache(arguments[0])?;
                let is_new = cx.catalog().record(Table::Scripts, &digest).is_none();
                let change = is_new.then(|| put(Table::Scripts, &digest, arguments[0]));
                Ok((change.into_iter().collect(), Value::bulk(digest.to_vec())))
            }
            "script|exists" => {
                let found = arguments
                    .iter()
                    .map(|name| Value::Integer(self.find(cx.catalog(), name).is_some().into()));
                Ok((Vec::new(), Value::Array(found.collect())))
            }
            "script|flush" if is_flush_mode(&arguments) => {
                let mark = [cx.boot_id().to_le_bytes(), self.last_tag.to_le_bytes()].concat();
                Ok((
                    vec![
                        RecordChange::Clear { table: Table::Scripts },
                        put(Table::Settings, FLUSH_MARK, &mark),
                    ],
                    Value::ok(),
                ))
            }
            "script|flush" => Err(ErrorReply::err("SCRIPT FLUSH only support SYNC|ASYNC option")),
            "script|debug" if arguments[0].eq_ignore_ascii_case(b"no") => Ok((Vec::new(), Value::ok())),
            "script|debug" => Err(ErrorReply::fixed("UNSUPPORTED", "there is no script debugger")),
            "script|kill" | "function|kill" => {
                Err(ErrorReply::fixed("NOTBUSY", "No scripts in execution right now."))
            }
            name => self.functions.plan(self.lua.engine(), name, &arguments),
        }
    }
}

pub(crate) fn put(table: Table, key: &[u8], value: &[u8]) -> RecordChange {
    RecordChange::Put { table, key: key.to_vec().into(), value: value.to_vec().into() }
}

pub(super) fn is_flush_mode(arguments: &[&[u8]]) -> bool {
    match arguments {
        [mode] => mode.eq_ignore_ascii_case(b"sync") || mode.eq_ignore_ascii_case(b"async"),
        _ => arguments.is_empty(),
    }
}
