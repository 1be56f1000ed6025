//! Limits and timeouts.

use core::fmt;

use keypact_protocol::GroupId;

use super::wire::LIST_MAX;

/// The hard limit on the participants of one transaction.
pub(super) const PARTICIPANTS_MAX: usize = 4_096;
/// The maximum `backoff_ms`. It cannot overflow even after ten doublings and jitter.
const BACKOFF_MAX_MS: u64 = 60_000;

/// A coordinator's configuration.
#[derive(Clone, Debug)]
pub struct CoordinatorConfig {
    /// The id of the coordinator's group.
    pub group: GroupId,
    /// The maximum number of transactions in progress, including committed ones that some writer has not yet
    /// applied.
    pub max_transactions: usize,
    /// The maximum number of participants in one transaction.
    pub max_participants: usize,
    /// The maximum number of locks that a transaction takes at one participant.
    pub max_locks: usize,
    /// The maximum size of a transaction's keys and operations at one participant, in bytes.
    pub max_work_bytes: usize,
    /// The maximum number of attempts per transaction, including the first.
    pub max_attempts: u32,
    /// The delay before the second attempt, from 0 to 60,000 ms. It doubles for each later attempt, and up to
    /// 100% of random jitter is added.
    pub backoff_ms: u64,
    /// The timeout for collecting an attempt's votes, and again for its confirmations. The attempt is aborted
    /// when it expires.
    pub vote_ms: u64,
    /// The deadline for reaching a decision, measured from [`Coordinator::begin`](super::Coordinator::begin).
    /// The outcome is then `NotApplied`, or `Uncertain` for an unanswered one-phase commit.
    pub transaction_ms: u64,
    /// The deadline for answering the client, measured from `begin`. If the commit has not been applied
    /// everywhere by then, the outcome is `Uncertain`.
    pub answer_ms: u64,
    /// The interval at which unanswered messages are retransmitted.
    pub resend_ms: u64,
}

impl CoordinatorConfig {
    /// The default configuration for the coordinator of `group`: 8 attempts within 5 s, and up to 64
    /// participants.
    #[must_use]
    pub fn new(group: GroupId) -> CoordinatorConfig {
        CoordinatorConfig {
            group,
            max_transactions: 4_096,
            max_participants: 64,
            max_locks: 4_096,
            max_work_bytes: 16 << 20,
            max_attempts: 8,
            backoff_ms: 2,
            vote_ms: 1_000,
            transaction_ms: 5_000,
            answer_ms: 10_000,
            resend_ms: 100,
        }
    }

    /// Checks that every limit and timeout is within its allowed range.
    ///
    /// # Errors
    /// [`ConfigError`] names the first invalid field.
    pub fn validate(&self) -> Result<(), ConfigError> {
        let bounds = [
            // The table also holds commits whose `End` is not yet logged: up to three times as many.
            ("max_transactions", self.max_transactions, LIST_MAX / 4),
            ("max_participants", self.max_participants, PARTICIPANTS_MAX),
            ("max_locks", self.max_locks, LIST_MAX),
            ("max_work_bytes", self.max_work_bytes, 64 << 20),
            ("max_attempts", self.max_attempts as usize, 64),
        ];
        check(&bounds)?;
        if self.backoff_ms > BACKOFF_MAX_MS {
            return Err(ConfigError { field: "backoff_ms" });
        }
        positive_ms(&[
            ("vote_ms", self.vote_ms),
            ("transaction_ms", self.transaction_ms),
            ("answer_ms", self.answer_ms),
            ("resend_ms", self.resend_ms),
        ])
    }
}

/// A participant's configuration.
#[derive(Clone, Debug)]
pub struct ParticipantConfig {
    /// The id of the participant's group.
    pub group: GroupId,
    /// The maximum number of transactions that hold locks at this participant.
    pub max_transactions: usize,
    /// The maximum number of locks per transaction.
    pub max_locks: usize,
    /// The maximum size of one transaction's keys and operations, in bytes.
    pub max_work_bytes: usize,
    /// The number of finished transactions remembered per coordinator, to detect duplicates. Older
    /// transactions are refused and never executed again.
    pub max_finished: usize,
    /// The maximum number of distinct coordinators over the participant's lifetime, since each leaves
    /// permanent state. Transactions from further coordinators are refused.
    pub max_coordinators: usize,
    /// How long a prepared participant waits before it asks for the outcome, and the interval between
    /// inquiries.
    pub inquire_ms: u64,
    /// How long a read-only participant keeps its locks. Expiry is safe, because the participant then refuses
    /// to confirm them and the attempt aborts.
    pub read_lock_ms: u64,
}

impl ParticipantConfig {
    /// The default configuration for the participant of `group`.
    #[must_use]
    pub fn new(group: GroupId) -> ParticipantConfig {
        ParticipantConfig {
            group,
            max_transactions: 4_096,
            max_locks: 4_096,
            max_work_bytes: 16 << 20,
            max_finished: 4_096,
            max_coordinators: 64,
            inquire_ms: 200,
            read_lock_ms: 3_000,
        }
    }

    /// Checks that every limit and timeout is within its allowed range.
    ///
    /// # Errors
    /// [`ConfigError`] names the first invalid field.
    pub fn validate(&self) -> Result<(), ConfigError> {
        check(&[
            ("max_transactions", self.max_transactions, LIST_MAX),
            ("max_locks", self.max_locks, LIST_MAX),
            ("max_work_bytes", self.max_work_bytes, 64 << 20),
            ("max_finished", self.max_finished, LIST_MAX),
            // A checkpoint stores the finished transactions of all coordinators in one list.
            ("max_coordinators", self.max_coordinators, LIST_MAX / self.max_finished.max(1)),
        ])?;
        positive_ms(&[("inquire_ms", self.inquire_ms), ("read_lock_ms", self.read_lock_ms)])
    }
}

impl ParticipantConfig {
    /// The limits for this participant's [`ParticipantTable`](super::ParticipantTable). They must be equal on
    /// all replicas.
    #[must_use]
    pub fn table_limits(&self) -> TableLimits {
        TableLimits { finished: self.max_finished, coordinators: self.max_coordinators }
    }
}

/// The size limits of a [`ParticipantTable`](super::ParticipantTable). They affect the result of applying a
/// record, so they must be equal on all replicas of a group.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct TableLimits {
    /// The number of finished transactions remembered per coordinator.
    pub finished: usize,
    /// The maximum number of distinct coordinators.
    pub coordinators: usize,
}

/// Checks that each `(field, value, maximum)` has a value from 1 to its maximum.
fn check(bounds: &[(&'static str, usize, usize)]) -> Result<(), ConfigError> {
    match bounds.iter().find(|(_, value, most)| *value == 0 || value > most) {
        Some((field, _, _)) => Err(ConfigError { field }),
        None => Ok(()),
    }
}

/// The maximum timeout: one day, so that deadlines cannot overflow.
const TIME_MAX_MS: u64 = 86_400_000;

/// Checks that each timeout is from 1 ms to one day.
fn positive_ms(times: &[(&'static str, u64)]) -> Result<(), ConfigError> {
    match times.iter().find(|(_, ms)| *ms == 0 || *ms > TIME_MAX_MS) {
        Some((field, _)) => Err(ConfigError { field }),
        None => Ok(()),
    }
}

/// A configuration field is zero or too large.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ConfigError {
    /// The name of the invalid field.
    pub field: &'static str,
}

impl fmt::Display for ConfigError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} is zero or too large", self.field)
    }
}

impl core::error::Error for ConfigError {}

/// Converts a validated timeout from milliseconds to nanoseconds.
pub(super) fn ms(milliseconds: u64) -> u64 {
    debug_assert!(milliseconds <= TIME_MAX_MS, "validate bounds every timeout");
    milliseconds * 1_000_000
}
