//! The format of a feed's records. One record is a transaction, or one partition's share of one.
//!
//! ```text
//! record   length u32, time u48, kind u8, [share], change ..., tag u32
//! share    coordinator, epoch, number, position of the prepare, count, participant ...
//! change   operation and cause u8, key length, key, (value length + 1, value) ..., 0
//! ```
//! Fixed-size numbers are little-endian, and the others LEB128. The length includes the whole record.

use bytes::Bytes;
use keypact_coordination::two_phase_commit::TransactionId;
use keypact_protocol::GroupId;

use crate::integer::{put_number, take_number};

/// A reply can hold no more, so a larger record could not be read.
pub(crate) const RECORD_BYTES_MAX: usize = 512 << 20;

const TIME_BYTES: usize = 6;
const HEADER_BYTES: usize = 4 + TIME_BYTES + 1;
const TAG_BYTES: usize = 4;
const CAUSE_SHIFT: u8 = 6;

macro_rules! operations {
    ($($name:ident = $text:literal,)*) => {
        /// What a change does. Variants are stored by position: only append.
        #[derive(Clone, Copy, PartialEq, Eq, Debug)]
        pub enum Operation {
            $(#[doc = concat!("`", $text, "`")] $name,)*
        }

        impl Operation {
            const ALL: &[Operation] = &[$(Operation::$name,)*];

            /// The Redis command that repeats it.
            pub fn name(self) -> &'static str {
                match self {
                    $(Operation::$name => $text,)*
                }
            }
        }
    };
}

operations! {
    Flush = "flush",
    Delete = "del",
    Expire = "pexpireat",
    Persist = "persist",
    Set = "set",
    SetRange = "setrange",
    SetFields = "hset",
    DeleteFields = "hdel",
    ExpireFields = "hpexpireat",
    PersistFields = "hpersist",
    PushLeft = "lpush",
    PushRight = "rpush",
    PopLeft = "lpop",
    PopRight = "rpop",
    SetElement = "lset",
    TrimList = "ltrim",
    InsertElement = "linsert",
    RemoveElements = "lrem",
    AddMembers = "sadd",
    RemoveMembers = "srem",
    SetScores = "zadd",
    RemoveScored = "zrem",
    AddEntry = "xadd",
    TrimStream = "xtrim",
    DeleteEntries = "xdel",
    SetStreamId = "xsetid",
    ConfigureStream = "xcfgset",
    CreateGroup = "xgroup create",
    SetGroupId = "xgroup setid",
    DestroyGroup = "xgroup destroy",
    CreateConsumer = "xgroup createconsumer",
    DeleteConsumer = "xgroup delconsumer",
    Claim = "xclaim",
    Release = "xnack",
    Acknowledge = "xack",
    ReserveFilter = "bf.reserve",
    AddToFilter = "bf.madd",
    LoadFilterChunk = "bf.loadchunk",
    SetJson = "json.set",
    DeleteJson = "json.del",
    AppendJsonString = "json.strappend",
    AppendJsonElements = "json.arrappend",
    InsertJsonElements = "json.arrinsert",
    TrimJsonArray = "json.arrtrim",
    AddSuggestion = "ft.sugadd",
    DeleteSuggestion = "ft.sugdel",
}

/// Why a key changed. Variants are stored by position, in two bits.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum Cause {
    /// A client's command.
    #[default]
    Write,
    /// The key or field reached its deadline.
    Expired,
    /// A memory limit.
    Evicted,
    /// It did not: a scan describes it.
    Scan,
}

impl Cause {
    /// Its name in a reply.
    pub fn name(self) -> &'static str {
        ["write", "expired", "evicted", "scan"][self as usize]
    }
}

pub(super) fn put_id(out: &mut Vec<u8>, id: TransactionId) {
    [id.coordinator.0, id.epoch, id.number].into_iter().for_each(|number| put_number(out, number));
}

pub(super) fn take_id(bytes: &mut &[u8]) -> Option<TransactionId> {
    let coordinator = GroupId(take_number(bytes)?);
    let epoch = take_number(bytes)?;
    Some(TransactionId { coordinator, epoch, number: take_number(bytes)? })
}

/// Encodes changes.
#[derive(Default)]
pub(crate) struct Changes {
    pub(super) bytes: Vec<u8>,
    pub(super) count: usize,
    /// Of the changes that follow.
    pub(crate) cause: Cause,
    /// A value was left out, because no record could hold it.
    pub(super) is_too_large: bool,
}

/// Encodes the values of one change, which ends when this is dropped.
pub(crate) struct ValueWriter<'a>(&'a mut Vec<u8>);

impl Changes {
    #[inline]
    pub(crate) fn add(&mut self, operation: Operation, key: &[u8]) -> ValueWriter<'_> {
        self.count += 1;
        self.bytes.push(operation as u8 | (self.cause as u8) << CAUSE_SHIFT);
        put_number(&mut self.bytes, key.len() as u64);
        self.bytes.extend_from_slice(key);
        ValueWriter(&mut self.bytes)
    }
}

impl ValueWriter<'_> {
    #[inline]
    pub(crate) fn bytes(&mut self, value: impl AsRef<[u8]>) -> &mut Self {
        put_number(self.0, value.as_ref().len() as u64 + 1);
        self.0.extend_from_slice(value.as_ref());
        self
    }

    pub(crate) fn number(&mut self, value: impl itoa::Integer) -> &mut Self {
        self.bytes(itoa::Buffer::new().format(value))
    }

    pub(crate) fn all(&mut self, values: impl IntoIterator<Item = impl AsRef<[u8]>>) -> &mut Self {
        values.into_iter().for_each(|value| _ = self.bytes(value));
        self
    }
}

impl Drop for ValueWriter<'_> {
    #[inline]
    fn drop(&mut self) {
        self.0.push(0);
    }
}

/// One change of one key.
#[derive(Clone, Copy, Debug)]
pub struct Change<'a> {
    /// What it does.
    pub operation: Operation,
    /// Why.
    pub cause: Cause,
    /// Empty for a flush.
    pub key: &'a [u8],
    values: &'a [u8],
}

/// The next value, or `None` at the end of the change.
#[inline]
fn take_value<'a>(bytes: &mut &'a [u8]) -> Option<&'a [u8]> {
    let length = take_number(bytes)?.checked_sub(1)?;
    bytes.split_off(..length as usize)
}

impl<'a> Change<'a> {
    /// The operation's arguments after the key.
    #[inline]
    pub fn values(&self) -> impl Iterator<Item = &'a [u8]> + use<'a> {
        let mut rest = self.values;
        core::iter::from_fn(move || take_value(&mut rest))
    }
}

/// Decodes the changes of a record or of a scan's page. Stops at the first malformed one.
#[inline]
pub fn changes(mut bytes: &[u8]) -> impl Iterator<Item = Change<'_>> {
    core::iter::from_fn(move || {
        let code = *bytes.split_off_first()?;
        let operation = *Operation::ALL.get(usize::from(code & ((1 << CAUSE_SHIFT) - 1)))?;
        let cause =
            [Cause::Write, Cause::Expired, Cause::Evicted, Cause::Scan][usize::from(code >> CAUSE_SHIFT)];
        let length = take_number(&mut bytes)? as usize;
        let key = bytes.split_off(..length)?;
        let values = bytes;
        while take_value(&mut bytes).is_some() {}
        Some(Change { operation, cause, key, values })
    })
}

/// What makes a record one part of a transaction across partitions.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Share {
    /// The transaction.
    pub id: TransactionId,
    /// The end of the log when the transaction was prepared. It held its locks from then on, so it depends on no later record.
    pub prepared_at: u64,
    /// All partitions that it locked, this one included.
    pub participants: Vec<GroupId>,
}

/// A decoded record. It shares the log's bytes.
#[derive(Clone, Debug)]
pub struct Record {
    /// Its position in the log.
    pub start: u64,
    /// The position after it.
    pub end: u64,
    /// Unix milliseconds: of the commit, or of a share's prepare.
    pub time_ms: u64,
    /// See [`super::Point`].
    pub tag: u32,
    /// `None` for a transaction within one partition.
    pub share: Option<Box<Share>>,
    /// For [`changes`].
    pub changes: Bytes,
}

/// Appends a record.
#[inline]
pub(super) fn encode(out: &mut Vec<u8>, time_ms: u64, share: Option<&Share>, changes: &[u8], tag: u32) {
    let mut header = [0; HEADER_BYTES];
    header[4..4 + TIME_BYTES].copy_from_slice(&time_ms.min((1 << 48) - 1).to_le_bytes()[..TIME_BYTES]);
    header[HEADER_BYTES - 1] = share.is_some().into();
    let start = out.len();
    out.extend_from_slice(&header);
    if let Some(share) = share {
        put_id(out, share.id);
        put_number(out, share.prepared_at);
        put_number(out, share.participants.len() as u64);
        share.participants.iter().for_each(|group| put_number(out, group.0));
    }
    out.reserve(changes.len() + TAG_BYTES);
    out.extend_from_slice(changes);
    out.extend_from_slice(&tag.to_le_bytes());
    let length = u32::try_from(out.len() - start).expect("a record's size is limited");
    out[start..start + 4].copy_from_slice(&length.to_le_bytes());
}

/// The whole records at the start of `bytes`, each still encoded.
#[inline]
pub(super) fn split(mut bytes: &[u8]) -> impl Iterator<Item = &[u8]> {
    core::iter::from_fn(move || {
        let length = u32::from_le_bytes(*bytes.first_chunk()?) as usize;
        bytes.split_off(..length).filter(|_| length >= HEADER_BYTES + TAG_BYTES)
    })
}

/// The tag of the record with which `bytes` ends.
pub fn last_tag(bytes: &[u8]) -> Option<u32> {
    bytes.last_chunk().copied().map(u32::from_le_bytes)
}

/// The time of an encoded record.
pub(super) fn time_of(record: &[u8]) -> u64 {
    let mut time = [0; 8];
    time[..TIME_BYTES].copy_from_slice(&record[4..4 + TIME_BYTES]);
    u64::from_le_bytes(time)
}

/// The transaction of an encoded record, if it is a share.
#[inline]
pub(super) fn id_of(record: &[u8]) -> Option<TransactionId> {
    (record[HEADER_BYTES - 1] == 1).then(|| take_id(&mut &record[HEADER_BYTES..]))?
}

/// The share of an encoded record, if it has one.
pub(super) fn share_of(record: &[u8]) -> Option<Share> {
    (record[HEADER_BYTES - 1] == 1).then(|| take_share(&mut &record[HEADER_BYTES..]))?
}

fn take_share(bytes: &mut &[u8]) -> Option<Share> {
    let id = take_id(bytes)?;
    let prepared_at = take_number(bytes)?;
    let participants =
        (0..take_number(bytes)?).map(|_| take_number(bytes).map(GroupId)).collect::<Option<_>>()?;
    Some(Share { id, prepared_at, participants })
}

/// Decodes the records in `bytes`, of which the first is at position `start`. Stops at the first malformed one.
pub fn records(bytes: &Bytes, mut start: u64) -> impl Iterator<Item = Record> {
    split(bytes).map_while(move |record| {
        let mut body = &record[HEADER_BYTES..record.len() - TAG_BYTES];
        let share = if record[HEADER_BYTES - 1] == 1 { Some(Box::new(take_share(&mut body)?)) } else { None };
        let time_ms = time_of(record);
        let tag = last_tag(record)?;
        let end = start + record.len() as u64;
        let start = core::mem::replace(&mut start, end);
        Some(Record { start, end, time_ms, tag, share, changes: bytes.slice_ref(body) })
    })
}
