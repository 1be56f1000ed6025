//! The model of health as metrics.

use std::collections::BTreeMap;
use std::fmt;

use keypact_node::internal::health::Kind;
use prometheus_client::encoding::EncodeMetric;
use prometheus_client::metrics::MetricType;
use prometheus_client::metrics::gauge::ConstGauge;

use super::{Out, Report};

fn label(number: Option<impl ToString>) -> String {
    number.map_or(String::new(), |number| number.to_string())
}

impl Report {
    pub(super) fn encode_health(&self, out: &mut Out<'_, '_>) -> fmt::Result {
        let health = &self.health;
        out.gauge(
            "healthy",
            "1 if this node knows of no condition worse than a warning",
            health.is_healthy().into(),
        )?;
        let unavailable = health.unavailable_partitions as u64;
        out.gauge("partitions_unavailable", "Partitions of the cluster that take no writes", unavailable)?;
        out.gauge(
            "partitions_under_replicated",
            "Available partitions of the cluster with too few current replicas",
            health.under_replicated_partitions as u64,
        )?;
        // Every kind has a series without a subject, so that queries see 0 instead of no data.
        let mut counts: BTreeMap<_, i64> =
            Kind::ALL.iter().map(|kind| ((*kind, None, None, None), 0)).collect();
        for condition in &health.conditions {
            let key = (condition.kind, condition.node, condition.keyspace.as_deref(), condition.partition);
            *counts.entry(key).or_default() += 1;
        }
        let help = "Conditions of the whole cluster, as this node sees it";
        out.metric("health_conditions", help, MetricType::Gauge, |mut encoder| {
            counts.into_iter().try_for_each(|((kind, node, keyspace, partition), count)| {
                let labels = [
                    ("kind", kind.name()),
                    ("severity", kind.severity().name()),
                    ("node_id", &label(node)),
                    ("keyspace", keyspace.unwrap_or_default()),
                    ("partition", &label(partition)),
                ];
                ConstGauge::new(count).encode(encoder.encode_family(&labels)?)
            })
        })?;
        let help = "1 for each local replica; gives the keyspace and partition that a group label stands for";
        out.metric("group_info", help, MetricType::Gauge, |mut encoder| {
            self.full.labelled_groups().iter().zip(&self.full.replicas).try_for_each(|(group, replica)| {
                let labels = [
                    ("group", group.name.as_str()),
                    ("keyspace", &replica.keyspace),
                    ("partition", &label(replica.partition)),
                ];
                ConstGauge::new(1_i64).encode(encoder.encode_family(&labels)?)
            })
        })
    }
}
