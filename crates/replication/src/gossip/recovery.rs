//! Recovery from the checkpoint and the write-ahead log.

use alloc::collections::{BTreeMap, VecDeque};
use alloc::vec::Vec;

use bytes::Bytes;
use keypact_crdt::Delta;
use keypact_ordering::clock::{DotContext, HybridClock, HybridStamp};
use keypact_protocol::{Lsn, Recover, RecoveryError, Wire};

use super::change::{Change, Replicated};
use super::membership::Spent;
use super::recent::Recent;
use super::record::{Meta, Record};
use super::round::Pace;
use super::{Config, Counters, Gossip, Log, Progress, Relay, Streams, View};

/// A [`Gossip`] replica during recovery. Replay its records with [`Recover::replay`], then call
/// [`Recover::finish`].
#[derive(Debug)]
pub struct Recovering<L: Replicated> {
    replica: Gossip<L>,
    /// The parts of a transfer whose final record has not been replayed yet.
    parts: Vec<Bytes>,
}

fn error(what: &'static str, lsn: Lsn) -> RecoveryError {
    RecoveryError { what, lsn }
}

impl<L: Replicated> Recovering<L> {
    pub(super) fn begin(
        config: Config,
        checkpoint: Option<Bytes>,
        seed: u64,
    ) -> Result<Recovering<L>, RecoveryError> {
        if let Err(wrong) = config.validate() {
            return Err(error(wrong.what(), Lsn::ZERO));
        }
        let mut replica = blank(config, seed);
        replica.bootstrap();
        if let Some(meta) = checkpoint {
            let bad = |_| error("invalid gossip checkpoint metadata", Lsn::ZERO);
            let meta = Meta::decode(meta).map_err(bad)?;
            if !L::STREAMED {
                replica.state = L::decode(meta.state).map_err(bad)?;
            }
            replica.version = replica.state.version();
            replica.folder = meta.folder;
            replica.view = meta.view;
            replica.replica = meta.replica;
            replica.serving = meta.serving;
            replica.clock = HybridClock::resume(meta.stamp, replica.config.drift_max_ms);
            replica.index = meta.index;
            replica.promised_ms = meta.promised_ms;
            assert!(meta.held.len() as u64 <= meta.index, "every held change has an index");
            let first = meta.index + 1 - meta.held.len() as u64;
            for (index, change) in (first..).zip(meta.held) {
                replica.redeliveries.push(replica.delivery(index, change, None));
            }
        }
        Ok(Recovering { replica, parts: Vec::new() })
    }

    /// Installs the state that the host stored with the checkpoint ([`Replicated::STREAMED`]).
    ///
    /// # Panics
    /// If a record was already replayed.
    pub fn restore(&mut self, state: L) {
        assert!(self.replica.log.last_append == Lsn::ZERO, "the checkpoint is loaded before the log");
        self.replica.version = state.version();
        self.replica.state = state;
    }

    /// For a host that keeps the parts of a transfer itself, and replays empty ones. Returns the state into which it must merge their
    /// `bytes` before the record that commits them at `index`, or `None` if the checkpoint has them.
    #[doc(hidden)]
    pub fn state_for_parts(&mut self, index: u64, bytes: usize) -> Option<&mut L> {
        (index > self.replica.index).then(|| {
            self.replica.log.bytes_since_checkpoint += bytes;
            &mut self.replica.state
        })
    }

    /// For freeing what the state has discarded.
    #[doc(hidden)]
    pub fn state_mut(&mut self) -> &mut L {
        &mut self.replica.state
    }

    /// Queues a recovered change for delivery at the start.
    fn redeliver(&mut self, index: u64, change: &Change) {
        if L::STREAMED {
            return;
        }
        let mut bytes = Vec::new();
        change.encode(&mut bytes);
        let delivery = self.replica.delivery(index, Bytes::from(bytes), None);
        self.replica.redeliveries.push(delivery);
    }

    /// Replays a [`Record::Applied`], together with the parts that it commits.
    fn applied(
        &mut self,
        (index, stamp, parts): (u64, HybridStamp, u32),
        delta: Bytes,
        lsn: Lsn,
    ) -> Result<(), RecoveryError> {
        // Other deltas are logged between the parts of a streamed repair.
        let mut before = if parts > 0 { core::mem::take(&mut self.parts) } else { Vec::new() };
        if index <= self.replica.index {
            // The checkpoint already includes it.
            return Ok(());
        }
        let others = parts.saturating_sub(1);
        // Earlier parts belong to a transfer that a crash interrupted, and are discarded.
        before.drain(..before.len().saturating_sub(others as usize));
        if before.len() != others as usize || index != self.replica.index + u64::from(others) + 1 {
            return Err(error("a gap before a change", lsn));
        }
        // A transfer is relative to this replica's digest, so it must not be cached for peers, even if it had
        // only one part.
        let is_independent = parts == 0;
        assert!(index > self.replica.index, "indexes increase");
        for bytes in before.into_iter().chain([delta]) {
            let bad = |_| error("a delta that cannot be decoded", lsn);
            let delta = L::Delta::decode(bytes.clone()).map_err(bad)?;
            let events = delta.events();
            self.replica.state.apply(delta);
            if L::STREAMED {
                self.replica.log.bytes_since_checkpoint += bytes.len();
            }
            if is_independent {
                self.replica.recent.insert(&events, bytes.clone());
            }
            self.replica.index += 1;
            self.replica.clock = HybridClock::resume(stamp, self.replica.config.drift_max_ms);
            self.redeliver(self.replica.index, &Change::Join(bytes));
        }
        assert!(self.replica.index == index, "the parts precede the record's index");
        self.replica.version = self.replica.state.version();
        Ok(())
    }

    fn enter(&mut self, index: u64, view: View, lsn: Lsn) -> Result<(), RecoveryError> {
        if view.number <= self.replica.view.number {
            return Ok(());
        }
        if index != self.replica.index {
            return Err(error("a gap before a view", lsn));
        }
        let number = view.number;
        for change in self.replica.enter(view) {
            self.replica.index += 1;
            self.redeliver(self.replica.index, &change);
        }
        assert!(self.replica.view.number == number, "the view was entered");
        Ok(())
    }
}

/// A replica with no state and no view.
fn blank<L: Replicated>(config: Config, seed: u64) -> Gossip<L> {
    Gossip {
        folder: config.folder,
        view: View::none(),
        replica: None,
        serving: false,
        state: L::default(),
        version: DotContext::new(),
        clock: HybridClock::new(config.drift_max_ms),
        index: 0,
        promised_ms: 0,
        held: VecDeque::new(),
        acks_expected_ns: 0,
        ack_delay_ns: 0,
        recent: Recent::new(config.recent_bytes_max),
        fresh: Vec::new(),
        incoming: None,
        outgoing: BTreeMap::new(),
        streams: Streams::default(),
        progress: Progress::default(),
        relay: Relay::default(),
        domains: alloc::collections::BTreeMap::new(),
        // A restarted replica must not reuse its transfer IDs.
        transfers_begun: seed >> 16,
        target: None,
        spread: 0,
        spent: Spent::default(),
        pace: Pace::new(seed),
        log: Log::default(),
        redeliveries: Vec::new(),
        counters: Counters::default(),
        config,
    }
}

impl<L: Replicated> Gossip<L> {
    /// Makes this replica a serving initial member if the first view lists it with its data directory.
    /// Otherwise it starts without a view.
    fn bootstrap(&mut self) {
        let first_view = &self.config.first_view;
        let row = first_view.row(self.config.id).filter(|row| row.folder == self.folder);
        self.replica = row.map(|row| row.replica);
        self.serving = row.is_some();
        self.view = if self.serving { first_view.clone() } else { View::none() };
        assert!(self.index == 0, "bootstrap precedes all changes");
    }
}

impl<L: Replicated> Recover<Gossip<L>> for Recovering<L> {
    fn replay(&mut self, lsn: Lsn, record: Record) -> Result<(), RecoveryError> {
        self.replica.log.last_append = lsn;
        match record {
            Record::Part { delta } => self.parts.push(delta),
            Record::Applied { index: 0, stamp, .. } => self.replica.promised_ms = stamp.wall_ms,
            Record::Applied { index, stamp, parts, delta } => {
                return self.applied((index, stamp, parts), delta, lsn);
            }
            Record::View { index, view } => {
                self.parts.clear();
                return self.enter(index, view, lsn);
            }
            Record::Serving { replica } => {
                self.replica.serving |= self.replica.row().is_some_and(|row| row.replica == replica);
            }
            Record::Folder { folder } => {
                if folder > self.replica.folder {
                    self.replica.folder = folder;
                    self.replica.bootstrap();
                }
            }
        }
        Ok(())
    }

    fn finish(self) -> Gossip<L> {
        let Recovering { mut replica, .. } = self;
        replica.version = replica.state.version();
        replica.progress = Progress::new(&replica.version);
        assert!(!replica.serving || replica.row().is_some(), "a serving replica is in its view");
        assert!(replica.redeliveries.len() as u64 <= replica.index, "every redelivery has an index");
        replica
    }
}
