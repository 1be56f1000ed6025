//! The followers that a recovery or restore has left behind (`docs/decisions/0164`), and imports that have stopped.

use keypact_features::FeedReader;
use keypact_support::sorted::CompactSort;

use super::condition::{Subject, Verdict};
use super::{Case, Condition, Fields, Kind, Report, Snapshot};

/// Every node reports the same readers, of which there can be a thousand.
const REPORTS_MAX: usize = 16;

/// Backups and standbys come first.
pub(super) fn reports(readers: &[FeedReader]) -> Vec<Report> {
    let inherited = readers.iter().filter(|reader| reader.earlier_cluster().is_some());
    let mut reports: Vec<Report> = inherited.map(report).collect();
    reports.compact_sort_by_key(Report::case);
    reports.truncate(REPORTS_MAX);
    reports
}

fn report(reader: &FeedReader) -> Report {
    let (case, proposal) = match reader.name.split_once('-') {
        Some(("backup", _)) => (Case::BackupMissing, None),
        Some(("export", target)) => (Case::StandbyMissing, standby_url(target)),
        _ => (Case::ReaderMissing, None),
    };
    Report::of_node(
        case,
        Fields { reader: Some(reader.name.clone()), proposal, ..Fields::detail(&reader.keyspaces) },
    )
}

/// From the `HOST-PORT` or `HOST-PORT-dbN` in a reader's name. An IPv6 address has lost its colons there.
fn standby_url(target: &str) -> Option<String> {
    let (address, path) = match target.rsplit_once("-db") {
        Some((address, database)) if database.parse::<u8>().is_ok() => (address, format!("/{database}")),
        _ => (target, String::new()),
    };
    let (host, port) = address.rsplit_once('-')?;
    let port: u16 = port.parse().ok()?;
    (!host.starts_with('-')).then(|| format!("redis://{host}:{port}{path}"))
}

/// One condition for each follower, however many nodes report it. No node is at fault.
pub(super) fn conditions(snapshot: &Snapshot) -> Vec<Condition> {
    let mut distinct: Vec<(Case, &Fields)> = Vec::new();
    for report in snapshot.observations().flat_map(|(_, observation)| &observation.reports) {
        let Some(case) = report.case().filter(|case| case.kind() == Kind::FollowerMissing) else { continue };
        if !distinct.contains(&(case, &report.fields)) {
            distinct.push((case, &report.fields));
        }
    }
    let verdicts = distinct.into_iter().map(|(case, fields)| Verdict::new(case, fields.clone()));
    verdicts.map(|verdict| snapshot.condition(&Subject::Cluster, verdict)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_standby_is_found_from_the_name_of_its_reader() {
        for (target, expected) in [
            ("10.0.0.5-6379", Some("redis://10.0.0.5:6379")),
            ("old-db-1.example-6379-db3", Some("redis://old-db-1.example:6379/3")),
            ("old-db1-6379", Some("redis://old-db1:6379")),
            ("---1--6379", None),
            ("orders", None),
        ] {
            assert_eq!(standby_url(target).as_deref(), expected, "{target}");
        }
    }
}
