//! Decodes RDB files and `DUMP` payloads of Redis 7 and Valkey 9 into a [`Writer`].

mod input;
mod stream;

use std::io::{self, BufRead};

use keypact_data::rdb::Listpack;
use keypact_data::rdb::tag::*;

use super::writer::{Collection, Writer};
use input::{Input, MAX_STRING_BYTES, damaged, invalid};

/// The version of Redis 7.0.
const MIN_VERSION: u32 = 10;

const MODULE: u8 = 7;
/// Redis used this number only in release candidates.
const VALKEY_EXPIRING_HASH: u8 = 22;
const EXPIRING_HASH: u8 = 24;
const EXPIRING_HASH_LISTPACK: u8 = 25;

const SLOT_INFO: u8 = 244;
const FUNCTION: u8 = 245;
const MODULE_AUX: u8 = 247;
const IDLE: u8 = 248;
const FREQUENCY: u8 = 249;
const AUX: u8 = 250;
const RESIZE: u8 = 251;
const EXPIRY_MS: u8 = 252;
const EXPIRY_SECONDS: u8 = 253;
const SELECT: u8 = 254;
const END: u8 = 255;

/// Returns whether the file had a checksum.
pub(super) fn read_file(source: &mut dyn BufRead, writer: &mut Writer) -> io::Result<bool> {
    let (input, mut expiry) = (&mut Input::new(source), None);
    check_header(&input.array()?)?;
    loop {
        match input.byte()? {
            END => break,
            SELECT => writer.select(input.length()?)?,
            EXPIRY_MS => expiry = Some(i64::from_le_bytes(input.array()?)),
            EXPIRY_SECONDS => expiry = Some(i64::from(u32::from_le_bytes(input.array()?)) * 1_000),
            FREQUENCY => input.skip(1)?,
            IDLE => input.skip_lengths(1)?,
            RESIZE => input.skip_lengths(2)?,
            SLOT_INFO => input.skip_lengths(3)?,
            AUX => drop((input.string()?, input.string()?)),
            FUNCTION => writer.library(&input.string()?.ok_or_else(damaged)?)?,
            MODULE_AUX => writer.omit("module data", &skip_module(input)?),
            tag @ 0x80.. => {
                return Err(invalid(format!("record type {tag} is unknown, or the data is damaged")));
            }
            tag => {
                let key = input.string()?.ok_or_else(|| invalid("a key name is too long"))?;
                writer.begin(key, expiry.take());
                read_value(input, tag, writer)?;
                writer.finish()?;
            }
        }
    }
    check_end(input)
}

pub(super) fn read_payload(source: &mut dyn BufRead, writer: &mut Writer) -> io::Result<()> {
    let input = &mut Input::new(source);
    let tag = input.byte()?;
    read_value(input, tag, writer)?;
    let _version: [u8; 2] = input.array()?;
    check_end(input).map(drop)
}

fn check_header(header: &[u8; 9]) -> io::Result<()> {
    let digits = header.strip_prefix(b"REDIS").or_else(|| header.strip_prefix(b"VALKEY"));
    match digits.and_then(|digits| String::from_utf8_lossy(digits).parse::<u32>().ok()) {
        Some(MIN_VERSION..) => Ok(()),
        Some(version) => Err(invalid(format!(
            "RDB version {version} is too old; load it into Redis 7 and import from there"
        ))),
        None => Err(invalid("not an RDB file; if it is compressed, unpack it first")),
    }
}

fn check_end(input: &mut Input<'_>) -> io::Result<bool> {
    let (computed, stored) = (input.checksum, u64::from_le_bytes(input.array()?));
    if stored != 0 && stored != computed {
        return Err(invalid("the checksum does not match, so the data is damaged"));
    }
    if !input.is_at_end()? {
        return Err(invalid("more data follows the checksum; append-only files are not supported"));
    }
    Ok(stored != 0)
}

/// A string of a value. One that is too long fails its key.
fn element(input: &mut Input<'_>, writer: &mut Writer) -> io::Result<Option<Vec<u8>>> {
    let string = input.string()?;
    if string.is_none() {
        writer.fail(format!("a part of it exceeds the limit of {MAX_STRING_BYTES} bytes"));
    }
    Ok(string)
}

fn read_value(input: &mut Input<'_>, tag: u8, writer: &mut Writer) -> io::Result<()> {
    let collection = match tag {
        STRING => return element(input, writer)?.map_or(Ok(()), |value| writer.string(&value)),
        STREAM_1 | STREAM_2 | STREAM_3 => return stream::read(input, tag, writer),
        MODULE => return skip_module(input).map(|reason| writer.fail(reason)),
        VALKEY_EXPIRING_HASH | EXPIRING_HASH | EXPIRING_HASH_LISTPACK => {
            writer.fail("hash field expiry is not supported");
            return skip_expiring_hash(input, tag);
        }
        LIST | QUICKLIST => Collection::List,
        SET | INTSET | SET_LISTPACK => Collection::Set,
        HASH | HASH_LISTPACK => Collection::Hash,
        SORTED_SET | SORTED_SET_LISTPACK => Collection::SortedSet,
        _ => return Err(invalid(format!("value type {tag} is unknown, or the data is damaged"))),
    };
    match tag {
        LIST | SET | HASH | SORTED_SET => {
            (0..input.length()?).try_for_each(|_| read_item(input, collection, writer))
        }
        // A node is either one large element or a listpack.
        QUICKLIST => (0..input.length()?).try_for_each(|_| match input.length()? {
            1 => read_item(input, collection, writer),
            2 => read_listpack(input, collection, writer),
            _ => Err(damaged()),
        }),
        INTSET => read_intset(input, writer),
        _ => read_listpack(input, collection, writer),
    }
}

fn read_item(input: &mut Input<'_>, collection: Collection, writer: &mut Writer) -> io::Result<()> {
    let first = element(input, writer)?.unwrap_or_default();
    let second = match collection {
        Collection::Hash => element(input, writer)?.unwrap_or_default(),
        Collection::SortedSet => format!("{:e}", f64::from_le_bytes(input.array()?)).into_bytes(),
        Collection::List | Collection::Set => Vec::new(),
    };
    writer.item(collection, &first, &second)
}

fn read_listpack(input: &mut Input<'_>, collection: Collection, writer: &mut Writer) -> io::Result<()> {
    let Some(bytes) = element(input, writer)? else { return Ok(()) };
    let mut elements = Listpack::new(&bytes).ok_or_else(damaged)?;
    while !elements.is_empty() {
        let first = elements.element().ok_or_else(damaged)?;
        let second = if collection.width() == 2 {
            elements.element().ok_or_else(damaged)?
        } else {
            Default::default()
        };
        writer.item(collection, &first, &second)?;
    }
    Ok(())
}

fn read_intset(input: &mut Input<'_>, writer: &mut Writer) -> io::Result<()> {
    let Some(bytes) = element(input, writer)? else { return Ok(()) };
    let [width @ (2 | 4 | 8), 0, 0, 0, _, _, _, _, members @ ..] = &bytes[..] else { return Err(damaged()) };
    members.chunks_exact(usize::from(*width)).try_for_each(|member| {
        let mut wide = [0; 8];
        wide[8 - member.len()..].copy_from_slice(member);
        let number = i64::from_le_bytes(wide) >> (64 - 8 * width);
        writer.item(Collection::Set, number.to_string().as_bytes(), &[])
    })
}

fn skip_expiring_hash(input: &mut Input<'_>, tag: u8) -> io::Result<()> {
    // Redis stores the earliest expiry time, and an offset before each field. Valkey stores a time after each value.
    let (header_bytes, offsets, trailer_bytes) =
        if tag == VALKEY_EXPIRING_HASH { (0, 0, 8) } else { (8, 1, 0) };
    input.skip(header_bytes)?;
    if tag == EXPIRING_HASH_LISTPACK {
        return input.string().map(drop);
    }
    (0..input.length()?).try_for_each(|_| {
        input.skip_lengths(offsets)?;
        drop((input.string()?, input.string()?));
        input.skip(trailer_bytes)
    })
}

/// Skips a module's typed fields, and returns the reason to report.
fn skip_module(input: &mut Input<'_>) -> io::Result<String> {
    // The ID is a name of nine 6-bit characters, then a 10-bit version.
    let id = input.length()?;
    let alphabet = ('A'..='Z').chain('a'..='z').chain('0'..='9').chain(['-', '_']);
    let name: String =
        (0..9).filter_map(|at| alphabet.clone().nth((id >> (58 - 6 * at)) as usize & 63)).collect();
    loop {
        match input.length()? {
            0 => return Ok(format!("module type {name} is not supported")),
            1 | 2 => input.skip_lengths(1)?,
            3 => input.skip(4)?,
            4 => input.skip(8)?,
            5 => drop(input.string()?),
            _ => return Err(damaged()),
        }
    }
}
