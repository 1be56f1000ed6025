//! What the node's thread counts about its clients.

pub mod command_log;
pub mod histogram;
pub(crate) mod latency;

use std::rc::Rc;

use keypact_data::table::{self, CommandId, Spec};
use keypact_node::internal::sorted::SortedMap;
use keypact_resp::Value;
use serde::{Deserialize, Serialize};

use self::command_log::CommandLogs;
use self::histogram::Log2;
use self::latency::Spikes;
use crate::platform::Platform;

/// Scripts can invent error codes; beyond this many, new ones count only in the total.
const ERROR_CODES_MAX: usize = 128;
const ERROR_CODE_BYTES_MAX: usize = 32;

#[derive(Clone, Debug, Default)]
pub struct Counters {
    pub(crate) connections: u64,
    pub rejected_connections: u64,
    pub(crate) input_bytes: u64,
    pub(crate) output_bytes: u64,
    /// Reads of client sockets by I/O threads.
    pub(crate) threaded_reads: u64,
    pub failed_handshakes: u64,
    pub(crate) failed_logins: u64,
    pub(crate) denied_commands: u64,
    /// Those that were denied because of a key, of a channel, and of a database.
    pub(crate) denied_keys: u64,
    pub(crate) denied_channels: u64,
    pub(crate) denied_databases: u64,
    pub(crate) protocol_errors: u64,
    pub(crate) input_limit_disconnections: u64,
    pub(crate) output_limit_disconnections: u64,
    /// Clients that were disconnected to keep the memory budget.
    pub(crate) evicted_clients: u64,
    /// The waits for a round of writes that ended because it was complete, and because it was overdue.
    pub complete_rounds: u64,
    pub overdue_rounds: u64,
    pub(super) commands: u64,
    pub(super) error_replies: u64,
    pub(super) errors: SortedMap<String, u64>,
    pub(super) batch_inputs: Log2,
    pub(super) batch_us: Log2,
    pub(super) peak_memory_bytes: u64,
}

#[derive(Clone, Default)]
pub(super) struct CommandCounts {
    pub(super) calls: u64,
    pub(super) rejected: u64,
    pub(super) failed: u64,
    pub(super) nanoseconds: u64,
    pub(super) latency_us: Log2,
}

/// One number of [`CommandCounts`]. Variants are encoded by position: only append.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub(crate) enum Measure {
    Calls,
    Rejected,
    Failed,
    Nanoseconds,
    /// The calls in this bucket of the histogram.
    Latency(u8),
}

impl CommandCounts {
    pub(crate) fn measures(&self) -> impl Iterator<Item = (Measure, u64)> {
        let counts = [
            (Measure::Calls, self.calls),
            (Measure::Rejected, self.rejected),
            (Measure::Failed, self.failed),
            (Measure::Nanoseconds, self.nanoseconds),
        ];
        let buckets = self.latency_us.counts().map(|(bucket, count)| (Measure::Latency(bucket), count));
        counts.into_iter().chain(buckets)
    }

    pub(crate) fn add(&mut self, measure: Measure, number: u64) {
        match measure {
            Measure::Calls => self.calls += number,
            Measure::Rejected => self.rejected += number,
            Measure::Failed => self.failed += number,
            Measure::Nanoseconds => self.nanoseconds += number,
            Measure::Latency(bucket) => self.latency_us.add_to_bucket(bucket, number),
        }
    }
}

/// The clients' traffic, as totals or as rates.
#[derive(Clone, Copy, Default)]
pub(super) struct Throughput<T> {
    pub(super) commands: T,
    pub(super) input_bytes: T,
    pub(super) output_bytes: T,
}

pub struct Statistics {
    pub counters: Counters,
    /// Not affected by `CONFIG RESETSTAT`.
    pub lifetime_commands: u64,
    pub(crate) command_logs: CommandLogs,
    pub(super) spikes: Spikes,
    /// Per second, between the last two samples.
    pub(super) rates: Throughput<f64>,
    last_sample: (u64, Throughput<u64>),
    /// By command id.
    commands: Vec<Option<Box<CommandCounts>>>,
}

impl Statistics {
    pub(crate) fn new(platform: Rc<dyn Platform>) -> Statistics {
        Statistics {
            counters: Counters::default(),
            lifetime_commands: 0,
            command_logs: CommandLogs::default(),
            spikes: Spikes::new(platform),
            rates: Throughput::default(),
            last_sample: (0, Throughput::default()),
            commands: Vec::new(),
        }
    }

    #[inline(always)]
    fn of(&mut self, id: CommandId) -> &mut CommandCounts {
        let at = usize::from(id.0);
        if !matches!(self.commands.get(at), Some(Some(_))) {
            self.add(at);
        }
        self.commands[at].as_mut().expect("it has been added")
    }

    #[cold]
    fn add(&mut self, at: usize) {
        if self.commands.len() <= at {
            self.commands.resize_with(at + 1, || None);
        }
        self.commands[at] = Some(Box::default());
    }

    /// The commands that were used.
    pub(super) fn commands(&self) -> impl Iterator<Item = (&'static Spec, &CommandCounts)> {
        self.commands
            .iter()
            .zip(0..)
            .filter_map(|(counts, id)| Some((table::by_id(CommandId(id))?, counts.as_deref()?)))
    }

    #[inline]
    pub(crate) fn count_call(&mut self, id: CommandId) {
        self.of(id).calls += 1;
        self.counters.commands += 1;
        self.lifetime_commands += 1;
    }

    /// Their time counts towards the script's command.
    pub(crate) fn count_calls_by_script(&mut self, id: CommandId, has_failed: bool, count: u64) {
        let counts = self.of(id);
        counts.calls += count;
        if has_failed {
            counts.failed += count;
        }
        self.counters.commands += count;
        self.lifetime_commands += count;
    }

    pub(crate) fn count_rejection(&mut self, id: CommandId) {
        self.of(id).rejected += 1;
    }

    #[inline(always)]
    pub(crate) fn count_completion(&mut self, id: CommandId, elapsed_ns: u64, has_failed: bool) {
        let counts = self.of(id);
        let elapsed_us = elapsed_ns / 1_000;
        counts.failed += u64::from(has_failed);
        counts.nanoseconds = counts.nanoseconds.saturating_add(elapsed_ns);
        counts.latency_us.record(elapsed_us);
        self.spikes.observe("command", elapsed_ns);
    }

    /// Returns whether the reply is an error.
    #[inline]
    pub(crate) fn count_reply(&mut self, reply: &Value) -> bool {
        let Value::Error(error) = reply else { return false };
        self.count_error(&error.code);
        true
    }

    #[cold]
    fn count_error(&mut self, code: &str) {
        self.counters.error_replies += 1;
        let errors = &mut self.counters.errors;
        let is_word = code.len() <= ERROR_CODE_BYTES_MAX
            && code.bytes().all(|b| b.is_ascii_alphanumeric() || b == b'_');
        if let Some(count) = errors.get_mut(code) {
            *count += 1;
        } else if is_word && errors.len() < ERROR_CODES_MAX {
            errors.insert(code.to_owned(), 1);
        }
    }

    pub(crate) fn count_batch(&mut self, inputs: u64, elapsed_ns: u64) {
        self.counters.batch_inputs.record(inputs);
        self.counters.batch_us.record(elapsed_ns / 1_000);
        self.spikes.observe("event-loop", elapsed_ns);
    }

    /// Updates the rates and the peak of memory.
    pub(crate) fn sample(&mut self, now_ns: u64, memory_bytes: u64) {
        let counters = &mut self.counters;
        counters.peak_memory_bytes = counters.peak_memory_bytes.max(memory_bytes);
        let Counters { commands, input_bytes, output_bytes, .. } = *counters;
        let totals = Throughput { commands, input_bytes, output_bytes };
        let (then_ns, before) = std::mem::replace(&mut self.last_sample, (now_ns, totals));
        let seconds = (now_ns - then_ns).max(1) as f64 / 1e9;
        let rate = |now: u64, before: u64| now.saturating_sub(before) as f64 / seconds;
        self.rates = Throughput {
            commands: rate(commands, before.commands),
            input_bytes: rate(input_bytes, before.input_bytes),
            output_bytes: rate(output_bytes, before.output_bytes),
        };
    }

    /// `CONFIG RESETSTAT`.
    pub(super) fn reset(&mut self) {
        self.counters = Counters::default();
        self.commands = Vec::new();
    }
}
