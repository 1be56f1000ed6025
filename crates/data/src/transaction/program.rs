//! Runs a request as rounds of single-partition commands.
//!
//! Most requests take one round. A command whose writes depend on another partition's data ends the round with its
//! reads, and its writes start the next.

use std::collections::{BTreeSet, VecDeque};

use keypact_coordination::two_phase_commit::Lock;
use keypact_protocol::GroupId;
use keypact_resp::{ErrorReply, Value};

use super::Request;
use super::statement::Statement;
use crate::Command;
use crate::account::meter::{self, Limits};
use crate::command::allowance::COPIES;
use crate::command::context::counted_bytes;
use crate::command::copies::Copies;
use crate::command::refusal::{self, TOO_LARGE};

/// A command for one partition.
pub type Step = (GroupId, Command);

/// Where keys are.
pub trait Layout {
    /// The partition of a key.
    fn group_of(&mut self, database: u8, key: &[u8]) -> GroupId;
    /// The partitions of one database, or of all.
    fn groups(&self, database: Option<u8>) -> Vec<GroupId>;
    /// Whether the group's keyspace has other partitions.
    fn is_partitioned(&self, group: GroupId) -> bool;
}

/// One attempt at a request.
#[derive(Debug, Default)]
pub struct Program {
    remaining: VecDeque<Statement>,
    /// The statements of the current round, each with its number of steps.
    running: Vec<(Statement, usize)>,
    /// The steps at the start of the round that complete an answered statement.
    follow_ups: usize,
    replies: Vec<Value>,
    is_single: bool,
    /// The values that the statements have sent from one partition to another.
    copies: Copies,
    headroom_bytes: usize,
    refusal: Option<ErrorReply>,
}

impl Program {
    /// A copy, with which a step that has lacked memory can be tried again.
    #[doc(hidden)]
    pub fn duplicate(&self) -> Program {
        Program {
            remaining: self.remaining.clone(),
            running: self.running.clone(),
            replies: self.replies.clone(),
            copies: self.copies.clone(),
            refusal: self.refusal.clone(),
            ..*self
        }
    }

    /// Divides the commands by the current layout.
    ///
    /// # Errors
    /// If a script, a blocking command, a scan or a `SORT` with patterns spans partitions.
    pub fn new(request: &Request, layout: &mut dyn Layout) -> Result<Program, ErrorReply> {
        let statements = request
            .commands
            .iter()
            .map(|(database, command)| Statement::new(command, *database, request.is_single, layout));
        let mut remaining: VecDeque<Statement> = statements.collect::<Result<_, _>>()?;
        // Each partition keeps its own tally, and one node may hold them all.
        let groups: BTreeSet<GroupId> = remaining.iter().flat_map(Statement::limited_groups).collect();
        remaining.iter_mut().for_each(|statement| statement.divide_headroom(groups.len()));
        let headroom_bytes =
            request.commands.iter().map(|(_, command)| command.headroom_bytes()).fold(usize::MAX, usize::min);
        Ok(Program { remaining, headroom_bytes, is_single: request.is_single, ..Program::default() })
    }

    /// Before the first round: reports each key's lock, and `None` where the whole partition must be locked,
    /// with whether the command may need more memory.
    pub fn for_each_lock(&self, each: &mut dyn FnMut(GroupId, Option<Lock>, bool)) {
        self.remaining.iter().for_each(|statement| statement.for_each_lock(each));
    }

    /// Before the first round: whether it will be the only one, and consist of client commands.
    pub fn is_independent(&self) -> bool {
        self.remaining.iter().all(Statement::is_independent)
    }

    /// Before the first round: how many commands need a further round.
    pub fn dependent_commands(&self) -> usize {
        self.remaining.iter().filter(|statement| statement.has_follow_ups()).count()
    }

    /// The estimated time that [`Program::advance`] takes for replies of this size, in nanoseconds.
    #[doc(hidden)]
    pub fn advance_cost_ns(&self, reply_bytes: u64) -> u64 {
        // Loading the values, running the command and exporting its result, against copying a value once.
        const COMPUTE_NS_PER_BYTE: u64 = 40;
        let computes = self.running.iter().any(|(statement, _)| statement.computes());
        let own_ns = if computes { reply_bytes.saturating_mul(COMPUTE_NS_PER_BYTE) } else { reply_bytes / 2 };
        // Many repeated copies need a job even if each is small, because only a meter can allow them.
        own_ns.saturating_add(self.copies.repeated_bytes() as u64)
    }

    /// Takes one reply for each step of the last round, and returns the next round. It is empty at the end.
    pub fn advance(&mut self, replies: Vec<Value>) -> Vec<Step> {
        let expected = self.follow_ups + self.running.iter().map(|(_, count)| count).sum::<usize>();
        assert!(replies.len() == expected, "each step has one reply");
        let (mut replies, mut steps) = (replies.into_iter().skip(self.follow_ups), Vec::new());
        for (mut statement, count) in self.running.drain(..) {
            let reply = statement.finish(replies.by_ref().take(count).collect(), &mut steps);
            let progress = match statement.segments_mut() {
                Some(segments) => segments.advance(reply),
                None => Ok(Some(reply)),
            };
            let reply = match progress {
                Ok(Some(reply)) => reply,
                // Such a statement is the last of its round, so it also comes before all that remain.
                Ok(None) => {
                    self.remaining.push_front(statement);
                    continue;
                }
                Err(error) => self.refusal.get_or_insert(error).clone().into(),
            };
            // Only the last statement of a round adds steps.
            if statement.is_repetition {
                let bytes: usize = steps.iter().map(|(_, step)| step.encoded_len()).sum();
                self.copies.add_repetition(statement.command(), bytes.max(counted_bytes(&reply) as usize));
            }
            if let Value::Error(error) = &reply
                && refusal::is_for_resources(error)
            {
                self.refusal.get_or_insert_with(|| error.clone());
            }
            self.replies.push(reply);
        }
        self.follow_ups = steps.len();
        while let Some(mut statement) = self.remaining.pop_front() {
            statement.is_repetition =
                !self.is_single && statement.copies_values() && self.copies.note_keys(statement.command());
            if meter::limits() == Limits::Metered {
                meter::require(COPIES * self.copies.repeated_bytes());
            } else if statement.is_repetition && self.copies.exceed(self.headroom_bytes) {
                statement.refuse(TOO_LARGE);
            }
            let (before, ends_round) = (steps.len(), statement.has_follow_ups());
            statement.begin(&mut steps);
            self.running.push((statement, steps.len() - before));
            if ends_round {
                break;
            }
        }
        // Statements with bad arguments have no steps.
        if steps.is_empty() && !self.running.is_empty() { self.advance(Vec::new()) } else { steps }
    }

    /// Whether [`Program::advance`] may need far more memory than the replies of the last round have.
    #[doc(hidden)]
    pub fn may_multiply(&self) -> bool {
        self.running.iter().any(|(statement, _)| statement.computes() || statement.has_follow_ups())
    }

    /// The first refusal for resources among the replies, or a script's excess of its limits. The caller must then abort the transaction, and reply with that error.
    #[doc(hidden)]
    pub fn refusal(&self) -> Option<&ErrorReply> {
        self.refusal.as_ref()
    }

    /// The client's reply, once it is known. The last round may still be running.
    pub fn take_reply(&mut self) -> Option<Value> {
        (self.remaining.is_empty() && self.running.is_empty()).then(|| {
            let only = self.replies.pop_if(|_| self.is_single);
            only.unwrap_or_else(|| Value::Array(core::mem::take(&mut self.replies)))
        })
    }
}
