//! Command buffers that reserve space for a log entry header, so that a command is encoded once and never
//! copied.

use core::fmt;

use bytes::{BufMut, Bytes, BytesMut};

/// The bytes reserved in front of a command in a [`Draft`]: exactly the size of a log entry header.
pub const HEADROOM_BYTES: usize = 45;

/// An encoded command that is not yet a log entry, preceded by [`HEADROOM_BYTES`] reserved for the entry
/// header.
#[derive(Clone)]
pub struct Draft {
    bytes: BytesMut,
}

impl Draft {
    /// Copies `command` into a newly allocated draft. Hot paths avoid the allocation with a [`DraftArena`].
    #[must_use]
    pub fn copy_of(command: &[u8]) -> Draft {
        let mut bytes = BytesMut::with_capacity(HEADROOM_BYTES + command.len());
        bytes.put_bytes(0, HEADROOM_BYTES);
        bytes.put_slice(command);
        Draft { bytes }
    }

    /// The length of the command in bytes, excluding the reserved header.
    #[must_use]
    pub fn command_len(&self) -> usize {
        self.bytes.len() - HEADROOM_BYTES
    }

    /// The command's bytes, excluding the reserved header.
    #[must_use]
    pub fn command(&self) -> &[u8] {
        &self.bytes[HEADROOM_BYTES..]
    }

    /// Calls `header` to fill in the reserved bytes, then freezes the buffer. The closure receives the whole
    /// buffer, header and command, so that it can compute a checksum.
    #[must_use]
    pub fn seal(mut self, header: impl FnOnce(&mut [u8])) -> Bytes {
        header(&mut self.bytes);
        self.bytes.freeze()
    }
}

impl fmt::Debug for Draft {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Draft({} bytes)", self.command_len())
    }
}

/// Allocates [`Draft`]s from a shared buffer, which avoids one allocation per command.
#[derive(Debug, Default)]
pub struct DraftArena {
    buffer: BytesMut,
}

/// The minimum size of each allocation.
const ARENA_BYTES: usize = 64 * 1024;

impl DraftArena {
    /// Creates a draft whose command is whatever `encode` appends to the buffer. `len_hint` is the expected
    /// length in bytes; `encode` may write more or less.
    pub fn draft(&mut self, len_hint: usize, encode: impl FnOnce(&mut BytesMut)) -> Draft {
        assert!(self.buffer.is_empty(), "the previous draft was split off");
        let need = HEADROOM_BYTES + len_hint;
        if self.buffer.capacity() < need {
            self.buffer.reserve(need.max(ARENA_BYTES));
        }
        self.buffer.put_bytes(0, HEADROOM_BYTES);
        encode(&mut self.buffer);
        assert!(self.buffer.len() >= HEADROOM_BYTES, "the encoder only appends");
        Draft { bytes: self.buffer.split() }
    }
}
