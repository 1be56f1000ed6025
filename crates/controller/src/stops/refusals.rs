//! `KEYSPACE REFUSE`, which records in the catalog how the replicas get past an entry that has [stopped](crate::stops) them.
//!
//! With `WAIT`, the reply tells what came of that. The partition has resumed once it has committed two empty transactions, some time apart.
//! Each follows whatever was logged or queued before it, so neither succeeds if that stops the partition again.
//!
//! Invariant: an entry is never skipped if a replica is known to have applied it, because its client may have had a reply.

use keypact_catalog::{Catalog, Feature, Refusal, Refusals, Remedy, Update, quoted};
use keypact_data::{Command, entry};
use keypact_protocol::{GroupId, NodeId};
use keypact_resp::Value;
use keypact_router::Services;
use keypact_router::replica::StoppedEntry;
use keypact_shared::env::notices::Module;
use keypact_shared::peers::inquiry::Ids;

use crate::commands::info::find_keyspace;
use crate::commands::reply;
use crate::controller::MILLISECOND_NS;
use crate::message::Request;
use crate::reports::survey::{Query, Statuses, Surveys};
use crate::uplink::requests::{Origin, Requests};

/// The tags of the watches begin here, above those of the controller's other tasks.
const TAG: u64 = 2 << 62;
const PROBES: u32 = 2;
/// The pause after a probe, in which resends and the repetitions of clients can arrive.
const PAUSE_NS: u64 = 500 * MILLISECOND_NS;

/// The arguments of `KEYSPACE REFUSE name entry [FORCE] [WAIT]`.
pub(crate) struct Order {
    pub(crate) group: GroupId,
    index: u64,
    is_forced: bool,
    waits: bool,
}

impl Order {
    pub(crate) fn parse(catalog: &Catalog, command: &Command) -> Result<Order, String> {
        let words: Vec<&[u8]> = command.arguments().iter().skip(2).collect();
        let has = |option: &[u8]| words.iter().skip(2).any(|word| word.eq_ignore_ascii_case(option));
        let is_forced = has(b"FORCE");
        let waits = has(b"WAIT");
        let (name, entry) = match words[..] {
            [name, entry, ref options @ ..]
                if options.len() == usize::from(is_forced) + usize::from(waits) =>
            {
                (name, entry)
            }
            _ => return Err(String::from("syntax error: only FORCE and WAIT may follow the entry")),
        };
        let keyspace = find_keyspace(catalog, name)?.id;
        let is_in_keyspace =
            |group| catalog.group(group).is_some_and(|descriptor| descriptor.keyspace == keyspace);
        match parse_entry(entry) {
            Some((group, index)) if is_in_keyspace(group) => Ok(Order { group, index, is_forced, waits }),
            _ => Err(format!(
                "keyspace {} has no entry {}; `keypact status` names the entry that has stopped a partition",
                quoted(name),
                quoted(entry)
            )),
        }
    }

    fn copies(&self, catalog: &Catalog) -> Vec<NodeId> {
        catalog.group(self.group).into_iter().flat_map(|group| group.copies()).map(|copy| copy.node).collect()
    }

    fn is_known_applied(&self, index: u64, copies: &[NodeId], statuses: &Statuses) -> bool {
        let is_passed = |entry: &StoppedEntry| entry.id.index == index && entry.is_applied_elsewhere;
        copies.iter().any(|node| {
            statuses.replica(self.group, *node).is_some_and(|status| status.applied >= index)
                || statuses.stop(self.group, *node).is_some_and(is_passed)
        })
    }

    /// The request that records the refusal, unless the replicas' states forbid it. `None` if only the wait is left.
    fn decide(&self, catalog: &Catalog, statuses: &Statuses) -> Result<Option<Request>, String> {
        let copies = self.copies(catalog);
        let refused = Refusals::of(catalog.tables(), self.group);
        let stop_at =
            |node: &NodeId| statuses.stop(self.group, *node).filter(|entry| entry.id.index == self.index);
        // A replica that cannot reload has tried the entry only once, so the others know better.
        let Some(entry) = copies.iter().filter_map(stop_at).min_by_key(|entry| entry.reload_error.is_some())
        else {
            let is_repeat = self.waits && refused.has_index(self.index);
            return if is_repeat {
                Ok(None)
            } else {
                Err(String::from("no replica has stopped at this entry"))
            };
        };
        if !entry.can_be_refused {
            return Err(why_not_refusable(catalog, entry));
        }
        let request = |changes| Ok(Some(Request::Records(Update::Records(changes).encode())));
        if let Some(refusal) = refused.covering(entry.id, entry.expiry) {
            return request(vec![refusal.put(self.group)]);
        }
        // A plain expiry has the same result as any other, so it does not matter who has applied the entry.
        if let Some(key) = entry.expiry {
            let refusal = Refusal { entry: entry.id, remedy: Remedy::ExpirePlainly(key) };
            return request(vec![refusal.put(self.group)]);
        }
        if self.is_known_applied(self.index, &copies, statuses) {
            return Err(why_not_needed(catalog, entry));
        }
        let silent = copies.iter().find(|node| stop_at(node).is_none_or(|other| other.id != entry.id));
        if let Some(NodeId(node)) = silent.filter(|_| !self.is_forced) {
            return Err(format!(
                "node {node} has not reported that it has stopped at this entry; wait for it, or add FORCE if it cannot have applied it"
            ));
        }
        let remedy = if catalog.supports(Feature::Remedies) { Remedy::SkipWithResends } else { Remedy::Skip };
        let refusal = Refusal { entry: entry.id, remedy };
        request(vec![refusal.expect_absent(self.group), refusal.put(self.group)])
    }

    /// An entry at which the whole partition has stopped, and which no refusal is about to end.
    fn next_stop<'a>(&self, catalog: &Catalog, statuses: &'a Statuses) -> Option<&'a StoppedEntry> {
        let copies = self.copies(catalog);
        let refused = Refusals::of(catalog.tables(), self.group);
        copies.iter().filter_map(|node| statuses.stop(self.group, *node)).find(|entry| {
            let is_ending = entry.can_be_refused && refused.covering(entry.id, entry.expiry).is_some();
            !is_ending
                && entry.reload_error.is_none()
                && !self.is_known_applied(entry.id.index, &copies, statuses)
        })
    }
}

fn parse_entry(word: &[u8]) -> Option<(GroupId, u64)> {
    let (group, index) = str::from_utf8(word).ok()?.split_once('-')?;
    Some((GroupId(group.parse().ok()?), index.parse().ok()?))
}

fn why_not_refusable(catalog: &Catalog, entry: &StoppedEntry) -> String {
    let is_refused =
        Refusals::of(catalog.tables(), GroupId(entry.group)).covering(entry.id, entry.expiry).is_some();
    String::from(match entry.is_in_expiry() {
        _ if is_refused => {
            "this entry meets a bug even after its refusal; run a release with a fix, or restore a backup"
        }
        true => "the expiry of a key can be refused from cluster version 6 on; upgrade every node first",
        false => "only a client's write can be refused, and this entry is an internal one",
    })
}

fn why_not_needed(catalog: &Catalog, entry: &StoppedEntry) -> String {
    // A node with damaged files may not start again, so it should not be restarted needlessly.
    let is_rebuilt = entry.reload_error.is_some()
        && catalog.supports(Feature::Remedies)
        && catalog.group(GroupId(entry.group)).is_some_and(|group| {
            group.replicas.iter().all(|lost| group.has_quorum_among(&|node| node != lost.node))
        });
    let advice = match is_rebuilt {
        true => "the cluster rebuilds the replica that cannot reload",
        false => "restart or replace the nodes that have stopped",
    };
    format!("a replica has applied this entry; {advice}")
}

enum Step {
    /// The catalog has yet to answer.
    Recording,
    /// The next probe is due at this time.
    Pausing(u64),
    Probing,
}

/// A command with `WAIT`. One survey follows another until it is answered.
struct Watch {
    query: Query,
    order: Order,
    /// That of its request to the catalog, or of its probe.
    tag: u64,
    step: Step,
    is_surveying: bool,
    /// How many probes in a row have succeeded.
    passed_probes: u32,
    deadline_ns: u64,
}

impl Watch {
    fn reply(&self, cx: &Services<'_>, statuses: &Statuses) -> Option<Value> {
        if let Some(entry) = self.order.next_stop(cx.catalog(), statuses) {
            return Some(reply::refusal(format!(
                "the refusal is recorded, but the partition has stopped again at entry {}; `keypact status` names the cause and the next step",
                entry.name()
            )));
        }
        if self.passed_probes >= PROBES {
            return Some(Value::ok());
        }
        let text = "the refusal is recorded, but the partition does not serve yet; repeat the command to wait longer";
        (cx.now_ns() >= self.deadline_ns).then(|| Value::error("UNCERTAIN", text))
    }
}

/// There is at most one for each client connection.
pub(crate) struct Watches {
    watches: Vec<Watch>,
    tags: Ids,
}

impl Watches {
    pub(crate) fn new() -> Watches {
        Watches { watches: Vec::new(), tags: Ids::after(TAG) }
    }

    pub(crate) fn owns_tag(tag: u64) -> bool {
        tag >> 62 == TAG >> 62
    }

    /// Takes the survey with which a command begins, or one of its watch.
    pub(crate) fn on_surveyed(
        &mut self,
        cx: &mut Services<'_>,
        query: Query,
        statuses: &Statuses,
        requests: &mut Requests,
    ) {
        let Query { session, seq, .. } = query;
        let is_own = |watch: &Watch| (watch.query.session, watch.query.seq) == (session, seq);
        if let Some(at) = self.watches.iter().position(is_own) {
            self.watches[at].is_surveying = false;
            if let Some(value) = self.watches[at].reply(cx, statuses) {
                self.watches.remove(at);
                cx.reply(session, seq, value);
            }
            return;
        }
        let decided = Order::parse(cx.catalog(), &query.command)
            .and_then(|order| Ok((order.decide(cx.catalog(), statuses)?, order)));
        match decided {
            Err(reason) => cx.reply(session, seq, reply::refusal(reason)),
            Ok((Some(request), Order { waits: false, .. })) => {
                requests.push(cx, Origin::Client(session, seq), request, true)
            }
            Ok((request, order)) => {
                let tag = self.tags.allocate();
                let step = if request.is_some() { Step::Recording } else { Step::Pausing(0) };
                // The other half is for the survey that is under way then.
                let deadline_ns =
                    cx.now_ns() + (cx.options().command_timeout_ms / 2 * MILLISECOND_NS).max(4 * PAUSE_NS);
                self.watches.push(Watch {
                    query,
                    order,
                    tag,
                    step,
                    is_surveying: false,
                    passed_probes: 0,
                    deadline_ns,
                });
                if let Some(request) = request {
                    requests.push(cx, Origin::Module(Module::Controller, tag), request, true);
                }
            }
        }
    }

    /// Takes the reply of the catalog, or that to a probe.
    pub(crate) fn on_reply(&mut self, cx: &mut Services<'_>, tag: u64, value: Value) {
        let Some(at) = self.watches.iter().position(|watch| watch.tag == tag) else { return };
        let watch = &mut self.watches[at];
        let has_failed = matches!(value, Value::Error(_));
        match watch.step {
            Step::Recording if has_failed => {
                let Query { session, seq, .. } = self.watches.remove(at).query;
                cx.reply(session, seq, value);
            }
            Step::Recording => watch.step = Step::Pausing(0),
            Step::Probing | Step::Pausing(_) => {
                watch.passed_probes = if has_failed { 0 } else { watch.passed_probes + 1 };
                watch.step = Step::Pausing(cx.now_ns() + PAUSE_NS);
            }
        }
    }

    pub(crate) fn tick(&mut self, cx: &mut Services<'_>, surveys: &mut Surveys) {
        for watch in self.watches.iter_mut().filter(|watch| !matches!(watch.step, Step::Recording)) {
            if matches!(watch.step, Step::Pausing(until_ns) if until_ns <= cx.now_ns()) {
                watch.step = Step::Probing;
                watch.tag = self.tags.allocate();
                cx.submit(watch.order.group, watch.tag, entry::batch(None, &[]));
            }
            if !watch.is_surveying {
                watch.is_surveying = true;
                surveys.begin(cx, watch.query.clone(), &[watch.order.group]);
            }
        }
    }
}
