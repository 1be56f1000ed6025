//! Drops a temporary index with its documents once no node has used it for its time (`docs/decisions/0139-temporary-indexes.md`).
//!
//! ```text
//! no mark ── all nodes are idle ──▶ Closed ── all have stored the mark, and are idle ──▶ Expired ── the documents are deleted ──▶ dropped
//!    ▲                                │
//!    └──────── any node is not ───────┘
//! ```
//! Each node measures its own idle time by its monotonic clock, and one of them polls the others. Every step follows from the mark, so a
//! restart needs no other state.
//!
//! Invariant: a node that has reported a `Closed` mark starts no command on that index until the mark is gone.

use std::sync::Arc;

use bytes::Bytes;
use keypact_catalog::{
    Catalog, CatalogLease, ExpiryMark, Member, RecordChange, Table, Update, index_key, quoted,
};
use keypact_protocol::NodeId;
use keypact_resp::Value;
use keypact_router::Services;
use keypact_search::Definition;
use keypact_shared::api::io::{LogLevel, Traffic};
use keypact_shared::env::notices::Notice;
use keypact_shared::peers::inquiry::{Ids, Retry};
use keypact_support::plant::NodeBug;
use keypact_support::sorted::{SortedMap, SortedSet};
use keypact_support::units::MS;
use serde::{Deserialize, Serialize};

use super::deletion::Deletion;

const TIMER: u64 = u64::MAX;
const FIRST_TAG: u64 = 1 << 62;
/// The first byte of its messages.
const MESSAGE_KIND: u8 = 0xE0;
const TICK_NS: u64 = 250 * MS;
/// The interval while an index is closed, since commands may be waiting.
const FAST_TICK_NS: u64 = 25 * MS;
/// After a longer gap between two ticks, the process was stalled.
const STALL_NS: u64 = 4 * TICK_NS;
/// So many indexes expire at a time.
const TASKS_MAX: usize = 32;

/// Variants are encoded by position: only append.
#[derive(Serialize, Deserialize)]
enum Message {
    Ask { index: Vec<u8> },
    Answer { index: Vec<u8>, mark: Option<ExpiryMark>, idle_ns: u64 },
}

impl Message {
    fn send(&self, cx: &mut Services<'_>, to: NodeId) {
        let bytes = postcard::to_vec(&(MESSAGE_KIND, self)).expect("a vector takes any length");
        cx.send(to, Traffic::Control, bytes.into());
    }
}

/// The work on one index, for as long as it has this mark.
#[derive(Default)]
struct Task {
    mark: Option<ExpiryMark>,
    /// The nodes that have reported this mark, and enough idle time.
    idle_nodes: SortedSet<NodeId>,
    poll: Retry,
    deletion: Option<Deletion>,
}

pub(super) struct Expiry {
    /// The temporary indexes by their keys, as of this revision of the table.
    indexes: Arc<SortedMap<Bytes, Arc<Definition>>>,
    revision: u64,
    tasks: SortedMap<Bytes, Task>,
    tags: Ids,
    /// The tag of the change in flight. Two would conflict.
    saving: Option<u64>,
    ticked_ns: u64,
}

impl Default for Expiry {
    fn default() -> Expiry {
        Expiry {
            indexes: Arc::default(),
            revision: 0,
            tasks: SortedMap::new(),
            tags: Ids::after(FIRST_TAG),
            saving: None,
            ticked_ns: 0,
        }
    }
}

fn members(catalog: &Catalog) -> impl Iterator<Item = NodeId> {
    catalog.nodes().iter().map(Member::node_id)
}

/// All nodes must answer anyway, so the one that polls needs no election.
fn coordinator(catalog: &Catalog) -> Option<NodeId> {
    members(catalog).min_by_key(|node| {
        (catalog.locations().is_edge(*node) || catalog.topology().is_gateway(*node), *node)
    })
}

/// The idle time after which the index expires, with a margin for a fast clock.
fn limit_ns(cx: &Services<'_>, definition: &Definition) -> u64 {
    let limit_ns = definition.idle_limit_ns().unwrap_or(u64::MAX);
    limit_ns.saturating_add((limit_ns / 1_000_000).saturating_mul(cx.options().config.drift_bound_ppm))
}

impl Expiry {
    pub(super) fn notice(&mut self, cx: &mut Services<'_>, notice: &Notice) {
        self.follow_catalog(cx);
        self.discount_outage(cx);
        match notice {
            Notice::Start | Notice::CatalogChanged | Notice::Timer(TIMER) => self.advance_all(cx),
            Notice::Message { from, bytes } => {
                if let Ok((MESSAGE_KIND, message)) = postcard::from_bytes(bytes) {
                    self.receive(cx, *from, message);
                }
            }
            Notice::Reply { tag, value } => self.on_reply(cx, *tag, value),
            _ => {}
        }
    }

    fn follow_catalog(&mut self, cx: &mut Services<'_>) {
        let (catalog, indexes) = cx.indexes();
        let revision = catalog.tables().revision(Table::Indexes);
        if self.revision == revision {
            return;
        }
        self.revision = revision;
        let temporary = indexes.all().filter(|(_, definition)| definition.idle_limit_ns().is_some());
        let rows = temporary.filter_map(|(database, definition)| {
            let name = definition.name();
            Some((index_key(database, name), Arc::clone(indexes.find(database, name)?)))
        });
        self.indexes = Arc::new(rows.collect());
        self.tasks.retain(|index, task| {
            self.indexes.contains_key(index) && task.mark == ExpiryMark::of(catalog.tables(), index)
        });
    }

    /// The time in which this node may have turned its clients away is no idle time.
    fn discount_outage(&mut self, cx: &mut Services<'_>) {
        let now_ns = cx.now_ns();
        let passed_ns = now_ns.saturating_sub(self.ticked_ns);
        self.ticked_ns = now_ns;
        let lacks_lease = CatalogLease::length_ns(cx.catalog(), cx.id()).is_some()
            && now_ns >= cx.leases().catalog.until_ns;
        if passed_ns > STALL_NS || lacks_lease || ExpiryMark::replacements(cx.catalog()).is_none() {
            cx.last_index_uses().discount(passed_ns, now_ns);
        }
    }

    fn advance_all(&mut self, cx: &mut Services<'_>) {
        if self.indexes.is_empty() {
            return;
        }
        cx.set_timer_no_later(TIMER, cx.now_ns() + TICK_NS);
        for (index, definition) in Arc::clone(&self.indexes).iter() {
            self.advance(cx, index, definition);
        }
    }

    fn advance(&mut self, cx: &mut Services<'_>, index: &Bytes, definition: &Arc<Definition>) {
        let now_ns = cx.now_ns();
        let is_idle = cx.last_index_uses().idle_ns(index, now_ns) >= limit_ns(cx, definition);
        let catalog = cx.catalog();
        let is_coordinator = || coordinator(catalog) == Some(cx.id());
        match ExpiryMark::of(catalog.tables(), index) {
            // No node takes over from one that may return, because its late deletions would hit the documents of a new index.
            Some(ExpiryMark::Expired { node, replacements }) => {
                if node == cx.id().0 {
                    self.delete(cx, index, definition, replacements);
                } else if catalog.roster().node(NodeId(node)).is_none() && is_coordinator() {
                    self.set_mark(cx, index, Some(ExpiryMark::Expired { node: cx.id().0, replacements }));
                }
            }
            Some(ExpiryMark::Closed { .. }) if !is_idle => self.set_mark(cx, index, None),
            _ if is_idle && is_coordinator() => self.poll(cx, index),
            _ => _ = self.tasks.remove(index),
        }
    }

    fn poll(&mut self, cx: &mut Services<'_>, index: &Bytes) {
        let mark = ExpiryMark::of(cx.catalog().tables(), index);
        let is_busy = mark.is_none() && self.tasks.len() >= TASKS_MAX && !self.tasks.contains_key(index);
        if is_busy || members(cx.catalog()).any(|node| node != cx.id() && !cx.peers().is_alive(node)) {
            return;
        }
        let task = self.tasks.entry(index.clone()).or_insert_with(|| Task { mark, ..Task::default() });
        let awaited: Vec<NodeId> =
            members(cx.catalog()).filter(|node| !task.idle_nodes.contains(node)).collect();
        let trusts_itself = NodeBug::ExpiryIgnoresPeers.is_planted();
        if !awaited.is_empty() && !trusts_itself {
            if task.poll.poll(cx.now_ns(), if mark.is_some() { FAST_TICK_NS } else { TICK_NS }) {
                awaited.into_iter().for_each(|node| Message::Ask { index: index.to_vec() }.send(cx, node));
            }
            cx.set_timer_no_later(TIMER, task.poll.due_ns());
        } else if let Some(replacements) = ExpiryMark::replacements(cx.catalog()) {
            let next = match mark {
                None if !trusts_itself => ExpiryMark::Closed { revision: self.revision },
                _ => ExpiryMark::Expired { node: cx.id().0, replacements },
            };
            self.set_mark(cx, index, Some(next));
        }
    }

    fn receive(&mut self, cx: &mut Services<'_>, from: NodeId, message: Message) {
        let (Message::Ask { index } | Message::Answer { index, .. }) = &message;
        let index = Bytes::copy_from_slice(index);
        let Some(definition) = self.indexes.get(&index).cloned() else { return };
        let now_ns = cx.now_ns();
        match message {
            // A mark that it reports must survive a restart. The coordinator asks again.
            Message::Ask { .. } if cx.persisted_revision() < cx.catalog().revision() => {}
            Message::Ask { .. } => {
                let mark = ExpiryMark::of(cx.catalog().tables(), &index);
                let idle_ns = cx.last_index_uses().idle_ns(&index, now_ns);
                Message::Answer { index: index.to_vec(), mark, idle_ns }.send(cx, from);
            }
            Message::Answer { mark, idle_ns, .. } => {
                let Some(task) = self.tasks.get_mut(&index).filter(|task| task.mark == mark) else { return };
                if idle_ns >= limit_ns(cx, &definition) {
                    task.idle_nodes.insert(from);
                } else {
                    cx.last_index_uses().note(&index, now_ns.saturating_sub(idle_ns));
                }
                self.advance(cx, &index, &definition);
            }
        }
    }

    fn delete(
        &mut self,
        cx: &mut Services<'_>,
        index: &Bytes,
        definition: &Arc<Definition>,
        replacements: u64,
    ) {
        let mark = ExpiryMark::of(cx.catalog().tables(), index);
        let task = self.tasks.entry(index.clone()).or_insert_with(|| Task { mark, ..Task::default() });
        let deletion = task.deletion.get_or_insert_with(|| {
            let message =
                format!("temporary index {} has expired; deleting its documents", quoted(definition.name()));
            cx.log(LogLevel::Info, "index", None, message);
            Deletion::new(index[0], Arc::clone(definition), replacements)
        });
        if deletion.advance(cx, &mut self.tags) && self.saving.is_none() {
            let (_, changes) = super::plan(cx, index[0], deletion.command(), None);
            self.save(cx, changes);
        }
    }

    fn on_reply(&mut self, cx: &mut Services<'_>, tag: u64, value: &Value) {
        let is_saved = self.saving.take_if(|saving| *saving == tag).is_some();
        let mut deletions = self.tasks.values_mut().filter_map(|task| task.deletion.as_mut());
        let is_own = is_saved || deletions.any(|deletion| deletion.on_reply(tag, value, cx.now_ns()));
        // A failed step is repeated at a later tick.
        if is_own && !matches!(value, Value::Error(_)) {
            self.advance_all(cx);
        }
    }

    fn set_mark(&mut self, cx: &mut Services<'_>, index: &[u8], mark: Option<ExpiryMark>) {
        let expectation = RecordChange::Expect { table: Table::Indexes, revision: self.revision };
        self.save(cx, vec![expectation, ExpiryMark::change(index, mark)]);
    }

    fn save(&mut self, cx: &mut Services<'_>, changes: Vec<RecordChange>) {
        if self.saving.is_none() {
            let tag = *self.saving.insert(self.tags.allocate());
            cx.change_catalog(tag, Update::Records(changes).encode());
        }
    }
}
