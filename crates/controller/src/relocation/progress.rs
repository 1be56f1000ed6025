//! The latest progress that the senders of each relocation have reported.

use keypact_catalog::Relocation;
use keypact_protocol::GroupId;
use keypact_router::Services;
use keypact_support::sorted::SortedMap;

use super::report::{Finding, Progress, Report};

#[derive(Debug, Default)]
pub(crate) struct Board(SortedMap<(u64, GroupId), Progress>);

impl Board {
    pub(crate) fn record(&mut self, cx: &Services<'_>, reports: &[Report]) {
        for Report { attempt, group, finding } in reports {
            // An attempt is named after its first target.
            if let Finding::Copied(progress) = finding
                && cx.catalog().topology().relocations().is_filling(GroupId(*attempt))
            {
                self.0.insert((*attempt, *group), *progress);
            }
        }
    }

    pub(crate) fn forget_ended(&mut self, cx: &Services<'_>) {
        let relocations = cx.catalog().topology().relocations();
        self.0.retain(|(attempt, _), _| relocations.iter().any(|each| each.attempt() == *attempt));
    }

    /// The sum over the sources. It is caught up once all are, and slowing while any is.
    pub(crate) fn total(&self, relocation: &Relocation) -> Progress {
        let mut total = Progress { is_caught_up: true, ..Progress::default() };
        for source in &relocation.sources {
            let each = self.0.get(&(relocation.attempt(), *source)).copied().unwrap_or_default();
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
