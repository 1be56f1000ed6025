//! The client of a workload. Its requests and the replies that it expects are encoded in advance.

use std::io::{self, Read, Write};
use std::ops::Range;
use std::os::unix::net::UnixStream;

use bytes::BytesMut;

use super::CountError;

/// More than the replies to any pipeline.
const BUFFER_BYTES: usize = 16 << 10;

/// Appends the commands of the operation with this number.
pub(super) type Operation = fn(&mut Pipeline, u64);

/// Commands that are sent together, and their replies.
#[derive(Default)]
pub(super) struct Pipeline {
    requests: BytesMut,
    replies: Vec<u8>,
}

impl Pipeline {
    /// The operations with these numbers, in pipelines of `length`.
    pub(super) fn all(numbers: Range<u64>, length: u64, operation: Operation) -> Vec<Pipeline> {
        let build = |first: u64| {
            let mut pipeline = Pipeline::default();
            (first..numbers.end.min(first + length)).for_each(|number| operation(&mut pipeline, number));
            pipeline
        };
        numbers.clone().step_by(length as usize).map(build).collect()
    }

    /// Appends a command, and its reply without the last line end.
    pub(super) fn push(&mut self, words: &[&str], reply: &str) {
        let arguments: Vec<&[u8]> = words.iter().map(|word| word.as_bytes()).collect();
        keypact_resp::encode_command(&arguments, &mut self.requests);
        self.replies.extend_from_slice(reply.as_bytes());
        self.replies.extend_from_slice(b"\r\n");
    }
}

pub(super) struct Client {
    /// Does not block.
    socket: UnixStream,
    buffer: Vec<u8>,
    received_bytes: usize,
}

impl Client {
    pub(super) fn new(socket: UnixStream) -> Client {
        Client { socket, buffer: vec![0; BUFFER_BYTES], received_bytes: 0 }
    }

    /// A pipeline fits into the socket's buffer, so the node finds it whole.
    pub(super) fn send(&mut self, pipeline: &Pipeline) -> io::Result<()> {
        self.received_bytes = 0;
        self.socket.write_all(&pipeline.requests)
    }

    /// Whether all replies have arrived. Fails at the first unexpected byte.
    pub(super) fn has_replies(&mut self, pipeline: &Pipeline) -> Result<bool, CountError> {
        match self.socket.read(&mut self.buffer[self.received_bytes..]) {
            Ok(0) => return Err(io::Error::from(io::ErrorKind::UnexpectedEof).into()),
            Ok(bytes) => self.received_bytes += bytes,
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
            Err(error) => return Err(error.into()),
        }
        let (received, expected) = (&self.buffer[..self.received_bytes], &pipeline.replies);
        if !expected.starts_with(received) {
            let (received, expected) = (received.escape_ascii(), expected.escape_ascii());
            return Err(CountError::Unexpected(format!("received `{received}` instead of `{expected}`")));
        }
        Ok(received.len() == expected.len())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_expected_bytes_complete_a_pipeline() {
        let pipelines = Pipeline::all(0..34, 32, |pipeline, _| pipeline.push(&["PING"], "+PONG"));
        assert_eq!(pipelines.len(), 2);
        for (replies, outcome) in [
            ("", Some(false)),
            ("+PONG\r\n+PO", Some(false)),
            ("+PONG\r\n+PONG\r\n", Some(true)),
            ("+PONG\r\n-", None),
            ("+PONG\r\n+PONG\r\n+", None),
        ] {
            let (ours, mut theirs) = UnixStream::pair().unwrap();
            ours.set_nonblocking(true).unwrap();
            theirs.write_all(replies.as_bytes()).unwrap();
            assert_eq!(Client::new(ours).has_replies(&pipelines[1]).ok(), outcome, "{replies:?}");
        }
    }
}
