//! The same stories against a real `redis-server` 7.0, which must be installed: shows that the replies are Redis' own.
//! `cargo test -p keypact-data --test data -- --ignored`; with UPDATE=1 writes its replies into the stories.
#![allow(
    clippy::disallowed_types,
    clippy::disallowed_methods,
    reason = "a process and a socket to compare with; the crate itself has neither"
)]

use std::io::{Read, Write};
use std::os::unix::net::UnixStream;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicUsize, Ordering};

use bytes::BytesMut;
use keypact_data::{Place, Spec, Support, describe, table};
use keypact_resp::{Arguments, Limits, Value, ValueParser, encode_command};

use crate::story;

/// A real server that replies are compared with.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Control {
    /// Redis 7.0: `redis-server` in the path.
    Redis7,
    /// Redis 8.8: the program that `KEYPACT_REDIS_8` names.
    Redis8,
    /// Valkey 9.1: `valkey-server` in the path.
    Valkey,
}

impl Control {
    pub(crate) const ALL: [Control; 3] = [Control::Redis7, Control::Redis8, Control::Valkey];

    /// Its name in `workload.txt`.
    pub(crate) fn tag(self) -> &'static str {
        match self {
            Control::Redis7 => "@redis7",
            Control::Redis8 => "@redis8",
            Control::Valkey => "@valkey",
        }
    }

    fn program(self) -> PathBuf {
        match self {
            Control::Redis7 => "redis-server".into(),
            Control::Redis8 => {
                std::env::var_os("KEYPACT_REDIS_8").expect("KEYPACT_REDIS_8 names a redis-server 8.8").into()
            }
            Control::Valkey => "valkey-server".into(),
        }
    }
}

/// Whether the command is from a later Redis than the controls. `moves.rs` states its replies.
pub(crate) fn is_newer_than_controls(spec: &Spec) -> bool {
    matches!(spec.since, "8.10.0" | "8.12.0")
}

/// A server of its own, behind a socket in the file system: a port that was free a moment ago may be another test's by now, or the caller's own.
pub(crate) struct Redis {
    process: Child,
    socket: PathBuf,
}

pub(crate) struct Connection {
    stream: UnixStream,
    parser: ValueParser,
    buffer: BytesMut,
}

impl Drop for Redis {
    fn drop(&mut self) {
        self.process.kill().expect("our child");
        self.process.wait().expect("our child");
        let _ = std::fs::remove_file(&self.socket);
    }
}

impl Redis {
    pub(crate) fn start(control: Control) -> Redis {
        static STARTED: AtomicUsize = AtomicUsize::new(0);
        let name =
            format!("keypact-redis-{}-{}", std::process::id(), STARTED.fetch_add(1, Ordering::Relaxed));
        let socket = std::env::temp_dir().join(name);
        let mut process = Command::new(control.program())
            .args(["--port", "0", "--save", "", "--appendonly", "no", "--proto-max-bulk-len", "1mb"])
            .arg("--unixsocket")
            .arg(&socket)
            .env("LC_ALL", "C")
            .stdout(Stdio::null())
            .spawn()
            .unwrap_or_else(|error| panic!("cannot start {}: {error}", control.program().display()));
        while UnixStream::connect(&socket).is_err() {
            assert!(process.try_wait().expect("our child").is_none(), "redis-server ended");
            std::thread::yield_now();
        }
        Redis { process, socket }
    }

    pub(crate) fn connect(&self) -> Connection {
        let stream = UnixStream::connect(&self.socket).expect("redis-server listens");
        Connection { stream, parser: ValueParser::new(Limits::default()), buffer: BytesMut::new() }
    }
}

impl Connection {
    pub(crate) fn answer(&mut self, parts: &[&[u8]]) -> Value {
        let mut out = BytesMut::new();
        encode_command(parts, &mut out);
        self.stream.write_all(&out).expect("connected");
        self.receive()
    }

    pub(crate) fn receive(&mut self) -> Value {
        loop {
            if let Some(value) = self.parser.next(&mut self.buffer).expect("RESP") {
                return value;
            }
            let mut chunk = [0; 4096];
            let count = self.stream.read(&mut chunk).expect("connected");
            assert!(count > 0, "redis-server closed the connection");
            self.buffer.extend_from_slice(&chunk[..count]);
        }
    }

    fn now_ms(&mut self) -> u64 {
        let Value::Array(items) = self.answer(&[b"TIME"]) else { panic!("TIME gives two numbers") };
        let number = |index: usize| -> u64 {
            String::from_utf8_lossy(items[index].as_bytes().unwrap_or_default()).parse().expect("a number")
        };
        number(0) * 1000 + number(1) / 1000
    }

    /// Waits until its clock has moved on by more than `time_ms`.
    fn advance(&mut self, time_ms: u64) {
        let until = self.now_ms() + time_ms + 1;
        while self.now_ms() <= until {
            std::thread::yield_now();
        }
    }
}

#[test]
#[ignore = "needs redis-server 7.0"]
fn stories_are_told_by_redis() {
    let server = Redis::start(Control::Redis7);
    let redis = std::cell::RefCell::new(server.connect());
    let mut failed = Vec::new();
    for path in story::files() {
        redis.borrow_mut().answer(&[b"FLUSHALL"]);
        let advance = |time| redis.borrow_mut().advance(time);
        let answer = |parts: &[&[u8]], differs: bool| (!differs).then(|| redis.borrow_mut().answer(parts));
        failed.extend(story::run(&path, advance, answer));
    }
    assert!(failed.is_empty(), "{} replies differ\n{}", failed.len(), failed.join("\n"));
}

/// Every row of a partition's command, and of the node's that exist there, as `COMMAND INFO` tells it; but for the free
/// text in key specifications. The control is the first server that has the command in its current form.
#[test]
#[ignore = "needs Redis 7.0, Redis 8.8 and Valkey"]
fn command_info_is_that_of_redis() {
    const CHANGED_SINCE_7_0: [&str; 8] =
        ["blpop", "brpop", "blmove", "brpoplpush", "bzpopmin", "bzpopmax", "zrank", "zrevrank"];
    let servers = Control::ALL.map(Redis::start);
    let (mut controls, mut compared, mut failed) = (servers.each_ref().map(Redis::connect), 0, Vec::new());
    for spec in table::TABLE.iter().filter(|spec| !matches!(spec.support(), Support::Unsupported(_))) {
        let parts: [&[u8]; 3] = [b"COMMAND", b"INFO", spec.name.as_bytes()];
        let first = usize::from(CHANGED_SINCE_7_0.contains(&spec.name));
        let mut answers = (first..controls.len()).map(|at| (at, controls[at].answer(&parts)));
        let Some((control, theirs)) = answers.find(|(_, answer)| *answer != Value::Array(vec![Value::Null]))
        else {
            // Only a Sentinel has `SENTINEL`, and the controls are built without their modules.
            let is_expected = spec.since.starts_with("0.")
                || spec.name.starts_with("sentinel")
                || spec.name.contains('.')
                || is_newer_than_controls(spec);
            assert!(is_expected, "{} is a command", spec.name);
            continue;
        };
        // Keypact serves these in its own way, as `WAITAOF` like `WAIT`, so only their name and arity must agree.
        let is_own = spec.place() == Place::Node && (control > 0 || matches!(spec.name, "sync" | "replconf"));
        let ours = describe::info(&Arguments::from_parts(&parts));
        let [mut ours, theirs] = [ours, theirs].map(|rows| told(&rows, if is_own { 2 } else { 9 }));
        let mut theirs = theirs.replace(", +no_async_loading", "");
        // Scripts may call it since Redis 7.2, and it is in `@blocking` in Redis 8.8.
        if spec.name == "wait" {
            theirs = theirs.replace("+noscript", "").replace("+@slow", "+@slow, +@blocking");
        }
        // A documented difference: these are refused in scripts and transactions.
        if spec.container() == Some("cluster") {
            ours = ours.replace("+noscript, +stale, +no_multi", "+stale");
        }
        if matches!(spec.name, "acl|setuser" | "acl|deluser") {
            ours = ours.replace(", +no_multi", "");
        }
        if ours != theirs {
            failed.push(format!("ours  {ours}\nRedis {theirs}"));
        }
        compared += 1;
    }
    assert!(compared > 200 && failed.is_empty(), "{}", failed.join("\n"));
}

/// The first `columns` of a row as text, without notes.
fn told(rows: &Value, columns: usize) -> String {
    let Value::Array(rows) = rows else { panic!("rows") };
    let Value::Array(row) = &rows[0] else { panic!("a row") };
    let mut row = row[..columns].to_vec();
    if let Some(Value::Array(specifications)) = row.get_mut(8) {
        for specification in specifications {
            if let Value::Array(fields) = specification
                && fields.first().and_then(Value::as_bytes) == Some(b"notes")
            {
                fields.drain(..2);
            }
        }
    }
    story::render(&Value::Array(row), false)
}
