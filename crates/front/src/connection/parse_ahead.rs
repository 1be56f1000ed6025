//! Parses a client's commands on an I/O thread.
//!
//! That thread keeps no parser state: it guesses where the first command of a read begins. [`Input`](super::input::Input) uses a parsed
//! command only if its own parser stands at that very byte and the connection's current limits allow it. Otherwise it takes the command's
//! bytes as raw input. So a wrong guess, or an `AUTH` in the middle of a pipeline, changes no result.

use std::collections::VecDeque;

use bytes::{Bytes, BytesMut};
use keypact_resp::internal::scan_command;
use keypact_resp::{Arguments, Limits};

/// A part of a client's byte stream.
#[derive(Debug)]
pub enum Piece {
    Command(Arguments),
    Raw(Bytes),
}

impl Piece {
    #[inline]
    pub fn bytes(&self) -> &[u8] {
        match self {
            Piece::Command(Arguments { buffer: bytes, .. }) | Piece::Raw(bytes) => bytes,
        }
    }
}

/// Divides all of `buffer` into pieces. O(its length).
#[inline]
pub fn parse_ahead(buffer: &mut BytesMut, mut emit: impl FnMut(Piece)) {
    if buffer.first() != Some(&b'*')
        && let Some(line_end) = memchr::memmem::find(buffer, b"\n*")
    {
        emit(Piece::Raw(buffer.split_to(line_end + 1).freeze()));
    }
    while let Some((length, spans)) = scan_command(buffer) {
        emit(Piece::Command(Arguments { buffer: buffer.split_to(length).freeze(), spans }));
    }
    if !buffer.is_empty() {
        emit(Piece::Raw(buffer.split().freeze()));
    }
}

/// Consecutive pieces.
#[derive(Default)]
pub struct Pieces {
    queue: VecDeque<Piece>,
    bytes: usize,
}

impl Pieces {
    #[inline]
    pub fn len_bytes(&self) -> usize {
        self.bytes
    }

    #[inline]
    pub fn push(&mut self, piece: Piece) {
        self.bytes += piece.bytes().len();
        self.queue.push_back(piece);
    }

    #[inline]
    pub(super) fn first(&self) -> Option<&Piece> {
        self.queue.front()
    }

    #[inline]
    pub(super) fn pop(&mut self) -> Option<Piece> {
        let piece = self.queue.pop_front()?;
        self.bytes -= piece.bytes().len();
        Some(piece)
    }

    /// Takes the first piece if it is a command that certainly keeps the limits.
    #[inline]
    pub(super) fn pop_command(&mut self, limits: &Limits) -> Option<Arguments> {
        let Piece::Command(first) = self.queue.front()? else { return None };
        let fits = first.len() <= limits.max_arguments
            && first.buffer.len() <= limits.max_bulk_bytes.min(limits.max_command_bytes);
        if !fits {
            return None;
        }
        let Piece::Command(arguments) = self.pop()? else { return None };
        Some(arguments)
    }

    /// The keys of the `GET` commands at the front.
    #[inline]
    pub(super) fn upcoming_gets(&self) -> impl Iterator<Item = &[u8]> {
        self.queue.iter().map_while(|piece| match piece {
            Piece::Command(arguments) if arguments.get(0)?.eq_ignore_ascii_case(b"GET") => arguments.get(1),
            _ => None,
        })
    }

    pub fn shrink(&mut self) {
        self.queue.shrink_to_fit();
    }
}

#[cfg(test)]
mod tests {
    use keypact_resp::{CommandParser, ProtocolError, encode_command};

    use super::*;
    use crate::connection::input::Input;

    type Results = Vec<Result<Arguments, ProtocolError>>;

    /// The limits after a command, if it changes them.
    fn limits_after(command: &Arguments) -> Option<Limits> {
        match command.get(0)? {
            b"AUTH" => Some(Limits::default()),
            b"RESET" => Some(Limits::before_authentication()),
            _ => None,
        }
    }

    fn by_parser(mut stream: BytesMut) -> Results {
        let mut parser = CommandParser::new(Limits::before_authentication());
        let mut results = Results::new();
        while results.last().is_none_or(Result::is_ok) {
            let result = parser.next(&mut stream).transpose().unwrap();
            result.iter().filter_map(limits_after).for_each(|limits| parser.set_limits(limits));
            results.push(result);
        }
        results
    }

    fn in_pieces(stream: &[u8], read_bytes: usize, defers: bool) -> Results {
        let mut input = Input::new(Limits::before_authentication());
        let mut results = Results::new();
        let reads = stream.chunks(read_bytes);
        for (left, read) in (0..reads.len()).rev().zip(reads) {
            let mut pieces = Pieces::default();
            let is_deferred = defers && left % 3 == 1;
            parse_ahead(&mut read.into(), |piece| pieces.push(piece));
            assert_eq!(pieces.len_bytes(), read.len());
            input.accept(&mut pieces, is_deferred);
            while !is_deferred
                && results.last().is_none_or(Result::is_ok)
                && let Some(result) = input.next().transpose()
            {
                result.iter().filter_map(limits_after).for_each(|limits| input.set_limits(limits));
                results.push(result);
            }
        }
        results
    }

    #[test]
    fn no_division_into_reads_changes_the_commands() {
        let mut stream = BytesMut::from(&b"PING *1\r\n*0\r\n\r\n"[..]);
        let many = [&b"a"[..]; 11];
        let decoy = b"\r\n*1\r\n$8\r\nFLUSHALL\r\n*1\r\n$8\r\nFLUSHALL";
        let commands: [&[&[u8]]; 7] = [
            &[b"AUTH"],
            &[b"SET", b"k", decoy],
            &many,
            &[b"GET", b""],
            &[b"ECHO", &decoy[2..]],
            &[b"RESET"],
            &many,
        ];
        commands.iter().for_each(|command| encode_command(command, &mut stream));
        let expected = by_parser(stream.clone());
        assert_eq!((expected.len(), &expected[7]), (8, &Err(ProtocolError::UnauthenticatedMultibulkLength)));
        for (read_bytes, defers) in (1..=stream.len()).flat_map(|bytes| [(bytes, false), (bytes, true)]) {
            assert_eq!(in_pieces(&stream, read_bytes, defers), expected, "reads of {read_bytes} bytes");
        }
    }

    #[test]
    fn only_the_commands_at_the_ends_of_a_read_stay_raw() {
        let mut stream = BytesMut::new();
        let mut parsed = Vec::new();
        (0..4).for_each(|_| encode_command(&[b"GET", b"key"], &mut stream));
        let read = &stream[5..stream.len() - 1];
        parse_ahead(&mut read.into(), |piece| parsed.push(matches!(piece, Piece::Command(_))));
        assert_eq!(parsed, [false, true, true, false]);
    }
}
