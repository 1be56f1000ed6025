//! Keeps the target's indexes equal to those of the source of an import.

use std::io;

use keypact_resp::Arguments;

use super::state::ImportState;
use super::task::Task;
use crate::indexes::Mirror;
use crate::indexes::logged::Logged;
use crate::journal::Journal;

pub(super) struct Indexes {
    mirror: Mirror,
    is_stale: bool,
}

impl Indexes {
    pub(super) fn new(task: &Task) -> Indexes {
        Indexes { mirror: Mirror::new(task.options.database), is_stale: false }
    }

    pub(super) fn is_stale(&self) -> bool {
        self.is_stale
    }

    pub(super) fn mark_stale(&mut self) {
        self.is_stale = true;
    }

    /// For an event that matters only if the source has had indexes: a start, a snapshot or a flush.
    pub(super) fn doubt(&mut self, state: &ImportState) {
        self.is_stale |= state.aliases.is_some() || !state.indexes.is_empty();
    }

    /// Takes a command of the replication stream.
    pub(super) fn observe(&mut self, logged: Logged, command: &Arguments, state: &mut ImportState) {
        let name = command.get(1).unwrap_or_default();
        if matches!(logged, Logged::Synonyms | Logged::Dictionary) {
            return self.mirror.warn(format!("Keypact cannot hold {}", logged.subject(name)));
        }
        state.aliases.get_or_insert_default().extend((logged == Logged::AddAlias).then(|| name.to_vec()));
        self.is_stale = true;
    }

    /// The state's position must be the stored one. A transient error is one of the source.
    pub(super) fn copy_if_stale(
        &mut self,
        task: &Task,
        journal: &mut Journal,
        state: &mut ImportState,
    ) -> io::Result<()> {
        // All shards of a cluster have the same definitions.
        if self.is_stale
            && task.index == 0
            && let Some(wanted) = self.mirror.read(&mut task.source(), state.aliases.as_mut())?
        {
            let mut target = task.target();
            let plan = task.retry(|| self.mirror.plan(&wanted, &mut target, &mut state.indexes))?;
            journal.store(task, state)?;
            if !plan.is_empty() {
                task.retry(|| self.mirror.apply(&plan, &mut target, &mut state.indexes))?;
                journal.store(task, state)?;
            }
        }
        self.is_stale = false;
        Ok(())
    }
}
