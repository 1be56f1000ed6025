//! What a client sends, and what it records.

use keypact_resp::Value;

use super::{MS, SECOND};

/// One connection with one request in flight. After a timeout it reconnects, and it never repeats a request.
pub struct Client {
    /// The node that it connects to.
    pub node: u64,
    /// The delay before its first request.
    pub offset_ns: u64,
    /// The shortest time between the starts of two requests.
    pub period_ns: u64,
    /// How long it waits for a reply.
    pub timeout_ns: u64,
    label: &'static str,
    read_only: bool,
    sent: u64,
    limit: u64,
    script: Box<dyn FnMut(u64) -> String + Send>,
}

impl Client {
    /// `script` gives the n-th request: one command, or a pipeline of several separated by `;`.
    pub(crate) fn new(
        label: &'static str,
        node: u64,
        script: impl FnMut(u64) -> String + Send + 'static,
    ) -> Client {
        let script = Box::new(script);
        Client {
            node,
            offset_ns: 0,
            period_ns: 0,
            timeout_ns: 60 * SECOND,
            label,
            read_only: false,
            sent: 0,
            limit: u64::MAX,
            script,
        }
    }

    pub(crate) fn repeating(label: &'static str, node: u64, request: &str) -> Client {
        let request = request.to_owned();
        Client::new(label, node, move |_| request.clone())
    }

    pub(crate) fn every(self, period_ns: u64) -> Client {
        Client { period_ns, ..self }
    }

    pub(crate) fn after(self, offset_ns: u64) -> Client {
        Client { offset_ns, ..self }
    }

    pub(crate) fn timeout(self, timeout_ns: u64) -> Client {
        Client { timeout_ns, ..self }
    }

    /// Stops after this many requests.
    pub(crate) fn times(self, limit: u64) -> Client {
        Client { limit, ..self }
    }

    /// Whether each connection begins with `READONLY`.
    pub(crate) fn read_only(self, read_only: bool) -> Client {
        Client { read_only, ..self }
    }

    /// Begins the next request, if there is one.
    pub fn begin(&mut self, now_ns: u64, is_new_connection: bool) -> Option<Sample> {
        if self.sent == self.limit {
            return None;
        }
        let request = (self.script)(self.sent);
        self.sent += 1;
        Some(Sample {
            label: self.label,
            node: self.node,
            prelude: (self.read_only && is_new_connection).then_some("READONLY"),
            request,
            began_ns: now_ns,
            ended_ns: now_ns,
            outcome: Outcome::Unknown,
            reply: Value::Null,
        })
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Outcome {
    Ok,
    /// Not applied.
    Refused,
    /// Timed out, `UNCERTAIN`, or a pipeline that failed in part.
    Unknown,
}

/// One request and its result.
#[derive(Clone, Debug)]
pub struct Sample {
    pub(crate) label: &'static str,
    pub(crate) node: u64,
    prelude: Option<&'static str>,
    pub(crate) request: String,
    pub(crate) began_ns: u64,
    pub(crate) ended_ns: u64,
    pub(crate) outcome: Outcome,
    /// The reply to the last command.
    pub(crate) reply: Value,
}

impl Sample {
    /// The commands to send in one pipeline, each as its arguments.
    pub fn commands(&self) -> impl Iterator<Item = Vec<&[u8]>> {
        let commands = self.prelude.into_iter().chain(self.request.split(';'));
        commands.map(|command| command.split_ascii_whitespace().map(str::as_bytes).collect())
    }

    /// Records the replies to all commands, or `None` after a timeout or a connection error.
    pub fn finish(&mut self, now_ns: u64, replies: Option<Vec<Value>>) {
        self.ended_ns = now_ns;
        let Some(mut replies) = replies else { return };
        let is_error = |reply: &Value| matches!(reply, Value::Error(_));
        let is_refusal = |reply: &Value| matches!(reply, Value::Error(error) if error.code != "UNCERTAIN");
        if !replies.iter().any(is_error) {
            self.outcome = Outcome::Ok;
        } else if replies.iter().all(is_refusal) {
            self.outcome = Outcome::Refused;
        }
        self.reply = replies.pop().unwrap_or(Value::Null);
    }

    pub(crate) fn is_ok(&self) -> bool {
        self.outcome == Outcome::Ok
    }

    /// A word of the request; 0 is the first command's name.
    pub(crate) fn word(&self, index: usize) -> &str {
        self.request.split([' ', ';']).nth(index).unwrap_or_default()
    }

    pub(crate) fn latency_ms(&self) -> f64 {
        (self.ended_ns - self.began_ns) as f64 / MS as f64
    }
}
