//! The Luau interpreter with its sandbox and its cache of compiled code.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use crossbeam_utils::atomic::AtomicCell;
use keypact_resp::{ErrorReply, Value as Reply};
use mlua::chunk::{ChunkMode, Compiler};
use mlua::{Error, Function, Lua, LuaString, Table, Value};

use super::bridge::Bridge;
use super::convert::{TAGS, ToReply, to_error};
use super::drain::Verdict;
use super::host::{Caller, Host};
use super::limits::{
    Allowance, Budget, COMPILE_NS_PER_BYTE, Exceeded, MAX_SOURCE_BYTES, STANDARD_HEAP_BYTES,
};
use super::source::{self, FunctionInfo, Library, ScriptFlags};
use super::{bit, concat, json, msgpack, structs};
use crate::account::meter;
use crate::entry::script::{Call, Digest};
use crate::sort::CompactSort;

/// Compiled scripts and functions that are kept. Every call carries its source, so the cache can be dropped.
const MAX_COMPILED: usize = 10_000;
/// What an idle interpreter may keep beyond its code.
const IDLE_GARBAGE_BYTES_MAX: usize = 4 << 20;
/// Lines of `redis.log` per batch, and bytes per line.
const MAX_LOG_LINES: usize = 16;
const MAX_LOG_BYTES: usize = 1024;
/// For clients' code. It folds no constants and calls no built-in directly, which would bypass the sandbox's versions.
const UNOPTIMIZED: u8 = 0;
/// For the sandbox itself.
const OPTIMIZED: u8 = 1;

#[derive(Default)]
struct Log(Vec<String>);

struct Compiled {
    body: Function,
    flags: Option<ScriptFlags>,
    /// Whether any run has called a command that writes or publishes; `None` before the first. Atomic so that an engine is `Sync`.
    has_written: AtomicCell<Option<bool>>,
    /// Likewise, whether any run has used data beyond its declared keys.
    has_left_keys: AtomicCell<Option<bool>>,
}

impl Compiled {
    fn new(body: Function, flags: Option<ScriptFlags>) -> Compiled {
        Compiled { body, flags, has_written: AtomicCell::new(None), has_left_keys: AtomicCell::new(None) }
    }
}

pub(super) struct Vm {
    /// By the source's digest and the function's lower-case name, which is empty for a script.
    compiled: BTreeMap<(Digest, Vec<u8>), Compiled>,
    script_globals: Table,
    library_globals: Table,
    run: Function,
    register: Function,
    tags: Vec<LuaString>,
    budget: Arc<Budget>,
    bridge: Arc<Bridge>,
    /// The size of the heap when it was last shrunk.
    live_bytes: usize,
    lua: Lua,
}

impl Vm {
    pub(super) fn new(budget: &Arc<Budget>) -> mlua::Result<Vm> {
        let lua = Lua::new();
        // No script can reach these globals, so the sandbox may call their built-ins directly.
        lua.globals().set_safeenv(true);
        let sandbox = compile(&lua, include_bytes!("sandbox.lua"), "=sandbox", &lua.globals(), OPTIMIZED)?;
        let (script_globals, library_globals, run, register) = sandbox.call(natives(&lua, budget)?)?;
        let tags = TAGS.iter().map(|tag| lua.create_string(tag)).collect::<mlua::Result<_>>()?;
        let (bridge, budget) = (Bridge::install(&lua, budget)?, Arc::clone(budget));
        Ok(Vm {
            compiled: BTreeMap::new(),
            script_globals,
            library_globals,
            run,
            register,
            tags,
            budget,
            bridge,
            live_bytes: 0,
            lua,
        })
    }

    /// Whether earlier scripts left so much behind that the next one should get a new interpreter.
    pub(super) fn is_full(&self) -> bool {
        self.compiled.len() > MAX_COMPILED || self.lua.used_memory() > STANDARD_HEAP_BYTES / 2
    }

    /// Sets the limits for the next request.
    pub(super) fn restart(&self, allowance: &Allowance, now_ns: u64) {
        // Luau collects nothing when an allocation fails, so the garbage of earlier scripts would count against this one.
        if !allowance.is_brief() && self.lua.used_memory() > allowance.heap_bytes(0) / 4 {
            self.lua.gc_collect().ok();
        }
        let used_bytes = self.lua.used_memory();
        self.budget.restart(allowance, now_ns, used_bytes);
        self.lua
            .set_memory_limit(allowance.heap_bytes(used_bytes))
            .expect("the interpreter uses our allocator");
        if !allowance.is_brief() && meter::is_running() {
            self.budget.meter_heap(&self.lua);
        }
    }

    /// Frees the garbage of a long script, which no reservation covers once its job has ended.
    pub(super) fn shrink(&mut self) {
        if self.lua.used_memory() > self.live_bytes + IDLE_GARBAGE_BYTES_MAX {
            self.lua.gc_collect().ok();
            self.live_bytes = self.lua.used_memory();
        }
    }

    pub(super) fn has_compiled(&self, digest: &Digest) -> bool {
        self.compiled.range((*digest, Vec::new())..).next().is_some_and(|((first, _), _)| first == digest)
    }

    /// A function counts only if it is declared so: it may keep state in its library, which a discarded run would change.
    pub(super) fn expects_no_writes(&self, digest: &Digest, function: &[u8], is_read_only: bool) -> bool {
        self.compiled.get(&(*digest, function.to_ascii_lowercase())).is_some_and(|compiled| {
            is_read_only
                || compiled.flags.is_some_and(ScriptFlags::no_writes)
                || (function.is_empty() && compiled.has_written.load() == Some(false))
        })
    }

    /// Whether it has run, and has always kept to its declared keys.
    pub(super) fn has_kept_to_keys(&self, digest: &Digest, function: &[u8]) -> bool {
        let compiled = self.compiled.get(&(*digest, function.to_ascii_lowercase()));
        compiled.is_some_and(|compiled| compiled.has_left_keys.load() == Some(false))
    }

    pub(super) fn take_log(&self) -> Vec<String> {
        self.lua.remove_app_data::<Log>().unwrap_or_default().0
    }

    pub(super) fn load_script(&mut self, digest: &Digest, source: &[u8]) -> Result<(), ErrorReply> {
        let (flags, code) = source::parse_script(source)?;
        let function = compile(&self.lua, code, "=user_script", &self.script_globals, UNOPTIMIZED)
            .map_err(|error| self.error("Error compiling script (new function): user_script:", &error))?;
        self.compiled.insert((*digest, Vec::new()), Compiled::new(function, flags));
        Ok(())
    }

    pub(super) fn load_library(&mut self, digest: &Digest, source: &[u8]) -> Result<Library, ErrorReply> {
        let (name, code) = source::parse_library(source)?;
        let body = compile(&self.lua, code, "=user_function", &self.library_globals, UNOPTIMIZED)
            .map_err(|error| self.error("Error compiling function: user_function:", &error))?;
        let registered = self.register_functions(digest, body);
        let mut functions =
            registered.map_err(|error| self.error("Error registering functions: ", &error))?;
        if functions.is_empty() {
            return Err(ErrorReply::err("No functions registered"));
        }
        functions.compact_sort_by_key(|function| function.name.to_ascii_lowercase());
        Ok(Library { name, functions })
    }

    fn register_functions(&mut self, digest: &Digest, body: Function) -> mlua::Result<Vec<FunctionInfo>> {
        let (entries, problem): (Table, Option<LuaString>) = self.register.call(body)?;
        if let Some(problem) = problem {
            return Err(Error::runtime(problem.to_string_lossy()));
        }
        let (mut functions, mut bytes) = (Vec::new(), 0);
        for pair in entries.pairs::<String, Table>() {
            let (key, entry) = pair?;
            let flags = ScriptFlags(entry.get("flags")?);
            let description: Option<LuaString> = entry.get("description")?;
            let description = description.map(|text| Bytes::copy_from_slice(&text.as_bytes()));
            bytes += key.len() + description.as_ref().map_or(0, Bytes::len);
            self.budget.check_output(bytes)?;
            functions.push(FunctionInfo {
                name: entry.get("function_name")?,
                description,
                flags: flags.names(),
            });
            self.compiled
                .insert((*digest, key.into_bytes()), Compiled::new(entry.get("callback")?, Some(flags)));
        }
        Ok(functions)
    }

    pub(super) fn call(&mut self, call: &Call<'_>, host: &mut Host<'_>) -> Result<Reply, ErrorReply> {
        let key = (*call.digest, call.function.to_ascii_lowercase());
        let result = self.load_and_execute(&key, call, host);
        if !call.function.is_empty() && self.budget.failure().is_some() {
            // The function may have left its library's variables half updated.
            self.compiled.retain(|(digest, _), _| digest != call.digest);
        }
        result
    }

    fn load_and_execute(
        &mut self,
        key: &(Digest, Vec<u8>),
        call: &Call<'_>,
        host: &mut Host<'_>,
    ) -> Result<Reply, ErrorReply> {
        let Compiled { body, flags, has_written, has_left_keys } = match self.compiled.get(key) {
            Some(compiled) => compiled,
            None => {
                self.load(call)?;
                self.compiled.get(key).ok_or(ErrorReply::err("Function not found"))?
            }
        };
        let caller = host.admit(*flags, call)?;
        self.lua.remove_app_data::<json::Settings>();
        (host.has_called_write, host.has_left_keys) = (false, false);
        let mut result = self.execute(body, call, host, caller);
        if host.drain.is_some() && host.end_drain() == Verdict::RepeatWithoutWrites {
            let mut caller = host.admit(*flags, call)?;
            caller.refuse_writes();
            host.drain = None;
            self.lua.remove_app_data::<json::Settings>();
            result = self.execute(body, call, host, caller);
        }
        has_written.store(has_written.load().max(Some(host.has_called_write)));
        has_left_keys.store(has_left_keys.load().max(Some(host.has_left_keys)));
        result.map_err(|error| self.error("", &error))
    }

    fn load(&mut self, call: &Call<'_>) -> Result<(), ErrorReply> {
        let compile_ns = || call.source.len() as u64 * COMPILE_NS_PER_BYTE;
        self.budget.expect(compile_ns).map_err(|error| self.error("", &error))?;
        match call.function {
            [] => self.load_script(call.digest, call.source),
            _ => self.load_library(call.digest, call.source).map(drop),
        }
    }

    fn execute(
        &self,
        body: &Function,
        call: &Call<'_>,
        host: &mut Host<'_>,
        caller: Caller<'_>,
    ) -> mlua::Result<Reply> {
        host.seed = host.seed.wrapping_add(1);
        let (seed, is_function) = (host.seed as i32, !call.function.is_empty());
        let (result, resp3, failed_line): (Value, bool, Option<i32>) =
            self.bridge.enter(call, host, caller, || self.run.call((body, is_function, seed)))?;
        let mut converter =
            ToReply { budget: &self.budget, resp3, bytes: host.output_bytes, tags: &self.tags };
        let reply = converter.value(&result, 0)?;
        host.output_bytes = converter.bytes;
        let Some(line) = failed_line else { return Ok(reply) };
        let (name, kind) =
            if is_function { (call.function, "function") } else { (&call.digest[..], "script") };
        let place = format!(" script: {}, on @user_{kind}:{line}.", name.escape_ascii());
        Ok(to_error(&[reply.as_bytes().unwrap_or(b"ERR unknown error"), place.as_bytes()].concat()).into())
    }

    fn error(&self, context: &str, error: &Error) -> ErrorReply {
        // A failure is recorded in the budget, and replaces this error.
        self.budget.check_heap(self.lua.used_memory()).ok();
        ErrorReply::err(format!("{context}{}", describe(error, &self.budget)))
    }
}

/// The only way code enters the interpreter. Its input is always compiled, so clients cannot supply bytecode.
fn compile(lua: &Lua, source: &[u8], name: &str, globals: &Table, level: u8) -> mlua::Result<Function> {
    if source.len() > MAX_SOURCE_BYTES {
        return Err(Error::runtime(format!("1: the source is longer than {MAX_SOURCE_BYTES} bytes")));
    }
    let mut source = concat::rewrite(&super::zero_bytes::escape(source))
        .ok_or_else(|| Error::runtime("1: `..=` and backticks are not Lua 5.1"))?;
    if super::depth::is_too_deep(&source) {
        return Err(Error::runtime("1: an expression is nested too deeply"));
    }
    // Luau takes compiler options from comments such as `--!optimize 2`, but only before the first token.
    if source.windows(3).any(|bytes| bytes == b"--!") {
        source = [b"do end ", &source[..]].concat();
    }
    let bytecode = Compiler::new().set_optimization_level(level).compile(source)?;
    lua.load(bytecode)
        .set_mode(ChunkMode::Binary)
        .set_name(name)
        .set_environment(globals.clone())
        .into_function()
}

/// The message without a traceback. A failed allocation also stops the script.
fn describe(error: &Error, budget: &Budget) -> String {
    match error {
        Error::CallbackError { cause, .. } => describe(cause, budget),
        Error::RuntimeError(message) | Error::SyntaxError { message, .. } => {
            message.lines().next().unwrap_or_default().to_owned()
        }
        Error::MemoryError(_) => budget.exceed(Exceeded::Memory).to_string(),
        other => other.to_string(),
    }
}

/// The functions that `sandbox.lua` builds on.
fn natives(lua: &Lua, budget: &Arc<Budget>) -> mlua::Result<Table> {
    let native = lua.create_table()?;
    Bridge::add_functions(lua, &native)?;
    native.set("bit", bit::library(lua)?)?;
    native.set("cjson", json::library(lua, budget)?)?;
    native.set("cmsgpack", msgpack::library(lua, budget)?)?;
    native.set("struct", structs::library(lua, budget)?)?;
    let shared = Arc::clone(budget);
    let describe_value =
        move |_: &Lua, value: Value| Ok(value.as_error().map(|error| describe(error, &shared)));
    native.set("describe", lua.create_function(describe_value)?)?;
    let shared = Arc::clone(budget);
    let out_of_memory = move |_: &Lua, ()| Err::<(), _>(shared.exceed(Exceeded::Memory));
    native.set("out_of_memory", lua.create_function(out_of_memory)?)?;
    let shared = Arc::clone(budget);
    native
        .set("check_heap", lua.create_function(move |lua: &Lua, ()| shared.check_heap(lua.used_memory()))?)?;
    let shared = Arc::clone(budget);
    let load = move |lua: &Lua, (source, globals): (LuaString, Table)| match compile(
        lua,
        &source.as_bytes(),
        "=loadstring",
        &globals,
        UNOPTIMIZED,
    ) {
        Ok(function) => lua.pack_multi(function),
        Err(error) => lua.pack_multi((Value::Nil, describe(&error, &shared))),
    };
    native.set("compile", lua.create_function(load)?)?;
    let shared = Arc::clone(budget);
    native.set("expect", lua.create_function(move |_: &Lua, ns: f64| shared.expect(|| ns as u64))?)?;
    let shared = Arc::clone(budget);
    native.set("clock", lua.create_function(move |_: &Lua, ()| Ok(shared.now_ns() as f64 / 1e9))?)?;
    let seal = |_: &Lua, table: Table| {
        table.set_readonly(true);
        Ok(table)
    };
    native.set("seal", lua.create_function(seal)?)?;
    let sha1hex = |lua: &Lua, text: LuaString| lua.create_string(&source::digest(&text.as_bytes())[..]);
    native.set("sha1hex", lua.create_function(sha1hex)?)?;
    let is_command = |_: &Lua, name: LuaString| Ok(crate::table::find(&name.as_bytes()).is_some());
    native.set("is_command", lua.create_function(is_command)?)?;
    let flags = |_: &Lua, names: Table| {
        let mut names = names.sequence_values::<LuaString>();
        let flags = names.try_fold(ScriptFlags::default(), |flags, name| flags.with(&name.ok()?.as_bytes()));
        Ok(flags.map(|flags| flags.0))
    };
    native.set("flags", lua.create_function(flags)?)?;
    native.set("log", lua.create_function(log)?)?;
    Ok(native)
}

fn log(lua: &Lua, text: LuaString) -> mlua::Result<()> {
    let mut log = lua.remove_app_data::<Log>().unwrap_or_default();
    if log.0.len() < MAX_LOG_LINES {
        let text = text.as_bytes();
        log.0.push(text[..text.len().min(MAX_LOG_BYTES)].escape_ascii().to_string());
    }
    lua.set_app_data(log);
    Ok(())
}
