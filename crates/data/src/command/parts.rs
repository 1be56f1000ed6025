//! The compact parts of a [`Command`]: its flags in one byte, and what few commands have behind one pointer.

use std::sync::Arc;

use bytes::Bytes;

use super::Command;

#[derive(Clone, Copy)]
pub(super) enum Mark {
    Resp3 = 1,
    /// See [`super::revision`].
    Revised = 2,
    /// A hint for the router, which is not encoded.
    PrecedesPlainWrite = 4,
    /// The write inside this `ONCE` may be extended. It is not encoded either.
    CarriesExtended = 8,
}

/// The lower four bits are [`Mark`]s. The upper four are the [version 5 mark](super::revision), or 0.
#[derive(Clone, Copy, Default)]
pub(super) struct Marks(u8);

impl Marks {
    #[inline(always)]
    pub(super) fn headroom_class(self) -> u8 {
        self.0 >> 4
    }

    #[inline(always)]
    #[must_use]
    pub(super) fn with_headroom_class(self, class: u8) -> Marks {
        Marks((self.0 & 0x0f) | (class << 4))
    }

    #[inline(always)]
    pub(super) fn has(self, mark: Mark) -> bool {
        self.0 & mark as u8 != 0
    }

    #[inline(always)]
    #[must_use]
    pub(super) fn with(self, mark: Mark, is_set: bool) -> Marks {
        Marks(if is_set { self.0 | mark as u8 } else { self.0 & !(mark as u8) })
    }
}

#[derive(Clone, Default)]
pub(super) struct Attachments {
    caller: Option<Arc<Caller>>,
    reads: Option<Bytes>,
}

impl Command {
    /// Restricts the script that this command runs. [`Command::encode`] drops the caller; a script call carries it.
    pub fn set_caller(&mut self, caller: Caller) {
        self.attachments.get_or_insert_default().caller = Some(Arc::new(caller));
    }

    /// Gives a new command the caller of the one that it was taken from.
    #[doc(hidden)]
    pub fn inherit_caller(&mut self, original: &Command) {
        if let Some(caller) = original.caller() {
            self.attachments.get_or_insert_default().caller = Some(Arc::clone(caller));
        }
    }

    #[inline]
    pub(crate) fn caller(&self) -> Option<&Arc<Caller>> {
        self.attachments.as_ref()?.caller.as_ref()
    }

    /// The encoded reads in its trailer.
    #[inline]
    pub(crate) fn reads(&self) -> Option<&Bytes> {
        self.attachments.as_ref()?.reads.as_ref()
    }

    #[inline(always)]
    pub(crate) fn set_reads(&mut self, reads: Option<Bytes>) {
        if reads.is_some() || self.attachments.is_some() {
            self.attachments.get_or_insert_default().reads = reads;
        }
    }
}

/// Who runs a script. It is sent with the call, because the leader's copy of the users may be behind.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Caller(pub(crate) Vec<u8>, pub(crate) Option<Vec<u8>>);
