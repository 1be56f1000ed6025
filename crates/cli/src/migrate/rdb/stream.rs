//! Streams of any length, with their consumer groups.
//!
//! No command recreates a pending entry whose message was deleted, or a consumer's idle time. So the groups are sent as a
//! `RESTORE` of an empty stream, and the entries follow by `XADD`. RDB has the entries first, so they wait in a spool.

use std::io;

use keypact_data::rdb::tag::{STREAM_1, STREAM_3};
use keypact_data::rdb::{Listpack, crc64_update};

use super::element;
use super::input::{Input, damaged};
use crate::migrate::spool::Spool;
use crate::migrate::writer::{Expect, Writer};

const DELETED: i64 = 1;
/// The entry has only values, for the field names at the start of its node.
const SAME_FIELDS: i64 = 2;

fn put_length(out: &mut Vec<u8>, length: u64) {
    out.push(0x81);
    out.extend(length.to_be_bytes());
}

fn read_id(input: &mut Input<'_>) -> io::Result<(u64, u64)> {
    Ok((input.length()?, input.length()?))
}

fn id_text((ms, sequence): (u64, u64)) -> String {
    format!("{ms}-{sequence}")
}

pub(super) fn read(input: &mut Input<'_>, tag: u8, writer: &mut Writer) -> io::Result<()> {
    let (nodes, mut spool) = (input.length()?, Spool::default());
    for _ in 0..nodes {
        let (Some(base), Some(node)) = (element(input, writer)?, element(input, writer)?) else { continue };
        if writer.is_ignoring() {
            write_node(&base, &node, writer)?;
        } else if let Err(error) = spool.push([&base, &node]) {
            writer.fail(error);
        }
    }
    let (length, last) = (input.length()?, read_id(input)?);
    // No nodes, no entries, and the last ID 0-0.
    let (mut empty, mut max_deleted, mut added) = (vec![tag, 0, 0, 0, 0], (0, 0), length);
    if tag != STREAM_1 {
        (_, max_deleted, added) = (read_id(input)?, read_id(input)?, input.length()?);
        empty.extend([0; 4]);
        put_length(&mut empty, added);
    }
    input.capture = Some(empty);
    (0..input.length()?).try_for_each(|_| skip_group(input, tag))?;
    let Some(mut payload) = input.capture.take() else {
        writer.fail("its groups have too many pending entries");
        return Ok(());
    };
    payload.extend(if tag == STREAM_3 { 11_u16 } else { 10 }.to_le_bytes());
    payload.extend(crc64_update(0, &payload).to_le_bytes());
    writer.command("RESTORE", &[b"0", &payload, b"REPLACE"], Expect::Success)?;
    let mut spooled = spool.into_records()?;
    while !writer.is_ignoring()
        && let Some([base, node]) = spooled.next().transpose()?
    {
        write_node(&base, &node, writer)?;
    }
    let (highest, added, deleted) = (id_text(last.max(max_deleted)), added.to_string(), id_text(max_deleted));
    let header = [&highest, "ENTRIESADDED", &added, "MAXDELETEDID", &deleted].map(str::as_bytes);
    writer.command("XSETID", &header, Expect::Entry)?;
    // `XSETID` accepts an ID below the highest deleted one only without `MAXDELETEDID`.
    if last < max_deleted {
        writer.command("XSETID", &[id_text(last).as_bytes()], Expect::Entry)?;
    }
    writer.expect_length("XLEN", length);
    writer.command("XLEN", &[], Expect::Length(length))
}

fn skip_group(input: &mut Input<'_>, tag: u8) -> io::Result<()> {
    // Name, last delivered ID, entries read.
    input.string()?;
    input.skip_lengths(if tag == STREAM_1 { 2 } else { 3 })?;
    // Pending entries: ID, delivery time, delivery count.
    (0..input.length()?).try_for_each(|_| input.skip(24).and_then(|()| input.skip_lengths(1)))?;
    // Consumers: name, times, pending IDs.
    (0..input.length()?).try_for_each(|_| {
        input.string()?;
        input.skip(if tag == STREAM_3 { 16 } else { 8 })?;
        let pending = input.length()?;
        input.skip(pending.saturating_mul(16))
    })
}

fn write_node(base: &[u8], bytes: &[u8], writer: &mut Writer) -> io::Result<()> {
    let base = u128::from_be_bytes(base.try_into().map_err(|_| damaged())?);
    let node = &mut Listpack::new(bytes).ok_or_else(damaged)?;
    let integer = |node: &mut Listpack<'_>| node.integer().ok_or_else(damaged);
    let (_live, _deleted, shared) = (integer(node)?, integer(node)?, integer(node)?);
    let names = (0..shared).map(|_| node.element()).collect::<Option<Vec<_>>>().ok_or_else(damaged)?;
    integer(node)?;
    while !node.is_empty() {
        let (flags, ms, sequence) = (integer(node)?, integer(node)?, integer(node)?);
        let id = format!(
            "{}-{}",
            ((base >> 64) as u64).wrapping_add_signed(ms),
            (base as u64).wrapping_add_signed(sequence)
        );
        let count = if flags & SAME_FIELDS == 0 { integer(node)?.saturating_mul(2) } else { shared };
        let elements = (0..count).map(|_| node.element()).collect::<Option<Vec<_>>>().ok_or_else(damaged)?;
        integer(node)?;
        let mut arguments = vec![id.as_bytes()];
        for (index, element) in elements.iter().enumerate() {
            arguments.extend(names.get(index).filter(|_| flags & SAME_FIELDS != 0).map(|name| &name[..]));
            arguments.push(element);
        }
        if flags & DELETED == 0 {
            writer.command("XADD", &arguments, Expect::Entry)?;
        }
    }
    Ok(())
}
