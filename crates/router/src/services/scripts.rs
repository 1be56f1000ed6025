//! The node's interpreters.

use keypact_data::script::{Called, Engine, Evaluation};
use keypact_protocol::GroupId;
use keypact_replica::borrow_runner;
use keypact_shared::interpreters::{Interpreters, Runner};

use super::Services;

impl Services<'_> {
    #[inline]
    pub fn interpreters(&self) -> &Interpreters {
        &self.env.shared.interpreters
    }

    pub fn interpreters_mut(&mut self) -> &mut Interpreters {
        &mut self.env.shared.interpreters
    }

    /// An interpreter for compiling. It can move to a job. Give it back with [`Services::return_engine`].
    pub fn borrow_engine(&mut self) -> Engine {
        self.env.shared.interpreters.borrow_engine(&self.env.shared.options)
    }

    pub fn return_engine(&mut self, engine: Engine) {
        let shared = &mut *self.env.shared;
        shared.interpreters.return_engine(engine, &shared.options, &mut shared.jobs);
    }

    /// A runner for a transaction's scripts in a local partition; `None` if they cannot run here now. It can move to a job, after
    /// [`Interpreters::prepare_for_worker`]. Give it back with [`Services::return_runner`].
    pub fn script_runner(&mut self, group: GroupId) -> Option<Runner> {
        let replica = self.plane.groups.get(group).filter(|_| self.env.shared.catalog.is_routed(group))?;
        Some(borrow_runner(&replica.core, &replica.evictions, &mut self.env).without_staging())
    }

    /// The job that has just borrowed the group's partition runs a script, which may take its time limit.
    pub fn allow_for_script(&mut self, group: GroupId) {
        self.plane
            .groups
            .get_mut(group)
            .expect("it was just lent")
            .core
            .partition
            .allow_for_script(group, &mut self.env);
    }

    pub fn return_runner(&mut self, runner: Runner, evaluation: &mut Evaluation) {
        self.env.return_runner(runner, evaluation);
        self.record_tentative_calls(&mut evaluation.called);
    }

    /// Takes commands of scripts that only the traffic profile counts, because their transaction may be retried or aborted.
    pub fn record_tentative_calls(&mut self, called: &mut Vec<Called>) {
        called.iter_mut().for_each(|call| call.usage.is_tentative = true);
        self.env.shared.interpreters.record_called(called);
    }
}
