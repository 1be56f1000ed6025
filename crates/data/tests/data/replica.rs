//! A partition driven as a node drives it.

use bytes::{Bytes, BytesMut};
use keypact_data::{Command, Limits, Loader, Partition};
use keypact_resp::{ErrorReply, Value};

use crate::story::render;

pub(crate) const START_MS: u64 = 1_700_000_000_000;

pub(crate) fn parse(words: &[String]) -> Result<Command, ErrorReply> {
    Command::from_parts(&words.iter().map(String::as_bytes).collect::<Vec<_>>())
}

pub(crate) fn command(line: &str) -> Command {
    Command::from_parts(&line.split(' ').map(str::as_bytes).collect::<Vec<_>>()).expect("a command")
}

pub(crate) fn restore(chunks: &[Bytes]) -> Partition {
    let mut loader = Loader::new();
    for chunk in chunks {
        loader.chunk(chunk.clone()).expect("a good chunk");
    }
    let partition = loader.finish().expect("a whole snapshot");
    partition.assert_invariants();
    partition
}

pub(crate) struct Replica {
    pub(crate) partition: Partition,
    pub(crate) now_ms: u64,
}

impl Replica {
    /// Strings are limited to 1 MiB, as in the Redis that the tests start.
    pub(crate) fn new() -> Replica {
        Replica {
            partition: Partition::with_limits([7; 16], Limits { max_value_bytes: 1024 * 1024 }),
            now_ms: START_MS,
        }
    }

    /// Applies a command, read or write, through its encoding.
    pub(crate) fn apply(&mut self, command: &Command) -> Value {
        let (mut bytes, index) = (BytesMut::new(), self.partition.applied_index() + 1);
        command.encode(&mut bytes);
        self.partition.apply(
            index,
            self.now_ms,
            index,
            &Command::decode(bytes.freeze()).expect("what was encoded"),
        )
    }

    pub(crate) fn reply(&mut self, command: &Command) -> String {
        render(&self.apply(command), false)
    }

    pub(crate) fn run(&mut self, line: &str) -> String {
        self.reply(&command(line))
    }

    pub(crate) fn snapshot(&mut self) -> Vec<Bytes> {
        self.partition.begin_snapshot();
        core::iter::from_fn(|| self.partition.next_chunk(usize::MAX)).collect()
    }

    /// Continues from a snapshot.
    pub(crate) fn restart(&mut self) {
        self.partition = restore(&self.snapshot());
    }
}
