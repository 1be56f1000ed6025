//! A node's figures at one moment, which another thread can encode for Prometheus.

use std::fmt;

use keypact_node::internal::health::Health;
use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, EncodeMetric, MetricEncoder, NoLabelSet};
use prometheus_client::metrics::MetricType;
use prometheus_client::metrics::counter::ConstCounter;
use prometheus_client::metrics::gauge::ConstGauge;
use prometheus_client::registry::Registry;

use super::Sources;
use super::readings::Readings;
use super::row::Value;
use super::status::FullStatus;
use super::table::METRICS;
use crate::users::Account;

/// A copy of everything that a node counts.
#[derive(Clone, Debug)]
pub struct Report {
    pub full: FullStatus,
    pub health: Health,
    /// Why `/ready` fails although this node may be ready: it answers for a service, and another of its cores is not.
    pub unready_core: Option<String>,
    /// One for each row of [`METRICS`], or none.
    values: Vec<Value>,
}

impl Report {
    /// Copies the server's figures, without any user's data. O(members + groups + commands).
    pub fn of(sources: &Sources<'_>) -> Report {
        let readings = Readings::new(sources, None);
        let values = METRICS.iter().map(|metric| metric.read.value(&readings)).collect();
        let unready_core = sources.cores.unready_sibling(sources.host);
        Report { full: readings.full.clone(), health: readings.health.clone(), unready_core, values }
    }

    /// The status and the conditions as one user may see them. It has no metrics, so that no user's text can become a label.
    pub fn for_viewer(sources: &Sources<'_>, viewer: &Account) -> Report {
        Report {
            full: FullStatus::of(sources),
            health: sources.health.assess(&sources.host.node, &sources.vitals, viewer),
            unready_core: sources.cores.unready_sibling(sources.host),
            values: Vec::new(),
        }
    }

    /// The OpenMetrics text.
    pub fn encode(self: Box<Report>) -> String {
        let mut registry = Registry::with_prefix("keypact");
        registry.register_collector(self);
        let mut text = String::new();
        prometheus_client::encoding::text::encode(&mut text, &registry).expect("a string takes any text");
        text
    }
}

impl Collector for Report {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> fmt::Result {
        for (metric, value) in METRICS.iter().zip(&self.values) {
            if !matches!(value, Value::Absent) {
                let out = encoder.encode_descriptor(metric.name, metric.help, None, metric.kind)?;
                encode_value(value, metric.kind, out)?;
            }
        }
        Ok(())
    }
}

fn encode_value(value: &Value, kind: MetricType, mut out: MetricEncoder<'_>) -> fmt::Result {
    let count = |count: u64, out: MetricEncoder<'_>| match kind {
        MetricType::Counter => ConstCounter::new(count).encode(out),
        _ => ConstGauge::new(i64::try_from(count).unwrap_or(i64::MAX)).encode(out),
    };
    let real = |number: f64, out: MetricEncoder<'_>| match kind {
        MetricType::Counter => ConstCounter::new(number).encode(out),
        _ => ConstGauge::new(number).encode(out),
    };
    match value {
        Value::Absent | Value::Text(_) => Ok(()),
        Value::Count(number) | Value::Bytes(number) => count(*number, out),
        Value::Nanoseconds(ns) => real(*ns as f64 / 1e9, out),
        Value::Real(number) => real(*number, out),
        Value::Counts(all) => all.iter().try_for_each(|(labels, it)| count(*it, out.encode_family(labels)?)),
        Value::Reals(all) => all.iter().try_for_each(|(labels, it)| real(*it, out.encode_family(labels)?)),
        Value::Histogram { sum, count, buckets } => {
            out.encode_histogram::<NoLabelSet>(*sum, *count, buckets, None)
        }
    }
}
