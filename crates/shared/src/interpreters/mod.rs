//! The node's Lua interpreters, and the scripts that they run on workers.
//!
//! Whoever evaluates scripts borrows a [`Runner`] and gives it back. The interpreter that was returned last is lent next, so code that a
//! worker has compiled is then ready on the main thread too.

mod scope;

use std::sync::Arc;

use keypact_catalog::{Catalog, Feature, Table};
use keypact_data::internal::account::{Account, meter};
use keypact_data::internal::{Capacity, DiskCredit, KillSwitch, LogEnd, Program, program};
use keypact_data::script::{Attempt, Called, Engine, Evaluation};
use keypact_data::{Command, Partition};
use keypact_protocol::GroupId;
use keypact_support::plant::NodeBug;
use keypact_support::sorted::{SortedMap, SortedSet};
use keypact_support::units::MS;
use scope::Scope;
pub use scope::{Audience, SubscriptionKind};

use crate::api::options::NodeOptions;
use crate::jobs::Jobs;
use crate::resources::memory::Memory;
use crate::wire::script_messages;

/// The most that one script may write, counting each command's name and lengths.
const WRITE_BYTES_MAX: usize = 768 << 20;
const HEAP_BYTES_MAX: usize = 2 << 30;
/// An interpreter needs this much for itself, also where a test has made the account tiny.
const HEAP_BYTES_MIN: usize = 16 << 20;
/// How long a script may run on a worker behind another one, before it is left for a job of its own.
const BRIEF_ON_WORKER_NS: u64 = 2 * MS;

/// Identifies a script that runs on a worker.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct RunId(u64);

/// A script that runs on a worker, or waits for one.
pub struct Running {
    pub program: Program,
    pub since_ns: u64,
    switch: KillSwitch,
}

/// An interpreter with all that scripts need to know about the node. It can move to a worker.
pub struct Runner {
    engine: Engine,
    scope: Scope,
    stamp_ms: u64,
    run: Option<RunId>,
}

impl Runner {
    /// Evaluates the first request and as many more as fit a batch, and leaves the partition unchanged. Unless the runner is
    /// [prepared for a worker](Interpreters::prepare_for_worker), a request that takes long gets no reply, and `has_timed_out` is set.
    pub fn evaluate(
        &mut self,
        partition: &mut Partition,
        seed: u64,
        requests: &mut dyn Iterator<Item = &Command>,
    ) -> Evaluation {
        let mut evaluation = self.engine.evaluate(partition, &self.scope, self.stamp_ms, seed, requests);
        if self.scope.keeps_outcome
            && Feature::ScriptMessages.is_in(self.scope.cluster_version)
            && !NodeBug::ScriptMessagesOvertake.is_planted()
        {
            script_messages::attach(&mut evaluation);
        }
        evaluation
    }

    /// The work of a metered job that evaluates these requests. It returns the runner too, unless it must be repeated.
    pub fn into_attempt(
        self,
        seed: u64,
        requests: Vec<Command>,
    ) -> impl FnMut(&mut Partition) -> Option<(Evaluation, Runner)> + Send {
        let mut runner = Some(self);
        move |partition| {
            let evaluation = runner.as_mut()?.evaluate(partition, seed, &mut requests.iter());
            runner.take_if(|_| !meter::is_contended()).map(|runner| (evaluation, runner))
        }
    }

    /// Has the partition keep the evaluated values, because the batch's entry will be proposed as it is. Its replies then go
    /// straight to the clients' nodes, and so carry the scripts' messages.
    pub fn keep_outcome(&mut self) {
        self.scope.keeps_outcome = true;
    }

    /// Has the batch follow the unapplied entries up to `end`. [`Engine::can_overlap`] must hold for each of its requests.
    pub fn follow(&mut self, end: LogEnd) {
        self.scope.log_end = Some(end);
    }

    /// Limits what scripts may take of a full disk's reserve.
    pub fn set_disk_credit(&mut self, credit: Option<DiskCredit>) {
        self.scope.disk_credit = credit;
    }

    /// Has scripts run at `stamp_ms`, or at the time of the partition's last entry if that is later.
    pub fn set_time(&mut self, stamp_ms: u64) {
        self.stamp_ms = stamp_ms;
    }

    /// For an empty partition in place of a database that has no keyspace.
    pub fn in_unused_database(mut self, database: u8) -> Runner {
        self.scope.database = database;
        self.scope.is_unused = true;
        self.scope.sole_partition_of = Some(String::new());
        self
    }

    /// Returns the writes in one piece, for a transaction across partitions, which stages them itself.
    pub fn without_staging(mut self) -> Runner {
        self.scope.capacity.part_bytes = usize::MAX;
        self
    }
}

#[derive(Default)]
pub struct Interpreters {
    idle: Vec<Engine>,
    running: SortedMap<RunId, Running>,
    last_run: u64,
    seeds_drawn: u64,
    audience: Arc<Audience>,
    /// The names of the topics, and the revision of their table.
    topics: (Arc<SortedSet<bytes::Bytes>>, u64),
    /// The commands of committed scripts; `None` until the driver first asks for them.
    called: Option<Vec<Called>>,
    is_monitored: bool,
}

impl Interpreters {
    pub fn take_called(&mut self, is_monitored: bool) -> Vec<Called> {
        self.is_monitored = is_monitored;
        self.called.replace(Vec::new()).unwrap_or_default()
    }

    pub fn record_called(&mut self, called: &mut Vec<Called>) {
        if let Some(all) = &mut self.called {
            all.append(called);
        }
    }

    /// See [`Engine::expects_no_writes`]. It asks the interpreter that is lent next.
    pub fn expects_no_writes(&self, request: &Command) -> bool {
        self.idle.last().is_some_and(|engine| engine.expects_no_writes(request))
    }

    /// The interpreter that is lent next, unless that will be a new one.
    pub fn next_engine(&self) -> Option<&Engine> {
        self.idle.last()
    }

    /// Copies the subscriptions if a job is reading them.
    pub fn audience_mut(&mut self) -> &mut Audience {
        Arc::make_mut(&mut self.audience)
    }

    /// The scripts that can still be killed, oldest first.
    pub fn running(&self) -> impl Iterator<Item = (RunId, &Running)> {
        self.running
            .iter()
            .filter(|(_, running)| running.switch.is_armed())
            .map(|(id, running)| (*id, running))
    }

    /// Returns whether the script had not ended yet. If so, it applies nothing.
    pub fn kill(&mut self, run: RunId) -> bool {
        self.running.remove(&run).is_some_and(|running| running.switch.kill())
    }

    /// An interpreter for compiling. It can move to a job.
    pub fn borrow_engine(&mut self, options: &NodeOptions) -> Engine {
        self.idle.pop().unwrap_or_else(|| Engine::new(options.script_limits))
    }

    pub fn return_engine(&mut self, engine: Engine, options: &NodeOptions, jobs: &mut Jobs) {
        self.idle.push(engine);
        if self.idle.len() > options.workers + 1 {
            jobs.discard(self.idle.remove(0));
        }
    }

    /// The randomness of one batch of scripts.
    pub fn draw_seed(&mut self, boot_id: u64) -> u64 {
        self.seeds_drawn += 1;
        boot_id.wrapping_add(self.seeds_drawn.wrapping_mul(0x9e37_79b9_7f4a_7c15))
    }

    /// A runner for brief scripts on the main thread, at the time `stamp_ms`. Return it with `Env::return_runner`.
    pub fn borrow_runner(
        &mut self,
        group: GroupId,
        stamp_ms: u64,
        is_out_of_memory: bool,
        catalog: &Catalog,
        options: &NodeOptions,
        (memory, account): (&Memory, &Account),
    ) -> Runner {
        let engine = self.borrow_engine(options);
        let revision = catalog.tables().revision(Table::Topics);
        if self.topics.1 != revision {
            let names =
                catalog.tables().rows(Table::Topics).map(|(name, _)| bytes::Bytes::copy_from_slice(name));
            self.topics = (Arc::new(names.collect()), revision);
        }
        let keyspace = catalog.group(group).and_then(|descriptor| catalog.keyspace(descriptor.keyspace));
        let mut scope = Scope {
            routes: catalog.routes().clone(),
            topics: Arc::clone(&self.topics.0),
            audience: Arc::clone(&self.audience),
            group,
            database: keyspace.map_or(0, |keyspace| catalog.databases().number_of(keyspace)),
            is_unused: false,
            sole_partition_of: match keyspace {
                Some(keyspace) => (keyspace.groups.len() == 1).then(|| keyspace.name.clone()),
                None => Some(String::new()),
            },
            value_limit_bytes: options.config.value_limit_bytes,
            capacity: Capacity {
                brief_ns: options.inline_budget_ns,
                heap_bytes: HEAP_BYTES_MAX.min(account.request_bytes_max().max(HEAP_BYTES_MIN)),
                write_bytes: WRITE_BYTES_MAX,
                part_bytes: options.entry_part_bytes.clamp(1, options.config.value_limit_bytes),
            },
            headroom_bytes: memory.budget().headroom_bytes(),
            kept_reply_bytes_max: memory.kept_reply_bytes_max(),
            allows_large_values: options.allows_large_values(catalog),
            is_out_of_memory,
            disk_credit: None,
            is_monitored: self.is_monitored,
            attempt: Attempt::First,
            cluster_version: catalog.version(),
            log_end: None,
            keeps_outcome: false,
        };
        if !catalog.supports(Feature::StagedEffects) {
            scope.limit_to_one_entry();
        }
        Runner { engine, scope, stamp_ms, run: None }
    }

    /// Gives `first`, the first request of the runner's next batch, the full limits, and lets `SCRIPT KILL` stop it.
    pub fn prepare_for_worker(&mut self, runner: &mut Runner, first: &Command, now_ns: u64) -> RunId {
        assert!(runner.run.is_none(), "a runner goes to a worker once");
        self.last_run += 1;
        let run = RunId(self.last_run);
        // The runners of dropped replicas never come back.
        self.running.retain(|_, running| running.switch.is_armed());
        if let Some(program) = program(first) {
            let running = Running { program, since_ns: now_ns, switch: runner.engine.arm() };
            self.running.insert(run, running);
        }
        runner.run = Some(run);
        runner.scope.attempt = Attempt::Second;
        runner.scope.capacity.brief_ns = BRIEF_ON_WORKER_NS;
        run
    }

    /// Takes a runner back, and charges the turn for one that ran on the main thread. Returns its group, and how long it ran.
    pub(crate) fn return_runner(
        &mut self,
        runner: Runner,
        options: &NodeOptions,
        jobs: &mut Jobs,
    ) -> (GroupId, u64) {
        let Runner { mut engine, scope, run, .. } = runner;
        let busy_ns = engine.take_busy_ns();
        match run {
            Some(run) => _ = self.running.remove(&run),
            None => jobs.charge(busy_ns),
        }
        self.return_engine(engine, options, jobs);
        (scope.group, busy_ns)
    }
}
