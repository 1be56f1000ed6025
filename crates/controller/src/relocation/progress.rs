//! The latest progress that the senders of each relocation have reported.

use keypact_catalog::Relocation;
use keypact_protocol::GroupId;
use keypact_router::Services;
use keypact_support::sorted::SortedMap;

use super::report::{Finding, Progress, Report};
use crate::forecast::Forecast;

#[derive(Debug, Default)]
pub(crate) struct Board {
    /// By attempt and source.
    sources: SortedMap<(u64, GroupId), Progress>,
    /// By attempt.
    forecasts: SortedMap<u64, Forecast>,
}

impl Board {
    pub(crate) fn record(&mut self, cx: &Services<'_>, reports: &[Report]) {
        for Report { attempt, group, finding } in reports {
            // An attempt is named after its first target.
            if let Finding::Copied(progress) = finding
                && cx.catalog().topology().relocations().is_filling(GroupId(*attempt))
            {
                self.sources.insert((*attempt, *group), *progress);
            }
        }
        let is_reported = |it: &&Relocation| reports.iter().any(|report| report.attempt == it.attempt());
        for relocation in cx.catalog().topology().relocations().iter().filter(is_reported) {
            let total = self.total(relocation);
            let position = i128::from(total.bytes) - i128::from(total.backlog_bytes);
            self.forecasts.entry(relocation.attempt()).or_default().record(position, cx.now_ns());
        }
    }

    pub(crate) fn forget_ended(&mut self, cx: &Services<'_>) {
        let relocations = cx.catalog().topology().relocations();
        let is_running = |attempt: u64| relocations.iter().any(|each| each.attempt() == attempt);
        self.sources.retain(|(attempt, _), _| is_running(*attempt));
        self.forecasts.retain(|attempt, _| is_running(*attempt));
    }

    /// The time until the copy has caught up with the writes.
    pub(crate) fn remaining_seconds(&self, relocation: &Relocation, now_ns: u64) -> Option<u64> {
        let total = self.total(relocation);
        let left_bytes = total.unvisited_bytes()?.saturating_add(total.backlog_bytes);
        self.forecasts.get(&relocation.attempt())?.remaining_seconds(left_bytes, now_ns)
    }

    /// The sum over the sources. It is caught up once all are, and slowing while any is.
    pub(crate) fn total(&self, relocation: &Relocation) -> Progress {
        let mut total = Progress { is_caught_up: true, ..Progress::default() };
        for source in &relocation.sources {
            let each = self.sources.get(&(relocation.attempt(), *source)).copied().unwrap_or_default();
            total.keys = total.keys.saturating_add(each.keys);
            total.bytes = total.bytes.saturating_add(each.bytes);
            total.imported_bytes = total.imported_bytes.saturating_add(each.imported_bytes);
            total.backlog_bytes = total.backlog_bytes.saturating_add(each.backlog_bytes);
            total.permille += each.permille.min(1_000);
            total.is_caught_up &= each.is_caught_up;
            total.is_slowing |= each.is_slowing;
        }
        total.permille /= relocation.sources.len().max(1) as u32;
        total
    }
}
