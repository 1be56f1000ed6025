//! The head: assigns each command its position in the log.

use keypact_log::{Entry, EntryHeader, Kind};
use keypact_protocol::{Context, Draft, HEADROOM_BYTES, Refusal, RequestId, Sink};

use super::{Chain, Record};
use crate::shared::log::next_seed;

impl Chain {
    pub(super) fn propose(
        &mut self,
        id: RequestId,
        command: Draft,
        context: Context,
        out: &mut impl Sink<Self>,
    ) {
        if !self.is_head() {
            return self.refuse(id, Refusal::NotLeader { leader: self.head_node() }, out);
        }
        if !self.has_lease(context.now_ns) {
            // This check is not needed for safety: an entry commits only if every serving member of its epoch
            // has it, and at least one of them serves in the next. But the chain may already have dropped
            // this member. An accepted command would then end as uncertain, whereas a refused one can be
            // retried elsewhere.
            self.counters.refused_past_lease += 1;
            return self.refuse(id, Refusal::NotLeader { leader: None }, out);
        }
        let length = command.command_len();
        if length > self.config.max_command_bytes {
            return self.refuse(id, Refusal::TooLarge, out);
        }
        if self.tail.has_room(length + HEADROOM_BYTES).is_err() {
            self.counters.refused_overload += 1;
            return self.refuse(id, Refusal::Overloaded, out);
        }
        let header = EntryHeader {
            term: self.epoch,
            index: self.tail.last().index + 1,
            stamp_ms: self.tail.next_stamp_ms(context.wall_ms),
            seed: next_seed(&mut self.seed),
            kind: Kind::Command,
        };
        assert!(header.index > self.commit, "a new entry is not yet committed");
        let entry = Entry::seal(command, header);
        let lsn = self.append(Record::Entry(entry.clone()), out);
        self.unapplied.add(header.index, &entry.command());
        self.tail.append(entry, lsn, Some(id));
        self.agreed = header.index;
        assert!(self.agreed == self.tail.last().index, "the head's whole log is matched");
    }
}
