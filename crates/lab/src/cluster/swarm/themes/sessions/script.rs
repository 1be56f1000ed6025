//! The language of dialogues. A line runs when the one before it has ended.
//!
//! | line | meaning |
//! |---|---|
//! | `a: SET k v; GET k -> OK v` | Connection `a` sends a pipeline, and receives values that match these [patterns](super::pattern). |
//! | `a: BLPOP k 0`, `a: -> [k v]` | It only sends, or only receives. |
//! | `a: EXISTS k ~> 0` | It repeats the commands until their replies match. |
//! | `a: SCAN ${cursor} +> {k l}` | It follows the cursor to its end, and the items of all pages match. |
//! | `a: raw "PING\r\n" => "+PONG\r\n"` | `raw` sends bytes as they are, and `=>` matches the received bytes against a glob. |
//! | `close a`, `close` | The client closes one connection, or all. |
//! | `sleep 50`, `quiet 50` | These milliseconds pass. After `quiet`, no connection may have anything unread. |
//! | `patience 5000` | The dialogue's later lines may take this many milliseconds each. |
//! | `crash 500 1 2`, `isolate 500 1` | These nodes are down, or cut off from the others, for the next 500 ms. |
//! | `let x = a \| b` | The seed chooses what `${x}` stands for. |
//! | `for x, y in a, 1 \| b, 2` | The lines up to `end` run once for each row. Loops do not nest. |
//!
//! A line that begins with `#` is a comment, and one that begins with `|` or `->` continues the one before it.
//!
//! A connection opens at its first use, in RESP2. `a1` and `b1` connect to the node `${node1}`, `c2` to `${node2}`, and a name without a
//! digit to any node. Each dialogue numbers the nodes anew. A name that begins with `sentinel` connects to the Sentinel port.

use bytes::BytesMut;
use keypact_resp::{Arguments, encode_command};
use keypact_simulator::Random;

use super::{Dialogue, counter_of};

/// Ends every dialogue, so that the next one finds no connections.
const EPILOGUE: [&str; 3] = ["quiet 5", "close", "sleep 5"];

#[derive(Clone)]
pub(super) struct Line {
    pub(super) dialogue: &'static str,
    pub(super) number: usize,
    pub(super) text: String,
}

pub(super) fn substitute(text: &str, name: &str, value: &str) -> String {
    text.replace(&format!("${{{name}}}"), value)
}

/// Replaces the variables `names` by the values of `row`.
fn assign(lines: &mut [Line], names: &str, row: &str) {
    for (name, value) in names.split(", ").zip(row.split(", ")) {
        for line in lines.iter_mut().filter(|line| line.text.contains('$')) {
            line.text = substitute(&line.text, name, value);
        }
    }
}

/// The lines of a dialogue, with its choices made and its loops unrolled.
pub(super) fn expand((dialogue, text): Dialogue<'_>, random: &mut Random) -> Vec<Line> {
    let mut lines: Vec<Line> = Vec::new();
    for (number, text) in (1..).zip(text.lines().map(str::trim).chain(EPILOGUE)) {
        match lines.last_mut() {
            Some(last) if text.starts_with('|') || text.starts_with("->") => last.text.extend([" ", text]),
            _ if text.is_empty() || text.starts_with('#') => {}
            _ => lines.push(Line { dialogue, number, text: text.to_owned() }),
        }
    }
    let mut at = 0;
    while let Some(text) = lines.get(at).map(|line| line.text.clone()) {
        if let Some((names, rows)) = text.strip_prefix("let ").and_then(|rest| rest.split_once(" = ")) {
            lines.remove(at);
            let rows: Vec<&str> = rows.split(" | ").collect();
            let row = random.pick(&rows);
            assign(&mut lines[at..], names, row);
        } else if let Some((names, rows)) = text.strip_prefix("for ").and_then(|rest| rest.split_once(" in "))
        {
            let end = at + lines[at..].iter().position(|line| line.text == "end").expect("a loop has an end");
            let mut unrolled = Vec::new();
            for row in rows.split(" | ") {
                let mut body = lines[at + 1..end].to_vec();
                assign(&mut body, names, row);
                unrolled.append(&mut body);
            }
            lines.splice(at..=end, unrolled);
        } else {
            at += 1;
        }
    }
    lines
}

/// Splits text into words as `redis-cli` does.
pub(super) fn words(text: &str) -> Vec<Vec<u8>> {
    let arguments =
        keypact_resp::internal::split_inline(text.as_bytes()).expect("a dialogue's quotes are balanced");
    arguments.iter().flat_map(Arguments::iter).map(<[u8]>::to_vec).collect()
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Arrow {
    Once,
    Eventually,
    Pages,
    Bytes,
}

/// A line on which a connection sends or receives.
pub(super) struct Exchange<'a> {
    pub(super) connection: &'a str,
    pub(super) commands: &'a str,
    pub(super) arrow: Arrow,
    pub(super) expected: &'a str,
}

impl Exchange<'_> {
    pub(super) fn parse(line: &str) -> Option<Exchange<'_>> {
        let (connection, rest) = line.split_once(':')?;
        let arrows = [
            (" -> ", Arrow::Once),
            (" ~> ", Arrow::Eventually),
            (" +> ", Arrow::Pages),
            (" => ", Arrow::Bytes),
        ];
        let found = arrows.into_iter().find_map(|(symbol, arrow)| Some((arrow, rest.split_once(symbol)?)));
        let (arrow, (commands, expected)) = found.unwrap_or((Arrow::Once, (rest, "")));
        Some(Exchange { connection, commands, arrow, expected })
    }

    /// The bytes to send, and the counters of their commands.
    pub(super) fn encode(&self) -> (BytesMut, Vec<&'static str>) {
        let mut bytes = BytesMut::new();
        let mut counters = Vec::new();
        for command in self.commands.split("; ").map(words) {
            match &command.iter().map(Vec::as_slice).collect::<Vec<_>>()[..] {
                [] => {}
                [b"raw", raw] => bytes.extend_from_slice(raw),
                words => {
                    encode_command(words, &mut bytes);
                    counters.extend(counter_of(words));
                }
            }
        }
        (bytes, counters)
    }
}
