//! The cluster's side of a replica that has [stopped](crate::replica::quarantine) at an entry.
//!
//! If another replica has applied the entry, the stopped one leaves its role to it. If none has, `KEYSPACE REFUSE` records in the catalog
//! that all of them must skip it.
//!
//! Invariant: an entry is never refused if a replica is known to have applied it, because its client may have had a reply.

use keypact_data::Command;
use keypact_protocol::{GroupId, NodeId};

use super::info::find_keyspace;
use super::message::{Message, Request};
use super::survey::Statuses;
use crate::catalog::{Catalog, EntryId, Feature, Update, quoted};
use crate::inquiry::Retry;
use crate::services::Services;

/// How often a stopped replica asks the others about its entry.
const INTERVAL_NS: u64 = 250 * super::MILLISECOND_NS;

#[derive(Default)]
pub(super) struct Stops {
    retry: Retry,
}

impl Stops {
    pub(super) fn tick(&mut self, cx: &mut Services<'_>) {
        if !cx.catalog().supports(Feature::Refusals) || !self.retry.poll(cx.now_ns(), INTERVAL_NS) {
            return;
        }
        for entry in cx.stopped_entries() {
            let members =
                cx.catalog().group(GroupId(entry.group)).into_iter().flat_map(|group| &group.replicas);
            let others: Vec<NodeId> =
                members.map(|member| member.node).filter(|node| *node != cx.id()).collect();
            for node in others {
                Message::StoppedAt { group: entry.group, entry: entry.id }.send(cx, node);
            }
        }
    }
}

/// Tells a stopped replica if the local one has applied its entry, and can take over.
pub(super) fn answer(cx: &mut Services<'_>, to: NodeId, group: GroupId, entry: EntryId) {
    let has_passed = cx.view(group).is_some_and(|view| view.applied >= entry.index);
    if has_passed && cx.lasting_stop(group).is_none() && !cx.catalog().refused_in(group).contains(&entry) {
        Message::Applied { group: group.0, index: entry.index }.send(cx, to);
    }
}

/// The arguments of `KEYSPACE REFUSE name entry [FORCE]`.
pub(super) struct Refusal {
    pub(super) group: GroupId,
    index: u64,
    is_forced: bool,
}

impl Refusal {
    pub(super) fn parse(catalog: &Catalog, command: &Command) -> Result<Refusal, String> {
        let words: Vec<&[u8]> = command.arguments().iter().skip(2).collect();
        let (name, entry, is_forced) = match words[..] {
            [name, entry] => (name, entry, false),
            [name, entry, word] if word.eq_ignore_ascii_case(b"FORCE") => (name, entry, true),
            _ => return Err(String::from("syntax error: only FORCE may follow the entry")),
        };
        let keyspace = find_keyspace(catalog, name)?.id;
        let is_in_keyspace =
            |group| catalog.group(group).is_some_and(|descriptor| descriptor.keyspace == keyspace);
        match parse_entry(entry) {
            Some((group, index)) if is_in_keyspace(group) => Ok(Refusal { group, index, is_forced }),
            _ => Err(format!(
                "keyspace {} has no entry {}; `keypact status` names the entry that has stopped a partition",
                quoted(name),
                quoted(entry)
            )),
        }
    }

    /// The request that records the refusal, unless the replicas' states forbid it.
    pub(super) fn decide(&self, catalog: &Catalog, statuses: &Statuses) -> Result<Request, String> {
        let copies =
            || catalog.group(self.group).into_iter().flat_map(|group| group.copies()).map(|copy| copy.node);
        let stop_at = |node| statuses.stop(self.group, node).filter(|entry| entry.id.index == self.index);
        let entry = copies().find_map(stop_at).ok_or("no replica has stopped at this entry")?;
        if !entry.can_be_refused {
            return Err(String::from(
                "only a client's write can be refused, and this entry is an internal one",
            ));
        }
        let request = Request::Records(Update::Records(vec![entry.id.refusal(self.group)]).encode());
        if catalog.refused_in(self.group).contains(&entry.id) {
            return Ok(request);
        }
        let knows_it_applied = |node| {
            statuses.replica(self.group, node).is_some_and(|status| status.applied >= self.index)
                || stop_at(node).is_some_and(|entry| entry.is_applied_elsewhere)
        };
        if copies().any(knows_it_applied) {
            return Err(String::from(
                "a replica has applied this entry; restart or replace the nodes that have stopped",
            ));
        }
        match copies().find(|node| stop_at(*node).is_none_or(|other| other.id != entry.id)) {
            Some(NodeId(node)) if !self.is_forced => Err(format!(
                "node {node} has not reported that it has stopped at this entry; wait for it, or add FORCE if it cannot have applied it"
            )),
            _ => Ok(request),
        }
    }
}

fn parse_entry(word: &[u8]) -> Option<(GroupId, u64)> {
    let (group, index) = str::from_utf8(word).ok()?.split_once('-')?;
    Some((GroupId(group.parse().ok()?), index.parse().ok()?))
}
