//! Answers confirmed reads: at once, in a job on clones of their values, or in a job that borrows the partition.

use std::collections::{BTreeMap, VecDeque};

use keypact_data::{Command, entry, is_listing};
use keypact_resp::Value;

use super::Replica;
use super::requests::{Ending, Read, Ticket};
use crate::api::job::JobId;
use crate::env::Env;
use crate::errors;
use crate::jobs::{Lane, Output, Owner};

#[derive(Default)]
pub(super) struct ReadsAtWork {
    /// Reads that must see the current state and wait for the partition. No entry is applied until they have run.
    due: VecDeque<Read>,
    /// The reads in jobs, each with the time at which it becomes overdue.
    running: BTreeMap<JobId, (Ticket, u64)>,
    /// When the last job ended, plus the time that the next may take.
    overdue_ns: u64,
}

impl ReadsAtWork {
    #[inline]
    pub(super) fn awaits_loan(&self) -> bool {
        !self.due.is_empty()
    }

    pub(super) fn tickets(&self) -> impl Iterator<Item = Ticket> {
        let due = self.due.iter().map(|(ticket, _)| *ticket);
        due.chain(self.running.values().map(|(ticket, _)| *ticket))
    }

    pub(super) fn is_working(&self, now_ns: u64) -> bool {
        self.running.first_key_value().is_some_and(|(_, (_, at_ns))| now_ns < self.overdue_ns.max(*at_ns))
    }
}

fn ending_of(command: Command, value: Value) -> Ending {
    match entry::is_wrong_partition(&value) {
        true => Ending::WrongPartition(Box::new(command)),
        false => Ending::Reply(value, None),
    }
}

impl Replica {
    /// Answers a read from the current state.
    pub(super) fn answer_read(&mut self, (ticket, command): Read, env: &mut Env<'_>) {
        assert!(self.partition.exists(), "reads wait only at replicas with a partition");
        let wall_ms = self.context(env.context).wall_ms;
        let Some(partition) = self.partition.here_mut() else {
            return self.reads_at_work.due.push_back((ticket, command));
        };
        if is_listing(&command) && partition.len() > env.config().keys_at_once && !partition.is_splitting() {
            return match partition.begin_listing(partition.read_stamp_ms(wall_ms), &command) {
                Some(id) => {
                    assert!(self.listings.insert(id, ticket).is_none(), "each listing has its own id")
                }
                None => self.complete(ticket, Ending::Overloaded, env),
            };
        }
        let cost_ns = partition.cost_ns(&command);
        if env.shared.jobs.admit_inline(cost_ns) {
            env.shared.counters.reads_answered += 1;
            let value = partition.read(wall_ms, &command);
            return self.complete(ticket, ending_of(command, value), env);
        }
        let Some(clones) = partition.detach(wall_ms, &command) else {
            return self.reads_at_work.due.push_back((ticket, command));
        };
        let job = env.shared.jobs.submit(
            Owner::Replica(self.group),
            Lane::Reads(self.keyspace()),
            cost_ns,
            move || {
                let value = clones.read(wall_ms, &command);
                ending_of(command, value)
            },
        );
        self.reads_at_work.running.insert(job, (ticket, Replica::overdue_ns(cost_ns, env)));
    }

    /// Starts the first read that needs the whole partition, if there is one. The partition must be here.
    pub(super) fn lend_for_read(&mut self, env: &mut Env<'_>) -> bool {
        for read in core::mem::take(&mut self.reads_at_work.due) {
            match self.reads_at_work.awaits_loan() {
                true => self.reads_at_work.due.push_back(read),
                false => self.answer_read(read, env),
            }
        }
        let Some((ticket, command)) = self.reads_at_work.due.pop_front() else { return false };
        let wall_ms = self.context(env.context).wall_ms;
        let cost_ns = self.partition().map_or(0, |partition| partition.cost_ns(&command));
        let job = self.lend(
            cost_ns,
            env,
            move |partition| {
                let value = partition.read(wall_ms, &command);
                ending_of(command, value)
            },
            move |replica, ending, env| {
                replica.reads_at_work.running.retain(|_, (other, _)| *other != ticket);
                replica.end_read(ticket, ending, env)
            },
        );
        self.reads_at_work.running.insert(job, (ticket, 0));
        true
    }

    /// Takes the result of a read on clones, or frees that of an earlier replica's job.
    pub(super) fn on_read_done(&mut self, job: JobId, output: Output, env: &mut Env<'_>) {
        match self.reads_at_work.running.remove(&job) {
            Some((ticket, _)) => self.end_read(ticket, output.take(), env),
            None => env.shared.jobs.discard(output),
        }
    }

    fn end_read(&mut self, ticket: Ticket, ending: Ending, env: &mut Env<'_>) {
        env.shared.counters.reads_answered += 1;
        self.reads_at_work.overdue_ns = Replica::overdue_ns(0, env);
        self.complete(ticket, ending, env);
    }

    /// Ends the reads that wait for jobs, because the replica is being dropped.
    pub(super) fn abandon_reads(&mut self, env: &mut Env<'_>) {
        let ReadsAtWork { due, running, .. } = core::mem::take(&mut self.reads_at_work);
        for (ticket, _) in running.into_values() {
            self.complete(ticket, Ending::Reply(errors::lost_read(env.shared), None), env);
        }
        for (ticket, _) in due {
            self.complete(ticket, Ending::Reply(errors::lost_read(env.shared), None), env);
        }
    }
}
