//! What a recovery keeps, and what it may lose.

use std::time::{Duration, UNIX_EPOCH};

use indicatif::HumanDuration;
use keypact_migrate::backup::keyspaces::{Regions, fit};
use keypact_migrate::backup::recover;
use keypact_node::backup::{Loss, PartitionReport, Salvaged, TransactionReport};
use keypact_node::internal::sorted::CompactSort;
use keypact_node::{Durability, Replication};
use keypact_server::Identity;
use serde::Serialize;

use super::cluster_id;
use crate::failure::Failure;
use crate::output::{agreeing, counted, grouped, table};

const TRANSACTIONS_SHOWN: usize = 20;

#[derive(Default, Serialize)]
pub(super) struct Report {
    pub(super) old_cluster_id: Option<String>,
    /// `None` in a dry run.
    pub(super) cluster_id: Option<String>,
    pub(super) survivors: Vec<u64>,
    pub(super) missing: Vec<u64>,
    pub(super) partitions: Vec<PartitionReport>,
    pub(super) transactions: Vec<TransactionReport>,
    pub(super) warnings: Vec<String>,
}

fn list(ids: &[u64]) -> String {
    if ids.is_empty() {
        "none".to_owned()
    } else {
        ids.iter().map(u64::to_string).collect::<Vec<_>>().join(", ")
    }
}

fn row(partition: &PartitionReport) -> Vec<String> {
    let age = partition.last_entry_ms.and_then(|ms| (UNIX_EPOCH + Duration::from_millis(ms)).elapsed().ok());
    let loss = match (partition.loss, partition.discarded_entries) {
        (Loss::Nothing, _) => "no acknowledged write".to_owned(),
        (Loss::Everything, _) => "ALL KEYS".to_owned(),
        (_, 0) => "writes that had not reached a survivor".to_owned(),
        (_, count) => format!(
            "recent writes; {} {} discarded to keep transactions whole",
            counted(count, "entry"),
            agreeing(count, "is", "are")
        ),
    };
    vec![
        partition.keyspace.clone(),
        partition.partition.to_string(),
        partition.replication.to_owned(),
        format!("{} of {}", partition.survivors.len(), partition.replicas),
        grouped(partition.keys),
        age.map_or("-".to_owned(), |age| format!("{:#} ago", HumanDuration(age))),
        loss,
    ]
}

impl Report {
    pub(super) fn new(salvaged: &Salvaged, members: &[Identity]) -> Result<Report, Failure> {
        let survivors: Vec<u64> = members.iter().map(|identity| identity.node).collect();
        let mut warnings = Vec::new();
        for keyspace in recover::keyspaces(salvaged) {
            fit(&keyspace, members.len(), Regions::Ignore, &mut warnings)?;
        }
        for keyspace in &salvaged.keyspaces {
            let policy = &keyspace.policy;
            if policy.replication == Replication::LeaderFollower && policy.durability == Durability::None {
                warnings.push(format!(
                    "keyspace '{}' has DURABILITY none, so a survivor that did not stop cleanly has also lost the writes since its last checkpoint",
                    keyspace.name
                ));
            }
        }
        if salvaged.has_unfinished_restore {
            warnings.push("A restore was unfinished, so the data may be only part of its backup.".to_owned());
        }
        let mut transactions = salvaged.transactions.clone();
        transactions.compact_sort_by_key(|transaction| transaction.outcome != "partial");
        Ok(Report {
            old_cluster_id: members.first().map(cluster_id),
            cluster_id: None,
            missing: salvaged
                .members
                .iter()
                .map(|member| member.id)
                .filter(|id| !survivors.contains(id))
                .collect(),
            survivors,
            partitions: salvaged.partitions.clone(),
            transactions,
            warnings,
        })
    }

    pub(super) fn text(&self) -> String {
        let header = ["keyspace", "partition", "replication", "copies", "keys", "last entry", "may be lost"];
        let rows: Vec<_> = self.partitions.iter().map(row).collect();
        let mut lines = vec![
            format!("Surviving nodes: {}. Missing nodes: {}.\n", list(&self.survivors), list(&self.missing)),
            table(&header, &["partition", "keys"], &rows),
            "\nChanges to keyspaces, users, scripts and topics that had not reached a survivor are lost too."
                .to_owned(),
        ];
        if self.partitions.iter().any(|partition| partition.loss == Loss::Everything) {
            lines.push(
                "Transactions that wrote to a partition without a copy keep only their other writes."
                    .to_owned(),
            );
        }
        for TransactionReport { id, outcome, missing, .. } in
            self.transactions.iter().take(TRANSACTIONS_SHOWN)
        {
            let cause = if missing.is_empty() {
                String::new()
            } else {
                format!(" (missing in {})", missing.join(", "))
            };
            lines.push(format!("transaction {id} was in doubt: {outcome}{cause}"));
        }
        if self.transactions.len() > TRANSACTIONS_SHOWN {
            let partial =
                self.transactions.iter().filter(|transaction| transaction.outcome == "partial").count();
            lines.push(format!(
                "{} in all, {partial} of them partial; --json lists them",
                counted(self.transactions.len(), "transaction")
            ));
        }
        lines.extend_from_slice(&self.warnings);
        lines.join("\n")
    }
}
