//! Runs commands as a leader does, and checks each step against the estimate by which the node would schedule it.

use std::sync::Arc;

use keypact_data::internal::feed::{self, Setting};
use keypact_data::script::{self, Call, Engine, Environment};
use keypact_data::{Command, Partition, Place, entry};
use keypact_search::{Definition, Gather, Index, Next, Question, Update};

use crate::{findings, usage};

const INLINE_BUDGET_NS: u64 = 1_000_000;
const SCRIPT_MS: u64 = 5;

struct OnePartition;

impl Environment for OnePartition {
    fn is_local(&self, _: &Command) -> bool {
        true
    }

    fn database(&self) -> u8 {
        0
    }

    fn is_out_of_memory(&self) -> bool {
        false
    }

    fn receivers(&self, _: &Command) -> usize {
        0
    }
}

pub struct Replica {
    partition: Partition,
    indexes: Vec<(Arc<Definition>, Index)>,
    engine: Engine,
}

impl Replica {
    pub fn new(has_feed: bool) -> Replica {
        let engine = Engine::new(script::Limits::default().with_time_ms(SCRIPT_MS));
        let mut replica = Replica { partition: Partition::new([0; 16]), indexes: Vec::new(), engine };
        if has_feed {
            replica.apply(&feed::configure(Setting { version: 1, limit_bytes: 1 << 20 }));
        }
        replica
    }

    pub fn stored_bytes(&self) -> u64 {
        self.partition.memory_bytes()
    }

    fn now_ms(&self) -> u64 {
        1_800_000_000_000 + 7 * self.partition.applied_index()
    }

    pub fn execute(&mut self, command: &Command) {
        findings::note(command);
        match command.spec().name {
            "ft.create" => self.create_index(command),
            "eval" => self.run_script(command),
            _ if Gather::answers(command) => self.query(command),
            _ if command.spec().place() == Place::Node => {}
            _ if command.spec().is_write() => self.apply(command),
            name => {
                let read = || self.partition.read(self.now_ms(), command);
                drop(usage::check(name, Some(self.estimate_ns(command)), read));
            }
        }
    }

    pub fn execute_transaction(&mut self, commands: &[Command]) {
        commands.iter().for_each(findings::note);
        self.apply(&entry::batch(None, commands));
    }

    /// Evaluates the commands, undoes them, and applies their effects.
    pub fn execute_as_script(&mut self, commands: &[Command]) {
        commands.iter().for_each(findings::note);
        self.evaluate(&script::transaction(None, commands));
    }

    pub fn finish(mut self) {
        self.update_indexes();
        self.partition.assert_invariants();
    }

    fn estimate_ns(&self, command: &Command) -> u64 {
        usage::check("estimating", Some(INLINE_BUDGET_NS), || self.partition.estimates().cost_ns(command))
    }

    fn apply(&mut self, command: &Command) {
        let index = self.partition.applied_index() + 1;
        let now_ms = self.now_ms();
        let estimate_ns =
            self.estimate_ns(command) + self.partition.estimates().expiry_cost_ns(now_ms, Some(command));
        let apply = || self.partition.apply(index, now_ms, index, command);
        drop(usage::check(command.spec().name, Some(estimate_ns), apply));
        self.partition.feed_mut().take_trimmed_segments();
    }

    fn run_script(&mut self, eval: &Command) {
        let source = eval.argument(1).unwrap_or_default();
        if let Ok(call) = Call::new(eval, &script::digest(source), source) {
            self.evaluate(&call.to_command());
        }
    }

    fn evaluate(&mut self, request: &Command) {
        let now_ms = self.now_ms();
        let evaluation = usage::check("a script", None, || {
            self.engine.evaluate(&mut self.partition, &OnePartition, now_ms, 0, &mut [request].into_iter())
        });
        evaluation.entry.iter().for_each(|effects| self.apply(effects));
    }

    /// It replaces an index of the same name.
    fn create_index(&mut self, create: &Command) {
        let Ok(definition) = usage::check("ft.create", None, || Definition::parse(create)) else { return };
        for (old, _) in self.indexes.extract_if(.., |(old, _)| old.name() == definition.name()) {
            self.partition.trackers().forget(old.id());
        }
        let definition = Arc::new(definition);
        self.indexes.push((Arc::clone(&definition), Index::new(definition)));
    }

    fn update_indexes(&mut self) {
        for (definition, index) in &mut self.indexes {
            let update = Update::take(&mut self.partition, &**definition, usize::MAX, u64::MAX);
            usage::check("indexing", Some(index.cost_ns(&update)), || index.apply(update));
        }
    }

    /// In every other state, the partition stands for two, so that answers are merged.
    fn query(&mut self, query: &Command) {
        self.update_indexes();
        let named = self.indexes.iter().find(|(definition, _)| Some(definition.name()) == query.argument(1));
        let Some((definition, index)) = named else { return };
        let partitions = 1 + self.partition.applied_index() as usize % 2;
        let mut gather = Gather::new(Arc::clone(definition));
        let estimate_ns = Gather::cost_ns(query, definition);
        let mut next =
            usage::check("planning", Some(estimate_ns), || gather.advance(query, Vec::new(), partitions));
        while let Ok(Next::Ask(part)) = next {
            let question = Question::new(&self.partition, self.now_ms(), &part).expect("it has no fence");
            let name = query.spec().name;
            let inline = || question.try_answer(index, INLINE_BUDGET_NS).0;
            let answer = usage::check(name, Some(INLINE_BUDGET_NS), inline)
                .unwrap_or_else(|| usage::check(name, None, || question.answer(index.clone())));
            next =
                usage::check("merging", None, || gather.advance(query, vec![answer; partitions], partitions));
        }
    }
}
