//! The contents of a file of changes. A file holds whole transactions, and all changes of one have the same time.
//!
//! ```text
//! entry: tag u8, Unix milliseconds u64, number of fields u32, then each field's length u32 and bytes; little-endian
//!
//! 1  a change    keyspace, operation, key, values
//! 2  a flush     keyspace
//! 3  keyspaces   all of them with their policies, as in the manifest
//! 4  rows        all catalog rows, as in the full backup
//! 5  a mark      none; periodic copies are stored as differences
//! ```

use bytes::{Buf, BufMut};
use keypact_backup::Keyspace;
use keypact_client::feed::Change;

use super::session::Error;

const CHANGE: u8 = 1;
const FLUSH: u8 = 2;
const KEYSPACES: u8 = 3;
const ROWS: u8 = 4;
const DIFFERENCES: u8 = 5;

pub enum Entry<'a> {
    Change { keyspace: &'a str, operation: &'a [u8], key: &'a [u8], values: &'a [&'a [u8]] },
    Flush { keyspace: &'a str },
    Keyspaces(Vec<Keyspace>),
    Rows(&'a [u8]),
}

fn put<'a>(tag: u8, time_ms: u64, fields: impl Iterator<Item = &'a [u8]> + Clone, out: &mut Vec<u8>) {
    out.put_u8(tag);
    out.put_u64_le(time_ms);
    out.put_u32_le(u32::try_from(fields.clone().count()).expect("a reply has fewer than 2^32 elements"));
    for field in fields {
        out.put_u32_le(u32::try_from(field.len()).expect("a string has less than 4 GiB"));
        out.put_slice(field);
    }
}

pub fn put_change(change: &Change, out: &mut Vec<u8>) {
    let Change { keyspace, operation, values, time_ms, .. } = change;
    match &change.key {
        Some(key) => {
            let fields = [keyspace, operation, key].into_iter().chain(values);
            put(CHANGE, *time_ms, fields.map(|field| &field[..]), out);
        }
        None => put(FLUSH, *time_ms, [&keyspace[..]].into_iter(), out),
    }
}

pub fn put_keyspaces(time_ms: u64, keyspaces: &[Keyspace], out: &mut Vec<u8>) {
    let json = serde_json::to_vec(keyspaces).expect("all keys are strings");
    put(KEYSPACES, time_ms, [&json[..]].into_iter(), out);
}

pub fn put_rows(time_ms: u64, rows: &[u8], out: &mut Vec<u8>) {
    put(ROWS, time_ms, [rows].into_iter(), out);
}

/// Releases refuse a backup with this entry. They do not see differences, and would restore older keys instead.
pub(super) fn put_differences_mark(time_ms: u64, out: &mut Vec<u8>) {
    put(DIFFERENCES, time_ms, std::iter::empty(), out);
}

/// Returns the tag and the time.
fn take<'a>(bytes: &mut &'a [u8], fields: &mut Vec<&'a [u8]>) -> Option<(u8, u64)> {
    let (tag, time_ms) = (bytes.try_get_u8().ok()?, bytes.try_get_u64_le().ok()?);
    fields.clear();
    for _ in 0..bytes.try_get_u32_le().ok()? {
        let length = bytes.try_get_u32_le().ok()? as usize;
        fields.push(bytes.split_off(..length)?);
    }
    Some((tag, time_ms))
}

fn parse<'a>(tag: u8, fields: &'a [&'a [u8]]) -> Option<Entry<'a>> {
    Some(match (tag, fields) {
        (CHANGE, [keyspace, operation, key, values @ ..]) => {
            Entry::Change { keyspace: str::from_utf8(keyspace).ok()?, operation, key, values }
        }
        (FLUSH, [keyspace]) => Entry::Flush { keyspace: str::from_utf8(keyspace).ok()? },
        (KEYSPACES, [json]) => Entry::Keyspaces(serde_json::from_slice(json).ok()?),
        (ROWS, [rows]) => Entry::Rows(rows),
        _ => return None,
    })
}

/// Passes on each entry with its time.
pub fn visit(
    mut bytes: &[u8],
    mut each: impl FnMut(u64, Entry<'_>) -> Result<(), Error>,
) -> Result<(), Error> {
    let unknown = || Error::Invalid(String::from("the backup has changes that this release cannot read"));
    let mut fields = Vec::new();
    while !bytes.is_empty() {
        let (tag, time_ms) = take(&mut bytes, &mut fields).ok_or_else(unknown)?;
        if tag != DIFFERENCES {
            each(time_ms, parse(tag, &fields).ok_or_else(unknown)?)?;
        }
    }
    Ok(())
}
