//! Script sources at the client's node. `SCRIPT LOAD` and `FUNCTION` change the catalog; `EVAL` fills a local cache.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;

use bytes::Bytes;
use keypact_catalog::Attachment;
use keypact_catalog::Catalog;
use keypact_catalog::CatalogLease;
use keypact_catalog::DEFAULT_KEYSPACE;
use keypact_catalog::Feature;
use keypact_catalog::RecordChange;
use keypact_catalog::Table;
use keypact_catalog::Update;
use keypact_data::internal::{COMPILE_NS_PER_BYTE, Program, Selects};
use keypact_data::script::{self, Call, Digest, Engine};
use keypact_data::{Command, Family, once};
use keypact_resp::{ErrorReply, Value};
use keypact_router::Services;
use keypact_shared::ids::SessionId;
use keypact_shared::jobs::{Lane, Output};
use keypact_support::sorted::{SortedMap, SortedSet};
use keypact_support::units::MS;

use super::compiler::Compiler;
use super::functions::{self, Functions, Loaded};
use crate::command::{Caller, Completion, Started, require_upgrade, tag};

/// A setting that every `SCRIPT FLUSH` changes, so that all nodes empty their local caches.
const FLUSH_MARK: &[u8] = b"script-flush";
/// How often a change of the libraries is planned again after another one came first.
const MAX_RETRIES: u32 = 100;
const NO_SCRIPT: ErrorReply = ErrorReply::fixed("NOSCRIPT", "No matching script. Please use EVAL.");

/// `EVAL`, `FCALL` and their variants.
pub(super) fn is_invocation(command: &Command) -> bool {
    command.spec().family() == Family::Scripting && command.spec().has_keys()
}

/// Whether no library may be added.
pub(super) fn lacks_memory(cx: &Services<'_>) -> bool {
    let default = cx.catalog().keyspace(DEFAULT_KEYSPACE).map_or(&[][..], |default| &default.groups);
    default.iter().any(|group| cx.is_out_of_memory(*group))
}

/// A script or a library.
pub(super) struct Code<'a> {
    pub(super) digest: Digest,
    pub(super) source: &'a [u8],
    pub(super) selects: Selects,
}

impl Code<'_> {
    /// Whether this invocation must run as a [selecting](super::selecting) call.
    #[inline]
    pub(super) fn may_select(&self, invocation: &Command, catalog: &Catalog) -> bool {
        self.selects != Selects::Never
            && self.selects.in_call(invocation)
            && catalog.supports(Feature::SelectingScripts)
    }
}

/// A command that a partition can run.
pub(super) struct Resolved {
    pub(super) command: Command,
    /// It is the call of a script that may call `SELECT`.
    pub(super) may_select: bool,
}

/// What a subcommand changes in the catalog, and its reply once that is done.
pub(super) type Change = (Vec<RecordChange>, Value);

/// A subcommand that changes the catalog.
struct Request {
    caller: Caller,
    attachment: Option<Attachment>,
    command: Command,
    libraries: Loaded,
    retries: u32,
}

#[derive(Default)]
pub(super) struct Scripts {
    compiler: Compiler,
    functions: Functions,
    /// Requests whose library a job loads, by tag.
    loading: SortedMap<u64, Request>,
    /// Requests whose change is on its way into the catalog, with their replies.
    saving: SortedMap<u64, (Request, Value)>,
    tags_drawn: u64,
    /// The revision of the stored scripts, and when this node first saw it.
    stored: (u64, u64),
    /// The stored scripts that were called at that revision. The sources share the catalog's memory.
    called: BTreeMap<Digest, (Bytes, Selects)>,
}

impl Scripts {
    /// Whether a client's command may start now, given what it has to compile. If not, [`Scripts::on_compiled`] names the connection later.
    pub(super) fn admits(&mut self, cx: &mut Services<'_>, session: SessionId, command: &Command) -> bool {
        let is_eval = |at| {
            command
                .argument(at)
                .and_then(|name| name.get(..4))
                .is_some_and(|name| name.eq_ignore_ascii_case(b"eval"))
        };
        let source = match command.spec().name {
            "eval" | "eval_ro" => command.argument(1),
            "script|load" => command.argument(2),
            "once" if is_eval(2) || is_eval(4) => {
                return once::inner(command).is_none_or(|inner| self.admits(cx, session, &inner));
            }
            _ => None,
        };
        source.is_none_or(|source| self.compiler.admits(cx, session, source))
    }

    pub(super) fn on_compiled(&mut self, cx: &mut Services<'_>, output: Output) -> SortedSet<SessionId> {
        self.compiler.on_compiled(cx, output)
    }

    pub(super) fn functions(&self) -> &Functions {
        &self.functions
    }

    pub(super) fn count(&self, catalog: &Catalog) -> usize {
        let loaded = catalog
            .tables()
            .rows(Table::Scripts)
            .filter(|(digest, _)| self.compiler.source(digest).is_none());
        self.compiler.len() + loaded.count()
    }

    pub(super) fn catalog_changed(&mut self, cx: &Services<'_>) {
        self.compiler.follow_flushes(cx.catalog().tables().get(Table::Settings, FLUSH_MARK));
        self.functions.refresh(cx.catalog());
        let revision = cx.catalog().tables().revision(Table::Scripts);
        if revision != self.stored.0 {
            self.stored = (revision, cx.now_ns());
            self.called.clear();
        }
    }

    /// For a script that is stored already. Another client may have loaded it just now, so that some nodes still hold a lease without it.
    /// A change without an effect is acknowledged only after that has ended.
    fn await_spread(&mut self, cx: &mut Services<'_>) -> Option<RecordChange> {
        self.catalog_changed(cx);
        let (revision, seen_ns) = self.stored;
        let now_ns = cx.now_ns();
        let reaches_catalog = now_ns < cx.leases().catalog.until_ns;
        (reaches_catalog && now_ns < seen_ns + CatalogLease::SPREAD_NS_MAX)
            .then_some(RecordChange::Expect { table: Table::Scripts, revision })
    }

    /// Compiles a script and keeps it on this node.
    pub(super) fn cache(&mut self, cx: &mut Services<'_>, source: &[u8]) -> Result<Digest, ErrorReply> {
        self.compiler.cache(cx, source).map(|(digest, _)| digest)
    }

    pub(super) fn find<'a>(&'a self, catalog: &'a Catalog, name: &[u8]) -> Option<(Digest, &'a [u8])> {
        let mut digest = Digest::try_from(name).ok()?;
        digest.make_ascii_lowercase();
        let cached = self.compiler.source(&digest);
        Some((
            digest,
            cached.or_else(|| catalog.tables().get(Table::Scripts, &digest).map(|source| &source[..]))?,
        ))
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
    pub(super) fn resolve(
        &mut self,
        cx: &mut Services<'_>,
        command: &Command,
    ) -> Result<Resolved, ErrorReply> {
        let code = self.code(cx, command)?;
        let call = Call::new(command, &code.digest, code.source)?.to_command();
        Ok(Resolved { command: call, may_select: code.may_select(command, cx.catalog()) })
    }

    /// The script or library that an invocation names.
    pub(super) fn code<'a>(
        &'a mut self,
        cx: &mut Services<'_>,
        command: &'a Command,
    ) -> Result<Code<'a>, ErrorReply> {
        require_upgrade(cx)?;
        let first = command.argument(1).unwrap_or_default();
        match command.spec().name {
            "eval" | "eval_ro" => {
                script::key_count(command)?;
                let (digest, selects) = self.compiler.cache(cx, first)?;
                Ok(Code { digest, source: first, selects })
            }
            "evalsha" | "evalsha_ro" => self.code_by_digest(cx.catalog(), first).ok_or(NO_SCRIPT),
            _ => self.functions.find(first).ok_or(ErrorReply::err("Function not found")),
        }
    }

    fn code_by_digest(&mut self, catalog: &Catalog, name: &[u8]) -> Option<Code<'_>> {
        let mut digest = Digest::try_from(name).ok()?;
        digest.make_ascii_lowercase();
        if let Some((source, selects)) = self.compiler.find(&digest) {
            return Some(Code { digest, source, selects });
        }
        let (source, selects) = match self.called.entry(digest) {
            Entry::Occupied(known) => known.into_mut(),
            Entry::Vacant(unknown) => {
                let source = catalog.tables().get(Table::Scripts, &digest)?;
                unknown.insert((source.clone(), Selects::of(source)))
            }
        };
        Some(Code { digest, source, selects: *selects })
    }

    /// A subcommand of `SCRIPT` or `FUNCTION`.
    pub(super) fn command(
        &mut self,
        cx: &mut Services<'_>,
        caller: Caller,
        command: Command,
    ) -> Result<Started, ErrorReply> {
        require_upgrade(cx)?;
        let request = Request {
            caller,
            attachment: cx.connections().attachment(caller.session),
            command,
            libraries: Ok(Vec::new()),
            retries: 0,
        };
        let is_dump = request.command.spec().name == "function|restore";
        if !is_dump && request.command.spec().name != "function|load" {
            return Ok(self.run(cx, request).map_or(Started::Pending, |(_, reply)| Started::Answered(reply)));
        }
        // Loading runs the library's top level, which may take long however short it is.
        let arguments = request.command.arguments();
        let source = arguments.slice(if is_dump { 2 } else { arguments.len() - 1 });
        let mut engine = cx.borrow_engine();
        let tag = self.draw_tag();
        cx.submit_job(tag, Lane::Compilation, source.len() as u64 * COMPILE_NS_PER_BYTE, move || {
            (functions::load(&mut engine, &source, is_dump), engine)
        });
        self.loading.insert(tag, request);
        Ok(Started::Pending)
    }

    pub(super) fn on_library_loaded(
        &mut self,
        cx: &mut Services<'_>,
        tag: u64,
        output: Output,
    ) -> Option<Completion> {
        let (libraries, engine): (Loaded, Engine) = output.take();
        cx.return_engine(engine);
        let request = self.loading.remove(&tag)?;
        self.run(cx, Request { libraries, ..request })
    }

    fn draw_tag(&mut self) -> u64 {
        self.tags_drawn += 1;
        tag::FIRST_FREE + self.tags_drawn
    }

    fn run(&mut self, cx: &mut Services<'_>, request: Request) -> Option<Completion> {
        let (mut changes, reply) = self.plan(cx, &request).unwrap_or_else(|error| (Vec::new(), error.into()));
        if changes.is_empty() {
            return Some((request.caller, reply));
        }
        if let Some(attachment) = request.attachment {
            if attachment.is_fenced(cx.catalog()) {
                return Some((request.caller, keypact_shared::errors::fenced()));
            }
            // This node may not know yet that the follower's epoch has ended.
            let table = Table::Followers;
            changes.push(RecordChange::Expect { table, revision: cx.catalog().tables().revision(table) });
        }
        let tag = self.draw_tag();
        self.saving.insert(tag, (request, reply));
        cx.change_catalog(tag, Update::Records(changes).encode());
        None
    }

    pub(super) fn saved(&mut self, cx: &mut Services<'_>, tag: u64, outcome: Value) -> Option<Completion> {
        let (request, reply) = self.saving.remove(&tag)?;
        self.catalog_changed(cx);
        match &outcome {
            Value::Error(error) if error.message.starts_with("CONFLICT") && request.retries < MAX_RETRIES => {
                self.run(cx, Request { retries: request.retries + 1, ..request })
            }
            Value::Error(_) => Some((request.caller, outcome)),
            _ => Some((request.caller, reply)),
        }
    }

    fn plan(&mut self, cx: &mut Services<'_>, request: &Request) -> Result<Change, ErrorReply> {
        let command = &request.command;
        let arguments: Vec<&[u8]> = command.arguments().iter().skip(2).collect();
        match command.spec().name {
            "script|load" | "function|load"
                if arguments.last().is_some_and(|source| source.contains(&0))
                    && !cx.catalog().supports(Feature::ZeroBytes) =>
            {
                Err(ErrorReply::new(
                    "UNSUPPORTED",
                    "a source with a zero byte can be stored once all nodes are upgraded",
                ))
            }
            "script|load" => {
                let digest = self.cache(cx, arguments[0])?;
                let is_new = cx.catalog().tables().get(Table::Scripts, &digest).is_none();
                let change = if is_new {
                    Some(RecordChange::put(Table::Scripts, &digest, arguments[0]))
                } else {
                    self.await_spread(cx)
                };
                Ok((change.into_iter().collect(), Value::bulk(digest.to_vec())))
            }
            "script|exists" => {
                let found = arguments
                    .iter()
                    .map(|name| Value::Integer(self.find(cx.catalog(), name).is_some().into()));
                Ok((Vec::new(), Value::Array(found.collect())))
            }
            "script|show" => {
                let missing = ErrorReply::fixed("NOSCRIPT", "No matching script.");
                let (_, source) = self.find(cx.catalog(), arguments[0]).ok_or(missing)?;
                Ok((Vec::new(), Value::bulk(source.to_vec())))
            }
            "script|flush" if is_flush_mode(&arguments) => {
                let mark = [cx.boot_id().to_le_bytes(), self.tags_drawn.to_le_bytes()].concat();
                Ok((
                    vec![
                        RecordChange::Clear { table: Table::Scripts },
                        RecordChange::put(Table::Settings, FLUSH_MARK, &mark),
                    ],
                    Value::ok(),
                ))
            }
            "script|flush" => Err(ErrorReply::err("SCRIPT FLUSH only support SYNC|ASYNC option")),
            "script|debug" if arguments[0].eq_ignore_ascii_case(b"no") => Ok((Vec::new(), Value::ok())),
            "script|debug" => Err(ErrorReply::fixed("UNSUPPORTED", "there is no script debugger")),
            "function|stats" => Ok((Vec::new(), self.functions.statistics(running_function(cx)))),
            "function|dump" => Ok((Vec::new(), Value::bulk(self.functions.dump(cx.catalog())))),
            name => self.functions.plan(name, &arguments, &request.libraries),
        }
    }
}

/// The name of the function that has run longest on this node's workers, and for how many milliseconds.
fn running_function(cx: &Services<'_>) -> Option<(Bytes, u64)> {
    cx.interpreters().running().find_map(|(_, running)| match &running.program {
        Program::Function(name) => Some((name.clone(), cx.now_ns().saturating_sub(running.since_ns) / MS)),
        Program::Script | Program::Transaction => None,
    })
}

pub(super) fn is_flush_mode(arguments: &[&[u8]]) -> bool {
    match arguments {
        [mode] => mode.eq_ignore_ascii_case(b"sync") || mode.eq_ignore_ascii_case(b"async"),
        _ => arguments.is_empty(),
    }
}
