//! Asks the other cores of a service, and collects their answers. It serves scrapes of the metrics, and the commands that cover a host.
//! A relayed command is a survey of one member, which need not be a sibling.
//!
//! A survey ends when every sibling has answered or is down, or at its deadline. So a core that hangs delays a reply, but never
//! prevents it.

use keypact_node::internal::sorted::{SortedMap, SortedSet};
use keypact_protocol::NodeId;

use super::Message;
use crate::host::Host;
use crate::host::messages::MessageKind;

/// A longer answer takes several messages.
const PIECE_BYTES: usize = 512 << 10;

/// A request to the siblings, and the waiter for their responses.
pub(crate) struct Survey<W> {
    pub(crate) waiter: W,
    /// The complete answers.
    pub(crate) answers: SortedMap<NodeId, Vec<u8>>,
    /// Whether a core that was asked has not answered.
    pub(crate) is_incomplete: bool,
    /// The cores that have not finished, with what they have sent so far.
    awaited: SortedMap<NodeId, Vec<u8>>,
    deadline_ns: u64,
}

/// The surveys in progress, by their ids. The limits on connections and on transactions bound their number.
pub(crate) struct Surveys<W>(SortedMap<u64, Survey<W>>);

impl<W> Default for Surveys<W> {
    fn default() -> Surveys<W> {
        Surveys(SortedMap::new())
    }
}

/// Sends this core's answer to a sibling's [`Message::Ask`].
pub(crate) fn answer(host: &mut Host, to: NodeId, id: u64, answer: &[u8]) {
    let mut pieces = answer.chunks(PIECE_BYTES).peekable();
    while let Some(piece) = pieces.next() {
        let is_last = pieces.peek().is_none();
        let message = Message::Answer { id, piece: piece.to_vec(), is_last };
        if answer.len() <= PIECE_BYTES {
            send_whole(host, to, &message);
        } else {
            host.send(to, MessageKind::Cores, &message);
        }
    }
}

/// The messages among siblings keep their order. Between hosts, a snapshot on the bulk connection could outlast the survey.
fn send_whole(host: &mut Host, to: NodeId, message: &Message) {
    if host.node.members().siblings().any(|sibling| sibling == to) {
        host.send(to, MessageKind::Cores, message);
    } else {
        host.send_promptly(to, MessageKind::Cores, message);
    }
}

impl<W> Surveys<W> {
    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(crate) fn waiters(&self) -> impl Iterator<Item = &W> {
        self.0.values().map(|survey| &survey.waiter)
    }

    /// Sends some siblings a request, which takes the survey's id. Returns that id.
    pub(crate) fn start(
        &mut self,
        host: &mut Host,
        siblings: Vec<NodeId>,
        request: impl FnOnce(u64) -> Message,
        patience_ns: u64,
        waiter: W,
    ) -> u64 {
        // It is random, so that an answer to an earlier process matches nothing.
        let id = host.platform.random_number();
        let request = request(id);
        for &sibling in &siblings {
            send_whole(host, sibling, &request);
        }
        let survey = Survey {
            waiter,
            answers: SortedMap::new(),
            is_incomplete: false,
            awaited: siblings.into_iter().map(|sibling| (sibling, Vec::new())).collect(),
            deadline_ns: host.platform.now_ns() + patience_ns,
        };
        self.0.insert(id, survey);
        id
    }

    /// Makes a survey wait for one more answer, such as this core's own.
    pub(crate) fn expect(&mut self, id: u64, from: NodeId) {
        if let Some(survey) = self.0.get_mut(&id) {
            survey.awaited.insert(from, Vec::new());
        }
    }

    /// Takes the next piece of an answer.
    pub(crate) fn receive(&mut self, from: NodeId, id: u64, piece: &[u8], is_last: bool) {
        let Some(survey) = self.0.get_mut(&id) else { return };
        let Some(mut answer) = survey.awaited.remove(&from) else { return };
        answer.extend_from_slice(piece);
        if is_last {
            survey.answers.insert(from, answer);
        } else {
            survey.awaited.insert(from, answer);
        }
    }

    /// Stops waiting for a core that has restarted, and so has forgotten the requests.
    pub(crate) fn give_up_on(&mut self, core: NodeId) {
        for survey in self.0.values_mut() {
            let was_awaited = survey.awaited.remove(&core).is_some();
            survey.is_incomplete |= was_awaited;
        }
    }

    /// Removes the surveys that wait for no core any more, and returns them with their ids.
    pub(crate) fn take_finished(&mut self, host: &Host) -> Vec<(u64, Survey<W>)> {
        let members = host.node.members();
        let live: SortedSet<NodeId> = members.live_peers().chain([host.node.id()]).collect();
        let now_ns = host.platform.now_ns();
        for survey in self.0.values_mut() {
            let awaited_before = survey.awaited.len();
            let is_overdue = now_ns >= survey.deadline_ns;
            survey.awaited.retain(|core, _| live.contains(core) && !is_overdue);
            survey.is_incomplete |= survey.awaited.len() < awaited_before;
        }
        self.0.extract_if(.., |_, survey| survey.awaited.is_empty()).collect()
    }
}
