//! One round of a transaction at one partition. It owns its inputs, so it runs the same on the main thread and in a job.

use bytes::Bytes;
use keypact_data::acl::DISK_FULL;
use keypact_data::containment::{Panic, contain};
use keypact_data::internal::account::{meter, refusal};
use keypact_data::internal::{DiskCredit, Growth};
use keypact_data::script::{self, Called, Evaluation};
use keypact_data::transaction::Trial;
use keypact_data::{Command, Partition, entry};
use keypact_protocol::Bug;
use keypact_resp::Value;
use keypact_shared::errors;
use keypact_shared::interpreters::Runner;

use super::message::{Claim, Replies, Reply, Response};

/// The estimate for checking one key before the first round.
const KEY_NS: u64 = 200;

/// What a round builds on.
pub(super) enum Start {
    First { claim: Box<Claim>, tolerates_expiry: bool, is_out_of_memory: bool, cluster_version: u32 },
    Later(Trial),
}

pub(super) struct Round {
    pub(super) start: Start,
    pub(super) commands: Vec<Command>,
    pub(super) stamp_ms: u64,
    /// The time of the first round. Scripts run at that time, as the trial's other commands do.
    pub(super) started_ms: u64,
    pub(super) seed: u64,
    /// One of the commands uses a prefix that another keyspace has claimed.
    pub(super) is_fenced: bool,
    pub(super) is_out_of_memory: bool,
    pub(super) disk_limit: Option<DiskLimit>,
    pub(super) encoding: Encoding,
}

/// Bounds what a transaction logs on a full disk. Its commands do not show that, since a move across partitions logs the elements.
pub(super) struct DiskLimit {
    credit: DiskCredit,
    /// The size of the transaction's deletions so far, which is not held against it.
    deletion_bytes: usize,
}

impl DiskLimit {
    /// The limit for a round, unless all of its writes are deletions. Adds their size to `deletion_bytes`.
    pub(super) fn of_round(
        credit: DiskCredit,
        commands: &[Command],
        deletion_bytes: &mut usize,
    ) -> Option<DiskLimit> {
        let is_deletion = |command: &&Command| command.growth() == Growth::Deletion;
        *deletion_bytes += commands.iter().filter(is_deletion).map(Command::encoded_len).sum::<usize>();
        let has_other_write =
            commands.iter().any(|command| command.spec().is_write() && !is_deletion(&command));
        has_other_write.then_some(DiskLimit { credit, deletion_bytes: *deletion_bytes })
    }

    fn is_exceeded_by(&self, trial: &Trial) -> bool {
        !self.credit.can_log(trial.bytes().saturating_sub(self.deletion_bytes))
    }
}

/// What a round encodes, because that would take too long on the main thread later.
#[derive(Clone, Copy)]
pub(super) struct Encoding {
    /// The driver is on another node.
    pub(super) replies: bool,
    /// Larger writes are staged.
    pub(super) operations_over_bytes: usize,
}

/// A round that ran.
pub(super) struct Evaluated {
    pub(super) trial: Trial,
    /// The trial's writes, if they must be staged.
    pub(super) operations: Option<Bytes>,
    pub(super) replies: Replies,
    /// What scripts published.
    pub(super) messages: Vec<Command>,
    /// The commands that they ran.
    pub(super) called: Box<[Called]>,
}

/// The estimated time for executing the commands, undoing them, and copying them into the trial.
pub(super) fn cost_ns(partition: &Partition, claim: Option<&Claim>, commands: &[Command]) -> u64 {
    let keys_ns = claim.map_or(0, |claim| claim.keys.len() as u64 * KEY_NS);
    commands
        .iter()
        .map(|command| {
            partition
                .estimates()
                .cost_ns(command)
                .saturating_mul(2)
                .saturating_add(command.arguments().buffer.len() as u64)
        })
        .fold(keys_ns, u64::saturating_add)
}

/// The estimated memory for the commands that may multiply their input, or return large values.
pub(super) fn limited_bytes(partition: &Partition, commands: &[Command]) -> usize {
    let marked = commands.iter().filter(|command| command.is_version_5());
    marked.map(|command| partition.estimates().limited_bytes(command)).fold(0, usize::saturating_add)
}

impl Start {
    /// Before the first round, checks the claim.
    fn into_trial(self, partition: &Partition, stamp_ms: u64) -> Result<Trial, Response> {
        let (claim, tolerates_expiry, is_out_of_memory, cluster_version) = match self {
            Start::First { claim, tolerates_expiry, is_out_of_memory, cluster_version } => {
                (claim, tolerates_expiry, is_out_of_memory, cluster_version)
            }
            Start::Later(trial) => return Ok(trial),
        };
        if !claim.keys.iter().all(|lock| partition.owns(&lock.key)) {
            return Err(Response::Failed);
        }
        let new = |locks| Trial::new(partition, stamp_ms, locks).at_version(cluster_version);
        let mut trial =
            if tolerates_expiry { new(&[]).preserving(partition, &claim.keys) } else { new(&claim.keys) };
        // The token comes before the watches and the memory, because a repeat gets its first reply whatever has changed since.
        match &claim.token {
            Some(marker) if marker.is_stream() => trial.add_marker(marker),
            Some(token) if let Some(reply) = trial.check_token(partition, token) => {
                return Err(Response::Repeat(Reply(reply)));
            }
            _ => {}
        }
        if !claim.watches.iter().all(|id| trial.is_watched(partition, *id))
            && !Bug::WatchNotChecked.is_planted()
        {
            return Err(Response::Refused(Reply(Value::NullArray)));
        }
        if claim.grows && is_out_of_memory {
            return Err(Response::Refused(Reply(errors::out_of_memory())));
        }
        Ok(trial)
    }
}

fn refused(error: keypact_resp::ErrorReply) -> Response {
    Response::Refused(Reply(Value::Error(error)))
}

/// How an attempt at a round ended.
pub(super) enum Ran {
    Ended(Result<Evaluated, Response>),
    /// It has changed nothing. It needs a job if it ran on the main thread, and otherwise memory that others hold.
    Undone(Round),
}

impl Round {
    fn into_trial(
        start: Start,
        stamp_ms: u64,
        is_fenced: bool,
        partition: &Partition,
    ) -> Result<Trial, Response> {
        let trial =
            contain(|| start.into_trial(partition, stamp_ms)).map_err(|panic| refused(panic.into()))??;
        if trial.is_valid(stamp_ms) && !is_fenced { Ok(trial) } else { Err(Response::Failed) }
    }

    pub(super) fn has_scripts(&self) -> bool {
        self.commands.iter().any(script::is_call)
    }

    /// The commands as one request to an interpreter.
    pub(super) fn script_call(&self) -> Command {
        script::transaction(None, &self.commands)
    }

    /// Evaluates commands without scripts. An error ends the reservation.
    pub(super) fn run(self, partition: &mut Partition, is_in_job: bool) -> Ran {
        let mut trial = match Round::into_trial(self.start, self.stamp_ms, self.is_fenced, partition) {
            Ok(trial) => trial,
            Err(failure) => return Ran::Ended(Err(failure)),
        };
        let exceeds = |command| partition.storage().exceeds_bookkeeping(command, self.stamp_ms);
        if self.is_out_of_memory && self.commands.iter().any(exceeds) {
            return Ran::Ended(Err(Response::Refused(Reply(errors::out_of_memory()))));
        }
        let replies =
            trial.try_evaluate(partition, self.seed, &self.commands).map_or_else(Value::Error, Value::Array);
        if refusal::is_refusal(&replies) && (!is_in_job || meter::is_contended()) {
            return Ran::Undone(Round { start: Start::Later(trial), ..self });
        }
        Ran::Ended(Evaluated::new(trial, replies, Vec::new(), self.encoding, self.disk_limit))
    }

    /// About the memory for the writes of the earlier rounds, which this one repeats.
    pub(super) fn repeated_bytes(&self) -> usize {
        if let Start::Later(trial) = &self.start { 2 * trial.bytes() } else { 0 }
    }

    /// Evaluates [`Round::script_call`]. Returns the rest of the evaluation too, which goes back with the runner.
    pub(super) fn run_scripts(
        self,
        call: &Command,
        runner: &mut Runner,
        partition: &mut Partition,
    ) -> (Ran, Evaluation) {
        let mut trial = match Round::into_trial(self.start, self.stamp_ms, self.is_fenced, partition) {
            Ok(trial) => trial,
            Err(failure) => {
                return (
                    Ran::Ended(Err(failure)),
                    runner.evaluate(partition, self.seed, &mut core::iter::empty()),
                );
            }
        };
        trial.open(partition);
        runner.set_time(self.started_ms);
        let mut evaluation = runner.evaluate(partition, self.seed, &mut core::iter::once(call));
        if partition.is_in_doubt() {
            return (Ran::Ended(Err(refused(Panic::REPLY))), evaluation);
        }
        let Some(replies) = evaluation.replies.pop().filter(|_| !meter::is_contended()) else {
            trial.close(partition, None);
            return (Ran::Undone(Round { start: Start::Later(trial), ..self }), evaluation);
        };
        trial.close(partition, evaluation.entry.take());
        let messages = core::mem::take(&mut evaluation.messages);
        let result = Evaluated::new(trial, replies, messages, self.encoding, self.disk_limit);
        let result =
            result.map(|round| Evaluated { called: core::mem::take(&mut evaluation.called).into(), ..round });
        (Ran::Ended(result), evaluation)
    }
}

impl Evaluated {
    /// `replies` is an array, or the error that refuses the whole transaction.
    fn new(
        trial: Trial,
        replies: Value,
        messages: Vec<Command>,
        encoding: Encoding,
        disk_limit: Option<DiskLimit>,
    ) -> Result<Evaluated, Response> {
        let Value::Array(each) = &replies else { return Err(Response::Refused(Reply(replies))) };
        if each.iter().any(entry::is_wrong_partition) {
            return Err(Response::Failed);
        }
        if disk_limit.is_some_and(|limit| limit.is_exceeded_by(&trial)) {
            return Err(Response::Refused(Reply(DISK_FULL.into())));
        }
        let replies = if encoding.replies { Replies::encode(&replies) } else { Replies::Decoded(replies) };
        let operations = (trial.bytes() > encoding.operations_over_bytes).then(|| trial.to_operations());
        Ok(Evaluated { trial, operations, replies, messages, called: Box::default() })
    }
}
