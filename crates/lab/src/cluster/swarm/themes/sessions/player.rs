//! Runs the lines of a seed's dialogues. Each named connection is one client of the simulator.

use bytes::BytesMut;
use keypact_data::glob;
use keypact_front::dispatch::Port;
use keypact_protocol::NodeId;
use keypact_resp::{Limits, Value, ValueParser};
use keypact_simulator::{MILLISECOND_NS, Outage, Violation};

use super::pattern::{Pattern, Variables, matches_in_order, quote, show};
use super::script::{Arrow, Exchange, Line, substitute, words};
use crate::clients::{self, Answer, Workload};
use crate::cluster::swarm::stage::Shared;
use crate::node::front::{open_terminal, verbatim};

type Client<'a> = clients::Client<'a, ()>;

/// Whether a line has ended, or why it has failed.
type Outcome = Result<bool, String>;

const CONNECTIONS_MAX: usize = 16;

/// The time for a line. It is below the second after which a node stops waiting for another, so that a lost answer shows.
const PATIENCE_NS: u64 = 900 * MILLISECOND_NS;

struct Terminal {
    name: String,
    unread: BytesMut,
    parser: ValueParser,
    /// The node has closed the connection, and no line has expected that yet.
    has_unread_end: bool,
}

impl Terminal {
    fn next_value(&mut self) -> Result<Option<Value>, String> {
        let value = self.parser.next(&mut self.unread).map_err(|error| format!("invalid RESP: {error}"))?;
        if value.is_none() && self.has_unread_end {
            self.has_unread_end = false;
            return Ok(Some(Value::error("CLOSED", "")));
        }
        Ok(value)
    }
}

/// The state of the current line.
#[derive(Default)]
struct Attempt {
    began_ns: u64,
    send_at_ns: u64,
    is_sent: bool,
    received: Vec<Value>,
    /// The next cursor of a scan, and the items of its pages so far.
    cursor: Option<String>,
    scanned: Vec<Value>,
}

pub(super) struct Player {
    stage: Shared,
    /// The remaining lines, with the current one last.
    lines: Vec<Line>,
    dialogue: &'static str,
    attempt: Attempt,
    patience_ns: u64,
    variables: Variables,
    terminals: [Option<Terminal>; CONNECTIONS_MAX],
}

/// Whether this is the client with `index`. If not, that one acts next.
fn is_turn_of(client: &mut Client<'_>, index: usize) -> bool {
    if client.index != index {
        client.wake(index, client.now_ns);
    }
    client.index == index
}

/// Whether the time has come. If not, the client acts again then.
fn has_reached(client: &mut Client<'_>, at_ns: u64) -> bool {
    if client.now_ns < at_ns {
        client.wake(client.index, at_ns);
    }
    client.now_ns >= at_ns
}

fn number(text: &str) -> u64 {
    text.parse().unwrap_or_else(|_| panic!("a dialogue has {text} in place of a number"))
}

impl Player {
    /// The dialogues count as an operation, so that the director sends nothing until they have ended.
    pub(super) fn new(stage: Shared, mut lines: Vec<Line>) -> Player {
        stage.borrow_mut().running_operations += 1;
        lines.reverse();
        Player {
            stage,
            lines,
            dialogue: "",
            attempt: Attempt::default(),
            patience_ns: PATIENCE_NS,
            variables: Variables::new(),
            terminals: Default::default(),
        }
    }

    fn begin_dialogue(&mut self, client: &mut Client<'_>, dialogue: &'static str) {
        let mut nodes: Vec<u64> = (1..=self.stage.borrow().nodes).collect();
        client.random.shuffle(&mut nodes);
        self.variables =
            (1..).zip(nodes).map(|(digit, node)| (format!("node{digit}"), node.to_string())).collect();
        self.dialogue = dialogue;
        self.patience_ns = PATIENCE_NS;
        self.stage.borrow_mut().counters.add("history-checked", 1);
    }

    /// Runs lines until one has to wait.
    fn advance(&mut self, client: &mut Client<'_>) -> Result<(), Violation> {
        while let Some(Line { dialogue, number, mut text }) = self.lines.last().cloned() {
            if dialogue != self.dialogue {
                self.begin_dialogue(client, dialogue);
            }
            if text.contains("${") {
                text = substitute(&text, "cursor", self.attempt.cursor.as_deref().unwrap_or("0"));
                text = self.variables.iter().fold(text, |text, (name, value)| substitute(&text, name, value));
            }
            let outcome = match Exchange::parse(&text) {
                Some(exchange) => self.exchange(client, &exchange),
                None => self.direct(client, &text),
            };
            let has_ended = outcome
                .map_err(|why| Violation::new("dialogue", format!("{dialogue}:{number}: `{text}`: {why}")))?;
            if !has_ended {
                break;
            }
            self.lines.pop();
            self.attempt = Attempt { began_ns: client.now_ns, ..Attempt::default() };
            if self.lines.is_empty() {
                self.stage.borrow_mut().running_operations -= 1;
            }
        }
        Ok(())
    }

    fn find(&self, is_wanted: impl Fn(&str) -> bool) -> Option<usize> {
        self.terminals.iter().position(|slot| slot.as_ref().is_some_and(|terminal| is_wanted(&terminal.name)))
    }

    /// Runs a line that is no exchange.
    fn direct(&mut self, client: &mut Client<'_>, text: &str) -> Outcome {
        match text.split(' ').collect::<Vec<_>>()[..] {
            ["patience", ms] => self.patience_ns = number(ms) * MILLISECOND_NS,
            [verb @ ("sleep" | "quiet"), ms] => {
                if !has_reached(client, self.attempt.began_ns + number(ms) * MILLISECOND_NS) {
                    return Ok(false);
                }
                if verb == "quiet" {
                    self.check_quiet()?;
                }
            }
            ["close", ref names @ ..] => {
                while let Some(index) = self.find(|name| names.is_empty() || names.contains(&name)) {
                    if !is_turn_of(client, index) {
                        return Ok(false);
                    }
                    client.disconnect();
                    self.terminals[index] = None;
                }
            }
            [verb @ ("crash" | "isolate"), ms, ref nodes @ ..] => {
                let outage = if verb == "crash" { Outage::Down } else { Outage::CutOff };
                let nodes = nodes.iter().map(|node| NodeId(number(node))).collect();
                client.controls.outage_at(client.now_ns, outage, nodes, number(ms) * MILLISECOND_NS);
            }
            _ => return Err("there is no such instruction".to_owned()),
        }
        Ok(true)
    }

    /// Fails if a connection has received something that no line has expected.
    fn check_quiet(&mut self) -> Result<(), String> {
        for terminal in self.terminals.iter_mut().flatten() {
            if let Some(value) = terminal.next_value()? {
                return Err(format!("{} received {}", terminal.name, show(&value)));
            }
        }
        Ok(())
    }

    fn connect(&mut self, client: &mut Client<'_>, name: &str) {
        let digit = name.trim_start_matches(char::is_alphabetic);
        if let Some(node) = self.variables.get(&format!("node{digit}")) {
            client.connect(NodeId(number(node)));
        } else {
            client.connect_anywhere(0);
        }
        let port = if name.starts_with("sentinel") { Port::Sentinel } else { Port::Client };
        client.send(open_terminal(port));
        self.terminals[client.index] = Some(Terminal {
            name: name.to_owned(),
            unread: BytesMut::new(),
            parser: ValueParser::new(Limits::default()),
            has_unread_end: false,
        });
    }

    fn exchange(&mut self, client: &mut Client<'_>, exchange: &Exchange<'_>) -> Outcome {
        let known = self.find(|name| name == exchange.connection);
        let index = known
            .or_else(|| self.terminals.iter().position(Option::is_none))
            .ok_or("too many connections")?;
        if !self.attempt.is_sent && !exchange.commands.is_empty() {
            if !has_reached(client, self.attempt.send_at_ns) || !is_turn_of(client, index) {
                return Ok(false);
            }
            if known.is_none() {
                self.connect(client, exchange.connection);
            }
            client.node().ok_or("the connection was reset")?;
            let (bytes, counters) = exchange.encode();
            client.send(verbatim(&bytes));
            for counter in counters {
                self.stage.borrow_mut().counters.add(counter, 1);
            }
            self.attempt.is_sent = true;
            self.attempt.received.clear();
        }
        let terminal = self.terminals[index].as_mut().ok_or("the connection is not open")?;
        let has_ended = self.attempt.receive(client, terminal, exchange, &mut self.variables)?;
        if !has_ended && client.now_ns > self.attempt.began_ns + self.patience_ns {
            return Err(format!(
                "timed out, and {} {}",
                self.attempt.describe(),
                terminal.unread.escape_ascii()
            ));
        }
        Ok(has_ended)
    }
}

impl Attempt {
    fn describe(&self) -> String {
        format!("received {}", self.received.iter().map(show).collect::<Vec<_>>().join(" "))
    }

    fn repeat_after(&mut self, client: &mut Client<'_>, pause_ns: u64) {
        self.is_sent = false;
        self.send_at_ns = client.now_ns + pause_ns;
        client.wake(client.index, self.send_at_ns);
    }

    fn receive(
        &mut self,
        client: &mut Client<'_>,
        terminal: &mut Terminal,
        exchange: &Exchange<'_>,
        variables: &mut Variables,
    ) -> Outcome {
        let mut expected = exchange.expected;
        if exchange.arrow == Arrow::Bytes {
            let is_complete = glob::matches(&words(expected).concat(), &terminal.unread);
            if is_complete {
                terminal.unread.clear();
            }
            return Ok(is_complete);
        }
        let patterns = Pattern::parse_all(&mut expected);
        assert!(expected.is_empty(), "a pattern's brackets are balanced");
        while self.received.len() < patterns.len() {
            let Some(value) = terminal.next_value()? else { return Ok(false) };
            self.received.push(value);
        }
        if let (Arrow::Pages, [Value::Array(page)]) = (exchange.arrow, &self.received[..])
            && let [cursor, Value::Array(items), ..] = &page[..]
        {
            self.scanned.extend_from_slice(items);
            self.cursor = quote(cursor);
            if self.cursor.as_deref() != Some("0") {
                self.repeat_after(client, 0);
                return Ok(false);
            }
            let all_items = std::mem::take(&mut self.scanned);
            self.received = vec![Value::Array(all_items)];
        }
        if matches_in_order(&patterns, &self.received.iter().collect::<Vec<_>>(), variables) {
            Ok(true)
        } else if exchange.arrow == Arrow::Eventually {
            self.repeat_after(client, MILLISECOND_NS + (client.now_ns - self.began_ns) / 4);
            Ok(false)
        } else {
            Err(self.describe())
        }
    }
}

impl Workload for Player {
    type Purpose = ();

    fn clients(&self) -> usize {
        CONNECTIONS_MAX
    }

    fn act(&mut self, client: &mut Client<'_>) {
        if let Err(violation) = self.advance(client) {
            client.report(violation);
        }
    }

    fn answered(&mut self, _: &mut Client<'_>, (): (), _: Answer) -> Result<(), Violation> {
        unreachable!("a terminal makes no calls")
    }

    fn pushed(&mut self, client: &mut Client<'_>, push: Value) -> Result<(), Violation> {
        let terminal = self.terminals[client.index].as_mut().expect("a connected client has a terminal");
        match push.as_bytes() {
            Some(bytes) => terminal.unread.extend_from_slice(bytes),
            None => terminal.has_unread_end = true,
        }
        self.advance(client)
    }

    /// The first client looks for a line that has run out of time.
    fn pause_ns(&mut self, client: &mut Client<'_>) -> Option<u64> {
        (client.index == 0 && !self.lines.is_empty()).then_some(50 * MILLISECOND_NS)
    }

    fn unfinished(&self) -> Option<String> {
        self.lines.last().map(|line| format!("{}:{}", line.dialogue, line.number))
    }
}
