//! Converts JSON text (RFC 8259) to the stored form. A repeated name keeps its first position and its last value.

use std::borrow::Cow;
use std::collections::BTreeMap;

use keypact_resp::ErrorReply;
use smallvec::SmallVec;
use xxhash_rust::xxh3::xxh3_64;

use super::node::{BYTES_MAX, DEPTH_MAX, Json, Node, TOO_DEEP, TOO_LARGE, close, put_name};
use super::print::plain_length;

pub(super) fn document(text: &[u8]) -> Result<Vec<u8>, ErrorReply> {
    let text = str::from_utf8(text).map_err(|error| failure(text, error.valid_up_to(), "invalid UTF-8"))?;
    let mut parser = Parser::new(text, text.len().min(BYTES_MAX) + 32);
    parser.value(0)?;
    match parser.peek() {
        None => Ok(parser.out),
        Some(_) => Err(parser.fail("trailing characters")),
    }
}

/// Parses the value with which `text` begins, and also returns its length there.
pub(super) fn prefix(text: &str) -> Option<(Vec<u8>, usize)> {
    let mut parser = Parser::new(text, 0);
    parser.value(0).ok().map(|()| (parser.out, parser.at))
}

/// Decodes the escape sequence with which `text` begins, and also returns its length.
pub(super) fn escape(text: &str) -> Option<(char, usize)> {
    let mut parser = Parser::new(text, 0);
    parser.escape().map(|character| (character, parser.at))
}

#[cold]
fn failure(text: &[u8], at: usize, reason: &str) -> ErrorReply {
    let lines = || text[..at.min(text.len())].rsplit(|byte| *byte == b'\n');
    let column = lines().next().map_or(0, <[u8]>::len) + 1;
    ErrorReply::err(format!("{reason} at line {} column {column}", lines().count()))
}

struct Parser<'a> {
    text: &'a str,
    at: usize,
    out: Vec<u8>,
    /// The hashes of the names in the open objects.
    names: SmallVec<[u64; 64]>,
}

impl<'a> Parser<'a> {
    fn new(text: &'a str, capacity: usize) -> Parser<'a> {
        Parser { text, at: 0, out: Vec::with_capacity(capacity), names: SmallVec::new() }
    }

    fn fail(&self, reason: &str) -> ErrorReply {
        failure(self.text.as_bytes(), self.at, reason)
    }

    #[inline]
    fn rest(&self) -> &'a [u8] {
        &self.text.as_bytes()[self.at..]
    }

    /// Skips white space, and returns the byte after it.
    #[inline]
    fn peek(&mut self) -> Option<u8> {
        loop {
            match *self.text.as_bytes().get(self.at)? {
                b' ' | b'\n' | b'\r' | b'\t' => self.at += 1,
                byte => return Some(byte),
            }
        }
    }

    #[inline]
    fn take<const N: usize>(&mut self, word: &[u8; N]) -> bool {
        let is_next = self.rest().first_chunk() == Some(word);
        self.at += if is_next { N } else { 0 };
        is_next
    }

    #[inline]
    fn take_token(&mut self, byte: u8) -> bool {
        let is_next = self.peek() == Some(byte);
        self.at += usize::from(is_next);
        is_next
    }

    fn value(&mut self, depth: u8) -> Result<(), ErrorReply> {
        match self.peek() {
            Some(b'"') => Json::String(&self.string()?).put(&mut self.out),
            Some(b'-' | b'0'..=b'9') => self.number()?.put(&mut self.out),
            Some(b'[' | b'{') if depth == DEPTH_MAX => return Err(TOO_DEEP),
            Some(b'[') => self.container(Json::Array, b']', depth)?,
            Some(b'{') => self.container(Json::Object, b'}', depth)?,
            _ if self.take(b"null") => Json::Null.put(&mut self.out),
            _ if self.take(b"true") => Json::Boolean(true).put(&mut self.out),
            _ if self.take(b"false") => Json::Boolean(false).put(&mut self.out),
            _ => return Err(self.fail("expected value")),
        }
        if self.out.len() > BYTES_MAX { Err(TOO_LARGE) } else { Ok(()) }
    }

    fn container(&mut self, kind: Json<'_>, end: u8, depth: u8) -> Result<(), ErrorReply> {
        let (start, first_name, mut count) = (self.out.len(), self.names.len(), 0);
        kind.put(&mut self.out);
        self.at += 1;
        while !self.take_token(end) {
            if count > 0 && !self.take_token(b',') {
                return Err(self.fail(&format!("expected `,` or `{}`", char::from(end))));
            }
            if end == b'}' {
                self.name()?;
            }
            self.value(depth + 1)?;
            count += 1;
        }
        close(&mut self.out, start, count);
        let names = &mut self.names[first_name..];
        names.sort_unstable();
        if names.windows(2).any(|pair| pair[0] == pair[1]) {
            remove_repeated_names(&mut self.out, start);
        }
        self.names.truncate(first_name);
        Ok(())
    }

    fn name(&mut self) -> Result<(), ErrorReply> {
        if self.peek() != Some(b'"') {
            return Err(self.fail("key must be a string"));
        }
        let name = self.string()?;
        self.names.push(xxh3_64(&name));
        put_name(&mut self.out, &name);
        if self.take_token(b':') { Ok(()) } else { Err(self.fail("expected `:`")) }
    }

    #[inline]
    fn plain_run(&mut self) -> &'a [u8] {
        let run = &self.rest()[..plain_length(self.rest())];
        self.at += run.len();
        run
    }

    #[inline]
    fn string(&mut self) -> Result<Cow<'a, [u8]>, ErrorReply> {
        self.at += 1;
        let mut text = Cow::Borrowed(self.plain_run());
        while text.len() <= BYTES_MAX {
            if self.take(b"\"") {
                return Ok(text);
            }
            let reason = "invalid escape, control character or end of input in a string";
            let character = self.escape().ok_or_else(|| self.fail(reason))?;
            text.to_mut().extend_from_slice(character.encode_utf8(&mut [0; 4]).as_bytes());
            text.to_mut().extend_from_slice(self.plain_run());
        }
        Err(TOO_LARGE)
    }

    fn escape(&mut self) -> Option<char> {
        let character = match *self.rest().strip_prefix(b"\\")?.first()? {
            byte @ (b'"' | b'\\' | b'/') => char::from(byte),
            b'b' => '\u{8}',
            b'f' => '\u{c}',
            b'n' => '\n',
            b'r' => '\r',
            b't' => '\t',
            _ => return char::decode_utf16(core::iter::from_fn(|| self.code_unit())).next()?.ok(),
        };
        self.at += 2;
        Some(character)
    }

    fn code_unit(&mut self) -> Option<u16> {
        let digits = self.rest().strip_prefix(b"\\u")?.get(..4)?;
        let unit =
            digits.iter().try_fold(0, |unit, digit| Some(unit << 4 | char::from(*digit).to_digit(16)?))?;
        self.at += 6;
        Some(unit as u16)
    }

    fn digits(&mut self) -> Result<(), ErrorReply> {
        let count = self.rest().iter().take_while(|byte| byte.is_ascii_digit()).count();
        self.at += count;
        if count == 0 { Err(self.fail("invalid number")) } else { Ok(()) }
    }

    fn number(&mut self) -> Result<Json<'static>, ErrorReply> {
        let (start, is_negative) = (self.at, self.take(b"-"));
        if !self.take(b"0") {
            self.digits()?;
        }
        let integer_end = self.at;
        if self.take(b".") {
            self.digits()?;
        }
        if self.take(b"e") || self.take(b"E") {
            _ = self.take(b"+") || self.take(b"-");
            self.digits()?;
        }
        let text = &self.text[start..self.at];
        let integer = match is_negative {
            _ if self.at > integer_end => None,
            true => text.parse::<i64>().ok().filter(|number| *number != 0).map(i128::from),
            false => text.parse::<u64>().ok().map(i128::from),
        };
        let float = || text.parse().ok().filter(|number: &f64| number.is_finite()).map(Json::Float);
        integer.map(Json::Integer).or_else(float).ok_or_else(|| self.fail("number out of range"))
    }
}

#[cold]
fn remove_repeated_names(out: &mut Vec<u8>, start: usize) {
    let object = out.split_off(start);
    let mut last = BTreeMap::new();
    last.extend(Node::root(&object).members());
    let count = last.len();
    Json::Object.put(out);
    for (name, value) in Node::root(&object).members().filter_map(|(name, _)| last.remove_entry(name)) {
        put_name(out, name);
        out.extend_from_slice(value.bytes);
    }
    close(out, start, count);
}
