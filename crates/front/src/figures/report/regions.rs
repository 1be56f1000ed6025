//! The metrics of regions: round trips, compression and readers.

use std::fmt;

use prometheus_client::encoding::EncodeMetric;
use prometheus_client::metrics::MetricType;
use prometheus_client::metrics::gauge::ConstGauge;

use super::{Out, Report};

impl Report {
    pub(super) fn encode_regions(&self, out: &mut Out<'_, '_>) -> fmt::Result {
        out.gauge("edge", "1 if this is an edge node", self.is_edge.into())?;
        let gateways = &self.full.gateways;
        let is_gateway = gateways.iter().any(|gateway| gateway.id == self.full.status.node);
        out.gauge("gateway", "1 if this is a gateway", is_gateway.into())?;
        let live = gateways.iter().filter(|gateway| gateway.alive).count();
        out.gauge("live_gateways", "Gateways that this node reaches, including itself", live as u64)?;
        let input = self.links.compression_input_bytes;
        let output = self.links.compression_output_bytes;
        out.counter("peer_compression_input_bytes", "Bytes for other regions, before compression", input)?;
        out.counter("peer_compression_output_bytes", "The same bytes after compression", output)?;
        let help = "Estimated round trip to each live peer";
        out.metric("peer_round_trip_seconds", help, MetricType::Gauge, |mut encoder| {
            self.round_trips.iter().try_for_each(|(peer, region, time)| {
                let labels = [("peer", peer.to_string()), ("peer_region", region.clone())];
                ConstGauge::new(time.as_secs_f64()).encode(encoder.encode_family(&labels)?)
            })
        })?;
        let help = "How old the data of each local reader may be; +Inf if that is not known";
        out.metric("reader_staleness_seconds", help, MetricType::Gauge, |mut encoder| {
            let replicas = self.full.labelled_groups().into_iter().zip(&self.full.replicas);
            replicas.filter(|(_, replica)| replica.role == "reader").try_for_each(|(group, replica)| {
                let seconds = replica.staleness_ms.map_or(f64::INFINITY, |ms| ms as f64 / 1e3);
                ConstGauge::new(seconds).encode(encoder.encode_family(&[("group", group.name)])?)
            })
        })
    }
}
