//! Interaction scripts: golden tests that list commands and the effects a protocol produces for them.
//!
//! ```text
//! # The situation under test, and the bug that it guards against.
//!
//! nodes 3 election_ms=150
//! ----
//!
//! request n1 propose hello
//! deliver n1>n2
//! ----
//! n1 append l1 1@1 "hello"
//! n1 > n2 Append(1)          (held until l1)
//! ```
//!
//! A script consists of blocks separated by blank lines. Each block has command lines, `----`, and their
//! expected output. [`run_scripts`] reruns the commands and compares the output, or rewrites it if `UPDATE=1`
//! is set. Implement [`Story`] to script a protocol.
//!
//! | Command | Effect |
//! |---|---|
//! | `nodes N [key=value ..]` | Starts N nodes on empty disks. The settings go to [`Story::config`]. `chunk_bytes=` sets the snapshot chunk size, and `timers=on` prints timer changes. |
//! | `request n1 propose TEXT` | Proposes a command. |
//! | `request n1 read linearizable\|lease\|stale\|INDEX@EPOCH [key=N]` | Requests a read. |
//! | `deliver [n1>n2 ..] [n1 ..] [count=N] [drop=n1>n2 ..] [all]` | Delivers the messages in flight on these links or from these nodes. `all` includes the messages that result. |
//! | `drop n1>n2`, `duplicate n1>n2` | Loses or duplicates the messages in flight on a link. |
//! | `delay n1>n2`, `arrive` | Sets a link's messages aside; delivers all that were set aside. |
//! | `hold n1>n2`, `release n1>n2` | Suspends or resumes delivery on a link. |
//! | `say n0>n1 TEXT` | Delivers a message from an external node; see [`Story::said`]. |
//! | `messages` | Prints the messages in flight. |
//! | `durable n1 ..` | Completes all pending log, checkpoint and snapshot writes. |
//! | `hang n1`, `unhang n1` | Stalls or resumes the disk. |
//! | `timer n1 NAME` | Fires a timer, advancing time to it if necessary. |
//! | `tick 150ms` | Advances time, firing due timers in order. |
//! | `run 2s` | Like `tick`, with `stabilize` at the start and after each timer. |
//! | `crash n1 [lose=unsynced\|none\|disk]`, `restart n1` | Kills or restarts a process. For `lose=disk` see [`Story::reborn`]. |
//! | `partition n1 \| n2 n3`, `cut n1>n2`, `heal` | Blocks links between groups or in one direction; restores all links. |
//! | `stabilize` | Delivers and syncs until nothing is pending, without advancing time. |
//! | `state [n1]`, `log n1` | Prints the protocol's state or its log. |
//! | `unreachable n1 n2` | Gives n1 a hint that n2 is down. |
//! | `checkpoint n1` | Requests a checkpoint ([`keypact_protocol::Input::Compact`]). |
//! | `skew n1 -5s`, `drift n1 200ppm` | Offsets the wall clock, or changes the monotonic clock's rate. |
//! | `pause n1`, `resume n1`, `pause n1 100ms` | Queues a node's inputs; delivers them as one batch; does both with a `tick` between. |
//! | `quiet COMMAND` | Runs a command, printing only deliveries, replies and panics. |
//! | `expect-panic COMMAND` | Runs a command that must fail an assertion, which kills the process. |

mod cluster;
mod command;
mod outlet;

use std::collections::BTreeMap;
use std::fmt;
use std::path::Path;

use keypact_protocol::{NodeId, Protocol};

use cluster::Cluster;

/// Adapts a protocol to interaction scripts, by building its configuration and formatting its state, messages
/// and records.
pub trait Story {
    /// The protocol under test.
    type Protocol: Protocol;

    /// Builds the configuration of node `id` from the `settings` of the `nodes` command. Called at every
    /// start.
    ///
    /// # Errors
    /// A message about an invalid setting, which fails the script.
    fn config(
        &self,
        id: NodeId,
        members: &[NodeId],
        settings: &Settings,
    ) -> Result<<Self::Protocol as Protocol>::Config, String>;

    /// Adjusts `config` for a node that restarts after `losses` disk losses, for example to set its
    /// incarnation. Called only if `losses` is at least 1.
    fn reborn(&self, config: &mut <Self::Protocol as Protocol>::Config, losses: u64) {
        let _ = (config, losses);
    }

    /// Formats the protocol's state on one line, for the `state` command.
    fn state(&self, protocol: &Self::Protocol) -> String;

    /// Formats a message on one line. The default uses `Debug`.
    fn message(&self, message: &<Self::Protocol as Protocol>::Message) -> String {
        format!("{message:?}")
    }

    /// Parses the text of a `say` command into a message from an external node, such as a controller.
    ///
    /// # Errors
    /// A message about invalid text, which fails the script. The default rejects all text.
    fn said(&self, text: &str) -> Result<<Self::Protocol as Protocol>::Message, String> {
        Err(format!("this protocol accepts no external message `{text}`"))
    }

    /// Formats a log record on one line. The default uses `Debug`.
    fn record(&self, record: &<Self::Protocol as Protocol>::Record) -> String {
        format!("{record:?}")
    }

    /// Returns a timer's name in the output and in the `timer` command. The default is its lowercase `Debug`
    /// form.
    fn timer(&self, timer: <Self::Protocol as Protocol>::Timer) -> String {
        format!("{timer:?}").to_lowercase()
    }

    /// Formats a delivered command. The default prints it as quoted text, which is what scripts propose.
    fn command(&self, command: &[u8]) -> String {
        format!("\"{}\"", String::from_utf8_lossy(command))
    }
}

/// The `key=value` settings of a script's `nodes` command.
#[derive(Clone, Debug, Default)]
pub struct Settings(BTreeMap<String, String>);

impl Settings {
    /// Returns the value of `key`, if it is set.
    #[must_use]
    pub fn text(&self, key: &str) -> Option<&str> {
        self.0.get(key).map(String::as_str)
    }

    /// Returns the value of `key` as a number, or `None` if it is not set.
    ///
    /// # Errors
    /// A message if the value is not an unsigned integer.
    pub fn number(&self, key: &str) -> Result<Option<u64>, String> {
        let Some(text) = self.text(key) else { return Ok(None) };
        text.parse().map(Some).map_err(|_| format!("{key}={text} is not a number"))
    }

    /// Returns the keys of all settings, sorted.
    pub fn keys(&self) -> impl Iterator<Item = &str> {
        self.0.keys().map(String::as_str)
    }
}

/// An invalid or failed command in a script.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ScriptError {
    /// The line number, from 1.
    pub line: usize,
    /// A description of the failure.
    pub what: String,
}

impl fmt::Display for ScriptError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "line {}: {}", self.line, self.what)
    }
}

impl std::error::Error for ScriptError {}

/// Runs the script `text` against the protocol of `story`, and returns the script with its expected output
/// replaced by the actual output.
///
/// # Errors
/// [`ScriptError`] if a command is invalid, or the protocol panics unexpectedly.
pub fn replay<S: Story>(text: &str, story: S) -> Result<String, ScriptError> {
    let mut cluster = Cluster::new(story);
    replay_lines(text, |line, output| {
        let what = command::run(&mut cluster, line);
        output.append(&mut cluster.take_lines());
        what
    })
}

/// Like [`replay`], with a custom command set for code that is not a [`Protocol`]. `tell` executes one
/// command line and appends its output lines.
///
/// # Errors
/// [`ScriptError`] if `tell` fails, or the last output has no `----` line.
pub fn replay_lines(
    text: &str,
    mut tell: impl FnMut(&str, &mut Vec<String>) -> Result<(), String>,
) -> Result<String, ScriptError> {
    let mut replayed = String::new();
    let mut in_output = false;
    let mut pending_output: Vec<String> = Vec::new();
    for (number, line) in text.lines().enumerate() {
        let trimmed = line.trim_end();
        if in_output {
            // Skip the old output, up to the blank line that ends it.
            in_output = !trimmed.is_empty();
            if !in_output {
                replayed.push('\n');
            }
            continue;
        }
        replayed.push_str(trimmed);
        replayed.push('\n');
        if trimmed == "----" {
            for output in pending_output.drain(..) {
                replayed.push_str(&output);
                replayed.push('\n');
            }
            in_output = true;
        } else if !trimmed.is_empty() && !trimmed.starts_with('#') {
            tell(trimmed, &mut pending_output).map_err(|what| ScriptError { line: number + 1, what })?;
        }
    }
    if !pending_output.is_empty() {
        let what = "the last commands have no `----` after them".into();
        return Err(ScriptError { line: text.lines().count(), what });
    }
    Ok(replayed)
}

/// Replays every `*.txt` script in `folder` with a fresh `story()`, and compares its output with the expected
/// one. With `UPDATE=1` in the environment, rewrites the files that differ instead.
///
/// # Panics
/// If the directory has no scripts, a script fails, or an output differs without `UPDATE=1`. The message
/// shows the first differing line.
pub fn run_scripts<S: Story>(folder: impl AsRef<Path>, story: impl Fn() -> S) {
    run_files(folder, |text| replay(text, story()));
}

/// Like [`run_scripts`], with a custom `replay` function that maps a script's text to its text with actual
/// output. It is usually built on [`replay_lines`].
///
/// # Panics
/// As [`run_scripts`] does.
pub fn run_files(folder: impl AsRef<Path>, replay: impl Fn(&str) -> Result<String, ScriptError>) {
    let folder = folder.as_ref();
    let update = std::env::var_os("UPDATE").is_some_and(|value| value == "1");
    let listed = std::fs::read_dir(folder).unwrap_or_else(|error| panic!("{}: {error}", folder.display()));
    let mut paths: Vec<_> = listed
        .map(|entry| entry.unwrap_or_else(|error| panic!("{}: {error}", folder.display())).path())
        .filter(|path| path.extension().is_some_and(|extension| extension == "txt"))
        .collect();
    paths.sort();
    assert!(!paths.is_empty(), "{} has no script", folder.display());
    let mut wrong = Vec::new();
    for path in paths {
        let name = path.display();
        let text = std::fs::read_to_string(&path).unwrap_or_else(|error| panic!("{name}: {error}"));
        match replay(&text) {
            Err(error) => wrong.push(format!("{name}, {error}")),
            Ok(replayed) if replayed == text => {}
            Ok(replayed) if update => {
                std::fs::write(&path, replayed).unwrap_or_else(|error| panic!("{name}: {error}"));
            }
            Ok(replayed) => wrong.push(format!("{name}, {}", first_difference(&text, &replayed))),
        }
    }
    assert!(wrong.is_empty(), "{}\n(UPDATE=1 rewrites the expected output)", wrong.join("\n"));
}

fn first_difference(expected: &str, got: &str) -> String {
    let mut pairs = (1..).zip(
        expected
            .lines()
            .map(Some)
            .chain(std::iter::repeat(None))
            .zip(got.lines().map(Some).chain(std::iter::repeat(None))),
    );
    match pairs.find(|(_, (expected, got))| expected != got || expected.is_none()) {
        Some((line, (expected, got))) => {
            format!(
                "line {line}:\n  expected: {}\n  got:      {}",
                expected.unwrap_or("(end)"),
                got.unwrap_or("(end)")
            )
        }
        None => unreachable!("both texts are finite"),
    }
}
