//! Total order: every node appends its batches to one Raft group, and follows that group's log by long polling.

use bytes::Bytes;
use keypact_data::{Partition, topic};
use keypact_ordering::total::Submitter;
use keypact_protocol::{GroupId, NodeId, RequestId};
use keypact_resp::Value;
use keypact_router::Services;
use keypact_router::replica::Order;
use keypact_shared::api::io::Traffic;
use keypact_shared::peers::inquiry::Retry;
use keypact_support::sorted::SortedMap;
use keypact_support::units::MS;

use super::wire::{Frame, put_part, take_part};
use super::{Output, TICK_NS, is_alive, retention_bytes, tag};

/// While this many batches are uncommitted, the next one keeps growing.
const WINDOW: usize = 4;
/// A poll is repeated after this long, because it or its answer may be lost.
const POLL_NS: u64 = 250 * MS;
/// The most that one answer holds, unless it has a single record.
const ANSWER_BYTES: usize = 1 << 20;

pub(super) struct TotalOrder {
    group: GroupId,
    submitter: Submitter,
    /// Entries that the router has not answered.
    in_flight: usize,
    /// After an error, nothing is submitted before this time or while entries are in flight.
    retry: Option<Retry>,
    /// The last record delivered or skipped; `None` until the log has said where it ends.
    position: Option<u64>,
    /// The last poll's target and position.
    polled: Option<(NodeId, u64)>,
    next_poll: Retry,
    /// Polls repeated since the last answer.
    repeats: usize,
    leader_hint: Option<NodeId>,
    /// Other nodes' unanswered polls.
    polls: SortedMap<NodeId, u64>,
    /// The local replica's applied index at the last flush.
    applied: u64,
}

impl TotalOrder {
    pub(super) fn new(cx: &Services<'_>, group: GroupId) -> TotalOrder {
        TotalOrder {
            group,
            submitter: Submitter::new(cx.id(), cx.boot_id()),
            in_flight: 0,
            retry: None,
            position: None,
            polled: None,
            next_poll: Retry::default(),
            repeats: 0,
            leader_hint: None,
            polls: SortedMap::new(),
            applied: 0,
        }
    }

    pub(super) fn group(&self) -> GroupId {
        self.group
    }

    pub(super) fn position(&self) -> Option<u64> {
        self.position
    }

    pub(super) fn leader(&self, cx: &Services<'_>) -> Option<NodeId> {
        let known = cx.view(self.group).and_then(|view| view.leader);
        let hint = self.leader_hint.filter(|node| *node != cx.id());
        [known, hint, cx.leader_of(self.group)].into_iter().flatten().find(|node| is_alive(cx, *node))
    }

    pub(super) fn has_room(&self) -> bool {
        self.position.is_some() && self.submitter.unconfirmed() < WINDOW
    }

    pub(super) fn publish(&mut self, id: u64, batch: Bytes) {
        assert!(self.has_room(), "a batch is submitted within the window, once the log is followed");
        self.submitter.push(RequestId(id), batch);
    }

    pub(super) fn is_due(&self, cx: &Services<'_>) -> bool {
        cx.partition(self.group).is_some_and(|partition| partition.applied_index() != self.applied)
    }

    pub(super) fn timer_ns(&self, now_ns: u64) -> u64 {
        if self.retry.is_some() || self.position.is_none() {
            now_ns + TICK_NS
        } else {
            self.next_poll.due_ns()
        }
    }

    pub(super) fn replied(&mut self, cx: &Services<'_>, reply: &Value, outputs: &mut Vec<Output>) {
        self.in_flight = self.in_flight.checked_sub(1).expect("an entry is answered once");
        let Some((last, progress)) = topic::appended(reply) else {
            self.retry = Some(Retry::at(cx.now_ns() + TICK_NS));
            return;
        };
        if self.position.is_none() {
            debug_assert!(
                self.submitter.unconfirmed() == 0,
                "no batch is submitted before the log is followed, so none is skipped"
            );
            self.position = Some(last);
            if last > 0 {
                outputs.push(Output::Gap(Order::Total));
            }
        }
        outputs.extend(self.submitter.confirm(progress).into_iter().map(|id| Output::Committed(id.0)));
    }

    pub(super) fn receive(
        &mut self,
        cx: &mut Services<'_>,
        from: NodeId,
        frame: &Frame,
        mut payload: Bytes,
        outputs: &mut Vec<Output>,
    ) {
        match *frame {
            Frame::Poll { after } => {
                self.polls.insert(from, after);
                if let Some(leader) = cx.view(self.group).and_then(|view| view.leader)
                    && leader != cx.id()
                {
                    Frame::Redirect { leader: leader.0 }.send(cx, from);
                }
            }
            Frame::Records { after } => {
                self.repeats = 0;
                self.accept(after, std::iter::from_fn(|| take_part(&mut payload)), outputs);
            }
            Frame::Trimmed { after, last } => self.skip(after, last, outputs),
            Frame::Redirect { leader } => self.leader_hint = Some(NodeId(leader)),
            _ => {}
        }
    }

    fn accept(&mut self, after: u64, records: impl Iterator<Item = Bytes>, outputs: &mut Vec<Output>) {
        let Some(position) = self.position.as_mut().filter(|position| **position >= after) else { return };
        for record in records.skip((*position - after) as usize) {
            *position += 1;
            outputs.push(Output::Deliver(Order::Total, record));
        }
    }

    fn skip(&mut self, after: u64, last: u64, outputs: &mut Vec<Output>) {
        if self.position == Some(after) && last > after {
            self.position = Some(last);
            outputs.push(Output::Gap(Order::Total));
        }
    }

    pub(super) fn flush(&mut self, cx: &mut Services<'_>, outputs: &mut Vec<Output>) {
        self.submit(cx);
        let last = cx.partition(self.group).map_or(0, topic::last_position);
        self.answer_polls(cx, last);
        self.poll(cx);
        let Some(partition) = cx.partition(self.group) else { return };
        self.applied = partition.applied_index();
        if let Some(after) = self.position.filter(|position| *position < last) {
            self.accept(after, records(cx, partition, after), outputs);
            self.skip(after, last, outputs);
            if self.position < Some(last) {
                // The rest follows with the next batch, so that subscribers can drain.
                self.next_poll = Retry::at(cx.now_ns());
            }
        }
    }

    fn submit(&mut self, cx: &mut Services<'_>) {
        if self.in_flight == 0 {
            self.retry.take_if(|retry| retry.is_due(cx.now_ns()));
            self.submitter.rewind();
        }
        let items = match self.position {
            _ if self.retry.is_some() => return,
            None if self.in_flight > 0 => return,
            None => vec![Bytes::new()],
            Some(_) => self.submitter.take_items(),
        };
        for item in items {
            self.in_flight += 1;
            cx.submit(self.group, tag::APPEND, topic::append(&item, retention_bytes(cx) as u64));
        }
    }

    fn answer_polls(&mut self, cx: &mut Services<'_>, last: u64) {
        let mut answers: SortedMap<u64, Bytes> = SortedMap::new();
        for (node, after) in self.polls.extract_if(.., |_, after| *after < last) {
            let answer = answers.entry(after).or_insert_with(|| {
                let partition = cx.partition(self.group).expect("it has records");
                let mut records = records(cx, partition, after).peekable();
                let frame = if records.peek().is_some() {
                    Frame::Records { after }
                } else {
                    Frame::Trimmed { after, last }
                };
                let mut bytes = frame.encode(cx);
                records.for_each(|record| put_part(&mut bytes, &record));
                bytes.into()
            });
            cx.send(node, Traffic::Bulk, answer.clone());
        }
    }

    /// Followers poll too, because the leader learns of a commit first.
    fn poll(&mut self, cx: &mut Services<'_>) {
        let Some(after) = self.position else { return };
        let leader = self.leader(cx);
        let is_repeat = self.next_poll.is_due(cx.now_ns());
        let poll = leader.map(|leader| (leader, after));
        if self.polled == poll && !is_repeat {
            return;
        }
        self.polled = poll;
        self.next_poll = Retry::at(cx.now_ns() + POLL_NS);
        self.repeats += usize::from(is_repeat);
        // The presumed leader may be cut off from its group, so a repeat also goes to each replica in turn.
        let replicas = cx.catalog().group(self.group).map_or(&[][..], |group| &group.replicas);
        let other = replicas.get(self.repeats % replicas.len().max(1)).map(|replica| replica.node);
        for node in [leader, other.filter(|_| is_repeat && other != leader)].into_iter().flatten() {
            if node != cx.id() {
                Frame::Poll { after }.send(cx, node);
            }
        }
    }
}

/// One answer's worth of the records that follow `after`. Empty if the first is not retained.
fn records(cx: &Services<'_>, partition: &Partition, after: u64) -> impl Iterator<Item = Bytes> {
    let mut bytes = 0;
    let max_bytes = ANSWER_BYTES.min(cx.options().config.value_limit_bytes);
    (after + 1..).map_while(move |position| {
        let record = topic::record(partition, position)?;
        bytes += size_of::<u32>() + record.len();
        (position == after + 1 || bytes <= max_bytes).then_some(record)
    })
}
