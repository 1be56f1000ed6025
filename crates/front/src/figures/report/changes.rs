//! The metrics of keyspaces that are changing.

use std::collections::BTreeMap;
use std::fmt;

use keypact_node::internal::ChangeStatus;

use super::{Out, Report};

impl Report {
    pub(super) fn encode_changes(&self, out: &mut Out<'_, '_>) -> fmt::Result {
        let changes = &self.full.changes;
        out.gauge(
            "changes_running",
            "Changes of keyspaces in the cluster, splits and merges included",
            changes.len() as u64,
        )?;
        let blocked = changes.iter().filter(|change| change.obstacle.is_some()).count();
        out.gauge("changes_blocked", "Those that wait for a node that is down", blocked as u64)?;
        let copies = self.full.replicas.iter().filter(|replica| replica.copy.is_some());
        out.gauge(
            "change_memory_bytes",
            "Memory of their second copies here",
            copies.map(|replica| replica.bytes).sum(),
        )?;
        // A range keyspace can have several splits at once.
        let mut slowest: BTreeMap<&str, &ChangeStatus> = BTreeMap::new();
        for change in changes {
            let known = slowest.entry(&change.keyspace).or_insert(change);
            *known = if change.percent < known.percent { change } else { *known };
        }
        type Field = fn(&ChangeStatus) -> u64;
        let fields: [(&str, &str, Field); 5] = [
            ("change_percent", "Progress of the keyspace's least advanced change", |it| it.percent.into()),
            ("change_copied_bytes", "Bytes that it has copied", |it| it.bytes_copied),
            ("change_backlog_bytes", "Writes that it has yet to copy", |it| it.backlog_bytes),
            ("change_slows_writers", "1 while it slows writers to catch up", |it| it.slows_writers.into()),
            ("change_restarts", "Times that its copy has started over", |it| it.restarts.into()),
        ];
        for (name, help, field) in fields {
            let rows = slowest.iter().map(|(keyspace, change)| ((*keyspace).to_owned(), field(change)));
            out.gauges(name, help, "keyspace", rows)?;
        }
        Ok(())
    }
}
