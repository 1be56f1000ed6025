//! Encodes the records of one step of a copy, and counts its work.

use bytes::{BufMut, Bytes, BytesMut};

use super::stream::{DELETE, ListSplice, Record, TOKEN};
use super::{CopyError, Format, suitability};
use crate::Command;
use crate::containers::Item;
use crate::entry::once::table::Record as Token;
use crate::store::backup::put_command;
use crate::store::slot::Slot;
use crate::store::snapshot::records::whole_tag;
use crate::values::spec::{GossipForm, Shape};

/// The time that a key takes besides its bytes, as bytes.
pub(super) const KEY_WORK: usize = 100;

/// A key, and the rest of its record. Nothing else may be emitted before that.
pub(super) type Unsent = Option<(Bytes, Bytes)>;

pub(super) struct Output<'a> {
    pub(super) format: Format,
    /// The source's applied stamp.
    pub(super) stamp_ms: u64,
    pub(super) clock_offset_ms: u64,
    pub(super) step_bytes: usize,
    /// The work that the step may still do, in bytes.
    pub(super) budget: usize,
    buffer: BytesMut,
    emit: &'a mut dyn FnMut(&[u8], &[u8]),
}

impl<'a> Output<'a> {
    pub(super) fn new(
        format: Format,
        stamp_ms: u64,
        clock_offset_ms: u64,
        step_bytes: usize,
        emit: &'a mut dyn FnMut(&[u8], &[u8]),
    ) -> Output<'a> {
        Output {
            format,
            stamp_ms,
            clock_offset_ms,
            step_bytes,
            budget: step_bytes,
            buffer: BytesMut::new(),
            emit,
        }
    }

    pub(super) fn spend(&mut self, work: usize) {
        self.budget = self.budget.saturating_sub(work);
    }

    /// False for an expired entry on its way to gossip. A logged target gets it, as it needs the ranks of expired fields.
    pub(super) fn is_wanted(&self, slot: &Slot) -> bool {
        self.format == Format::Logged || slot.is_visible(self.stamp_ms)
    }

    /// The key's deadline in Unix time; 0 for none.
    pub(super) fn deadline(&self, slot: &Slot) -> u64 {
        slot.deadline().map_or(0, |deadline_ms| deadline_ms.saturating_sub(self.clock_offset_ms).max(1))
    }

    fn flush(&mut self, key: &[u8]) {
        (self.emit)(key, &self.buffer);
        self.spend(self.buffer.len());
        self.buffer.clear();
    }

    pub(super) fn record(&mut self, record: Record<'_>) {
        record.encode(&mut self.buffer);
        self.flush(record.key);
    }

    /// Emits a record whose value continues with `rest`, and leaves `rest` to [`Output::resume`].
    pub(super) fn begin_record(&mut self, record: Record<'_>, rest: Bytes) -> Unsent {
        assert!(self.buffer.is_empty(), "each record is emitted before the next begins");
        self.buffer.put_u8(record.tag);
        for len in [record.key.len(), record.value.len() + rest.len()] {
            self.buffer.put_u32_le(u32::try_from(len).expect("a key or an element has less than 4 GiB"));
        }
        self.buffer.put_u64_le(record.number);
        self.buffer.extend_from_slice(record.key);
        self.buffer.extend_from_slice(record.value);
        self.flush(record.key);
        Some((Bytes::copy_from_slice(record.key), rest))
    }

    pub(super) fn resume(&mut self, unsent: &mut Unsent) {
        if let Some((key, rest)) = unsent {
            let part = rest.split_to(rest.len().min(self.budget));
            (self.emit)(key, &part);
            self.spend(part.len());
        }
        unsent.take_if(|(_, rest)| rest.is_empty());
    }

    pub(super) fn delete(&mut self, key: &[u8]) {
        self.record(Record { tag: DELETE, key, value: &[], number: 0 });
    }

    /// Skips a token that has expired.
    pub(super) fn token(&mut self, token: Token<'_>) {
        assert!(self.format == Format::Logged, "gossip has no tokens");
        self.spend(KEY_WORK / 4);
        if token.deadline_ms > self.stamp_ms {
            let mut value = Vec::new();
            token.with_deadline(token.deadline_ms.saturating_sub(self.clock_offset_ms)).encode(&mut value);
            self.record(Record { tag: TOKEN, key: token.key, value: &value, number: 0 });
        }
    }

    /// `parts` are the name, the key and the other arguments.
    pub(super) fn command(&mut self, parts: &[&[u8]]) {
        put_command(&Command::from_parts(parts).expect("a command with its arity"), &mut self.buffer);
        self.flush(parts[1]);
    }

    /// Emits a command that adds named elements with their stored values, if there are any.
    pub(super) fn add_fields(&mut self, slot: &Slot, fields: &[Item<'_>]) {
        let commands = slot.kind().commands();
        let form = gossip_form(slot);
        let values: Vec<_> = fields.iter().map(|(_, value)| (form.value_argument)(value)).collect();
        let arguments =
            fields.iter().zip(&values).flat_map(|((name, _), value)| commands.element(*name, value));
        if !fields.is_empty() {
            self.command(
                &[commands.add.as_bytes(), slot.key()].into_iter().chain(arguments).collect::<Vec<_>>(),
            );
        }
    }

    /// Emits a command that sets the key's deadline, if it has one.
    pub(super) fn expire(&mut self, slot: &Slot) {
        if slot.deadline().is_some() {
            let unix_ms = self.deadline(slot).min(i64::MAX as u64);
            self.command(&[b"PEXPIREAT", slot.key(), itoa::Buffer::new().format(unix_ms).as_bytes()]);
        }
    }

    /// Emits an entry that is not paged.
    pub(super) fn small_value(&mut self, slot: &Slot) -> Result<(), CopyError> {
        assert!(slot.paged().is_none(), "a paged value needs a transfer");
        let key = slot.key();
        let value = slot.inline_value();
        self.spend(KEY_WORK / 4);
        if self.format == Format::Logged {
            self.record(Record { tag: whole_tag(slot), key, value, number: self.deadline(slot) });
        } else if self.is_wanted(slot) {
            suitability::require(slot)?;
            if slot.is_string() {
                self.command(&[b"SET", key, value]);
            } else if slot.kind().commands().shape == Shape::Sequence {
                self.delete(key);
                let elements = slot.collection().iter().map(|(element, _)| element.to_vec()).collect();
                ListSplice { rank: 0, removed: 0, elements }.encode(key, &mut self.buffer);
                self.flush(key);
            } else {
                self.delete(key);
                let collection = slot.collection();
                let fields: Vec<Item<'_>> = collection.iter().map(gossip_form(slot).split_packed).collect();
                let per_command = (suitability::COMMAND_BYTES / (key.len() + 1)).max(1);
                fields.chunks(per_command).for_each(|fields| self.add_fields(slot, fields));
            }
            self.expire(slot);
        }
        Ok(())
    }
}

fn gossip_form(slot: &Slot) -> &'static GossipForm {
    slot.kind().spec().gossip.as_ref().expect("the value's suitability was checked")
}
