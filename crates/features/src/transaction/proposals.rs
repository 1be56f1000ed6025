//! A site's records on their way into its group's log, in order.

use std::collections::{BTreeMap, VecDeque};

use keypact_coordination::two_phase_commit::{CoordinatorBody, CoordinatorRecord, TransactionId};
use keypact_data::internal::Staging;
use keypact_data::internal::account::Reservation;
use keypact_data::transaction::{Record, records_entry};
use keypact_protocol::GroupId;
use keypact_router::Services;
use keypact_shared::jobs::progress::Cause;
use keypact_shared::peers::inquiry::Ids;
use keypact_support::units::MS;

/// Records share an entry up to this size.
const ENTRY_BYTES: usize = 32 << 10;
/// A part of staged operations waits while this many proposals are in flight, which bounds the work of one turn.
const PARTS_IN_FLIGHT_MAX: usize = 2;
/// Staging that waits for a checkpoint counts as progress for this long.
const PAUSE_NS_MAX: u64 = 60_000 * MS;

/// Records that are not proposed yet, each with the reservation that its locks replace.
pub(super) type Queue = VecDeque<(Record, Option<TransactionId>)>;

/// The transaction that a record lets the coordinator forget. No client waits for such a record.
pub(super) fn ended(record: &Record) -> Option<TransactionId> {
    match record {
        Record::Coordinator(CoordinatorRecord { body: CoordinatorBody::End { transaction }, .. }) => {
            Some(*transaction)
        }
        _ => None,
    }
}

/// A transaction's writes until their last part is in the log.
pub(super) struct StagedWrites {
    pub(super) staging: Staging,
    pub(super) _memory: Option<Reservation>,
}

#[derive(Default)]
pub(super) struct Proposal {
    pub(super) tag: u64,
    /// Empty for a part of staged operations.
    pub(super) records: Vec<Record>,
    pub(super) reservations: Vec<TransactionId>,
}

#[derive(Default)]
pub(super) struct Proposals {
    pub(super) in_flight: VecDeque<Proposal>,
    /// By reservation, the operations that must be logged directly before its record.
    pub(super) stagings: BTreeMap<TransactionId, StagedWrites>,
    /// Since when the next part has waited for a checkpoint.
    paused_ns: Option<u64>,
}

impl Proposals {
    pub(super) fn propose(
        &mut self,
        cx: &mut Services<'_>,
        group: GroupId,
        queue: &mut Queue,
        tags: &mut Ids,
    ) {
        while let Some(&(_, owner)) = queue.front()
            && cx.view(group).is_some_and(|view| !view.paused)
        {
            let part = match owner.and_then(|owner| self.stagings.get_mut(&owner)) {
                Some(_) if self.in_flight.len() >= PARTS_IN_FLIGHT_MAX => return,
                Some(_) if cx.is_log_full(group) => return self.pause(cx, group),
                Some(staged) => staged.staging.next_part(super::part_bytes(cx)),
                None => None,
            };
            self.paused_ns = None;
            let tag = tags.allocate();
            let mut proposal = Proposal { tag, ..Proposal::default() };
            let entry = part.unwrap_or_else(|| {
                owner.and_then(|owner| self.stagings.remove(&owner));
                self.fill(&mut proposal, queue);
                records_entry(&proposal.records)
            });
            cx.propose(group, proposal.tag, &entry);
            self.in_flight.push_back(proposal);
        }
    }

    /// The site's next tick tries again.
    fn pause(&mut self, cx: &mut Services<'_>, group: GroupId) {
        let since_ns = *self.paused_ns.get_or_insert(cx.now_ns());
        if cx.now_ns() < since_ns + PAUSE_NS_MAX {
            cx.note_progress(group, Cause::Jobs);
        }
    }

    /// Takes the records for one entry. It ends before a record whose operations are yet to be staged.
    fn fill(&self, proposal: &mut Proposal, queue: &mut Queue) {
        let mut bytes = 0;
        while let Some((record, owner)) = queue.pop_front_if(|(record, owner)| {
            (bytes == 0 || bytes + record.size_bytes() <= ENTRY_BYTES)
                && !owner.is_some_and(|owner| self.stagings.contains_key(&owner))
        }) {
            bytes += record.size_bytes();
            proposal.records.push(record);
            proposal.reservations.extend(owner);
        }
        assert!(bytes > 0, "an entry holds a record");
    }
}
