//! The ledger entry of one ticket.

use alloc::vec::Vec;

use super::ledger::{Begun, Refused};
use super::record::Answer;
use super::ticket::Fingerprint;
use crate::plant::{Plant, planted};

/// A ticket's fingerprint and execution state.
#[derive(Clone, Debug)]
pub(super) struct Slot<W> {
    pub(super) fingerprint: Fingerprint,
    pub(super) state: SlotState<W>,
}

#[derive(Clone, Debug)]
pub(super) enum SlotState<W> {
    /// The operation is executing. Each waiting duplicate has a deadline in Unix milliseconds.
    InFlight { waiters: Vec<(W, u64)> },
    /// The operation finished with this answer.
    Done(Answer),
    /// The operation was interrupted, and its outcome is unknown.
    Lost,
}

impl<W> Slot<W> {
    pub(super) fn in_flight(fingerprint: Fingerprint) -> Slot<W> {
        Slot { fingerprint, state: SlotState::InFlight { waiters: Vec::new() } }
    }

    /// Returns whether the operation is done or lost.
    pub(super) fn has_ended(&self) -> bool {
        !matches!(self.state, SlotState::InFlight { .. })
    }

    /// Handles a duplicate request. If the operation is in flight, queues `waiter` until `until_ms`.
    pub(super) fn on_duplicate(
        &mut self,
        fingerprint: Fingerprint,
        waiter: W,
        until_ms: u64,
        waiters_max: usize,
    ) -> Result<Begun, Refused> {
        if self.fingerprint != fingerprint && !planted(Plant::FingerprintIgnored) {
            return Err(Refused::Mismatch);
        }
        match &mut self.state {
            SlotState::Done(answer) => {
                let falsy = answer.as_deref().is_none_or(|bytes| bytes.is_empty() || bytes == b"0");
                if falsy && planted(Plant::FalsyRunAgain) {
                    self.state = SlotState::InFlight { waiters: Vec::new() };
                    return Ok(Begun::New);
                }
                Ok(Begun::Done(answer.clone()))
            }
            SlotState::Lost => Err(Refused::Uncertain),
            SlotState::InFlight { waiters } => {
                if waiters.len() >= waiters_max {
                    return Err(Refused::TooManyWait);
                }
                waiters.push((waiter, until_ms));
                assert!(waiters.len() <= waiters_max, "waiters are bounded");
                Ok(Begun::Waits)
            }
        }
    }

    /// Moves to the final `state` and returns the waiters.
    pub(super) fn end(&mut self, state: SlotState<W>) -> Vec<W> {
        assert!(!matches!(state, SlotState::InFlight { .. }), "the new state is final");
        match core::mem::replace(&mut self.state, state) {
            SlotState::InFlight { waiters } => waiters.into_iter().map(|(waiter, _)| waiter).collect(),
            SlotState::Done(_) | SlotState::Lost => unreachable!("an operation ends once"),
        }
    }

    /// Removes the waiters for which `is_gone` returns `true`.
    pub(super) fn forget_waiters(&mut self, mut is_gone: impl FnMut(&W) -> bool) {
        if let SlotState::InFlight { waiters } = &mut self.state {
            waiters.retain(|(waiter, _)| !is_gone(waiter));
        }
    }

    /// Moves the waiters whose deadline has been reached to `given_up`.
    pub(super) fn give_up(&mut self, now_ms: u64, given_up: &mut Vec<W>) {
        if let SlotState::InFlight { waiters } = &mut self.state {
            for (waiter, _) in waiters.extract_if(.., |(_, until_ms)| *until_ms <= now_ms) {
                given_up.push(waiter);
            }
        }
    }
}
