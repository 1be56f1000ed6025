//! Converts stored values to JSON text.

use std::io::Write;

use super::node::{Json, Node};
use crate::command::context::{MAX_REPLY_BYTES, REPLY_COPIES, View};

/// A meter learns of a text only once it is longer than this.
const UNCHARGED_BYTES_MAX: usize = 64 << 10;

/// The number of bytes before the first that a string must escape.
#[inline]
pub(super) fn plain_length(text: &[u8]) -> usize {
    const ONES: u64 = u64::MAX / 255;
    let (words, rest) = text.as_chunks::<8>();
    for (index, word) in words.iter().enumerate() {
        // The lowest byte that is below `bound` gets its high bit set.
        let below = |word: u64, bound: u64| word.wrapping_sub(ONES * bound) & !word & (ONES << 7);
        let word = u64::from_le_bytes(*word);
        let found = below(word, 0x20) | below(word ^ (ONES * 0x22), 1) | below(word ^ (ONES * 0x5c), 1);
        if found != 0 {
            return 8 * index + found.trailing_zeros() as usize / 8;
        }
    }
    8 * words.len() + rest.iter().take_while(|byte| !matches!(byte, ..0x20 | b'"' | b'\\')).count()
}

/// The JSON text of a node, without spaces.
pub fn compact(node: Node<'_>) -> Vec<u8> {
    let mut printer = Printer::default();
    printer.reserve_for(node);
    printer.node(node);
    printer.out
}

/// The text of an array of these values.
pub fn compact_list(nodes: &[Node<'_>]) -> Vec<u8> {
    let mut printer = Printer::default();
    printer.list(nodes);
    printer.out
}

/// It stops once its text is too long for a reply.
#[derive(Default)]
pub(super) struct Printer<'a> {
    pub(super) out: Vec<u8>,
    pub(super) indent: &'a [u8],
    pub(super) newline: &'a [u8],
    pub(super) space: &'a [u8],
    level: usize,
    /// What counts towards the limit of the reply already.
    earlier_bytes: u64,
}

impl Printer<'_> {
    pub(super) fn for_reply(view: &View<'_>) -> Self {
        Printer { earlier_bytes: view.store.local.reply_bytes.get(), ..Printer::default() }
    }

    pub(super) fn reserve_for(&mut self, node: Node<'_>) {
        self.out.reserve(node.bytes.len() + node.bytes.len() / 4 + 16);
    }

    pub(super) fn node(&mut self, node: Node<'_>) {
        match node.value() {
            Json::Null => self.out.extend_from_slice(b"null"),
            Json::Boolean(value) => self.out.extend_from_slice(if value { b"true" } else { b"false" }),
            Json::Integer(number) => {
                self.out.extend_from_slice(itoa::Buffer::new().format(number).as_bytes())
            }
            Json::Float(number) => self.float(number),
            Json::String(text) => self.string(text),
            Json::Array => self.container(*b"[]", node.children(), Printer::node),
            Json::Object => self.container(*b"{}", node.members(), |printer, (name, value)| {
                printer.name(name);
                printer.node(value);
            }),
        }
    }

    pub(super) fn list(&mut self, nodes: &[Node<'_>]) {
        self.container(*b"[]", nodes.iter().copied(), Printer::node);
    }

    pub(super) fn container<T>(
        &mut self,
        [open, close]: [u8; 2],
        items: impl Iterator<Item = T>,
        mut print: impl FnMut(&mut Self, T),
    ) {
        self.out.push(open);
        self.level += 1;
        let start = self.out.len();
        for item in items {
            if self.is_full() {
                break;
            } else if self.out.len() > start {
                self.out.push(b',');
            }
            self.break_line();
            print(self, item);
        }
        self.level -= 1;
        if self.out.len() > start {
            self.break_line();
        }
        self.out.push(close);
    }

    #[inline]
    pub(super) fn name(&mut self, name: &[u8]) {
        self.string(name);
        self.out.push(b':');
        if !self.space.is_empty() {
            self.out.extend_from_slice(self.space);
        }
    }

    fn is_full(&self) -> bool {
        if self.out.len() > UNCHARGED_BYTES_MAX {
            crate::account::meter::require(REPLY_COPIES * self.out.len());
        }
        self.earlier_bytes + self.out.len() as u64 > MAX_REPLY_BYTES
    }

    #[inline]
    fn break_line(&mut self) {
        if self.newline.len() + self.indent.len() > 0 {
            for part in core::iter::once(self.newline).chain(core::iter::repeat_n(self.indent, self.level)) {
                self.out.extend_from_slice(if self.is_full() { &[] } else { part });
            }
        }
    }

    /// Writes the fewest digits that read back exactly, and never the text of an integer.
    fn float(&mut self, number: f64) {
        let written = match number.abs() {
            size if size != 0.0 && !(1e-5..1e16).contains(&size) => write!(self.out, "{number:e}"),
            size if size.fract() == 0.0 => write!(self.out, "{number}.0"),
            _ => write!(self.out, "{number}"),
        };
        written.expect("a vector takes any length");
    }

    fn string(&mut self, mut text: &[u8]) {
        self.out.push(b'"');
        loop {
            let (plain, rest) = text.split_at(plain_length(text));
            self.out.extend_from_slice(plain);
            let Some((&byte, rest)) = rest.split_first() else { return self.out.push(b'"') };
            match b"\"\\\n\r\t\x08\x0c".iter().position(|known| *known == byte) {
                Some(index) => self.out.extend_from_slice(&[b'\\', b"\"\\nrtbf"[index]]),
                None => {
                    self.out.extend_from_slice(b"\\u00");
                    self.out
                        .extend([byte >> 4, byte & 15].map(|digit| b"0123456789abcdef"[usize::from(digit)]));
                }
            }
            text = rest;
        }
    }
}
