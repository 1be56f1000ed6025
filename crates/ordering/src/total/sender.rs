//! The sending side: tracks this member's broadcasts from the request to the delivery.

use alloc::collections::VecDeque;
use alloc::vec::Vec;

use bytes::Bytes;
use keypact_protocol::{NodeId, RequestId, Wire};

use super::message::Item;
use super::sessions::Session;

/// The maximum number of submissions per flush.
const BATCHES_PER_FLUSH: usize = 4;

/// A broadcast that is not yet delivered.
#[derive(Debug)]
struct Waiting {
    id: RequestId,
    body: Bytes,
}

/// A sender's session and its queue of undelivered messages.
#[derive(Debug)]
pub(super) struct Sender {
    node: NodeId,
    /// The state of the generator for session IDs.
    seed: u64,
    /// This process's session, which is open or being opened.
    session: u64,
    is_open: bool,
    /// Whether a request to open the session is in flight.
    asked: bool,
    waiting: VecDeque<Waiting>,
    /// The sequence number of the first queued message.
    first: u64,
    /// How many of the queued messages have been submitted.
    submitted: usize,
    /// The leader that they were submitted to.
    leader: Option<NodeId>,
    /// Whether a message was delivered, or the session decided, since the resend timer last fired.
    progress: bool,
    /// Whether a gap has already caused a resubmission since the last delivery.
    rewound: bool,
}

impl Sender {
    pub(super) fn new(node: NodeId, seed: u64) -> Sender {
        let mut sender = Sender {
            node,
            seed,
            session: 0,
            is_open: false,
            asked: false,
            waiting: VecDeque::new(),
            first: 0,
            submitted: 0,
            leader: None,
            progress: false,
            rewound: false,
        };
        sender.draw_session();
        sender
    }

    /// Picks a new random session ID. Two sessions collide with a probability of 2^-64.
    fn draw_session(&mut self) {
        self.seed = self.seed.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mixed = (self.seed ^ self.seed >> 30 ^ self.node.0).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        self.session = (mixed ^ mixed >> 27).wrapping_mul(0x94d0_49bb_1331_11eb).max(1);
        (self.is_open, self.asked, self.submitted) = (false, false, 0);
        assert!(self.session > 0, "session IDs are nonzero");
    }

    pub(super) fn waiting(&self) -> usize {
        self.waiting.len()
    }

    pub(super) fn is_session(&self, node: NodeId, session: u64) -> bool {
        node == self.node && session == self.session
    }

    pub(super) fn push(&mut self, id: RequestId, body: Bytes) {
        self.waiting.push_back(Waiting { id, body });
    }

    /// Handles the log's decision on this process's request to open its session. `table` is the node's entry
    /// in the session table.
    pub(super) fn decided(&mut self, is_open: bool, table: Option<Session>) {
        if self.is_open {
            return;
        }
        self.progress = true;
        if is_open {
            self.is_open = true;
            self.submitted = 0;
            let table = table.expect("an open session is in the table");
            assert!(table.session == self.session, "the table has this session");
            self.first = table.count + 1;
        } else {
            // The request named an outdated session. Retry with the current one, but keep the session ID:
            // another request for it may still succeed, and a sender that picked a new ID each time could
            // chase its own requests forever.
            self.asked = false;
        }
        assert!(self.submitted == 0, "submissions wait for the session");
    }

    /// Dequeues the first message if it has the sequence number `counter`, and returns its request.
    pub(super) fn delivered(&mut self, counter: u64) -> Option<RequestId> {
        if !self.is_open || counter != self.first {
            return None;
        }
        assert!(self.first > 0, "sequence numbers start at 1");
        let first = self.waiting.pop_front()?;
        self.first += 1;
        self.submitted = self.submitted.saturating_sub(1);
        (self.progress, self.rewound) = (true, false);
        Some(first.id)
    }

    /// Resubmits the queue after one of its messages was committed out of order. It does so once per gap,
    /// because every message submitted after the missing one is out of order too.
    pub(super) fn on_gap(&mut self) {
        if !self.rewound {
            (self.rewound, self.submitted) = (true, 0);
        }
    }

    /// Catches up with `table`, this node's entry in a newer session table, and returns the requests that are
    /// no longer queued as a result.
    pub(super) fn passed_over(&mut self, table: Option<Session>) -> Vec<RequestId> {
        if !self.is_open {
            // The skipped entries may include the request that opened the session.
            if table.is_some_and(|table| table.session == self.session) {
                self.decided(true, table);
            }
            return Vec::new();
        }
        let Some(table) = table.filter(|table| table.session == self.session) else {
            // Only a later process of this node closes a session, so this one has been superseded.
            self.draw_session();
            return self.waiting.drain(..).map(|waiting| waiting.id).collect();
        };
        let passed = (table.count + 1).saturating_sub(self.first).min(self.waiting.len() as u64) as usize;
        self.first = self.first.max(table.count + 1);
        assert!(self.first > 0 && passed <= self.waiting.len(), "only queued messages are skipped");
        self.submitted = self.submitted.saturating_sub(passed);
        self.waiting.drain(..passed).map(|waiting| waiting.id).collect()
    }

    /// Called by the resend timer. Resubmits the queue unless there was progress since the last call.
    pub(super) fn overdue(&mut self) {
        if !core::mem::take(&mut self.progress) {
            self.rewind();
        }
    }

    pub(super) fn rewind(&mut self) {
        (self.asked, self.submitted) = (false, 0);
    }

    /// The items to submit to `leader` now, in batches of at most `max_bytes`. `present` is the node's open
    /// session according to the table.
    pub(super) fn due(&mut self, leader: NodeId, present: u64, max_bytes: usize) -> Vec<Vec<Bytes>> {
        if self.leader != Some(leader) {
            self.leader = Some(leader);
            (self.asked, self.submitted) = (false, 0);
        }
        let mut batches: Vec<Vec<Bytes>> = Vec::new();
        if self.waiting.is_empty() {
            return batches;
        }
        if !self.is_open {
            if !core::mem::replace(&mut self.asked, true) {
                let open = Item::Open { node: self.node, session: self.session, after: present };
                batches.push(Vec::from([encoded(&open)]));
            }
            return batches;
        }
        let mut bytes = 0;
        while let Some(waiting) = self.waiting.get(self.submitted) {
            let counter = self.first + self.submitted as u64;
            let (node, session, body) = (self.node, self.session, waiting.body.clone());
            let item = encoded(&Item::Message { node, session, counter, body });
            bytes += item.len();
            if batches.is_empty() || bytes > max_bytes {
                if batches.len() >= BATCHES_PER_FLUSH {
                    break;
                }
                bytes = item.len();
                batches.push(Vec::new());
            }
            batches.last_mut().expect("a batch was started").push(item);
            self.submitted += 1;
        }
        assert!(batches.iter().all(|batch| !batch.is_empty()), "no submission is empty");
        assert!(batches.len() <= BATCHES_PER_FLUSH, "submissions per flush are bounded");
        batches
    }

    pub(super) fn assert_invariants(&self, window: usize) {
        assert!(self.waiting.len() <= window, "queued messages are bounded");
        assert!(self.submitted <= self.waiting.len(), "only queued messages are submitted");
        assert!(!self.is_open || self.first > 0, "an open session has a sequence number");
        assert!(self.is_open || self.submitted == 0, "submissions wait for the session");
    }
}

fn encoded(item: &Item) -> Bytes {
    let mut out = Vec::new();
    item.encode(&mut out);
    Bytes::from(out)
}
