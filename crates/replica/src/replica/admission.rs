//! Decides whether a command may start at a replica, for local and forwarded commands and for both paths.
//!
//! Each [`Reason`] not to start at once has one condition, [`Reason::applies`]. The general path asks a component to hold back a command
//! only while that condition is true. The [short path](super::direct) walks the same table, and declines the command while it is true.
//!
//! To add a reason, add its row. The compiler then demands its condition, and its arm in `Replica::hold`.

use keypact_catalog::ReadPolicy;
use keypact_data::Command;
use keypact_protocol::Context;
use keypact_search::is_part;
use keypact_shared::env::completion::Origin;
use keypact_shared::env::notices::Module;
use keypact_shared::env::{Env, Shared};
use keypact_shared::ids::SessionId;

use super::{Freshness, Replica};
use crate::memory::eviction::awaits_growth;
use crate::memory::needs_entry_to_notice_hang;
use crate::requests::waiters::{Client, Turn};
use crate::scripts::may_exceed_limits;
use crate::searches::can_ask_leader;

/// A command that has yet to start.
#[derive(Clone, Copy)]
pub struct Candidate<'a> {
    pub session: SessionId,
    pub command: &'a Command,
    pub context: Context,
}

impl<'a> Candidate<'a> {
    #[inline(always)]
    pub fn new(session: SessionId, command: &'a Command, env: &Env<'_>) -> Candidate<'a> {
        Candidate { session, command, context: env.context }
    }
}

/// The next command of a stream, with what a component needs to hold it back.
#[derive(Clone, Copy)]
pub struct StreamHead<'a> {
    pub origin: Origin,
    pub client: Client,
    pub command: &'a Command,
    pub freshness: Freshness,
    pub is_write: bool,
    /// This node has sent an earlier copy, which may have been applied.
    pub is_resent: bool,
}

/// Whether a command can start at a replica.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Admission {
    Now,
    /// This replica leads, but takes no entries at the moment.
    Paused,
    /// This replica leads, but the write must wait for a checkpoint or for memory.
    Backpressured,
    Elsewhere,
}

/// Where the general path acts on a reason.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Stage {
    /// The router chooses the group, and with [`Replica::admission`] the node.
    Routing,
    /// [`Replica::turn_of`] waits until it is clear which group has the keys.
    Ownership,
    /// It then waits for access to the keys.
    Access,
    /// It finally waits for older blocked clients.
    Fairness,
    /// [`Replica::execute`] refuses the command, or runs it in another way.
    Execution,
}

/// How often the short path tests a reason.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Test {
    /// The reason cannot concern a command that the short path takes. For example, it takes no read that needs an entry.
    Never,
    /// The answer is the same for all commands of a [burst](keypact_shared::env::burst), so it is cached.
    PerRun,
    PerCommand,
}

pub(crate) struct Row {
    stage: Stage,
    pub(crate) reads: Test,
    pub(crate) writes: Test,
}

macro_rules! reasons {
    ($($(#[$doc:meta])* $reason:ident { stage: $stage:ident, reads: $reads:ident, writes: $writes:ident },)*) => {
        /// Why a command may be unable to start at once.
        #[derive(Clone, Copy, PartialEq, Eq)]
        pub(crate) enum Reason {
            $($(#[$doc])* $reason,)*
        }

        impl Reason {
            #[inline(always)]
            pub(crate) fn row(self) -> Row {
                match self {
                    $(Reason::$reason => Row { stage: Stage::$stage, reads: Test::$reads, writes: Test::$writes },)*
                }
            }

            /// Visits the reasons in order until one passes. With `passes` inlined, each is a constant, so only its condition remains.
            #[inline(always)]
            pub(crate) fn any(mut passes: impl FnMut(Reason) -> bool) -> bool {
                $(passes(Reason::$reason))||*
            }
        }
    };
}

reasons! {
    /// This replica takes no entries.
    NotLeader { stage: Routing, reads: Never, writes: PerCommand },
    /// Another replica serves the strong reads: the leader, or a chain's tail.
    ReadsElsewhere { stage: Routing, reads: PerRun, writes: Never },
    /// The age of the data must be checked for each command.
    MeasuredStaleness { stage: Routing, reads: PerRun, writes: PerRun },
    /// The protocol takes no entries at the moment.
    Paused { stage: Routing, reads: Never, writes: PerCommand },
    /// The group is leaving this node's full disk behind.
    Bypassed { stage: Routing, reads: Never, writes: PerRun },
    /// Entries wait for a checkpoint or for memory.
    Backpressure { stage: Routing, reads: Never, writes: PerCommand },
    /// Even this node's catalog has an outdated route to the group. The router repeats the test with the command's own revision.
    Misrouted { stage: Routing, reads: PerRun, writes: PerRun },
    /// A relocation holds clients' commands, or the command may be one of its steps.
    Relocation { stage: Ownership, reads: PerRun, writes: PerRun },
    /// Writes wait for a relocation's copy to catch up.
    Throttled { stage: Ownership, reads: Never, writes: PerRun },
    /// A script's effects are logged in parts, so a read's tick must wait. Writes meet `QueuedScripts`.
    Staging { stage: Access, reads: Never, writes: Never },
    /// A job has the partition, the replica has stopped, or the group uses gossip.
    NoPartition { stage: Access, reads: PerCommand, writes: PerRun },
    /// Values may have to be loaded first. The short path has the exact test, `ColdValue`.
    DiskKeyspace { stage: Access, reads: Never, writes: Never },
    /// Transactions have locks, or may have some that a new leader does not know yet.
    Locks { stage: Access, reads: PerRun, writes: PerRun },
    /// Blocked clients are served in order.
    BlockedClients { stage: Fairness, reads: Never, writes: PerRun },
    /// A memory limit is exceeded, and eviction cannot help.
    OutOfMemory { stage: Execution, reads: Never, writes: PerCommand },
    /// A key belongs to another keyspace now.
    ClaimedPrefix { stage: Execution, reads: PerCommand, writes: PerCommand },
    /// A value is on disk, so a job must run the command.
    ColdValue { stage: Execution, reads: PerCommand, writes: PerCommand },
    /// The write may need much memory, so it is evaluated under a meter first.
    LargeWrite { stage: Execution, reads: Never, writes: PerCommand },
    /// The change feed's setting must enter the log first.
    FeedSetting { stage: Execution, reads: Never, writes: PerRun },
    /// The partition's time must become provisional first.
    UnconfirmedTime { stage: Execution, reads: Never, writes: PerRun },
    /// Writes join the queue behind scripts.
    QueuedScripts { stage: Execution, reads: Never, writes: PerRun },
}

impl Reason {
    /// Whether the reason can concern this command now.
    #[inline(always)]
    pub(crate) fn applies(self, replica: &Replica, candidate: Candidate<'_>, shared: &Shared) -> bool {
        let Candidate { session, command, context } = candidate;
        let Replica { core, ownership, .. } = replica;
        match self {
            Reason::NotLeader => !core.leads(),
            Reason::ReadsElsewhere => core.view.reader.map_or(!core.leads(), |reader| reader != core.node),
            Reason::MeasuredStaleness => replica.staleness.is_measured,
            Reason::Paused => core.view.paused,
            Reason::Bypassed => core.is_bypassed,
            Reason::Backpressure => replica.is_backpressured(shared) || awaits_growth(command, core, shared),
            Reason::Misrouted => {
                ownership.is_misrouted(session, shared.catalog.revision(), command, core, shared)
            }
            Reason::Relocation => session == Module::Controller.session() || ownership.is_held(core),
            Reason::Throttled => ownership.slows_writes(context.now_ns),
            Reason::Staging => replica.executor.scripts.is_staging(),
            Reason::NoPartition => core.partition().is_none(),
            Reason::DiskKeyspace => replica.residency.is_on_disk(),
            Reason::Locks => replica.locks.is_recovering() || replica.locks.has_locks(core),
            Reason::BlockedClients => replica.waiters.has_any(),
            Reason::OutOfMemory => replica.evictions.is_out_of_memory(shared),
            Reason::ClaimedPrefix => ownership.is_fenced(command),
            Reason::ColdValue => {
                core.partition().is_some_and(|partition| partition.storage().needs_disk(command))
            }
            Reason::LargeWrite => command.is_version_5() && may_exceed_limits(command, core, shared),
            Reason::FeedSetting => replica.change_feed.owes_setting(core),
            Reason::UnconfirmedTime => core.owes_provisional_time(shared),
            Reason::QueuedScripts => replica.executor.scripts.is_holding(),
        }
    }
}

impl Replica {
    /// Whether the command belongs at this replica now. If so, [`Replica::turn_of`] decides when it starts.
    #[inline]
    pub fn admit(&mut self, candidate: Candidate<'_>, freshness: Freshness, env: &Env<'_>) -> Admission {
        if Reason::MeasuredStaleness.applies(self, candidate, env.shared) {
            self.staleness.check(&self.core, env);
        }
        self.admission(candidate, freshness, env)
    }

    /// What [`Replica::admit`] would answer if the data were as fresh as at its last call.
    pub fn admission(&self, candidate: Candidate<'_>, freshness: Freshness, env: &Env<'_>) -> Admission {
        let command = candidate.command;
        let needs_entry = || command.spec().is_write() || self.core.needs_tick(command, freshness, env);
        if Reason::NotLeader.applies(self, candidate, env.shared) {
            let is_left_to_leader =
                || is_part(command) && self.leaves_query_to_leader(command, freshness, env);
            let serves = (!Reason::ReadsElsewhere.applies(self, candidate, env.shared)
                || self.staleness.is_relaxed(freshness, &self.core))
                && !self.staleness.may_miss_outcome(command, &self.core)
                && !is_left_to_leader();
            return if serves && !needs_entry() { Admission::Now } else { Admission::Elsewhere };
        }
        // Clients' writes are admitted because the other members have space, so they must wait for one of those to lead.
        let is_paused = Reason::Paused.applies(self, candidate, env.shared)
            || (Reason::Bypassed.applies(self, candidate, env.shared) && env.shared.disks.is_own_exhausted());
        if is_paused && needs_entry() {
            Admission::Paused
        } else if Reason::Backpressure.applies(self, candidate, env.shared) && needs_entry() {
            Admission::Backpressured
        } else {
            Admission::Now
        }
    }

    /// Whether the part of a query would wait here for a build, or for a moment without transactions. Only the leader can bring about such a
    /// moment, by holding back new ones.
    #[inline(never)]
    fn leaves_query_to_leader(&self, part: &Command, freshness: Freshness, env: &Env<'_>) -> bool {
        let meets_locks = !self.staleness.is_relaxed(freshness, &self.core) && self.core.meets_prepared(part);
        (meets_locks || self.executor.searches.awaits_build(part)) && can_ask_leader(&self.core, env.shared)
    }

    /// Whether an admitted command starts now. After [`Turn::Later`], the component that holds it back resumes its stream.
    #[inline(always)]
    pub fn turn_of(&mut self, head: StreamHead<'_>, env: &mut Env<'_>) -> Turn {
        // A command that cannot start anyway must not load values or take a place in the queue for locks.
        if self.turn_at(Stage::Ownership, head, env) == Turn::Later
            || (head.is_write && !self.executor.requests.admits_write(head.origin))
        {
            return Turn::Later;
        }
        // The partition of a stopped replica may never return, so `execute` refuses the command instead. It takes a write whose trailer
        // marks it as resent, and one of this node's own gets that trailer only after its turn.
        if !self.quarantine.turns_away(head.command) || (head.is_write && head.is_resent) {
            self.locks.follow_leadership(&self.core);
            if self.turn_at(Stage::Access, head, env) == Turn::Later {
                return Turn::Later;
            }
        }
        // This comes last, because a blocked client that passes has used its turn.
        self.turn_at(Stage::Fairness, head, env)
    }

    /// Offers the command to each reason of a stage that applies, until one holds it back.
    #[inline(always)]
    fn turn_at(&mut self, stage: Stage, head: StreamHead<'_>, env: &mut Env<'_>) -> Turn {
        let (_, session) = head.client;
        let candidate = Candidate::new(session, head.command, env);
        let mut turn = Turn::Now;
        Reason::any(
            #[inline(always)]
            |reason| {
                if reason.row().stage == stage && reason.applies(self, candidate, env.shared) {
                    turn = self.hold(reason, head, env);
                }
                turn != Turn::Now
            },
        );
        turn
    }

    /// Lets the reason's component examine the command, and remember its stream if it must wait.
    #[inline(always)]
    fn hold(&mut self, reason: Reason, head: StreamHead<'_>, env: &mut Env<'_>) -> Turn {
        let StreamHead { origin, client: (_, session), command, freshness, .. } = head;
        let core = &mut self.core;
        let may_start = match reason {
            Reason::Relocation | Reason::Throttled => {
                self.ownership.admits(origin, session, command, core, env)
            }
            Reason::Staging => {
                let needs_tick = !command.spec().is_write() && core.needs_tick(command, freshness, env);
                if needs_tick {
                    self.executor.scripts.await_tick(origin);
                }
                !needs_tick
            }
            Reason::NoPartition => !core.partition.waits_for_return(origin),
            Reason::DiskKeyspace => self.misses.admits(origin, command, core, env),
            Reason::Locks => self.locks.admits(origin, command, freshness, core, &self.staleness, env),
            Reason::BlockedClients => {
                return self.waiters.turn_of(head.client, origin, command, head.is_resent, env);
            }
            Reason::NotLeader
            | Reason::ReadsElsewhere
            | Reason::MeasuredStaleness
            | Reason::Paused
            | Reason::Bypassed
            | Reason::Backpressure
            | Reason::Misrouted
            | Reason::OutOfMemory
            | Reason::ClaimedPrefix
            | Reason::ColdValue
            | Reason::LargeWrite
            | Reason::FeedSetting
            | Reason::UnconfirmedTime
            | Reason::QueuedScripts => unreachable!("no stream waits at the replica in this reason's stage"),
        };
        if may_start { Turn::Now } else { Turn::Later }
    }

    /// Whether every command with [`Freshness::Policy`] goes to the leader, so that the router need not activate this replica.
    #[inline]
    pub fn defers_to_leader(&self) -> bool {
        !self.core.leads()
            && self.core.view.reader.is_none()
            && self.core.read_policy != ReadPolicy::Stale
            && !self.staleness.is_measured
    }

    /// Whether the log must not grow before a checkpoint has advanced, or memory is released.
    #[inline]
    pub fn is_log_full(&self, shared: &Shared) -> bool {
        let awaits_checkpoint =
            self.storage.checkpoints.holds_back_log(&self.core.view, shared.options.config.tail_limit_bytes);
        (awaits_checkpoint && !needs_entry_to_notice_hang(&self.core, shared)) || self.account.is_paced
    }

    /// Whether writes must wait for the log or for evictions.
    #[inline(always)]
    pub fn is_backpressured(&self, shared: &Shared) -> bool {
        self.is_log_full(shared) || self.evictions.is_behind(shared)
    }
}
