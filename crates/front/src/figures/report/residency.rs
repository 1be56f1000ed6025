//! The metrics of disk keyspaces.

use std::fmt;

use keypact_node::internal::{MISS_BOUNDS_US, ResidencyFigures, ResidencyReport};
use prometheus_client::encoding::NoLabelSet;
use prometheus_client::metrics::MetricType;

use super::Out;

pub(super) fn encode(report: &ResidencyReport, out: &mut Out<'_, '_>) -> fmt::Result {
    let rows = |field: fn(&ResidencyFigures) -> u64| {
        report.keyspaces.iter().map(move |(name, figures)| (name.clone(), field(figures)))
    };
    out.gauges(
        "storage_resident_bytes",
        "Memory of a disk keyspace's local replicas",
        "keyspace",
        rows(|it| it.resident_bytes),
    )?;
    out.gauges(
        "storage_stored_bytes",
        "Their data, in memory or on disk",
        "keyspace",
        rows(|it| it.stored_bytes),
    )?;
    out.gauges(
        "storage_cold_keys",
        "Their keys whose values are on disk",
        "keyspace",
        rows(|it| it.cold_keys),
    )?;
    out.counters(
        "storage_hits",
        "Their commands that needed no value from disk",
        "keyspace",
        rows(|it| it.hits),
    )?;
    out.counters(
        "storage_misses",
        "Their commands that waited for a value from disk",
        "keyspace",
        rows(|it| it.misses),
    )?;
    out.metric(
        "storage_miss_seconds",
        "How long those commands waited",
        MetricType::Histogram,
        |mut encoder| {
            let bounds = MISS_BOUNDS_US.iter().map(|us| *us as f64 / 1e6).chain([f64::INFINITY]);
            let latency = report.latency;
            let buckets = bounds.zip(report.latency.counts).collect::<Vec<_>>();
            encoder.encode_histogram::<NoLabelSet>(
                latency.total_us as f64 / 1e6,
                latency.counts.iter().sum(),
                &buckets,
                None,
            )
        },
    )?;
    out.gauge("spill_file_bytes", "Size of the files that hold the values on disk", report.files.file_bytes)?;
    out.counter("spill_written_bytes", "Bytes written to those files", report.files.written_bytes)?;
    out.counter(
        "spill_read_bytes",
        "Bytes read from those files, also for checkpoints and backups",
        report.files.read_bytes,
    )
}
