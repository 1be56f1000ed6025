//! Summarizes keys with ordinary read commands, a page at a time, so that the result does not depend on a server's encodings.

use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher, Hash};
use std::io;

use keypact_data::internal::values::{Kind, Shape, normalize_json};
use keypact_data::rdb::decode::{self, Part};
use keypact_resp::Value;

use crate::import::deadlines::original;
use crate::link::{Link, Pipeline, bytes, error_in, field, integer, item, items, number, permanent, text};
use crate::target::quoted;

pub(crate) const KEYS_PER_PIPELINE: usize = 128;
const PAGE: usize = 500;
const PAGE_TEXT: &[u8] = b"500";

/// The same in every run of one build.
pub(crate) fn hash(value: impl Hash) -> u64 {
    BuildHasherDefault::<DefaultHasher>::new().hash_one(value)
}

/// Each digest is a sum of hashes, so the order of the parts does not matter.
#[derive(Clone, Default, PartialEq, Eq, Hash)]
pub(crate) struct Summary {
    /// `none` for a missing key.
    kind: String,
    deadline_ms: i64,
    value: u64,
    field_deadlines: u64,
    groups: u64,
}

impl Summary {
    pub(super) fn missing() -> Summary {
        Summary { kind: "none".to_owned(), deadline_ms: -2, ..Summary::default() }
    }

    /// `self` is the source's.
    pub(super) fn difference(&self, target: &Summary) -> Option<&'static str> {
        let differences = [
            (self.kind == "none", "only in Keypact"),
            (target.kind == "none", "only in the source"),
            (self.kind != target.kind, "type"),
            (self.value != target.value, "value"),
            (self.deadline_ms != target.deadline_ms, "expiry time"),
            (self.field_deadlines != target.field_deadlines, "field expiry times"),
            (self.groups != target.groups, "consumer groups"),
        ];
        differences.into_iter().find(|(differs, _)| *differs && self != target).map(|(_, name)| name)
    }
}

/// The next request for a key.
enum Next {
    String,
    Document,
    Suggestions,
    List { start: usize },
    Scan { cursor: Vec<u8> },
    FieldDeadlines { names: Vec<Vec<u8>>, cursor: Vec<u8> },
    Entries { after: Option<Vec<u8>> },
    Chunk { scan: &'static str, cursor: i64 },
    Header,
    Groups,
    Pending { group: Vec<u8>, after: Option<Vec<u8>> },
}

#[derive(Clone)]
pub(crate) struct Digester {
    /// Whether an import or export that follows may have postponed the deadlines.
    pub(crate) is_following: bool,
    /// Otherwise the source tells only durations, and the summary only whether a key expires.
    pub(crate) has_absolute_deadlines: bool,
}

impl Digester {
    pub(crate) fn summarize(
        &self,
        link: &mut Link,
        database: u64,
        keys: &[&[u8]],
    ) -> io::Result<Vec<Summary>> {
        let mut commands = Pipeline::default();
        for key in keys {
            commands.push(&[b"TYPE", key]);
            commands.push(&[if self.has_absolute_deadlines { b"PEXPIRETIME" } else { b"PTTL" }, key]);
        }
        let summary = |pair: &[Value; 2]| Summary {
            kind: text(&pair[0]),
            deadline_ms: self.deadline(&pair[1]),
            ..Summary::default()
        };
        let mut summaries: Vec<Summary> =
            link.require_all(database, &commands)?.as_chunks::<2>().0.iter().map(summary).collect();
        let mut requests: Vec<(usize, Next)> = Vec::new();
        for (index, summary) in summaries.iter().enumerate() {
            requests.extend(first_requests(&summary.kind).into_iter().map(|next| (index, next)));
        }
        while !requests.is_empty() {
            let (mut commands, current) = (Pipeline::default(), std::mem::take(&mut requests));
            current
                .iter()
                .for_each(|(index, next)| next.encode(keys[*index], &summaries[*index].kind, &mut commands));
            for ((index, next), reply) in current.into_iter().zip(link.exchange(&commands)?) {
                match error_in(&reply) {
                    // The key is changing, so it will be read again.
                    Some(error)
                        if ["WRONGTYPE", "NOGROUP", "ERR no such key", "ERR not found"]
                            .iter()
                            .any(|code| error.starts_with(code)) => {}
                    // A server or keyspace without field expiry refuses to be asked for it.
                    Some(error)
                        if !matches!(next, Next::FieldDeadlines { .. }) || error.starts_with("NOPERM") =>
                    {
                        return Err(permanent(format!("cannot read key {}: {error}", quoted(keys[index]))));
                    }
                    _ => self.absorb(next, &reply, &mut summaries[index], &mut |next| {
                        requests.push((index, next))
                    }),
                }
            }
        }
        Ok(summaries)
    }

    fn deadline(&self, reply: &Value) -> i64 {
        let deadline_ms = integer(reply).unwrap_or(-1);
        if !self.has_absolute_deadlines {
            return deadline_ms.min(0);
        }
        original(deadline_ms).filter(|_| self.is_following).unwrap_or(deadline_ms)
    }

    fn add(&self, digest: &mut u64, part: impl Hash) {
        *digest = digest.wrapping_add(hash(part));
    }

    fn absorb(&self, request: Next, reply: &Value, summary: &mut Summary, then: &mut impl FnMut(Next)) {
        let last_id = items(reply)
            .last()
            .filter(|_| items(reply).len() == PAGE)
            .map(|last| bytes(item(last, 0)).to_vec());
        match request {
            Next::String => match hyperloglog_registers(bytes(reply)) {
                Some(registers) => self.add(&mut summary.value, (true, registers)),
                None => self.add(&mut summary.value, bytes(reply)),
            },
            Next::Document => self.add(&mut summary.value, normalize_json(bytes(reply))),
            Next::Suggestions => self.absorb_suggestions(bytes(reply), summary),
            Next::List { start } => {
                (start..)
                    .zip(items(reply))
                    .for_each(|(at, element)| self.add(&mut summary.value, (at, bytes(element))));
                last_id.into_iter().for_each(|_| then(Next::List { start: start + PAGE }));
            }
            Next::Scan { .. } => self.absorb_scan(reply, summary, then),
            Next::FieldDeadlines { names, cursor } => {
                let deadlines = names.iter().zip(items(reply).iter().map(|at| self.deadline(at)));
                deadlines
                    .filter(|(_, at)| *at >= 0)
                    .for_each(|part| self.add(&mut summary.field_deadlines, part));
                if cursor != b"0" {
                    then(Next::Scan { cursor });
                }
            }
            Next::Entries { .. } => {
                for entry in items(reply) {
                    let fields: Vec<&[u8]> = items(item(entry, 1)).iter().map(bytes).collect();
                    self.add(&mut summary.value, (bytes(item(entry, 0)), fields));
                }
                last_id.into_iter().for_each(|id| then(Next::Entries { after: Some(id) }));
            }
            Next::Chunk { scan, .. } => {
                let cursor = integer(item(reply, 0)).unwrap_or(0);
                self.add(&mut summary.value, (cursor, bytes(item(reply, 1))));
                if cursor != 0 {
                    then(Next::Chunk { scan, cursor });
                }
            }
            Next::Header => self.add(&mut summary.value, bytes(field(reply, "last-generated-id"))),
            Next::Groups => {
                for group in items(reply) {
                    let [name, delivered] =
                        ["name", "last-delivered-id"].map(|name| bytes(field(group, name)));
                    self.add(&mut summary.groups, ("group", name, delivered));
                    // A consumer without pending entries does not count: Redis does not replicate all of those.
                    then(Next::Pending { group: name.to_vec(), after: None });
                }
            }
            Next::Pending { group, .. } => {
                for entry in items(reply) {
                    self.add(
                        &mut summary.groups,
                        ("pending", &group, bytes(item(entry, 0)), bytes(item(entry, 1))),
                    );
                }
                if last_id.is_some() {
                    then(Next::Pending { group, after: last_id });
                }
            }
        }
    }

    fn absorb_suggestions(&self, dump: &[u8], summary: &mut Summary) {
        let decoded = decode::read_payload(&mut &*dump, &mut |part| {
            if let Part::Suggestion(entry) = part {
                self.add(&mut summary.value, (entry.text, entry.weight.to_bits(), entry.payload));
            }
            Ok(())
        });
        self.add(&mut summary.value, decoded.is_err().then_some(dump));
    }

    fn absorb_scan(&self, reply: &Value, summary: &mut Summary, then: &mut impl FnMut(Next)) {
        let (cursor, elements) = (bytes(item(reply, 0)).to_vec(), items(item(reply, 1)));
        for element in elements.chunks_exact(if summary.kind == "set" { 1 } else { 2 }) {
            let (name, second) = (bytes(&element[0]), element.get(1).map(bytes));
            // Servers print the same score differently. Adding 0 turns -0 into 0.
            match second.filter(|_| summary.kind == "zset").and_then(number::<f64>) {
                Some(score) => self.add(&mut summary.value, (name, (score + 0.0).to_bits())),
                None => self.add(&mut summary.value, (name, second)),
            }
        }
        if summary.kind == "hash" && !elements.is_empty() {
            let names = elements.iter().step_by(2).map(|name| bytes(name).to_vec()).collect();
            then(Next::FieldDeadlines { names, cursor });
        } else if cursor != b"0" {
            then(Next::Scan { cursor });
        }
    }
}

/// A type that Keypact lacks differs in any case.
fn first_requests(kind: &str) -> Vec<Next> {
    match Kind::from_name(kind.as_bytes()).map(|kind| kind.commands().shape) {
        Some(Shape::String) => vec![Next::String],
        Some(Shape::Document) => vec![Next::Document],
        Some(Shape::Suggestions) => vec![Next::Suggestions],
        Some(Shape::Sequence) => vec![Next::List { start: 0 }],
        Some(Shape::Named(_)) => vec![Next::Scan { cursor: b"0".to_vec() }],
        Some(Shape::Entries) => vec![Next::Entries { after: None }, Next::Header, Next::Groups],
        Some(Shape::Chunks(chunks)) => vec![Next::Chunk { scan: chunks.scan, cursor: 0 }],
        _ => Vec::new(),
    }
}

impl Next {
    fn encode(&self, key: &[u8], kind: &str, out: &mut Pipeline) {
        let from =
            |after: &Option<Vec<u8>>| after.as_ref().map_or(b"-".to_vec(), |id| [b"(", &id[..]].concat());
        match self {
            Next::Document => out.push(&[b"JSON.GET", key]),
            Next::Suggestions => out.push(&[b"DUMP", key]),
            Next::String => out.push(&[b"GET", key]),
            Next::List { start } => out.push(&[
                b"LRANGE",
                key,
                start.to_string().as_bytes(),
                (start + PAGE - 1).to_string().as_bytes(),
            ]),
            Next::Scan { cursor } => {
                out.push(&[format!("{}scan", &kind[..1]).as_bytes(), key, cursor, b"COUNT", PAGE_TEXT])
            }
            Next::FieldDeadlines { names, .. } => {
                let count = names.len().to_string();
                let head = [b"HPEXPIRETIME", key, b"FIELDS", count.as_bytes()];
                out.push(&head.into_iter().chain(names.iter().map(Vec::as_slice)).collect::<Vec<_>>());
            }
            Next::Entries { after } => out.push(&[b"XRANGE", key, &from(after), b"+", b"COUNT", PAGE_TEXT]),
            Next::Chunk { scan, cursor } => out.push(&[scan.as_bytes(), key, cursor.to_string().as_bytes()]),
            Next::Header => out.push(&[b"XINFO", b"STREAM", key]),
            Next::Groups => out.push(&[b"XINFO", b"GROUPS", key]),
            Next::Pending { group, after } => {
                out.push(&[b"XPENDING", key, group, &from(after), b"+", PAGE_TEXT])
            }
        }
    }
}

/// Equal HyperLogLogs can differ in their encoding and cached estimate. `None` for any other string.
fn hyperloglog_registers(value: &[u8]) -> Option<Vec<u8>> {
    const REGISTERS: usize = 16_384;
    let (header, mut body) = value.strip_prefix(b"HYLL")?.split_at_checked(12)?;
    let mut registers = Vec::with_capacity(REGISTERS);
    match header[0] {
        0 if body.len() == REGISTERS * 6 / 8 => {
            for bytes in body.as_chunks::<3>().0 {
                let bits = u32::from_le_bytes([bytes[0], bytes[1], bytes[2], 0]);
                registers.extend([0, 6, 12, 18].map(|shift| (bits >> shift) as u8 & 63));
            }
        }
        1 => {
            while let Some(&opcode) = body.split_off_first().filter(|_| registers.len() <= REGISTERS) {
                let (register, run) = match opcode {
                    0..0x40 => (0, usize::from(opcode)),
                    0x40..0x80 => {
                        (0, usize::from(u16::from_be_bytes([opcode & 63, *body.split_off_first()?])))
                    }
                    _ => ((opcode >> 2 & 31) + 1, usize::from(opcode & 3)),
                };
                registers.extend(std::iter::repeat_n(register, run + 1));
            }
        }
        _ => return None,
    }
    (registers.len() == REGISTERS).then_some(registers)
}
