//! Read-only access to a member's state.

use keypact_protocol::NodeId;

use super::log::Log;
use super::{Config, Entry, HardState, Sequencer, SequencerRole, Viewstamp};

/// A member's role in its current epoch.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Role {
    /// The member follows the sequencer, or waits for one to be assigned.
    Member,
    /// The member was assigned the epoch, and is collecting the most advanced log from a majority.
    Collecting,
    /// The member has opened the epoch, and assigns positions to proposals.
    Sequencing,
}

/// Counts of events since the member started.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Counters {
    /// Collections started, one per epoch assigned to this member.
    pub collections: u64,
    /// Times that this member started to fetch a more advanced log while collecting.
    pub fetches: u64,
    /// Fetches that failed because the entries were compacted, which keeps this member from opening its
    /// epoch.
    pub too_far_behind: u64,
    /// Epochs that this member opened as the sequencer.
    pub epochs_opened: u64,
    /// Times that a newer epoch ended this member's collecting or sequencing.
    pub stepped_down: u64,
    /// Entries that this member sequenced, including those that open an epoch.
    pub sequenced: u64,
    /// Entries delivered to the host.
    pub delivered: u64,
    /// Proposals refused.
    pub refused: u64,
    /// Messages ignored because they belong to an earlier epoch.
    pub refused_stale: u64,
    /// Messages ignored because they contradict the protocol, such as a second sequencer in one epoch.
    pub refused_contradictions: u64,
    /// Assignments refused because this member had the same epoch before a restart.
    pub refused_to_resume: u64,
    /// Messages ignored because they came from a non-member.
    pub refused_strangers: u64,
    /// `Gap` replies that made this sequencer retry from an earlier position.
    pub gaps: u64,
    /// Retransmissions of entries after a member's acknowledgement timed out.
    pub resent: u64,
    /// Times that a conflicting suffix of this log was replaced.
    pub conflicts: u64,
    /// Entries removed from this log by conflicts or snapshots.
    pub truncated: u64,
    /// Checkpoints requested from the host.
    pub checkpoints: u64,
    /// Snapshot chunks sent.
    pub chunks_sent: u64,
    /// Snapshots installed by this member.
    pub snapshots_installed: u64,
}

impl Sequencer {
    /// This member's configuration.
    #[must_use]
    pub fn config(&self) -> &Config {
        &self.config
    }

    /// This member's role in its current epoch.
    #[must_use]
    pub fn role(&self) -> Role {
        match self.state {
            SequencerRole::Member => Role::Member,
            SequencerRole::Collecting(_) => Role::Collecting,
            SequencerRole::Sequencing(_) => Role::Sequencing,
        }
    }

    /// The latest epoch that this member knows, and that epoch's sequencer. It may not be durable yet.
    #[must_use]
    pub fn hard_state(&self) -> HardState {
        self.hard
    }

    /// The current epoch's sequencer, if known. This member names itself only while it is sequencing, not
    /// while collecting or after a restart.
    #[must_use]
    pub fn sequencer(&self) -> Option<NodeId> {
        let own = matches!(self.state, SequencerRole::Sequencing(_));
        self.hard.sequencer.filter(|node| own || *node != self.config.id)
    }

    /// The highest position known to be committed, that is, held by a majority.
    #[must_use]
    pub fn committed(&self) -> u64 {
        self.committed
    }

    /// The viewstamp of the last log entry, which may not be durable yet.
    #[must_use]
    pub fn last(&self) -> Viewstamp {
        self.log.last()
    }

    /// The viewstamp of the last entry that the checkpoint covers.
    #[must_use]
    pub fn base(&self) -> Viewstamp {
        self.log.base()
    }

    /// The entry at `position`, or `None` if it is compacted or beyond the end of the log.
    #[must_use]
    pub fn entry(&self, position: u64) -> Option<&Entry> {
        Log::slot(&self.log, position).map(|slot| &slot.entry)
    }

    /// Counts of events since the member started.
    #[must_use]
    pub fn counters(&self) -> &Counters {
        &self.counters
    }
}
