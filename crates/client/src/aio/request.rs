//! A command or transaction, with its token and the result of its tries.

use std::io::Write;
use std::time::Duration;

use redis::{Cmd, Pipeline, RedisResult, Value};

use super::commands::{Keys, Kind, argument, arguments, classify};
use super::nodes::Cluster;
use super::reply::{self, UNAVAILABLE, UNCERTAIN, misuse};
use super::{Client, Tokens};

/// How long an automatic token outlives its call's deadline.
const TOKEN_GRACE: Duration = Duration::from_secs(5);
/// The same after an uncertain try, which a paused node may still hold and execute much later.
const TOKEN_GRACE_AFTER_UNCERTAIN: Duration = Duration::from_secs(3_600);
/// The server's limit.
const MAX_RETENTION: Duration = Duration::from_secs(30 * 86_400);

enum Body<'a> {
    Command(&'a Cmd),
    Transaction(&'a Pipeline),
}

enum Token {
    None,
    Automatic(Vec<u8>),
    Given(Vec<u8>, Duration),
    /// The server refused an automatic one.
    Refused,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Next {
    /// To be sent without delay.
    Send,
    Retry,
    Done,
}

pub(super) struct Request<'a> {
    body: Body<'a>,
    keys: Keys,
    token: Token,
    pub(super) kind: Kind,
    /// Set for requests that need a connection of their own.
    pub(super) blocks: Option<Duration>,
    pub(super) next: Next,
    /// The result of the latest try.
    pub(super) reply: Value,
    /// Whether any try may have been applied.
    uncertain: bool,
}

/// Whether the command is a script that may write, alone or under `ONCE`.
fn runs_script(command: &Cmd) -> bool {
    let is_script = |word| classify(Cmd::new().arg(word)).0 == Kind::Script;
    match classify(command).0 {
        Kind::Once => arguments(command).skip(1).take(4).any(is_script),
        kind => kind == Kind::Script,
    }
}

impl<'a> Request<'a> {
    fn new(body: Body<'a>, kind: Kind, keys: Keys, blocks: Option<Duration>) -> Request<'a> {
        Request {
            body,
            kind,
            keys,
            blocks,
            token: Token::None,
            next: Next::Send,
            reply: Value::Nil,
            uncertain: false,
        }
    }

    pub(super) fn command(command: &'a Cmd) -> RedisResult<Request<'a>> {
        match classify(command) {
            _ if command.args_iter().len() == 0 => Err(misuse("the command is empty".into())),
            (Kind::Stateful, ..) => Err(misuse(format!(
                "{} depends on one connection; see Options, Client::watch, Client::subscribe and Pipeline::atomic",
                argument(command, 0).escape_ascii()
            ))),
            (kind, keys, blocks) => Ok(Request::new(Body::Command(command), kind, keys, blocks)),
        }
    }

    pub(super) fn watch(command: &'a Cmd) -> Request<'a> {
        Request::new(Body::Command(command), Kind::Read, Keys::Any, Some(Duration::ZERO))
    }

    pub(super) fn transaction(pipeline: &'a Pipeline) -> RedisResult<Request<'a>> {
        let kinds = pipeline.cmd_iter().map(|command| Ok(Request::command(command)?.kind));
        let kinds = kinds.collect::<RedisResult<Vec<Kind>>>()?;
        // `ONCE token [EX seconds]` covers the transaction, whereas `ONCE token command` covers one command.
        let is_bare = |once: &Cmd| {
            matches!(&argument(once, 2).to_ascii_lowercase()[..], b"" | b"ex" | b"px")
                && once.args_iter().len() <= 4
        };
        let kind = match kinds.first() {
            Some(Kind::Once) if pipeline.cmd_iter().take(1).all(is_bare) => Kind::Once,
            _ if kinds.iter().all(|kind| *kind == Kind::Read) => Kind::Read,
            _ => Kind::Write,
        };
        Ok(Request::new(Body::Transaction(pipeline), kind, Keys::Any, None))
    }

    /// `index` is the request's position in its pipeline. `automatic` is whether a generated token would be of use.
    pub(super) fn assign_token(&mut self, client: &Client, index: usize, automatic: bool) {
        self.token = match (&client.tokens, self.kind) {
            (Tokens::Given(name, retention), Kind::Write | Kind::Script | Kind::Other) => {
                let suffix = if index == 0 { String::new() } else { format!("#{index}") };
                Token::Given([name, suffix.as_bytes()].concat(), *retention)
            }
            (Tokens::Automatic, Kind::Write | Kind::Script) if automatic => {
                Token::Automatic(client.cluster.new_token())
            }
            _ => Token::None,
        };
    }

    pub(super) fn only_key(&self) -> Option<&'a [u8]> {
        self.possible_keys().next().filter(|_| self.keys == Keys::First)
    }

    /// Two requests are independent if these are disjoint. All barriers share the empty key.
    pub(super) fn possible_keys(&self) -> impl Iterator<Item = &'a [u8]> + use<'a> {
        let command = if let Body::Command(command) = self.body { Some(command) } else { None };
        let declared = || std::str::from_utf8(argument(command?, 2)).ok()?.parse().ok();
        let (skip, step, count) = match self.keys {
            Keys::First => (1, 1, 1),
            Keys::Pairs => (1, 2, usize::MAX),
            Keys::Declared => (3, 1, declared().unwrap_or(0)),
            Keys::None | Keys::Any => (1, 1, usize::MAX),
        };
        let keys = command.into_iter().flat_map(arguments).skip(skip).step_by(step).take(count);
        keys.chain(self.is_barrier().then_some(&[][..]))
    }

    pub(super) fn is_barrier(&self) -> bool {
        self.keys == Keys::None || self.blocks.is_some()
    }

    pub(super) fn is_read(&self) -> bool {
        matches!(self.kind, Kind::Read | Kind::Session)
    }

    fn is_script(&self) -> bool {
        match (self.kind, &self.body) {
            (Kind::Once, Body::Command(command)) => runs_script(command),
            (kind, _) => kind == Kind::Script,
        }
    }

    fn has_token(&self) -> bool {
        matches!(self.token, Token::Automatic(_) | Token::Given(..))
    }

    pub(super) fn is_repeatable(&self) -> bool {
        self.is_read() || self.has_token() || self.kind == Kind::Once
    }

    pub(super) fn may_have_written(&self) -> bool {
        !self.is_read() && (self.uncertain || self.is_script() || reply::code(&self.reply).is_none())
    }

    pub(super) fn ended_uncertain(&self) -> bool {
        self.uncertain && reply::code(&self.reply).is_some_and(|code| code != "ONCEAPPLIED")
    }

    pub(super) fn reply_count(&self) -> usize {
        match self.body {
            Body::Command(_) => 1,
            Body::Transaction(pipeline) => pipeline.len() + 2 + usize::from(self.has_token()),
        }
    }

    /// `remaining` is the time until the call's deadline.
    pub(super) fn encode(&self, remaining: Duration, out: &mut Vec<u8>) {
        match self.body {
            Body::Command(command) if self.has_token() => self.encode_once(remaining, command, out),
            Body::Command(command) => command.write_packed_command(out),
            Body::Transaction(pipeline) => {
                redis::cmd("MULTI").write_packed_command(out);
                self.encode_once(remaining, &Cmd::new(), out);
                pipeline.cmd_iter().for_each(|command| command.write_packed_command(out));
                redis::cmd("EXEC").write_packed_command(out);
            }
        }
    }

    fn encode_once(&self, remaining: Duration, command: &Cmd, out: &mut Vec<u8>) {
        let grace = if self.uncertain { TOKEN_GRACE_AFTER_UNCERTAIN } else { TOKEN_GRACE };
        let (name, retention) = match &self.token {
            Token::Automatic(name) => (name, (remaining + grace).min(MAX_RETENTION)),
            // A token that expired before the last retry would not protect it.
            Token::Given(name, retention) => {
                (name, (remaining + TOKEN_GRACE).min(MAX_RETENTION).max(*retention))
            }
            Token::None | Token::Refused => return,
        };
        let retention_ms = retention.as_millis().to_string();
        write!(out, "*{}\r\n", 4 + command.args_iter().len()).expect("a vector grows");
        for part in [&b"ONCE"[..], name, b"PX", retention_ms.as_bytes()].into_iter().chain(arguments(command))
        {
            write!(out, "${}\r\n", part.len()).expect("a vector grows");
            out.extend_from_slice(part);
            out.extend_from_slice(b"\r\n");
        }
    }

    /// Reduces the replies of one try to the one that the caller expects.
    pub(super) fn combine(&self, mut replies: Vec<Value>) -> Value {
        let mut last = replies.pop().expect("every request has a reply");
        // If `MULTI` itself was refused, its commands ran one by one.
        if let Some(refusal @ Value::ServerError(_)) = replies.first() {
            return reply::error("NOMULTI", &reply::describe(refusal));
        }
        match (&self.body, &mut last) {
            (Body::Transaction(pipeline), Value::Array(items)) => {
                items.drain(..items.len().min(usize::from(self.has_token())));
                let scripts = pipeline.cmd_iter().zip(items).filter(|(command, _)| runs_script(command));
                scripts.for_each(|(_, item)| reply::mark_script_errors(item));
            }
            (Body::Transaction(_), Value::ServerError(error)) if error.code() == "EXECABORT" => {
                return replies.into_iter().find(|reply| reply::code(reply).is_some()).unwrap_or(last);
            }
            (_, last) if reply::is_from_script(last) && self.is_script() => reply::mark_script_errors(last),
            _ => {}
        }
        last
    }

    /// Records the result of a try, and decides what happens next.
    pub(super) fn record(&mut self, reply: Value, cluster: &Cluster) {
        let code = reply::code(&reply);
        self.uncertain |= matches!(code, Some(UNCERTAIN | "NOMULTI")) && !self.is_read();
        self.next = match self.token {
            // A script can fail with any code after it has written.
            _ if reply::is_marked(&reply) => Next::Done,
            _ if reply::is_transient(&reply) || (code == Some(UNCERTAIN) && self.is_repeatable()) => {
                Next::Retry
            }
            Token::Automatic(_) if reply::refuses_token(&reply, self.kind) && !self.uncertain => {
                self.token = Token::Refused;
                Next::Send
            }
            Token::Refused if code.is_none() => {
                self.only_key().into_iter().for_each(|key| cluster.note_tokenless(key));
                Next::Done
            }
            _ => Next::Done,
        };
        self.reply = reply;
    }

    pub(super) fn give_up(&mut self, why: &str) {
        self.reply = reply::error(UNAVAILABLE, &format!("{} ({why})", reply::describe(&self.reply)));
        self.next = Next::Done;
    }

    pub(super) fn into_reply(mut self) -> Value {
        assert!(self.next == Next::Done, "a call ends every request");
        if self.ended_uncertain() {
            return reply::error(UNCERTAIN, &reply::describe(&self.reply));
        }
        if self.is_script() && reply::code(&self.reply) != Some(UNAVAILABLE) {
            reply::mark_script_errors(&mut self.reply);
        }
        self.reply
    }
}
