//! The scans of this node's replicas. All state belongs to a lease, so a consumer that leaves costs nothing for long.

use keypact_catalog::{Catalog, Feature};
use keypact_data::glob;
use keypact_data::internal::feed::{Point, ScanPage};
use keypact_protocol::GroupId;
use keypact_router::Services;
use keypact_shared::resources::budgets::Work;
use keypact_support::sorted::SortedMap;

use super::message::Answer;
use super::tag;

/// Each open scan adds work to every write of its partition. Further ones wait briefly, and then fail.
pub(super) const OPEN_MAX: usize = 64;
/// Beyond this many leases, finished scans give up the last page that they keep for a repeated call.
const LEASES_MAX: usize = 1_024;
/// What a page counts as if all keys that it has visited were unwanted.
const SKIPPED_BYTES: usize = 64 << 10;
/// The pause before a page whose values are being read from disk.
const DISK_WAIT_NS: u64 = 2_000_000;

struct Part {
    start: Point,
    /// Decides which keys belong to the partition, whatever moves later.
    catalog: Catalog,
    /// The number of pages so far, and the last.
    pages: u64,
    page: ScanPage,
}

#[derive(Default)]
struct Lease {
    until_ns: u64,
    /// Whether any node still has pages to produce.
    is_open: bool,
    /// When the allowance for background work admits the next page.
    resume_ns: u64,
    parts: SortedMap<GroupId, Part>,
}

#[derive(Default)]
pub(super) struct Scans(SortedMap<u64, Lease>);

fn close(cx: &mut Services<'_>, scan: u64, parts: SortedMap<GroupId, Part>) {
    for (group, _) in parts.into_iter().filter(|(_, part)| !part.page.is_last) {
        if let Some(replica) = cx.replica_mut(group) {
            replica.core.partition.adjust(move |partition| partition.walker().end_feed_scan(scan));
        }
        // The replica's next flush starts freeing what the scan kept.
        cx.activate(group);
    }
}

impl Scans {
    /// Begins a scan of a partition that is here, unless it has begun. Returns the point whose state it shows, or why it must wait.
    pub(super) fn open(
        &mut self,
        cx: &mut Services<'_>,
        (scan, group): (u64, GroupId),
        consumer_revision: u64,
    ) -> Result<Point, Answer> {
        if let Some(part) = self.0.get(&scan).and_then(|lease| lease.parts.get(&group)) {
            return Ok(part.start);
        }
        // An older catalog than the consumer's may not route any key to a new keyspace yet, and the scan would show none.
        if cx.catalog().revision() < consumer_revision {
            return Err(Answer::NotYet);
        }
        let catalog = cx.catalog().clone_routing();
        let may_tell = cx.catalog().supports(Feature::ScanLimits);
        let partition =
            cx.replica_mut(group).and_then(|replica| replica.core.partition_mut()).ok_or(Answer::NotYet)?;
        if partition.walks().feed_scan_count() >= OPEN_MAX {
            return Err(if may_tell { Answer::TooManyScans } else { Answer::NotYet });
        }
        let start = partition.feed().point().ok_or(Answer::NotYet)?;
        partition.walker().begin_feed_scan(scan);
        let part = Part { start, catalog, pages: 0, page: ScanPage::default() };
        self.0.entry(scan).or_default().parts.insert(group, part);
        self.renew(cx, scan, GroupId(0), true);
        Ok(start)
    }

    /// The time before which the scan should be given no page.
    pub(super) fn resume_ns(&self, scan: u64) -> u64 {
        self.0.get(&scan).map_or(0, |lease| lease.resume_ns)
    }

    /// The next page, or the last one again. `None` if the scan has neither.
    pub(super) fn page(
        &mut self,
        cx: &mut Services<'_>,
        (scan, group): (u64, GroupId),
        number: u64,
        count: usize,
        pattern: Option<&[u8]>,
    ) -> Option<ScanPage> {
        let Lease { resume_ns, parts, .. } = self.0.get_mut(&scan)?;
        let Part { catalog, pages, page, .. } = parts.get_mut(&group)?;
        if number == *pages {
            let database = catalog.databases().number_of(catalog.keyspace(catalog.group(group)?.keyspace)?);
            let is_wanted = |key: &[u8]| {
                pattern.is_none_or(|pattern| glob::matches(pattern, key))
                    && catalog.resolve(database, key) == Some(group)
            };
            *page = cx
                .replica_mut(group)?
                .core
                .partition_mut()?
                .walker()
                .feed_scan_page(scan, count, &is_wanted)?;
            *pages = number + 1;
            let has_skipped = page.changes.is_empty() && !page.is_last;
            *resume_ns = cx.charge_background(Work::Page(if has_skipped {
                SKIPPED_BYTES
            } else {
                page.changes.len()
            }));
            if cx.partition(group).is_some_and(|partition| partition.walks().feed_scan_awaits_disk(scan)) {
                *resume_ns = (*resume_ns).max(cx.now_ns() + DISK_WAIT_NS);
            }
            if cx.partition(group).is_some_and(|partition| {
                partition.has_discarded()
                    || partition.storage().has_spill_area()
                    || partition.walks().has_long_step()
            }) {
                cx.activate(group);
            }
        }
        (pages.checked_sub(1) == Some(number)).then(|| page.clone())
    }

    /// Every node keeps the lease, because any may come to lead the catalog, and must then keep the scanned replicas.
    pub(super) fn renew(&mut self, cx: &mut Services<'_>, scan: u64, first: GroupId, is_open: bool) {
        let lease = self.0.entry(scan).or_default();
        lease.until_ns = cx.now_ns() + cx.options().scan_lease_ns;
        lease.is_open = is_open;
        close(cx, scan, lease.parts.extract_if(..first, |_, _| true).collect());
        if !is_open && lease.parts.is_empty() {
            self.0.remove(&scan);
        }
        self.expire(cx);
    }

    /// Ends the leases that have expired, and publishes the hold of the others.
    pub(super) fn expire(&mut self, cx: &mut Services<'_>) {
        let finished = self.0.values().filter(|lease| !lease.is_open).map(|lease| lease.until_ns);
        let surplus_ns = finished.min().filter(|_| self.0.len() > LEASES_MAX).unwrap_or(0);
        let now_ns = cx.now_ns();
        let is_over =
            |lease: &Lease| lease.until_ns <= if lease.is_open { now_ns } else { now_ns.max(surplus_ns) };
        for (scan, lease) in self.0.extract_if(.., |_, lease| is_over(lease)) {
            close(cx, scan, lease.parts);
        }
        let open = self.0.values().filter(|lease| lease.is_open);
        cx.holds_mut().scans_until_ns = open.map(|lease| lease.until_ns).max().unwrap_or(0);
        if let Some(at_ns) = self.0.values().map(|lease| lease.until_ns).min() {
            cx.set_timer(tag::SCANS, at_ns);
        }
    }
}
