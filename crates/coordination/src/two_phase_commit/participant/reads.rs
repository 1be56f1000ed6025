//! Read-only participants, which log nothing.
//!
//! Their locks exist only in the leader's memory. They count only if, after all votes are in, the leader
//! proves that it still leads the epoch in which it voted, and still holds the same acquisition of the locks.

use alloc::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use keypact_protocol::{GroupId, Plant, planted};

use super::{Leading, Participant};
use crate::two_phase_commit::config::ms;
use crate::two_phase_commit::message::{Attempt, Body, Message, Refusal, TransactionId, Vote, Work};
use crate::two_phase_commit::record::ParticipantRecord;
use crate::two_phase_commit::{Outlet, Store};

/// A read-only attempt that has voted and holds its locks.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Reading {
    pub(super) attempt: Attempt,
    /// Identifies this acquisition of the locks. It is also the token of its leadership proof.
    serial: u64,
    /// When the locks expire.
    expires_ns: u64,
}

/// A one-phase read that awaits its leadership proof. It holds no locks.
#[derive(Clone, PartialEq, Eq, Debug)]
struct OnceRead {
    token: u64,
    to: GroupId,
    answer: Bytes,
    /// When the read is dropped if no proof has arrived.
    expires_ns: u64,
}

/// A reply that awaits proof that this replica is still the leader.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Proof {
    /// The confirmation of a read-only vote.
    Confirm { to: GroupId, transaction: TransactionId },
    /// The result of a one-phase read.
    Once(Attempt),
}

/// The leader's state for read-only attempts.
///
/// Invariant: every pending proof belongs to a read and is dropped with it, so lost proofs do not accumulate.
/// A retransmitted request asks for the proof again.
#[derive(Clone, Default, Debug)]
pub(super) struct Reads {
    holding: BTreeMap<TransactionId, Reading>,
    once: BTreeMap<Attempt, OnceRead>,
    proofs: BTreeMap<u64, Proof>,
    /// The limit recently confirmed reads, whose locks are released. They let the leader repeat a lost
    /// confirmation, and keep a duplicate `Prepare` from reacquiring the locks.
    confirmed: BTreeMap<TransactionId, (Attempt, u64)>,
    /// The eviction queue for `confirmed`. It may list reads that were already removed.
    confirmed_order: VecDeque<(TransactionId, u64)>,
    last_serial: u64,
}

impl Reads {
    /// Allocates a serial that is unique within this epoch.
    fn serial(&mut self) -> u64 {
        self.last_serial += 1;
        assert!(!self.proofs.contains_key(&self.last_serial), "serials are new");
        self.last_serial
    }

    pub(super) fn holding_len(&self) -> usize {
        self.holding.len()
    }

    /// The transaction's read-only attempt that holds locks, if any.
    pub(super) fn holding_of(&self, transaction: TransactionId) -> Option<&Reading> {
        self.holding.get(&transaction)
    }

    /// The transaction's confirmed attempt, if it is still remembered.
    pub(super) fn confirmed_of(&self, transaction: TransactionId) -> Option<Attempt> {
        self.confirmed.get(&transaction).map(|(attempt, _)| *attempt)
    }

    pub(super) fn forget_confirmed(&mut self, transaction: TransactionId) {
        self.confirmed.remove(&transaction);
    }

    /// Remembers a confirmed read, evicting the oldest if there are already `limit`.
    fn remember_confirmed(&mut self, reading: Reading, limit: usize) {
        let transaction = reading.attempt.transaction;
        if self.confirmed_order.len() >= limit {
            let (oldest, serial) = self.confirmed_order.pop_front().expect("a limit is not zero");
            if self.confirmed.get(&oldest).is_some_and(|(_, known)| *known == serial) {
                self.confirmed.remove(&oldest);
            }
        }
        self.confirmed.insert(transaction, (reading.attempt, reading.serial));
        self.confirmed_order.push_back((transaction, reading.serial));
        assert!(
            self.confirmed.len() <= self.confirmed_order.len(),
            "every confirmed read is queued for eviction"
        );
        assert!(self.confirmed_order.len() <= limit, "confirmed reads are bounded");
    }

    /// The earliest expiry time of any read.
    pub(super) fn next_tick_ns(&self) -> Option<u64> {
        let holding = self.holding.values().map(|reading| reading.expires_ns);
        holding.chain(self.once.values().map(|read| read.expires_ns)).min()
    }

    /// Drops the one-phase reads whose proof has not arrived in time.
    fn expire_once(&mut self, now_ns: u64) {
        let proofs = &mut self.proofs;
        self.once.retain(|_, read| {
            let is_live = read.expires_ns > now_ns;
            if !is_live {
                proofs.remove(&read.token);
            }
            is_live
        });
    }

    /// Panics if there are too many reads, or the pending proofs do not match them. O(1).
    pub(super) fn assert_invariants(&self, limit: usize) {
        assert!(self.holding.len() <= limit && self.once.len() <= limit, "reads are limited");
        assert!(self.proofs.len() <= self.holding.len() + self.once.len(), "each proof belongs to a read");
        assert!(self.proofs.len() >= self.once.len(), "every one-phase read awaits a proof");
        assert!(
            self.proofs.last_key_value().is_none_or(|(token, _)| *token <= self.last_serial),
            "tokens are issued in order"
        );
    }
}

impl Participant {
    /// Registers a read-only attempt that has acquired its locks, and sets their expiry.
    pub(super) fn begin_reading(&mut self, attempt: Attempt, now_ns: u64) {
        self.counters.read_only += 1;
        assert!(self.table.prepared_of(attempt.transaction).is_none(), "a reader is not prepared");
        let expires_ns = now_ns + ms(self.config.read_lock_ms);
        let reads = &mut self.leading.as_mut().expect("followers hold no locks").reads;
        let serial = reads.serial();
        let before = reads.holding.insert(attempt.transaction, Reading { attempt, serial, expires_ns });
        assert!(before.is_none(), "one attempt at a time");
        assert!(reads.confirmed_of(attempt.transaction).is_none(), "a confirmed read is not repeated");
    }

    /// Evaluates the read and sends a `ReadOnly` vote. The locks are held, so a repeated vote has the same
    /// result.
    pub(super) fn vote_read_only(
        &mut self,
        to: GroupId,
        attempt: Attempt,
        work: &Work,
        store: &impl Store,
        out: &mut impl Outlet<ParticipantRecord>,
    ) {
        let leading = self.leading.as_mut().expect("followers don't vote");
        let reading = leading.reads.holding_of(attempt.transaction).expect("it holds its locks");
        assert!(reading.attempt == attempt, "the locks belong to this attempt");
        assert!(!work.writes(), "a writer does not vote ReadOnly");
        let vote = Vote::ReadOnly { answer: store.read(&work.operations), serial: reading.serial };
        out.send(to, Message { attempt, body: Body::Vote { epoch: leading.epoch, vote } });
        if planted(Plant::ReadLockReleasedAtVote) {
            leading.locks.release(attempt.transaction);
        }
    }

    /// Requests a leadership proof if the locks of the vote are still held, and otherwise refuses to confirm.
    /// Locks that a duplicate `Prepare` reacquired have another serial and do not count.
    pub(super) fn on_confirm(
        &mut self,
        from: GroupId,
        attempt: Attempt,
        epoch: u64,
        serial: u64,
        out: &mut impl Outlet<ParticipantRecord>,
    ) {
        let leading = self.leading.as_mut().expect("only leaders get here");
        let transaction = attempt.transaction;
        if epoch == leading.epoch {
            if leading.reads.confirmed.get(&transaction) == Some(&(attempt, serial)) {
                return out.send(from, Message { attempt, body: Body::Confirmed { epoch, held: true } });
            }
            if let Some(reading) = leading.reads.holding.get(&transaction).copied()
                && reading.attempt == attempt
            {
                if reading.serial == serial || planted(Plant::OtherLocksConfirmed) {
                    // A retransmitted request asks for the same proof again.
                    leading.reads.proofs.insert(reading.serial, Proof::Confirm { to: from, transaction });
                    return out.prove(epoch, reading.serial);
                }
                self.counters.revived += 1;
            }
        }
        self.not_held(from, attempt, out);
    }

    /// Refuses to confirm an attempt's read locks.
    fn not_held(&mut self, to: GroupId, attempt: Attempt, out: &mut impl Outlet<ParticipantRecord>) {
        self.counters.not_held += 1;
        let epoch = self.leading.as_ref().expect("only leaders get here").epoch;
        out.send(to, Message { attempt, body: Body::Confirmed { epoch, held: false } });
    }

    /// Executes a one-phase read. It keeps no locks, because there is no other participant. The result is
    /// sent once a proof shows that this replica was still the leader after the read.
    pub(super) fn read_once(
        &mut self,
        from: GroupId,
        attempt: Attempt,
        work: &Work,
        now_ns: u64,
        store: &impl Store,
        out: &mut impl Outlet<ParticipantRecord>,
    ) {
        assert!(!work.writes(), "the work is read-only");
        let expires_ns = now_ns + ms(self.config.read_lock_ms);
        let leading = self.leading.as_mut().expect("only leaders get here");
        leading.locks.release(attempt.transaction);
        let (epoch, reads) = (leading.epoch, &mut leading.reads);
        if let Some(read) = reads.once.get(&attempt) {
            return out.prove(epoch, read.token);
        }
        if reads.once.len() >= self.config.max_transactions {
            return self.vote_no(from, attempt, Refusal::Overloaded, out);
        }
        let token = reads.serial();
        let answer = store.read(&work.operations);
        reads.once.insert(attempt, OnceRead { token, to: from, answer, expires_ns });
        reads.proofs.insert(token, Proof::Once(attempt));
        out.prove(epoch, token);
    }

    /// Sends the reply that awaited this proof. The replica led its epoch at some time after it requested the
    /// proof, and therefore at all times before.
    pub(super) fn proven(&mut self, epoch: u64, token: u64, out: &mut impl Outlet<ParticipantRecord>) {
        let Some(leading) = &mut self.leading else { return };
        assert!(leading.epoch == self.table.epoch(), "a replica that sees a later epoch does not lead");
        if epoch != leading.epoch {
            // The proof is from an earlier epoch of this replica, whose tokens also started at 1.
            self.counters.stale += 1;
            return;
        }
        // The read may have expired, been aborted, or already been proven.
        let Some(proof) = leading.reads.proofs.remove(&token) else { return };
        match proof {
            Proof::Once(attempt) => {
                let read = leading.reads.once.remove(&attempt).expect("a proof has its read");
                let body = Body::Applied { answer: Some(read.answer) };
                out.send(read.to, Message { attempt, body });
            }
            Proof::Confirm { to, transaction } => {
                let reading = leading.reads.holding.remove(&transaction).expect("a proof has its read");
                assert!(reading.serial == token, "a proof is for one lock acquisition");
                leading.locks.release(transaction);
                leading.reads.remember_confirmed(reading, self.config.max_transactions);
                let body = Body::Confirmed { epoch, held: true };
                out.send(to, Message { attempt: reading.attempt, body });
            }
        }
    }
}

impl Leading {
    /// Releases a read-only attempt's locks and drops its pending proof.
    pub(super) fn end_reading(&mut self, transaction: TransactionId) {
        if let Some(reading) = self.reads.holding.remove(&transaction) {
            self.reads.proofs.remove(&reading.serial);
            self.locks.release(transaction);
        }
    }

    /// Drops expired reads. Returns the number that held locks.
    pub(super) fn expire_reads(&mut self, now_ns: u64) -> u64 {
        self.reads.expire_once(now_ns);
        let holding = self.reads.holding.iter();
        let old = holding.filter(|(_, reading)| reading.expires_ns <= now_ns);
        let old: alloc::vec::Vec<TransactionId> = old.map(|(transaction, _)| *transaction).collect();
        for transaction in &old {
            self.end_reading(*transaction);
        }
        debug_assert!(
            self.reads.next_tick_ns().is_none_or(|at_ns| at_ns > now_ns),
            "no expired read remains"
        );
        old.len() as u64
    }
}
