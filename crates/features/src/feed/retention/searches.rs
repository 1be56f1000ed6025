//! A leader's searches for segments that only other nodes have, at most one for each log.
//!
//! A search asks all live nodes for the chain that ends with the latest missing segment. Each answer fills that hole, and the next
//! search looks for the hole before it, if there is one. The consumers' repeated questions drive all of that.

use keypact_catalog::Member;
use keypact_protocol::{GroupId, NodeId};
use keypact_router::Services;
use keypact_shared::peers::inquiry::Inquiry;
use keypact_support::sorted::{SortedMap, SortedSet};
use keypact_support::units::MS;

use super::index::Anchor;
use crate::feed::SECOND_NS;
use crate::feed::link::Link;
use crate::feed::message::{Answer, Message};

const RESEND_NS: u64 = 250 * MS;
/// A result holds for this long, and a search that no consumer asks for is given up after it.
const LIFETIME_NS: u64 = SECOND_NS;
/// A node that drops segments as fast as it learns of others' finds ever later holes. It gives up after this many in a row.
const SETBACKS_MAX: u32 = 3;

struct Search {
    hole: Anchor,
    inquiry: Inquiry,
    /// When it last sent or received anything.
    active_ns: u64,
    setbacks: u32,
}

#[derive(Default)]
pub(super) struct Searches(SortedMap<GroupId, Search>);

impl Searches {
    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Looks for the segments from `position` up to `hole`. Returns the answer for the consumer that needs them.
    pub(super) fn seek(
        &mut self,
        cx: &Services<'_>,
        link: &mut Link,
        log: GroupId,
        position: u64,
        hole: Anchor,
    ) -> Answer {
        let mut setbacks = 0;
        let now_ns = cx.now_ns();
        let mut send = |search: &mut Search| {
            search.active_ns = now_ns;
            let message = Message::ListSegments { log, position, anchor: search.hole };
            search.inquiry.awaited().iter().for_each(|node| link.send(*node, message.clone(), Vec::new()));
        };
        if let Some(search) = self.0.get_mut(&log) {
            search.inquiry.retain(|node| cx.peers().is_alive(node));
            if !search.inquiry.is_complete() {
                if now_ns >= search.active_ns + RESEND_NS {
                    send(search);
                }
                return Answer::NotYet;
            }
            if search.hole == hole || search.setbacks >= SETBACKS_MAX {
                return Answer::Trimmed;
            }
            setbacks = search.setbacks + u32::from(hole > search.hole);
        }
        let nodes = cx.peers().roster().nodes().iter().map(Member::node_id);
        let nodes = nodes.filter(|node| !cx.catalog().topology().is_gateway(*node));
        let awaited: SortedSet<_> =
            nodes.filter(|node| *node != cx.id() && cx.peers().is_alive(*node)).collect();
        if awaited.is_empty() {
            return Answer::Trimmed;
        }
        let inquiry = Inquiry::without_deadline(awaited.into_iter().collect());
        let mut search = Search { hole, inquiry, active_ns: now_ns, setbacks };
        send(&mut search);
        self.0.insert(log, search);
        Answer::NotYet
    }

    /// Takes a node's answer. Returns whether it was awaited. One node that has the segment ends the search.
    pub(super) fn accept(
        &mut self,
        from: NodeId,
        log: GroupId,
        hole: Anchor,
        has_it: bool,
        now_ns: u64,
    ) -> bool {
        let Some(search) =
            self.0.get_mut(&log).filter(|it| it.hole == hole && it.inquiry.awaited().contains(&from))
        else {
            return false;
        };
        search.inquiry.retain(|node| node != from && !has_it);
        search.active_ns = now_ns;
        true
    }

    /// Notes that a consumer's chain was whole, so that the setbacks before did not keep it from reading.
    pub(super) fn note_success(&mut self, log: GroupId) {
        self.0.entry(log).and_modify(|search| search.setbacks = 0);
    }

    /// Makes the next question search again, because the index has lost segments.
    pub(super) fn forget(&mut self, log: GroupId) {
        self.0.remove(&log);
    }

    pub(super) fn expire(&mut self, now_ns: u64) {
        self.0.retain(|_, search| now_ns < search.active_ns + LIFETIME_NS);
    }
}
