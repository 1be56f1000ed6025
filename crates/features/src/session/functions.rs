//! Function libraries. The catalog stores each with the list of its functions, so nodes index them without
//! running Lua.

use bytes::Bytes;
use keypact_catalog::{Catalog, Feature, RecordChange, Table};
use keypact_data::internal::Selects;
use keypact_data::script::{self, Digest, Engine};
use keypact_data::{Command, glob, rdb};
use keypact_resp::{ErrorReply, Value};
use keypact_shared::wire::value::memory_bytes;
use keypact_support::sorted::{SortedMap, SortedSet};
use serde::{Deserialize, Serialize};

use super::scripts::{Change, Code, is_flush_mode};

/// A dump of cluster version 2 is this, the libraries, and the digest of both.
const DUMP_MAGIC: &[u8] = b"KPFN1";
/// How long a library's top level may run, as in Redis.
const LOAD_MS: u64 = 500;

#[derive(Serialize, Deserialize)]
pub(super) struct Library {
    name: String,
    source: Vec<u8>,
    functions: Vec<Function>,
}

#[derive(Serialize, Deserialize)]
struct Function {
    name: String,
    description: Option<Vec<u8>>,
    flags: Vec<String>,
}

/// The source code of the library that a catalog row holds.
pub fn library_source(row: &[u8]) -> Option<Vec<u8>> {
    postcard::from_bytes::<Library>(row).ok().map(|library| library.source)
}

/// The libraries that a `FUNCTION LOAD` or `FUNCTION RESTORE` adds.
pub(super) type Loaded = Result<Vec<Library>, ErrorReply>;

/// Runs the top level of a library, or of each one in a dump.
pub(super) fn load(engine: &mut Engine, argument: &[u8], is_dump: bool) -> Loaded {
    if !is_dump {
        return Ok(vec![Library::load(engine, argument)?]);
    }
    let own_format = argument
        .split_last_chunk()
        .filter(|(body, digest)| body.starts_with(DUMP_MAGIC) && script::digest(body) == **digest)
        .and_then(|(body, _)| postcard::from_bytes(&body[DUMP_MAGIC.len()..]).ok());
    if let Some(libraries) = own_format {
        return Ok(libraries);
    }
    let mut libraries = SortedMap::new();
    for source in rdb::read_libraries(argument)? {
        let library = Library::load(engine, &source)?;
        if let Some(repeated) = libraries.insert(library.name.clone(), library) {
            return Err(ErrorReply::err(format!("Library '{}' already exists", repeated.name)));
        }
    }
    Ok(libraries.into_values().collect())
}

impl Library {
    fn load(engine: &mut Engine, source: &[u8]) -> Result<Library, ErrorReply> {
        let loaded = engine.load_library_within(LOAD_MS, &script::digest(source), source)?;
        let functions = loaded.functions.into_iter().map(|function| Function {
            name: function.name,
            description: function.description.map(Vec::from),
            flags: function.flags.into_iter().map(String::from).collect(),
        });
        Ok(Library { name: loaded.name, source: source.to_vec(), functions: functions.collect() })
    }

    fn describe(&self, with_code: bool) -> Value {
        let functions = self.functions.iter().map(|function| {
            map(vec![
                ("name", Value::bulk(function.name.clone())),
                ("description", function.description.clone().map_or(Value::Null, Value::bulk)),
                (
                    "flags",
                    Value::Set(
                        function.flags.iter().map(|flag| Value::Status(flag.clone().into())).collect(),
                    ),
                ),
            ])
        });
        let mut fields = vec![
            ("library_name", Value::bulk(self.name.clone())),
            ("engine", Value::bulk("LUA")),
            ("functions", Value::Array(functions.collect())),
        ];
        if with_code {
            fields.push(("library_code", Value::bulk(self.source.clone())));
        }
        map(fields)
    }
}

/// What happens to installed libraries when others are added.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Existing {
    Keep,
    Replace,
    Flush,
}

#[derive(Default)]
pub(super) struct Functions {
    revision: u64,
    libraries: Vec<Library>,
    /// From a function's lower-case name to its library's digest and index, and whether that library may call `SELECT`.
    by_name: SortedMap<Vec<u8>, (Digest, usize, Selects)>,
}

impl Functions {
    pub(super) fn refresh(&mut self, catalog: &Catalog) {
        let revision = catalog.tables().revision(Table::Functions);
        if self.revision == revision {
            return;
        }
        self.revision = revision;
        let records = catalog.tables().rows(Table::Functions);
        self.libraries = records.filter_map(|(_, record)| postcard::from_bytes(record).ok()).collect();
        self.by_name.clear();
        for (index, library) in self.libraries.iter().enumerate() {
            let digest = script::digest(&library.source);
            let selects = Selects::of(&library.source);
            for function in &library.functions {
                self.by_name.insert(function.name.as_bytes().to_ascii_lowercase(), (digest, index, selects));
            }
        }
    }

    pub(super) fn is_read_only(&self, name: &[u8]) -> bool {
        let Some(&(_, library, _)) = self.by_name.get(&name.to_ascii_lowercase()) else { return false };
        self.libraries[library].functions.iter().any(|function| {
            function.name.as_bytes().eq_ignore_ascii_case(name)
                && function.flags.iter().any(|flag| flag == "no-writes")
        })
    }

    /// Libraries and functions.
    pub(super) fn counts(&self) -> (usize, usize) {
        (self.libraries.len(), self.by_name.len())
    }

    pub(super) fn find(&self, function: &[u8]) -> Option<Code<'_>> {
        let &(digest, index, selects) = self.by_name.get(&function.to_ascii_lowercase())?;
        Some(Code { digest, source: &self.libraries[index].source, selects })
    }

    /// The reply to `FUNCTION STATS`, given the name and age of a running function.
    pub(super) fn statistics(&self, running: Option<(Bytes, u64)>) -> Value {
        let (libraries, functions) = self.counts();
        let lua = map(vec![
            ("libraries_count", Value::Integer(libraries as i64)),
            ("functions_count", Value::Integer(functions as i64)),
        ]);
        let running = running.map_or(Value::Null, |(name, duration_ms)| {
            map(vec![
                ("name", Value::Bulk(name.clone())),
                ("command", Value::Array(vec![Value::bulk("fcall"), Value::Bulk(name)])),
                ("duration_ms", Value::Integer(duration_ms as i64)),
            ])
        });
        map(vec![("running_script", running), ("engines", map(vec![("LUA", lua)]))])
    }

    /// Earlier releases restore only their own format.
    pub(super) fn dump(&self, catalog: &Catalog) -> Vec<u8> {
        if catalog.supports(Feature::RedisFunctionDumps) {
            return rdb::dump_libraries(self.libraries.iter().map(|library| &library.source[..]));
        }
        let mut dump = [DUMP_MAGIC, &encode(&self.libraries)].concat();
        dump.extend(script::digest(&dump));
        dump
    }

    pub(super) fn plan(
        &self,
        name: &str,
        arguments: &[&[u8]],
        loaded: &Loaded,
    ) -> Result<Change, ErrorReply> {
        let table = Table::Functions;
        match (name, arguments) {
            ("function|load", [options @ .., _]) => {
                if let Some(option) = options.iter().find(|option| !option.eq_ignore_ascii_case(b"replace")) {
                    return Err(ErrorReply::err(format!("Unknown option given: {}", option.escape_ascii())));
                }
                let library = loaded
                    .as_ref()
                    .map_err(Clone::clone)?
                    .first()
                    .expect("a library is loaded before it is installed");
                if options.is_empty() && self.contains(library.name.as_bytes()) {
                    return Err(ErrorReply::err(format!("Library '{}' already exists", library.name)));
                }
                let reply = Value::bulk(library.name.clone());
                Ok((self.install(core::slice::from_ref(library), Existing::Replace)?, reply))
            }
            ("function|delete", [name]) if self.contains(name) => {
                Ok((vec![RecordChange::Delete { table, key: name.to_vec().into() }], Value::ok()))
            }
            ("function|delete", _) => Err(ErrorReply::err("Library not found")),
            ("function|flush", _) if is_flush_mode(arguments) => {
                Ok((vec![RecordChange::Clear { table }], Value::ok()))
            }
            ("function|flush", [_]) => Err(ErrorReply::err("FUNCTION FLUSH only supports SYNC|ASYNC option")),
            ("function|restore", [_]) => self.restore(loaded, b"append"),
            ("function|restore", [_, policy]) => self.restore(loaded, policy),
            ("function|list", _) => Ok((Vec::new(), self.list(arguments)?)),
            _ => Err(ErrorReply::err(format!(
                "unknown subcommand or wrong number of arguments for '{}'. Try FUNCTION HELP.",
                name.trim_start_matches("function|")
            ))),
        }
    }

    fn contains(&self, name: &[u8]) -> bool {
        self.libraries.iter().any(|library| library.name.as_bytes() == name)
    }

    /// The changes apply only if the libraries are still those that were checked here.
    fn install(&self, added: &[Library], existing: Existing) -> Result<Vec<RecordChange>, ErrorReply> {
        let names: SortedSet<&str> = added.iter().map(|library| &*library.name).collect();
        let installed = self.libraries.iter().filter(|_| existing != Existing::Flush);
        let (replaced, kept): (Vec<_>, Vec<_>) =
            installed.partition(|library| names.contains(&*library.name));
        if let Some(library) = replaced.first().filter(|_| existing == Existing::Keep) {
            return Err(ErrorReply::err(format!("Library {} already exists", library.name)));
        }
        let mut seen = SortedSet::new();
        let mut functions = kept.into_iter().chain(added).flat_map(|library| &library.functions);
        if let Some(function) = functions.find(|function| !seen.insert(function.name.to_ascii_lowercase())) {
            return Err(ErrorReply::err(format!("Function {} already exists", function.name)));
        }
        let table = Table::Functions;
        let mut changes = vec![RecordChange::Expect { table, revision: self.revision }];
        if existing == Existing::Flush {
            changes.push(RecordChange::Clear { table });
        }
        changes.extend(
            added.iter().map(|library| RecordChange::put(table, library.name.as_bytes(), &encode(library))),
        );
        Ok(changes)
    }

    fn restore(&self, loaded: &Loaded, policy: &[u8]) -> Result<Change, ErrorReply> {
        let existing = match &policy.to_ascii_lowercase()[..] {
            b"append" => Existing::Keep,
            b"replace" => Existing::Replace,
            b"flush" => Existing::Flush,
            _ => {
                return Err(ErrorReply::err(
                    "Wrong restore policy given, value should be either FLUSH, APPEND or REPLACE.",
                ));
            }
        };
        Ok((self.install(loaded.as_ref().map_err(Clone::clone)?, existing)?, Value::ok()))
    }

    /// The memory of the reply to a `FUNCTION LIST`.
    pub(super) fn listing_bytes(&self, command: &Command) -> usize {
        let arguments: Vec<&[u8]> = command.arguments().iter().skip(2).collect();
        let Ok((libraries, with_code)) = self.select(&arguments) else { return 0 };
        let code_bytes = |library: &Library| if with_code { library.source.len() } else { 0 };
        libraries
            .into_iter()
            .map(|library| memory_bytes(&library.describe(false)) + code_bytes(library))
            .sum()
    }

    fn list(&self, arguments: &[&[u8]]) -> Result<Value, ErrorReply> {
        let (libraries, with_code) = self.select(arguments)?;
        Ok(Value::Array(libraries.into_iter().map(|library| library.describe(with_code)).collect()))
    }

    /// The libraries that the options of `FUNCTION LIST` ask for, and whether they ask for the code.
    fn select(&self, arguments: &[&[u8]]) -> Result<(Vec<&Library>, bool), ErrorReply> {
        let mut with_code = false;
        let mut pattern = None;
        let mut arguments = arguments.iter();
        while let Some(argument) = arguments.next() {
            if !with_code && argument.eq_ignore_ascii_case(b"withcode") {
                with_code = true;
            } else if pattern.is_none() && argument.eq_ignore_ascii_case(b"libraryname") {
                pattern =
                    Some(arguments.next().ok_or(ErrorReply::err("library name argument was not given"))?);
            } else {
                return Err(ErrorReply::err(format!("Unknown argument {}", argument.escape_ascii())));
            }
        }
        let pattern = pattern.map_or(b"*".to_vec(), |pattern| pattern.to_ascii_lowercase());
        let matches =
            |library: &&Library| glob::matches(&pattern, library.name.to_ascii_lowercase().as_bytes());
        Ok((self.libraries.iter().filter(matches).collect(), with_code))
    }
}

fn encode(value: &impl Serialize) -> Vec<u8> {
    postcard::to_vec(value).expect("encoding into memory cannot fail")
}

fn map(fields: Vec<(&'static str, Value)>) -> Value {
    Value::Map(fields.into_iter().map(|(name, value)| (Value::bulk(name), value)).collect())
}
