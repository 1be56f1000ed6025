//! Passes the keys of RDB files and `DUMP` payloads to a [`Writer`].

use std::collections::BTreeMap;
use std::io::{self, BufRead};

use keypact_data::internal::values::Kind;
use keypact_data::rdb::decode::{self, Fields, File, Key, Part, Record, StreamState};

use super::spool::Spool;
use super::writer::{Expect, Writer};

/// What a file says about itself.
pub(super) struct Summary {
    pub(super) has_checksum: bool,
    pub(super) bytes: u64,
    /// Such as `repl-id`, `repl-offset` and `repl-stream-db`. Numbers are in decimal.
    pub(super) aux: BTreeMap<Vec<u8>, Vec<u8>>,
    pub(super) possible_aliases: crate::indexes::PossibleAliases,
}

/// Copies an RDB file, and consumes no byte after it.
pub(super) fn read_file(source: &mut dyn BufRead, writer: &mut Writer) -> io::Result<Summary> {
    read_records(source, |file, record| match record {
        Record::Key(key) => copy_key(file, &key, key.database, writer),
        Record::Library(code) => writer.library(&code),
        Record::ModuleData(reason) => {
            crate::indexes::logged::report_module_data(&reason, writer);
            Ok(())
        }
        Record::End { .. } => Ok(()),
    })
}

/// `take` must read the value of each key.
pub(super) fn read_records(
    source: &mut dyn BufRead,
    mut take: impl FnMut(&mut File<'_>, Record) -> io::Result<()>,
) -> io::Result<Summary> {
    let mut file = File::open(source)?;
    loop {
        let result = match file.record() {
            Ok(Record::End { has_checksum }) => {
                return Ok(Summary {
                    has_checksum,
                    bytes: file.offset(),
                    aux: file.aux,
                    possible_aliases: file.possible_aliases,
                });
            }
            record => record.and_then(|record| take(&mut file, record)),
        };
        result.map_err(|error| match error.kind() {
            io::ErrorKind::InvalidData => {
                io::Error::new(error.kind(), format!("{error}, at byte {}", file.offset()))
            }
            _ => error,
        })?;
    }
}

/// Copies the key that `file` has just returned, into `database`.
pub(super) fn copy_key(file: &mut File<'_>, key: &Key, database: u64, writer: &mut Writer) -> io::Result<()> {
    if !writer.enter(database)? {
        return file.skip_value(key);
    }
    writer.begin(key.name.clone(), key.expiry_ms);
    let mut entries = Entries::default();
    file.value(key, &mut |part| write_part(part, &mut entries, writer))?;
    writer.finish()
}

pub(super) fn read_payload(source: &mut dyn BufRead, writer: &mut Writer) -> io::Result<()> {
    let mut entries = Entries::default();
    decode::read_payload(source, &mut |part| write_part(part, &mut entries, writer))
}

/// The entries of a stream so far. They are counted because some streams of Redis 5.0 store a wrong length.
#[derive(Default)]
struct Entries {
    spool: Spool<1>,
    count: u64,
    last: u128,
}

fn write_part(part: Part<'_>, entries: &mut Entries, writer: &mut Writer) -> io::Result<()> {
    match part {
        _ if writer.is_ignoring() => {}
        Part::String(value) => writer.string(value)?,
        Part::Element(element) => writer.item(Kind::List, &[], element)?,
        Part::Member(member) => writer.item(Kind::Set, member, &[])?,
        Part::Field { name, value, deadline_ms } => writer.field(name, value, deadline_ms)?,
        Part::Scored { member, score } => {
            writer.item(Kind::SortedSet, member, format!("{score:e}").as_bytes())?
        }
        Part::Entry { id, fields } => {
            (entries.count, entries.last) = (entries.count + 1, id);
            entries.spool.push([&pack_entry(id, fields)]).unwrap_or_else(|error| writer.fail(error))
        }
        Part::StreamState(state) => write_stream(state, std::mem::take(entries), writer)?,
        Part::Chunk { kind, cursor, bytes } => writer.chunk(kind, cursor, bytes)?,
        Part::Document(text) => writer.document(text)?,
        Part::Suggestion(suggestion) => writer.suggestion(suggestion)?,
        Part::Unsupported(reason) => writer.fail(reason),
    }
    Ok(())
}

fn id_text(id: u128) -> String {
    format!("{}-{}", id >> 64, id as u64)
}

/// The arguments of an `XADD`, each after its length.
fn pack_entry(id: u128, fields: Fields<'_>) -> Vec<u8> {
    let mut packed = Vec::new();
    for argument in [id_text(id).into_bytes().into()].into_iter().chain(fields.flatten()) {
        packed.extend((argument.len() as u32).to_le_bytes());
        packed.extend_from_slice(&argument);
    }
    packed
}

fn unpack_entry(mut packed: &[u8]) -> Vec<&[u8]> {
    let next = || {
        let length = u32::from_le_bytes(*packed.split_off(..4)?.first_chunk()?);
        packed.split_off(..length as usize)
    };
    std::iter::from_fn(next).collect()
}

/// No command recreates a pending entry whose message was deleted, or a consumer's idle time. So the groups are sent as a
/// `RESTORE` of an empty stream, and the entries follow by `XADD`. RDB has the entries first, so they wait in a spool.
fn write_stream(state: &StreamState, entries: Entries, writer: &mut Writer) -> io::Result<()> {
    let (last, max_deleted, length) = (state.last, state.max_deleted, entries.count);
    // Redis 7.0 can lower the last ID below the highest deleted one, but the `XSETID` of later servers cannot. Such a stream gets its
    // counters from the payload, and its last ID from an entry that is deleted again.
    let (is_rewound, added) = (last < max_deleted, state.added.max(length));
    let needs_entry = is_rewound && entries.last < last;
    let (initial_deleted, initial_added) = match is_rewound {
        true => (max_deleted, added.saturating_sub(length + u64::from(needs_entry))),
        false => (0, added),
    };
    let groups = state.payload_without_entries(writer.stream_detail(), initial_deleted, initial_added);
    writer.command("RESTORE", &[b"0", &groups, b"REPLACE"], Expect::Success)?;
    let mut records = entries.spool.into_records()?;
    while !writer.is_ignoring()
        && let Some([entry]) = records.next().transpose()?
    {
        writer.command("XADD", &unpack_entry(&entry), Expect::Entry)?;
    }
    let (last, added, deleted) = (id_text(last), added.to_string(), id_text(max_deleted));
    if needs_entry {
        writer.command("XADD", &[last.as_bytes(), b"", b""], Expect::Entry)?;
        writer.command("XDEL", &[last.as_bytes()], Expect::Entry)?;
    } else if !is_rewound {
        let header = [&last, "ENTRIESADDED", &added, "MAXDELETEDID", &deleted].map(str::as_bytes);
        writer.command("XSETID", &header, Expect::Entry)?;
    }
    writer.expect_length("XLEN", length);
    writer.command("XLEN", &[], Expect::Length(length))
}
