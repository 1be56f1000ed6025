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
    let missing = inherited.filter(|reader| !has_begun_copy(reader, readers));
    let mut reports: Vec<Report> = missing.map(report).collect();
    reports.compact_sort_by_key(Report::case);
    reports.truncate(REPORTS_MAX);
    reports
}

/// A backup that has returned saves only the reader of its copy, until that is complete. A standby saves that reader just once, so
/// its end would go unnoticed, and it counts as missing meanwhile.
fn has_begun_copy(reader: &FeedReader, readers: &[FeedReader]) -> bool {
    let is_its_copy = |other: &FeedReader| other.name.strip_prefix("copy-") == Some(reader.name.as_str());
    case_of(reader) == Case::BackupMissing && readers.iter().any(is_its_copy)
}

fn case_of(reader: &FeedReader) -> Case {
    match reader.name.split_once('-') {
        Some(("backup", _)) => Case::BackupMissing,
        Some(("export", _)) => Case::StandbyMissing,
        _ => Case::ReaderMissing,
    }
}

fn report(reader: &FeedReader) -> Report {
    let fields = Fields { reader: Some(reader.name.clone()), ..Fields::detail(&reader.keyspaces) };
    Report::of_node(case_of(reader), fields)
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
