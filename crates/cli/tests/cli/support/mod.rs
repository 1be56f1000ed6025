//! Real processes for tests: the binary, clusters of it, and waiting on conditions.

pub(crate) mod nodes;
mod ports;

use std::io::{BufRead, BufReader};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStdout, Command, Output, Stdio};
use std::sync::mpsc::{self, Receiver};
use std::time::{Duration, Instant};

use keypact_client::{Connection, Timeouts, Value};
use serde_json::Value as Json;

pub(crate) use ports::{TakenPort, free_port};

/// No wait in these tests is longer; on a busy machine things take their time.
pub(crate) const LIMIT: Duration = Duration::from_secs(60);

/// The binary under test.
pub(crate) fn keypact() -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_keypact"));
    command.env_remove("KEYPACT_PASSWORD").env_remove("KEYPACT_LOG").stdin(Stdio::null());
    // The developer's current context may be a real cluster.
    command.env("KEYPACT_CONTEXT", "");
    command
}

/// Runs it to its end.
pub(crate) fn run(arguments: &[&str]) -> Output {
    keypact().args(arguments).output().expect("the binary runs")
}

/// What it wrote, for assertions about words.
pub(crate) fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

/// Waits until something holds.
pub(crate) fn eventually(what: &str, mut holds: impl FnMut() -> bool) {
    let deadline = Instant::now() + LIMIT;
    while !holds() {
        assert!(Instant::now() < deadline, "not within {LIMIT:?}: {what}");
        std::thread::sleep(Duration::from_millis(10));
    }
}

/// A folder that goes away with the test.
pub(crate) struct Folder(pub(crate) PathBuf);

impl Folder {
    pub(crate) fn new(name: &str) -> Folder {
        let path = std::env::temp_dir().join(format!("keypact-test-{name}-{}", std::process::id()));
        let _ = std::fs::remove_dir_all(&path);
        std::fs::create_dir_all(&path).expect("a folder for the test");
        Folder(path)
    }

    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.0.join(name)
    }
}

impl Drop for Folder {
    fn drop(&mut self) {
        if !std::thread::panicking() {
            let _ = std::fs::remove_dir_all(&self.0);
        }
    }
}

/// A connection to a node of this machine.
pub(crate) fn connect(port: u16) -> Connection {
    let timeouts = Timeouts { connect: Duration::from_secs(5), answer: Duration::from_secs(20) };
    Connection::open(&format!("127.0.0.1:{port}"), timeouts).expect("the node accepts")
}

/// Whether a process of this id is there (and no zombie).
pub(crate) fn lives(pid: u32) -> bool {
    let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
    stat.rsplit(')').next().and_then(|rest| rest.split_whitespace().next()).is_some_and(|state| state != "Z")
}

/// Sends a signal to a process that we started.
pub(crate) fn signal(pid: u32, signal: rustix::process::Signal) {
    let pid = rustix::process::Pid::from_raw(pid.try_into().expect("a process id")).expect("not 0");
    rustix::process::kill_process(pid, signal).expect("the process is there");
}

/// A running `keypact up --json`.
pub(crate) struct Up {
    pub(crate) child: Child,
    /// What it said once all served.
    pub(crate) json: Json,
    pub(crate) port: u16,
    /// Keeps the pipe open.
    _out: BufReader<ChildStdout>,
    /// Lines of its standard error that are not in `stderr` yet.
    lines: Receiver<String>,
    stderr: String,
}

impl Up {
    /// Starts a cluster of three and waits until it serves.
    pub(crate) fn start(dir: &Path, port: u16, more: &[&str]) -> Up {
        let mut command = keypact();
        command.arg("up").arg("--json").arg("--dir").arg(dir).args(more).process_group(0);
        if std::fs::read_dir(dir).map_or(true, |mut entries| entries.next().is_none()) {
            command.args(["--port", &port.to_string()]);
        }
        let mut child =
            command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().expect("the binary runs");
        let mut out = BufReader::new(child.stdout.take().expect("piped"));
        let (sender, lines) = mpsc::channel();
        let stderr = BufReader::new(child.stderr.take().expect("piped"));
        std::thread::spawn(move || {
            stderr.lines().map_while(Result::ok).try_for_each(|line| sender.send(line + "\n"))
        });
        let mut line = String::new();
        out.read_line(&mut line).expect("its output can be read");
        if line.is_empty() {
            let said: String = lines.iter().collect();
            panic!("up ended: {:?}: {said}", child.wait());
        }
        let json = serde_json::from_str(&line).unwrap_or_else(|error| panic!("{error}: {line}"));
        Up { child, json, port, _out: out, lines, stderr: String::new() }
    }

    /// Its standard error so far.
    pub(crate) fn stderr(&mut self) -> &str {
        self.stderr.extend(self.lines.try_iter());
        &self.stderr
    }

    /// Node `index` (from 0) as `up` announced it.
    pub(crate) fn node(&self, index: usize) -> &Json {
        &self.json["nodes"][index]
    }

    /// The process of node `index` at the start.
    pub(crate) fn pid(&self, index: usize) -> u32 {
        self.node(index)["pid"].as_u64().expect("a process id") as u32
    }

    /// A connection to node `index`.
    pub(crate) fn connect(&self, index: u16) -> Connection {
        connect(self.port + index)
    }

    /// `keypact status --json` of this cluster, asked at node `index`; `None` if it prints none.
    pub(crate) fn status(&self, index: u16) -> Option<Json> {
        let port = (self.port + index).to_string();
        serde_json::from_slice(&run(&["status", "--json", "--port", &port]).stdout).ok()
    }

    /// Place of the leader of `default`, once there is one.
    pub(crate) fn leader(&self) -> usize {
        let mut leader = None;
        eventually("one node leads", || {
            let nodes = (0..3).find_map(|index| self.status(index)).map(|status| status["nodes"].clone());
            leader =
                nodes.and_then(|nodes| nodes.as_array()?.iter().position(|node| node["role"] == "leader"));
            leader.is_some()
        });
        leader.expect("just seen")
    }

    /// Ctrl-C; what it said on standard error.
    pub(crate) fn stop(mut self) -> String {
        signal(self.child.id(), rustix::process::Signal::INT);
        let mut said = std::mem::take(&mut self.stderr);
        said.extend(self.lines.iter());
        let status = self.child.wait().expect("it ends");
        assert!(status.success(), "{status}: {said}");
        said
    }
}

impl Drop for Up {
    fn drop(&mut self) {
        // Its nodes stop by themselves once it is gone.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// A bulk reply.
pub(crate) fn bulk(text: &str) -> Value {
    Value::bulk(text.as_bytes().to_vec())
}
