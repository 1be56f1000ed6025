//! `LATENCY`: spikes above `latency-monitor-threshold`, and histograms per command.

use std::collections::VecDeque;
use std::rc::Rc;

use keypact_data::Command;
use keypact_node::internal::sorted::SortedMap;
use keypact_resp::{ErrorReply, Value};

use super::Statistics;
use crate::platform::Platform;
use crate::text::{Reply, integer, keyword, unsupported, verbatim};

/// Samples kept per event, one per second.
const SAMPLES: usize = 160;
/// Columns of the longest bar in `LATENCY GRAPH`.
const BAR_WIDTH: u64 = 40;

#[derive(Default)]
struct Series {
    /// Unix seconds and milliseconds, oldest first.
    samples: VecDeque<(u64, u64)>,
    highest_ms: u64,
}

pub(crate) struct Spikes {
    platform: Rc<dyn Platform>,
    /// 0 turns the monitor off.
    pub(crate) threshold_ms: u64,
    events: SortedMap<&'static str, Series>,
}

impl Spikes {
    pub(super) fn new(platform: Rc<dyn Platform>) -> Spikes {
        Spikes { platform, threshold_ms: 0, events: SortedMap::new() }
    }

    #[inline]
    pub(super) fn observe(&mut self, event: &'static str, elapsed_ns: u64) {
        if self.threshold_ms > 0 && elapsed_ns / 1_000_000 >= self.threshold_ms {
            self.record(event, elapsed_ns / 1_000_000);
        }
    }

    #[cold]
    fn record(&mut self, event: &'static str, elapsed_ms: u64) {
        self.events.entry(event).or_default().add(self.platform.wall().as_secs(), elapsed_ms);
    }

    fn summary(&self) -> String {
        if self.events.is_empty() {
            return match self.threshold_ms {
                0 => "Latency monitoring is off. Turn it on with CONFIG SET latency-monitor-threshold <milliseconds>.\n".to_owned(),
                ms => format!("No latency spike of {ms} ms or more was observed.\n"),
            };
        }
        self.events.iter().map(|(event, series)| series.headline(event)).collect()
    }
}

impl Series {
    #[cold]
    fn add(&mut self, second: u64, ms: u64) {
        self.highest_ms = self.highest_ms.max(ms);
        match self.samples.back_mut() {
            Some((last, highest)) if *last == second => *highest = ms.max(*highest),
            _ => self.samples.push_back((second, ms)),
        }
        if self.samples.len() > SAMPLES {
            self.samples.pop_front();
        }
    }

    fn headline(&self, event: &str) -> String {
        let values = || self.samples.iter().map(|(_, ms)| *ms);
        let high = values().max().unwrap_or(0);
        let low = values().min().unwrap_or(0);
        format!("{event} - high {high} ms, low {low} ms (all time high {} ms)\n", self.highest_ms)
    }

    fn graph(&self, event: &str, now: u64) -> String {
        let bars = self.samples.iter().map(|(second, ms)| {
            let bar = "#".repeat((ms * BAR_WIDTH).div_ceil(self.highest_ms) as usize);
            format!("{:>6} s ago {ms:>6} ms {bar}\n", now.saturating_sub(*second))
        });
        std::iter::once(self.headline(event)).chain(bars).collect()
    }
}

pub(crate) fn execute(statistics: &mut Statistics, subcommand: &str, command: &Command) -> Reply {
    let events = &mut statistics.spikes.events;
    let event = keyword(command, 2);
    let names = || command.arguments().iter().skip(2);
    let is_named =
        |name: &str| names().len() == 0 || names().any(|word| word.eq_ignore_ascii_case(name.as_bytes()));
    Ok(match subcommand {
        "latest" => {
            let rows = events.iter().filter_map(|(event, series)| {
                let (second, ms) = *series.samples.back()?;
                Some(Value::Array(vec![
                    Value::bulk(*event),
                    integer(second),
                    integer(ms),
                    integer(series.highest_ms),
                ]))
            });
            Value::Array(rows.collect())
        }
        "history" => {
            let samples = events.get(event.as_str()).into_iter().flat_map(|series| &series.samples);
            Value::Array(
                samples.map(|(second, ms)| Value::Array(vec![integer(*second), integer(*ms)])).collect(),
            )
        }
        "reset" => {
            let before = events.len();
            events.retain(|event, _| !is_named(event));
            integer((before - events.len()) as u64)
        }
        "graph" => match events.get(event.as_str()) {
            Some(series) => verbatim(series.graph(&event, statistics.spikes.platform.wall().as_secs())),
            None => return Err(ErrorReply::err(format!("No samples available for event '{event}'"))),
        },
        "doctor" => verbatim(statistics.spikes.summary()),
        "histogram" => histograms(statistics, &is_named),
        _ => return Err(unsupported(command)),
    })
}

fn histograms(statistics: &Statistics, is_named: &dyn Fn(&str) -> bool) -> Value {
    let wanted = statistics.commands().filter(|(spec, counts)| {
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
