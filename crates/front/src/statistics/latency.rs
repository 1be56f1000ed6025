//! `LATENCY`: spikes above `latency-monitor-threshold`, and histograms per command.

use std::collections::VecDeque;
use std::rc::Rc;

use keypact_data::Command;
use keypact_data::table::Spec;
use keypact_node::internal::sorted::{CompactSort, SortedMap};
use keypact_resp::{ErrorReply, Value};
use serde::{Deserialize, Serialize};

use super::{CommandCounts, Statistics};
use crate::platform::Platform;
use crate::text::{Reply, integer, keyword, unsupported, verbatim};

/// Samples kept per event, one per second.
const SAMPLES: usize = 160;
/// Columns of the longest bar in `LATENCY GRAPH`.
const BAR_WIDTH: u64 = 40;

/// The highest latency of an event within one second.
#[derive(Clone, Copy, Serialize, Deserialize)]
struct Spike {
    unix_seconds: u64,
    ms: u64,
}

#[derive(Clone, Default, Serialize, Deserialize)]
struct Series {
    /// Oldest first.
    samples: VecDeque<Spike>,
    highest_ms: u64,
}

/// The spikes of each event, by its name.
#[derive(Clone, Default, Serialize, Deserialize)]
pub(crate) struct Events(SortedMap<String, Series>);

pub(crate) struct Spikes {
    platform: Rc<dyn Platform>,
    /// 0 turns the monitor off.
    pub(crate) threshold_ms: u64,
    pub(crate) events: Events,
}

impl Spikes {
    pub(super) fn new(platform: Rc<dyn Platform>) -> Spikes {
        Spikes { platform, threshold_ms: 0, events: Events::default() }
    }

    #[inline]
    pub(super) fn observe(&mut self, event: &'static str, elapsed_ns: u64) {
        if self.threshold_ms > 0 && elapsed_ns / 1_000_000 >= self.threshold_ms {
            self.record(event, elapsed_ns / 1_000_000);
        }
    }

    #[cold]
    fn record(&mut self, event: &'static str, elapsed_ms: u64) {
        let spike = Spike { unix_seconds: self.platform.wall().as_secs(), ms: elapsed_ms };
        self.events.0.entry(event.to_owned()).or_default().add(spike);
    }

    /// A monitor with the same threshold, and the spikes of several cores.
    pub(crate) fn merged(&self, cores: impl Iterator<Item = Events>) -> Spikes {
        let mut events = Events::default();
        for (event, series) in cores.flat_map(|events| events.0) {
            events.0.entry(event).or_default().merge(series);
        }
        Spikes { platform: self.platform.clone(), threshold_ms: self.threshold_ms, events }
    }

    fn summary(&self) -> String {
        if self.events.0.is_empty() {
            return match self.threshold_ms {
                0 => "Latency monitoring is off. Turn it on with CONFIG SET latency-monitor-threshold <milliseconds>.\n".to_owned(),
                ms => format!("No latency spike of {ms} ms or more was observed.\n"),
            };
        }
        self.events.0.iter().map(|(event, series)| series.headline(event)).collect()
    }
}

impl Series {
    #[cold]
    fn add(&mut self, spike: Spike) {
        // `graph` divides by the highest.
        debug_assert!(spike.ms > 0, "a spike reaches the threshold, which is not 0");
        self.highest_ms = self.highest_ms.max(spike.ms);
        match self.samples.back_mut() {
            Some(last) if last.unix_seconds == spike.unix_seconds => last.ms = last.ms.max(spike.ms),
            _ => self.samples.push_back(spike),
        }
        if self.samples.len() > SAMPLES {
            self.samples.pop_front();
        }
    }

    fn merge(&mut self, other: Series) {
        let mut samples: Vec<Spike> = self.samples.drain(..).chain(other.samples).collect();
        samples.compact_sort_by_key(|spike| spike.unix_seconds);
        samples.into_iter().for_each(|spike| self.add(spike));
        self.highest_ms = self.highest_ms.max(other.highest_ms);
    }

    /// Its part of the reply to `LATENCY LATEST`.
    fn latest_row(&self, event: &str) -> Option<Value> {
        let last = self.samples.back()?;
        let row = vec![
            Value::bulk(event.to_owned()),
            integer(last.unix_seconds),
            integer(last.ms),
            integer(self.highest_ms),
        ];
        Some(Value::Array(row))
    }

    fn headline(&self, event: &str) -> String {
        let values = || self.samples.iter().map(|spike| spike.ms);
        let high = values().max().unwrap_or(0);
        let low = values().min().unwrap_or(0);
        format!("{event} - high {high} ms, low {low} ms (all time high {} ms)\n", self.highest_ms)
    }

    fn graph(&self, event: &str, now_seconds: u64) -> String {
        let bars = self.samples.iter().map(|Spike { unix_seconds, ms }| {
            let bar = "#".repeat((ms * BAR_WIDTH).div_ceil(self.highest_ms) as usize);
            let age_seconds = now_seconds.saturating_sub(*unix_seconds);
            format!("{age_seconds:>6} s ago {ms:>6} ms {bar}\n")
        });
        std::iter::once(self.headline(event)).chain(bars).collect()
    }
}

/// Whether the command names this event or command, or names none.
fn is_named(command: &Command, name: &str) -> bool {
    let mut names = command.arguments().iter().skip(2);
    names.len() == 0 || names.any(|word| word.eq_ignore_ascii_case(name.as_bytes()))
}

pub(crate) fn execute(statistics: &mut Statistics, subcommand: &str, command: &Command) -> Reply {
    match subcommand {
        "histogram" => Ok(histograms(statistics.commands(), command)),
        _ => execute_on_spikes(&mut statistics.spikes, subcommand, command),
    }
}

pub(crate) fn execute_on_spikes(spikes: &mut Spikes, subcommand: &str, command: &Command) -> Reply {
    let events = &mut spikes.events.0;
    let event = keyword(command, 2);
    Ok(match subcommand {
        "latest" => {
            let rows = events.iter().filter_map(|(event, series)| series.latest_row(event));
            Value::Array(rows.collect())
        }
        "history" => {
            let spikes = events.get(event.as_str()).into_iter().flat_map(|series| &series.samples);
            let rows = spikes.map(|spike| Value::Array(vec![integer(spike.unix_seconds), integer(spike.ms)]));
            Value::Array(rows.collect())
        }
        "reset" => {
            let before = events.len();
            events.retain(|event, _| !is_named(command, event));
            integer((before - events.len()) as u64)
        }
        "graph" => match events.get(event.as_str()) {
            Some(series) => verbatim(series.graph(&event, spikes.platform.wall().as_secs())),
            None => return Err(ErrorReply::err(format!("No samples available for event '{event}'"))),
        },
        "doctor" => verbatim(spikes.summary()),
        _ => return Err(unsupported(command)),
    })
}

/// `LATENCY HISTOGRAM`
pub(crate) fn histograms<'a>(
    commands: impl Iterator<Item = (&'static Spec, &'a CommandCounts)>,
    command: &Command,
) -> Value {
    let is_named = |name: &str| is_named(command, name);
    let wanted = commands.filter(|(spec, counts)| {
        counts.latency_us.count() > 0 && (is_named(spec.name) || spec.container().is_some_and(is_named))
    });
    let rows = wanted.map(|(spec, counts)| {
        let buckets = counts.latency_us.cumulative().map(|(bound, count)| (integer(bound), integer(count)));
        let fields = vec![
            (Value::bulk("calls"), integer(counts.latency_us.count())),
            (Value::bulk("histogram_usec"), Value::Map(buckets.collect())),
        ];
        (Value::bulk(spec.name), Value::Map(fields))
    });
    Value::Map(rows.collect())
}
