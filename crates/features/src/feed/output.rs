//! Builds the changes of a reply.

use bytes::{Bytes, BytesMut};
use keypact_data::internal::feed::{self, Cause, Change, Operation};
use keypact_resp::Value;
use keypact_support::sorted::SortedMap;

use super::request::Filter;

/// A reply ends with the transaction that reaches this size.
const REPLY_BYTES: usize = 4 << 20;
/// What a change and a value count towards that, besides their bytes.
const CHANGE_BYTES: usize = 100;
const VALUE_BYTES: usize = 8;
/// The ids of transactions share buffers of this size.
const ID_BUFFER_BYTES: usize = 1 << 10;

/// How a reply names a keyspace.
#[derive(Clone)]
pub(super) struct Label {
    pub(super) name: Bytes,
    pub(super) database: u8,
}

/// What the changes of one transaction have in common.
pub(super) struct Header {
    pub(super) id: Bytes,
    pub(super) time_ms: u64,
}

impl Header {
    pub(super) fn of_scan(time_ms: u64) -> Header {
        Header { id: Bytes::from_static(b"scan"), time_ms }
    }

    #[inline]
    fn change(
        &self,
        label: &Label,
        key: Value,
        operation: Operation,
        values: Vec<Value>,
        cause: Cause,
    ) -> Value {
        Value::Array(vec![
            key,
            text(operation.name()),
            Value::Array(values),
            Value::Integer(self.time_ms as i64),
            Value::Bulk(self.id.clone()),
            Value::Bulk(label.name.clone()),
            Value::Integer(label.database.into()),
            text(cause.name()),
        ])
    }
}

/// The encoded changes of one share.
pub(super) struct Part<'a> {
    pub(super) changes: &'a Bytes,
    pub(super) label: &'a Label,
    /// The number of its keyspace's partitions.
    pub(super) partitions: usize,
}

#[derive(Default)]
pub(super) struct Output {
    pub(super) filter: Filter,
    limit: usize,
    /// Whether `items` are changes rather than transactions.
    is_flat: bool,
    pub(super) items: Vec<Value>,
    /// Whether the filter has dropped a change.
    pub(super) has_filtered: bool,
    bytes: usize,
    ids: BytesMut,
}

fn text(name: &'static str) -> Value {
    Value::Bulk(Bytes::from_static(name.as_bytes()))
}

impl Output {
    pub(super) fn new(filter: Filter, limit: usize, is_flat: bool) -> Output {
        Output { filter, limit, is_flat, ..Output::default() }
    }

    /// The id of a transaction within one partition.
    #[inline]
    pub(super) fn single_id(&mut self, group: u64, position: u64) -> Bytes {
        let mut first = itoa::Buffer::new();
        let mut second = itoa::Buffer::new();
        let group = first.format(group);
        let position = second.format(position);
        if self.ids.capacity() <= group.len() + position.len() {
            self.ids = BytesMut::with_capacity(ID_BUFFER_BYTES);
        }
        for part in [group, "-", position] {
            self.ids.extend_from_slice(part.as_bytes());
        }
        self.ids.split().freeze()
    }

    #[inline]
    pub(super) fn is_full(&self) -> bool {
        self.items.len() >= self.limit || self.bytes >= REPLY_BYTES
    }

    #[inline]
    fn render(&mut self, header: &Header, part: &Part<'_>, change: &Change<'_>) -> Value {
        let share = |bytes| Value::Bulk(part.changes.slice_ref(bytes));
        // Most changes have one value, and a vector that starts empty would grow to four.
        let mut values = Vec::with_capacity(1);
        for value in change.values() {
            self.bytes += VALUE_BYTES + value.len();
            values.push(share(value));
        }
        self.bytes += CHANGE_BYTES + change.key.len();
        let key = if change.operation == Operation::Flush { Value::Null } else { share(change.key) };
        header.change(part.label, key, change.operation, values, change.cause)
    }

    /// Tells the consumer of a scan to delete its copy of a keyspace.
    pub(super) fn add_scan_flush(&mut self, header: &Header, label: &Label) {
        assert!(self.is_flat, "only a scan has changes outside transactions");
        self.items.push(header.change(label, Value::Null, Operation::Flush, Vec::new(), Cause::Scan));
    }

    /// Adds the changes of a transaction that pass the filter. The flushes of all of a keyspace's partitions become one.
    /// Fails with the keyspace, and adds nothing, if only some of them were flushed.
    pub(super) fn add<'a>(&mut self, header: &Header, parts: &[Part<'a>]) -> Result<(), &'a Label> {
        let mut changes = Vec::with_capacity(parts.len());
        let mut flushed = Vec::new();
        for part in parts {
            self.add_until_flush(header, (part, feed::changes(part.changes)), &mut changes, &mut flushed);
        }
        while !flushed.is_empty() {
            let mut by_keyspace = SortedMap::new();
            for (flush, (part, _)) in &flushed {
                by_keyspace.entry(&part.label.name).or_insert((0, *part, *flush)).0 += 1;
            }
            for (count, part, flush) in by_keyspace.into_values() {
                if count < part.partitions {
                    return Err(part.label);
                }
                changes.push(self.render(header, part, &flush));
            }
            for (_, rest) in core::mem::take(&mut flushed) {
                self.add_until_flush(header, rest, &mut changes, &mut flushed);
            }
        }
        if self.is_flat {
            self.items.append(&mut changes);
        } else if !changes.is_empty() {
            self.items.push(Value::Array(changes));
        }
        Ok(())
    }

    #[inline]
    fn add_until_flush<'p, 'a, I: Iterator<Item = Change<'a>>>(
        &mut self,
        header: &Header,
        (part, mut rest): (&'p Part<'a>, I),
        changes: &mut Vec<Value>,
        flushed: &mut Vec<(Change<'a>, (&'p Part<'a>, I))>,
    ) {
        while let Some(change) = rest.next() {
            if change.operation == Operation::Flush {
                return flushed.push((change, (part, rest)));
            }
            if self.filter.allows(change.key) {
                changes.push(self.render(header, part, &change));
            } else {
                self.has_filtered = true;
            }
        }
    }
}
