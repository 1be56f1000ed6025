//! Append-only files: an optional RDB file, then commands in RESP and comment lines such as `#TS:1700000000`.

mod idempotence;
mod manifest;
mod replay;

use std::collections::VecDeque;
use std::io::{self, BufRead, Read};

use keypact_resp::Arguments;

use crate::integer::integer;
use crate::values::rdb::decode::invalid;
pub use manifest::{Manifest, parse_manifest};
pub use replay::{Replay, Replayed};

const MAX_LINE_BYTES: u64 = 1_024;
/// Redis's limits.
const MAX_ARGUMENT_BYTES: u64 = 512 << 20;
const MAX_COMMAND_BYTES: usize = 1 << 30;

/// Reads the commands that a server would load: those of a transaction only if its `EXEC` follows.
pub struct Commands<'a> {
    source: &'a mut dyn BufRead,
    /// The bytes read, and those up to the end of the last whole command or transaction.
    offset: u64,
    complete_offset: u64,
    ready: VecDeque<Arguments>,
}

impl<'a> Commands<'a> {
    /// `offset` is the position of `source` in its file.
    pub fn new(source: &'a mut dyn BufRead, offset: u64) -> Commands<'a> {
        Commands { source, offset, complete_offset: offset, ready: VecDeque::new() }
    }

    /// After the last command: the size of the incomplete command or transaction that the file ends with.
    pub fn incomplete_bytes(&self) -> u64 {
        self.offset - self.complete_offset
    }

    /// `None` at the end of the file.
    pub fn next_command(&mut self) -> io::Result<Option<Arguments>> {
        let mut in_transaction = false;
        while self.ready.is_empty() || in_transaction {
            let Some(line) = self.line()? else { break };
            if !line.starts_with(b"#") {
                let Some(command) = self.command(&line)? else { break };
                match command.get(0).unwrap_or_default() {
                    name if name.eq_ignore_ascii_case(b"multi") => in_transaction = true,
                    name if name.eq_ignore_ascii_case(b"exec") => in_transaction = false,
                    _ => self.ready.push_back(command),
                }
            }
            if !in_transaction {
                self.complete_offset = self.offset;
            }
        }
        if in_transaction {
            self.ready.clear();
        }
        Ok(self.ready.pop_front())
    }

    fn malformed(&self) -> io::Error {
        invalid(format!("the data is damaged, or is no command, after byte {}", self.complete_offset))
    }

    /// `None` if the file ends before the line does.
    fn line(&mut self) -> io::Result<Option<Vec<u8>>> {
        let mut line = Vec::new();
        self.offset += (&mut self.source).take(MAX_LINE_BYTES).read_until(b'\n', &mut line)? as u64;
        match line[..] {
            [] => Ok(None),
            [b'*' | b'$' | b'#', .., b'\n'] => Ok(Some(line)),
            [b'*' | b'$' | b'#', ..] if (line.len() as u64) < MAX_LINE_BYTES => Ok(None),
            _ => Err(self.malformed()),
        }
    }

    fn number(&self, line: &[u8], prefix: u8) -> io::Result<u64> {
        let digits = line.strip_prefix(&[prefix]).and_then(|rest| rest.strip_suffix(b"\r\n"));
        digits.and_then(|digits| u64::try_from(integer(digits)?).ok()).ok_or_else(|| self.malformed())
    }

    /// The command that starts with `header`; `None` if the file ends within it.
    fn command(&mut self, header: &[u8]) -> io::Result<Option<Arguments>> {
        let (count, mut buffer, mut spans) = (self.number(header, b'*')?, Vec::new(), Vec::new());
        for _ in 0..count {
            let Some(line) = self.line()? else { return Ok(None) };
            let (length, start) = (self.number(&line, b'$')?, buffer.len());
            if length > MAX_ARGUMENT_BYTES || start > MAX_COMMAND_BYTES {
                return Err(self.malformed());
            }
            let read = (&mut self.source).take(length + 2).read_to_end(&mut buffer)? as u64;
            self.offset += read;
            if read < length + 2 {
                return Ok(None);
            }
            if !buffer.ends_with(b"\r\n") {
                return Err(self.malformed());
            }
            spans.push((start as u32, length as u32));
        }
        if count == 0 {
            Err(self.malformed())
        } else {
            Ok(Some(Arguments { buffer: buffer.into(), spans: spans.into() }))
        }
    }
}
