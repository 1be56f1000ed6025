//! The commands of the modelled Redis that do not belong to one key: transactions, `INFO`, `PSYNC` and keyspace events.

use std::collections::{BTreeMap, BTreeSet};

use bytes::BytesMut;
use keypact_data::{Command, Partition, Place};
use keypact_resp::{Arguments, Value, Version};
use keypact_simulator::Random;

use super::databases::Databases;
use super::replication::{Replication, Takeover};
use super::search::Search;
use crate::cluster::feeds::change::parse;

#[derive(Default)]
struct Session {
    output: BytesMut,
    database: u8,
    /// The commands since `MULTI`.
    queued: Option<Vec<Arguments>>,
    watched: BTreeSet<(u8, Vec<u8>)>,
    is_watch_broken: bool,
    is_replica: bool,
    is_subscribed: bool,
    is_tracking: bool,
}

pub(super) struct Server {
    databases: Databases,
    /// Their code, by name.
    pub(super) libraries: BTreeMap<Vec<u8>, Vec<u8>>,
    /// `None` without that module.
    pub(super) search: Option<Search>,
    replication: Replication,
    sessions: BTreeMap<u64, Session>,
    /// The writes of the command in progress, each with its database.
    writes: Vec<(u8, Arguments)>,
    /// `notify-keyspace-events`.
    event_flags: String,
    run_id: u64,
    calls: BTreeMap<String, u64>,
    /// `MEMORY USAGE` exaggerates by this factor, so that small keys are copied as large ones are.
    size_factor: usize,
    pub(super) lacks_modules: bool,
    pub(super) lacks_keyspaces: bool,
    /// The Unix time.
    now_ms: u64,
}

/// A command that takes a key to another database.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Transfer {
    /// `MOVE key database`.
    Move,
    /// `COPY key other DB database REPLACE`.
    Copy,
}

fn strings(words: &[&[u8]]) -> Value {
    Value::Array(words.iter().map(|word| Value::bulk(word.to_vec())).collect())
}

fn number<T: std::str::FromStr>(arguments: &Arguments, at: usize) -> Option<T> {
    str::from_utf8(arguments.get(at)?).ok()?.parse().ok()
}

/// The name in lower case, with its subcommand if it has some, as in `INFO commandstats`.
fn name_of(arguments: &Arguments) -> String {
    let word = |at| arguments.get(at).unwrap_or_default().escape_ascii().to_string().to_lowercase();
    match &*word(0) {
        "client" | "command" | "config" | "function" | "memory" | "pubsub" | "replconf" => {
            format!("{}|{}", word(0), word(1))
        }
        _ => word(0),
    }
}

impl Server {
    pub(super) fn new(random: &mut Random) -> Server {
        Server {
            databases: Databases::default(),
            replication: Replication::new(random.pick(&[1_000, usize::MAX, usize::MAX])),
            libraries: BTreeMap::new(),
            search: None,
            sessions: BTreeMap::new(),
            writes: Vec::new(),
            event_flags: String::new(),
            run_id: 1,
            calls: BTreeMap::new(),
            size_factor: random.pick(&[1, 1, 30_000]),
            lacks_modules: false,
            lacks_keyspaces: false,
            now_ms: 0,
        }
    }

    pub(super) fn databases(&self) -> impl Iterator<Item = (u8, &Partition)> {
        self.databases.iter()
    }

    /// A new process takes over the keys. The caller closes the connections.
    pub(super) fn restart(&mut self, takeover: Takeover) {
        self.replication.begin_history(takeover);
        self.run_id += 1;
        self.event_flags = String::new();
        self.calls = BTreeMap::new();
    }

    pub(super) fn close(&mut self, id: u64) {
        self.sessions.remove(&id);
    }

    pub(super) fn take_output(&mut self, id: u64) -> BytesMut {
        self.session(id).output.split()
    }

    fn session(&mut self, id: u64) -> &mut Session {
        self.sessions.entry(id).or_default()
    }

    pub(super) fn expire(&mut self, wall_ms: u64) {
        self.now_ms = wall_ms;
        for (database, key) in self.databases.expired(wall_ms) {
            self.access(database, Arguments::from_parts(&[b"DEL", &key]));
            self.replicate();
        }
    }

    /// Runs a command, and adds its reply to the session's output.
    pub(super) fn execute(&mut self, id: u64, arguments: Arguments) {
        let name = name_of(&arguments);
        let session = self.session(id);
        let reply = match (&*name, &mut session.queued) {
            ("replconf|ack", _) => return,
            ("psync", _) => return self.add_replica(id, &arguments),
            ("exec", Some(_)) => self.commit(id),
            (_, Some(queued)) => {
                queued.push(arguments);
                Value::Simple("QUEUED")
            }
            (_, None) => self.answer(id, arguments),
        };
        self.replicate();
        reply.encode(Version::Resp2, &mut self.session(id).output);
    }

    fn add_replica(&mut self, id: u64, arguments: &Arguments) {
        let history = arguments.get(1).unwrap_or_default();
        let next = number(arguments, 2).unwrap_or(-1);
        let module_data = self.search.as_ref().map(Search::save).unwrap_or_default();
        let save = || self.databases.save(self.libraries.values(), &module_data);
        let bytes = self.replication.synchronize(history, next, save);
        self.session(id).is_replica = true;
        self.session(id).output.extend_from_slice(&bytes);
    }

    fn replicate(&mut self) {
        let bytes = self.replication.append(&self.writes);
        self.writes.clear();
        for session in self.sessions.values_mut().filter(|session| session.is_replica) {
            session.output.extend_from_slice(bytes);
        }
    }

    fn commit(&mut self, id: u64) -> Value {
        let session = self.session(id);
        let queued = session.queued.take().unwrap_or_default();
        session.watched.clear();
        if session.is_watch_broken {
            session.is_watch_broken = false;
            return Value::NullArray;
        }
        Value::Array(queued.into_iter().map(|arguments| self.answer(id, arguments)).collect())
    }

    fn answer(&mut self, id: u64, arguments: Arguments) -> Value {
        let name = name_of(&arguments);
        *self.calls.entry(name.clone()).or_default() += 1;
        if self.lacks(name.as_bytes()) {
            return Value::error("ERR", format!("unknown command '{name}'"));
        }
        if name == "command|info" {
            let info = |name: &[u8]| if self.lacks(name) { Value::Null } else { strings(&[name]) };
            return Value::Array(arguments.iter().skip(2).map(info).collect());
        }
        let session = self.session(id);
        let database = session.database;
        let argument = |at| arguments.get(at).unwrap_or_default();
        match &*name {
            "ping" if session.is_subscribed => return strings(&[b"pong", b""]),
            "ping" => return Value::Simple("PONG"),
            "info" => return Value::bulk(self.info()),
            "client|id" => return Value::Integer(id.cast_signed()),
            "function|list" | "function|load" | "function|delete" => {
                return self.function(&name, database, arguments);
            }
            "move" => return self.transfer(database, arguments, Transfer::Move),
            "copy" if argument(3) == b"DB" => return self.transfer(database, arguments, Transfer::Copy),
            "pubsub|numsub" => {
                return Value::Array(vec![Value::bulk(argument(2).to_vec()), Value::Integer(0)]);
            }
            "config|get" if argument(2) == b"notify-keyspace-events" => {
                return strings(&[argument(2), self.event_flags.as_bytes()]);
            }
            "config|get" => return strings(&[]),
            "memory|usage" => return self.memory_usage(database, argument(2)),
            // Short pages let writes fall between them.
            "scan" => {
                let words: Vec<&[u8]> = arguments.iter().chain([&b"COUNT"[..], b"20"]).collect();
                return self.access(database, Arguments::from_parts(&words));
            }
            "psubscribe" => {
                session.is_subscribed = true;
                return strings(&[b"psubscribe", argument(1), b"1"]);
            }
            "select" => match number(&arguments, 1).filter(|number| Databases::exists(*number)) {
                Some(number) => session.database = number,
                None => return Value::error("ERR", "DB index is out of range"),
            },
            "multi" => session.queued = Some(Vec::new()),
            "watch" => session.watched.extend(arguments.iter().skip(1).map(|key| (database, key.to_vec()))),
            "client|tracking" => session.is_tracking = true,
            "client|setname" | "replconf|capa" => {}
            "config|set" => self.event_flags = argument(3).escape_ascii().to_string(),
            "flushdb" | "flushall" | "swapdb" => self.replace_keys(&name, database, arguments),
            _ => return self.access(database, arguments),
        }
        Value::ok()
    }

    fn memory_usage(&mut self, database: u8, key: &[u8]) -> Value {
        let payload = self.access(database, Arguments::from_parts(&[b"DUMP", key]));
        match payload.as_bytes() {
            Some(bytes) => Value::Integer((bytes.len() * self.size_factor) as i64),
            None => Value::Null,
        }
    }

    fn function(&mut self, name: &str, database: u8, arguments: Arguments) -> Value {
        let last = arguments.iter().next_back().unwrap_or_default();
        match name {
            "function|load" => {
                let library =
                    last.split(u8::is_ascii_whitespace).find_map(|word| word.strip_prefix(b"name="));
                self.libraries.insert(library.unwrap_or_default().to_vec(), last.to_vec());
            }
            "function|delete" => {
                self.libraries.remove(last);
            }
            _ => {
                let all = self.libraries.iter();
                let listed = all.map(|(name, code)| strings(&[b"library_name", name, b"library_code", code]));
                return Value::Array(listed.collect());
            }
        }
        self.writes.push((database, arguments));
        Value::ok()
    }

    fn transfer(&mut self, database: u8, arguments: Arguments, transfer: Transfer) -> Value {
        let key = arguments.get(1).unwrap_or_default();
        let (other, destination) = match transfer {
            Transfer::Move => (key, number(&arguments, 2)),
            Transfer::Copy => (arguments.get(2).unwrap_or_default(), number(&arguments, 4)),
        };
        let destination = destination.unwrap_or(database);
        let is_move = transfer == Transfer::Move;
        let earlier_writes = self.writes.len();
        let mut call = |database, words: &[&[u8]]| self.access(database, Arguments::from_parts(words));
        let payload = call(database, &[b"DUMP", key]);
        if is_move {
            let exists = call(destination, &[b"EXISTS", key]);
            if exists == Value::Integer(1) {
                return Value::Integer(0);
            }
        }
        let Some(payload) = payload.as_bytes() else { return Value::Integer(0) };
        let deadline_ms: u64 = parse(&call(database, &[b"PEXPIRETIME", key])).unwrap_or(0);
        call(
            destination,
            &[b"RESTORE", other, deadline_ms.to_string().as_bytes(), payload, b"ABSTTL", b"REPLACE"],
        );
        if is_move {
            call(database, &[b"DEL", key]);
        }
        // Replicas get the command itself, and not the steps that model it.
        self.writes.truncate(earlier_writes);
        self.writes.push((database, arguments));
        Value::Integer(1)
    }

    fn lacks(&self, command: &[u8]) -> bool {
        let needs_module =
            ["json.", "bf.", "ft.sug"].iter().any(|prefix| command.starts_with(prefix.as_bytes()));
        (self.lacks_modules && needs_module) || (self.lacks_keyspaces && command == b"keyspace")
    }

    /// Runs a command on keys or indexes.
    fn access(&mut self, database: u8, arguments: Arguments) -> Value {
        let is_on_index = |name: &str| name.starts_with("ft.") && !name.starts_with("ft.sug");
        if let Some(search) = &mut self.search
            && is_on_index(&name_of(&arguments))
        {
            let reply = search.execute(database, &arguments);
            if reply == Value::ok() {
                self.writes.push((database, arguments));
            }
            return reply;
        }
        let command = match Command::parse(arguments.clone()) {
            Ok(command) if command.spec().place() == Place::Partition => command,
            Ok(command) => return Value::error("ERR", format!("unknown command '{}'", command.spec().name)),
            Err(error) => return error.into(),
        };
        let channel = format!("__keyevent@{database}__:{}", command.spec().name);
        let (reply, changed) = self.databases.execute(database, command);
        if !changed.is_empty() {
            self.writes.push((database, arguments));
        }
        let publishes = self.event_flags.contains('E') && self.event_flags.contains('A');
        for session in self.sessions.values_mut() {
            for key in &changed {
                session.is_watch_broken |= session.watched.contains(&(database, key.clone()));
                if publishes && session.is_subscribed {
                    let event = strings(&[b"pmessage", b"__keyevent@*__:*", channel.as_bytes(), key]);
                    event.encode(Version::Resp2, &mut session.output);
                }
            }
        }
        reply
    }

    /// These commands publish no event. Only a flush tells the tracking clients.
    fn replace_keys(&mut self, name: &str, database: u8, arguments: Arguments) {
        match number(&arguments, 1).zip(number(&arguments, 2)) {
            Some((first, second)) => self.databases.swap(first, second),
            None => self.databases.flush((name == "flushdb").then_some(database)),
        }
        let is_flush = name != "swapdb";
        if is_flush && let Some(search) = &mut self.search {
            *search = Search::default();
        }
        for session in self.sessions.values_mut() {
            let is_replaced = |(watched, _): &(u8, _)| name != "flushdb" || *watched == database;
            session.is_watch_broken |= session.watched.iter().any(is_replaced);
            if is_flush && session.is_tracking && session.is_subscribed {
                let message = vec![Value::bulk("message"), Value::bulk("__redis__:invalidate"), Value::Null];
                Value::Array(message).encode(Version::Resp2, &mut session.output);
            }
        }
        self.writes.push((database, arguments));
    }

    /// All sections, whichever was asked for.
    fn info(&self) -> String {
        let mut lines = vec![
            "# Server\r\nredis_version:8.8.0\r\ncluster_enabled:0\r\nrole:master".to_owned(),
            format!("server_time_usec:{}000", self.now_ms),
            format!("run_id:{}", self.run_id),
            format!("master_replid:{}", self.replication.id()),
            format!("master_repl_offset:{}", self.replication.offset()),
        ];
        lines.extend(self.calls.iter().map(|(name, calls)| format!("cmdstat_{name}:calls={calls},usec=0")));
        let used = self.databases.iter().filter(|(_, partition)| !partition.is_empty());
        lines.extend(used.map(|(number, partition)| format!("db{number}:keys={}", partition.len())));
        lines.join("\r\n") + "\r\n"
    }
}
