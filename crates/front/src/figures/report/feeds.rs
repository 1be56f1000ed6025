//! The metrics of change feeds and their named readers.

use std::fmt;

use prometheus_client::encoding::EncodeMetric;
use prometheus_client::metrics::MetricType;
use prometheus_client::metrics::gauge::ConstGauge;

use super::{Out, Report};
use crate::figures::feeds::ReaderFigures;

/// `None` leaves the reader's series out.
type Field = fn(&ReaderFigures) -> Option<f64>;

const READER_GAUGES: [(&str, &str, Field); 4] = [
    ("feed_reader_lag_bytes", "Changes after a named reader's stored cursor", |reader| {
        reader.lag.map(|lag| lag.bytes as f64)
    }),
    ("feed_reader_lag_seconds", "Age of the oldest of those changes", |reader| {
        reader.lag.map(|lag| lag.ms as f64 / 1e3)
    }),
    ("feed_reader_gap", "1 if the reader must start again from a copy", |reader| {
        Some(u8::from(reader.has_gap).into())
    }),
    ("feed_reader_saved_timestamp_seconds", "Unix time at which its cursor was stored", |reader| {
        Some(reader.saved_ms as f64 / 1e3)
    }),
];

impl Report {
    pub(super) fn encode_feeds(&self, out: &mut Out<'_, '_>) -> fmt::Result {
        let bytes = self.feeds.bytes.clone().into_iter();
        out.gauges("feed_bytes", "Changes that the feeds of the local replicas hold", "keyspace", bytes)?;
        out.gauge(
            "feed_disk_bytes",
            "Changes that this node keeps on disk for named readers",
            self.feeds.disk_bytes,
        )?;
        out.counter(
            "feed_disk_read_bytes",
            "Changes that it has read from there",
            self.feeds.disk_read_bytes,
        )?;
        for (name, help, field) in READER_GAUGES {
            out.metric(name, help, MetricType::Gauge, |mut encoder| {
                self.feeds.readers.iter().try_for_each(|reader| {
                    let Some(value) = field(reader) else { return Ok(()) };
                    let labels = [("reader", reader.name.as_str()), ("keyspaces", reader.keyspaces.as_str())];
                    ConstGauge::new(value).encode(encoder.encode_family(&labels)?)
                })
            })?;
        }
        Ok(())
    }
}
