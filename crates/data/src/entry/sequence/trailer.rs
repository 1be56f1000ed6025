//! The trailer of a command in a stream. It follows the arguments, and needs cluster version 4.
//!
//! ```text
//! for each carried read   distance u32 from the write's position, length u32, the encoded read
//! stream u64, position u64, window u32, retention in seconds u16
//! ```
//! The window is the distance to the first unanswered position. Its highest bit marks a resend. All numbers are little-endian.

use core::num::NonZeroU64;

use bytes::{Buf, BufMut, Bytes};

use crate::Command;

const RESEND_BIT: u32 = 1 << 31;
const READ_HEADER_BYTES: usize = 8;

/// A command's place among those that one connection sends to one partition.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[repr(Rust, packed(2))]
pub struct Sequence {
    pub(crate) stream: u64,
    position: NonZeroU64,
    /// With [`RESEND_BIT`].
    window: u32,
    retention_s: u16,
}

impl Sequence {
    /// What it adds to an encoded command.
    pub const BYTES: usize = 22;

    /// `stream` must be unique in the cluster, and positions begin at 1. The sender will resend no command before `first_unanswered`, nor
    /// this one after `retention_ms`.
    #[inline]
    pub fn new(
        stream: u64,
        position: u64,
        first_unanswered: u64,
        retention_ms: u64,
        is_resend: bool,
    ) -> Sequence {
        Sequence {
            stream,
            position: NonZeroU64::new(position).expect("positions begin at 1"),
            window: (position - first_unanswered).min(u64::from(!RESEND_BIT)) as u32
                | (u32::from(is_resend) * RESEND_BIT),
            retention_s: u16::try_from(retention_ms.div_ceil(1000)).unwrap_or(u16::MAX),
        }
    }

    /// Whether an earlier copy of the command may have reached a leader.
    #[inline]
    pub fn is_resend(&self) -> bool {
        self.window & RESEND_BIT != 0
    }

    #[inline]
    pub(crate) fn position(&self) -> u64 {
        self.position.get()
    }

    #[inline]
    pub(super) fn first_unanswered(&self) -> u64 {
        self.position().saturating_sub((self.window & !RESEND_BIT).into())
    }

    #[inline]
    pub(super) fn retention_ms(&self) -> u64 {
        u64::from(self.retention_s) * 1000
    }

    #[inline]
    pub(crate) fn encode(&self) -> [u8; Sequence::BYTES] {
        let mut bytes = [0; Sequence::BYTES];
        bytes[..8].copy_from_slice(&self.stream.to_le_bytes());
        bytes[8..16].copy_from_slice(&self.position().to_le_bytes());
        bytes[16..20].copy_from_slice(&self.window.to_le_bytes());
        bytes[20..].copy_from_slice(&self.retention_s.to_le_bytes());
        bytes
    }

    #[inline]
    pub(crate) fn decode(bytes: &[u8]) -> Option<Sequence> {
        let mut bytes = &<&[u8; Sequence::BYTES]>::try_from(bytes).ok()?[..];
        let stream = bytes.get_u64_le();
        let position = bytes.get_u64_le();
        let window = bytes.get_u32_le();
        Some(Sequence {
            stream,
            position: NonZeroU64::new(position)?,
            window,
            retention_s: bytes.get_u16_le(),
        })
    }
}

/// The unanswered reads before a write, in order.
#[derive(Default)]
pub struct CarriedReads(Vec<u8>);

impl CarriedReads {
    /// The most that one write carries.
    pub const BYTES_MAX: usize = 16 << 10;

    /// Whether the read is short enough to be carried.
    pub fn can_hold(read: &Command) -> bool {
        READ_HEADER_BYTES + read.encoded_len() <= Self::BYTES_MAX
    }

    /// Adds a read that is `distance` positions before the write, unless all would then exceed `capacity_bytes`.
    pub fn push(&mut self, distance: u64, read: &Command, capacity_bytes: usize) {
        let bytes = read.encoded_len();
        let fits = self.0.len() + READ_HEADER_BYTES + bytes <= capacity_bytes.min(Self::BYTES_MAX);
        if let Some(distance) = u32::try_from(distance).ok().filter(|_| fits) {
            self.0.reserve(256.max(READ_HEADER_BYTES + bytes));
            self.0.put_u32_le(distance);
            self.0.put_u32_le(bytes as u32);
            read.append_to(&mut self.0);
        }
    }
}

/// The positions and commands of carried reads, up to the first that is malformed.
pub(crate) fn reads_of(sequence: &Sequence, reads: &Bytes) -> impl Iterator<Item = (u64, Command)> + use<> {
    let mut rest = reads.clone();
    let write_position = sequence.position();
    core::iter::from_fn(move || {
        let position = write_position.checked_sub(rest.try_get_u32_le().ok()?.into())?;
        let length = Some(rest.try_get_u32_le().ok()? as usize).filter(|length| *length <= rest.len())?;
        Some((position, Command::decode(rest.split_to(length)).ok()?))
    })
}

#[doc(hidden)]
impl Command {
    /// Its place in its stream, if it has a trailer.
    #[inline]
    pub fn sequence(&self) -> Option<&Sequence> {
        self.sequence.as_ref()
    }

    /// A copy with a trailer. Every member of the cluster must support version 4.
    #[inline]
    #[must_use]
    pub fn in_sequence(&self, sequence: Sequence, reads: CarriedReads) -> Command {
        let mut copy = self.clone();
        copy.set_trailer(sequence, reads);
        copy
    }

    /// [`Command::in_sequence`] without the copy.
    #[inline(always)]
    pub fn set_trailer(&mut self, sequence: Sequence, reads: CarriedReads) {
        self.sequence = Some(sequence);
        self.set_reads((!reads.0.is_empty()).then(|| reads.0.into()));
    }

    /// Undoes [`Command::set_trailer`].
    #[inline(always)]
    pub fn remove_trailer(&mut self) {
        self.sequence = None;
        self.set_reads(None);
    }

    /// A copy without a trailer.
    pub(crate) fn without_trailer(&self) -> Command {
        let mut copy = self.clone();
        copy.remove_trailer();
        copy
    }

    /// The size of its trailer.
    #[inline]
    pub(crate) fn trailer_bytes(&self) -> usize {
        self.sequence.map_or(0, |_| Sequence::BYTES + self.reads().map_or(0, Bytes::len))
    }
}
