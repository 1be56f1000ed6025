//! The exports of this node's replicas. All state belongs to a lease, so a coordinator that dies leaves nothing behind.

use std::collections::VecDeque;
use std::sync::Arc;

use keypact_catalog::{Catalog, Span, Table};
use keypact_crdt::clock::DotContext;
use keypact_data::backup::Page;
use keypact_data::{Partition, convergent};
use keypact_protocol::{GroupId, NodeId, Wire};
use keypact_router::Services;
use keypact_shared::env::notices::Outcome;
use keypact_shared::jobs::{Lane, Output};
use keypact_shared::peers::inquiry::Ids;
use keypact_support::plant::NodeBug;
use keypact_support::sorted::SortedMap;

use super::gossip_export::GossipExport;
use super::message::{Answer, Cut, Hold, Message, Question, Subject};
use super::round::encode_version;
use super::{PAGE_BYTES, SECOND_NS, layout, wake_at};

const LEASE_NS: u64 = 10 * SECOND_NS;
/// The longest that transactions wait for one attempt to start the snapshots. Renewals do not extend it.
const TRANSACTION_HOLD_NS: u64 = SECOND_NS;
/// How often the old values of gossip partitions are measured.
const REVIEW_NS: u64 = SECOND_NS / 20;

enum Data {
    /// The partition holds the export.
    Log {
        prepares: u64,
    },
    Gossip(Box<GossipExport>),
}

struct Source {
    data: Data,
    span: Span,
    /// Of the coordinator's catalog.
    revision: u64,
    /// Decides which keys belong to the partition, whatever is split or created later.
    catalog: Arc<Catalog>,
    opened_round: u64,
    keys: u64,
    cut: Option<Cut>,
}

struct Lease {
    until_ns: u64,
    hold: Hold,
    held_since_ns: u64,
    catalog: Option<Arc<Catalog>>,
    sources: SortedMap<GroupId, Source>,
    /// The latest page and its round.
    page: (u64, Page),
}

#[derive(Default)]
pub(super) struct Sources {
    leases: SortedMap<u64, Lease>,
    /// Questions that wait for a read barrier, by group and tag.
    barriers: SortedMap<(GroupId, u64), (NodeId, Subject, Question)>,
    tags: Ids,
}

/// Whether the local gossip replica has applied these events. The store's version alone cannot tell, because the group forgets
/// the events of a replica that has left, which that replica still reports until it is dropped.
fn has_reached(cx: &Services<'_>, group: GroupId, version: &[u8]) -> bool {
    let Some(state) = cx.replica(group).and_then(|replica| replica.core.handover_state()) else {
        return false;
    };
    DotContext::decode(version.to_vec().into()).is_ok_and(|version| state.has(&version))
}

fn has_span(partition: &Partition, span: &Span) -> bool {
    if let Span::Range { end, .. } = span { partition.ends_at(end.as_ref()) } else { true }
}

/// Tells whether a key belongs to the group.
fn ownership(catalog: &Catalog, group: GroupId) -> impl Fn(&[u8]) -> bool {
    let database = layout::database(catalog, group);
    move |key| catalog.resolve(database, key) == Some(group)
}

/// `None` for a partition without a feed.
fn cut(cx: &Services<'_>, group: GroupId) -> Option<Cut> {
    let partition = cx.partition(group)?;
    let point = partition.feed().point()?;
    let stamp_ms = partition.applied_stamp_ms().max(cx.group_wall_ms(group));
    let time_ms = stamp_ms.saturating_sub(partition.clock_offset_ms());
    Some(Cut { position: point.position, tag: point.tag, time_ms })
}

impl Sources {
    pub(super) fn backups(&self) -> usize {
        self.leases.len()
    }

    pub(super) fn renew(&mut self, cx: &mut Services<'_>, job: u64, hold: Hold) {
        let now_ns = cx.now_ns();
        let lease = self.leases.entry(job).or_insert_with(|| {
            let (until_ns, catalog, sources, page) = Default::default();
            Lease { until_ns, hold, held_since_ns: now_ns, catalog, sources, page }
        });
        if lease.hold != hold {
            lease.hold = hold;
            lease.held_since_ns = now_ns;
        }
        lease.until_ns = now_ns + LEASE_NS;
        self.tick(cx);
    }

    pub(super) fn release(&mut self, cx: &mut Services<'_>, job: u64) {
        self.leases.entry(job).and_modify(|lease| lease.until_ns = 0);
        self.tick(cx);
    }

    /// Ends expired leases and publishes the holds of the others.
    pub(super) fn tick(&mut self, cx: &mut Services<'_>) {
        let now_ns = cx.now_ns();
        for (job, lease) in
            self.leases.extract_if(.., |_, lease| lease.until_ns <= now_ns).collect::<Vec<_>>()
        {
            lease.sources.into_iter().for_each(|(group, source)| Sources::close(cx, job, group, source));
        }
        let latest = |hold, until_ns: fn(&Lease) -> u64| {
            self.leases.values().filter(|lease| lease.hold >= hold).map(until_ns).max().unwrap_or(0)
        };
        let holds = cx.holds_mut();
        holds.transactions_until_ns =
            latest(Hold::Transactions, |lease| lease.held_since_ns + TRANSACTION_HOLD_NS);
        holds.splits_until_ns = latest(Hold::Splits, |lease| lease.until_ns);
        holds.moves_until_ns = latest(Hold::Moves, |lease| lease.until_ns);
        self.leases.values().for_each(|lease| wake_at(cx, lease.until_ns));
        self.copy_ahead(cx);
    }

    /// Limits the old values of gossip partitions. The replicas of other partitions do that themselves.
    fn copy_ahead(&mut self, cx: &mut Services<'_>) {
        let mut total_bytes = 0;
        for (&group, source) in self.leases.values_mut().flat_map(|lease| &mut lease.sources) {
            let Data::Gossip(export) = &mut source.data else { continue };
            let has_copied = export.copy_ahead(cx, group, &ownership(&source.catalog, group));
            if let Some(bytes) = export.old_value_bytes() {
                total_bytes += bytes;
                wake_at(cx, cx.now_ns() + if has_copied { 1 } else { REVIEW_NS });
            }
        }
        cx.feature_usage().gossip_export_bytes = total_bytes;
    }

    /// Takes the pages of a gossip partition that a job has read, and answers the question that has waited for them.
    pub(super) fn on_loaded(&mut self, cx: &mut Services<'_>, output: Output) {
        let (from, subject, pages): (NodeId, Subject, VecDeque<Page>) = output.take();
        let source =
            self.leases.get_mut(&subject.job).and_then(|lease| lease.sources.get_mut(&subject.group));
        if let Some(Source { data: Data::Gossip(export), opened_round, .. }) = source
            && *opened_round < subject.round
        {
            export.on_loaded(pages);
            self.read(cx, from, subject);
        }
    }

    fn close(cx: &mut Services<'_>, job: u64, group: GroupId, source: Source) {
        if let Data::Gossip(export) = source.data {
            cx.jobs_mut().discard(export);
        } else {
            if let Some(replica) = cx.replica_mut(group) {
                replica.core.partition.adjust(move |partition| partition.end_export(job));
            }
            // The replica's next flush starts freeing what the export kept.
            cx.activate(group);
        }
    }

    pub(super) fn ask(&mut self, cx: &mut Services<'_>, from: NodeId, subject: Subject, question: Question) {
        let group = subject.group;
        let store = cx.replica(subject.group).and_then(|replica| replica.core.adapter.convergent_store());
        let answer = match &question {
            Question::Read => return self.read(cx, from, subject),
            // The question is repeated.
            _ if cx.replica(group).is_some_and(|replica| replica.core.awaits_store()) => None,
            Question::Position => {
                let version = encode_version(store.map(convergent::Store::version));
                Some(Answer::Position {
                    leads: cx.leads(group),
                    catalog_index: cx.catalog().applied_index(),
                    version,
                })
            }
            Question::Restored { position, version } => {
                let is_behind = (store.is_some() && !has_reached(cx, group, version))
                    || cx.partition(group).is_some_and(|partition| partition.restore_position() < *position);
                (!is_behind).then_some(Answer::Confirmed)
            }
            Question::Closed { revision } => {
                let is_current = cx.catalog().tables().revision(Table::Backup) >= *revision;
                // A keyspace may be in use, and a transaction that began before the marker must not write among the loaded keys.
                // A transaction that has locked keys may still write them.
                let has_locks = cx
                    .replica(group)
                    .is_some_and(|it| it.locks.is_recovering() || it.locks.has_key_locks(it.core));
                let is_idle = cx.catalog().routes().restoring().is_cluster || !has_locks;
                (is_current && cx.catalog().restores(group) && is_idle).then_some(Answer::Confirmed)
            }
            Question::Open { .. } | Question::Check if store.is_some() => self.decide(cx, subject, question),
            Question::Open { .. } | Question::Check => {
                let mut waiting = self.barriers.range((group, 0)..=(group, u64::MAX));
                if !waiting.any(|(_, (_, other, _))| *other == subject) {
                    let tag = self.tags.allocate();
                    self.barriers.insert((group, tag), (from, subject, question));
                    cx.read_barrier(group, tag);
                }
                None
            }
        };
        if let Some(answer) = answer {
            Message::Answer(subject, answer).send(cx, from);
        }
    }

    pub(super) fn on_barrier(&mut self, cx: &mut Services<'_>, group: GroupId, tag: u64, outcome: &Outcome) {
        let Some((from, subject, question)) = self.barriers.remove(&(group, tag)) else { return };
        let is_current = matches!(outcome, Outcome::Applied(_));
        if let Some(answer) = if is_current { self.decide(cx, subject, question) } else { Some(Answer::Lost) }
        {
            Message::Answer(subject, answer).send(cx, from);
        }
    }

    /// Answers `Open` or `Check` from a state that is known to be current.
    fn decide(&mut self, cx: &mut Services<'_>, subject: Subject, question: Question) -> Option<Answer> {
        let Subject { job, round, group } = subject;
        let Some(lease) = self.leases.get_mut(&job) else { return Some(Answer::Lost) };
        let Question::Open { span, revision, version } = question else {
            return Some(lease.sources.get(&group).map_or(Answer::Lost, |source| source.check(cx, subject)));
        };
        // A repeated question must not move the snapshot past the checks of other partitions.
        if let Some(source) = lease.sources.get(&group).filter(|source| source.opened_round >= round) {
            return Some(source.opened());
        }
        if cx.catalog().revision() < revision {
            return None;
        }
        if cx.may_have_moved_since(group, revision) {
            return Some(Answer::Lost);
        }
        if cx.replica(group).is_some_and(|replica| replica.core.has_provisional_deadlines()) {
            return Some(Answer::AwaitsTime);
        }
        let (data, keys) = if let Some(store) =
            cx.replica(group).and_then(|replica| replica.core.adapter.convergent_store())
        {
            let export = has_reached(cx, group, &version).then(|| GossipExport::new(store, group, cx))?;
            let keys = store.key_count() as u64;
            wake_at(cx, cx.now_ns() + REVIEW_NS);
            (Data::Gossip(Box::new(export)), keys)
        } else {
            let Some(partition) = cx
                .replica_mut(group)
                .and_then(|replica| replica.core.partition_mut())
                .filter(|partition| has_span(partition, &span))
            else {
                return Some(Answer::Lost);
            };
            if partition.prepared_count() > 0 {
                return None;
            }
            partition.begin_export(job);
            (Data::Log { prepares: partition.prepares_applied() }, partition.len() as u64)
        };
        lease.catalog.take_if(|catalog| catalog.revision() < revision);
        let catalog = lease.catalog.get_or_insert_with(|| Arc::new(cx.catalog().clone())).clone();
        let source = Source { data, span, revision, catalog, opened_round: round, keys, cut: cut(cx, group) };
        let answer = source.opened();
        lease.sources.insert(group, source);
        Some(answer)
    }

    fn read(&mut self, cx: &mut Services<'_>, from: NodeId, subject: Subject) {
        let Subject { job, round, group } = subject;
        let lost = Message::Answer(subject, Answer::Lost);
        let Some(lease) = self.leases.get_mut(&job) else { return lost.send(cx, from) };
        if round < lease.page.0 {
            return;
        }
        if round > lease.page.0 {
            if let Some(Source { data: Data::Gossip(export), .. }) = lease.sources.get_mut(&group)
                && export.awaits_load()
            {
                if let Some(load) = export.begin_load() {
                    cx.submit_job(0, Lane::ReadAhead, PAGE_BYTES as u64, move || (from, subject, load()));
                }
                return;
            }
            if let Some(damage) = cx.partition(group).and_then(|it| it.walks().export_damage(job)) {
                return Message::Answer(subject, Answer::Damaged(damage.to_string())).send(cx, from);
            }
            let page = lease.sources.get_mut(&group).and_then(|source| source.next_page(cx, subject));
            let Some(page) = page else { return lost.send(cx, from) };
            lease.page = (round, page);
            if cx.partition(group).is_some_and(|partition| {
                partition.storage().has_spill_area() || partition.walks().has_long_step()
            }) {
                // The replica's next flush starts the jobs for the next page.
                cx.activate(group);
            }
        }
        let Page { ref bytes, keys, is_last, .. } = lease.page.1;
        Message::Answer(subject, Answer::Page { keys, is_last }).send_with(cx, from, bytes);
        if is_last && let Some(source) = lease.sources.remove(&group) {
            Sources::close(cx, job, group, source);
        }
    }
}

impl Source {
    fn opened(&self) -> Answer {
        let keys = self.keys;
        self.cut.map_or(Answer::Opened { keys }, |cut| Answer::OpenedAt { keys, cut })
    }

    fn check(&self, cx: &Services<'_>, Subject { job, group, .. }: Subject) -> Answer {
        // Otherwise a transaction on the moved keys could be in another partition's snapshot.
        if cx.may_have_moved_since(group, self.revision) {
            return Answer::Lost;
        }
        let Data::Log { prepares } = self.data else { return Answer::Confirmed };
        match cx
            .partition(group)
            .filter(|partition| partition.has_export(job) && has_span(partition, &self.span))
        {
            Some(partition) if partition.prepares_applied() == prepares => Answer::Confirmed,
            Some(_) if NodeBug::BackupCutUnchecked.is_planted() => Answer::Confirmed,
            Some(_) => Answer::Changed,
            None => Answer::Lost,
        }
    }

    fn next_page(&mut self, cx: &mut Services<'_>, Subject { job, group, .. }: Subject) -> Option<Page> {
        let owns = ownership(&self.catalog, group);
        match &mut self.data {
            Data::Log { .. } => {
                cx.replica_mut(group)?.core.partition_mut()?.export_page(job, PAGE_BYTES, &owns)
            }
            Data::Gossip(export) => export.next_page(&owns),
        }
    }
}
