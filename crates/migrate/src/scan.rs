//! Reads a running server with `SCAN` and `DUMP`, which need no fork and work on managed services.

use std::io;

use bytes::BytesMut;
use keypact_data::internal::values::{Kind, Shape};
use keypact_resp::encode_command;

use super::peer::{Head, Peer, unexpected};
use super::rdb;
use super::writer::Writer;
use crate::clock::{Clock, unknown_time};
use crate::output::note;

/// The source buffers the replies of one pipeline, whose length adapts to keep them near this size.
const WINDOW_BYTES: u64 = 4 << 20;
const MAX_WINDOW_KEYS: usize = 1_024;

/// Returns whether the server also has search indexes.
pub(super) fn copy(peer: &mut Peer, writer: &mut Writer) -> io::Result<bool> {
    // Redis Cluster, or Keypact with `local_scans`.
    if peer.info("cluster")?.contains("cluster_enabled:1") {
        writer
            .omit("the keys of other nodes", "this node lists only its own; repeat for each with --replace");
    }
    peer.rule_out_stale_reads()?.unwrap_or_else(note);
    copy_functions(peer, writer)?;
    let has_indexes =
        peer.call(&[b"INFO", b"search"])?.is_ok_and(|info| crate::indexes::exist(&info.concat()));
    let key_counts = peer.key_counts(writer.only_database())?;
    let copied = key_counts.iter().filter(|(database, _)| writer.copies(**database));
    writer.meter().expect(copied.map(|(_, keys)| keys).sum());
    for database in key_counts.into_keys() {
        if writer.enter(database)? {
            copy_database(peer, (database, b"*"), writer, |_| Ok(()))?;
        } else {
            note(format!(
                "database {database} also holds keys; to copy all databases, end the URL after the port"
            ));
        }
    }
    Ok(has_indexes)
}

/// Copies the keys that match a glob pattern. `on_page` sees their names first, and may remove some or end the copy.
///
/// The writer must have entered the database.
pub(super) fn copy_database(
    peer: &mut Peer,
    (database, pattern): (u64, &[u8]),
    writer: &mut Writer,
    mut on_page: impl FnMut(&mut Vec<Vec<u8>>) -> io::Result<()>,
) -> io::Result<()> {
    let options: &[&[u8]] = if pattern == b"*" { &[] } else { &[b"MATCH", pattern] };
    // Redis has `PEXPIRETIME` since 7.0. The call is incomplete, so it needs no key.
    let has_expire_time = !peer.call(&[b"PEXPIRETIME"])?.is_err_and(|error| is_unknown_command(&error));
    let clock = if has_expire_time { None } else { Some(Clock::read(peer)?.ok_or_else(unknown_time)?) };
    peer.require(&[b"SELECT", database.to_string().as_bytes()])?;
    let (mut cursor, mut window) = (b"0".to_vec(), 1);
    loop {
        let mut reply =
            peer.require(&[&[b"SCAN", &cursor[..], b"COUNT", b"1000"], options].concat())?.into_iter();
        cursor = reply.next().ok_or_else(unexpected)?;
        let mut wanted: Vec<Vec<u8>> = reply.collect();
        on_page(&mut wanted)?;
        let mut keys = &wanted[..];
        while let Some(part @ [_, ..]) = keys.split_off(..window.min(keys.len())) {
            let bytes_per_key = copy_keys(peer, part, clock, writer)? / part.len() as u64;
            window =
                ((WINDOW_BYTES / bytes_per_key.max(1)) as usize).clamp(1, MAX_WINDOW_KEYS.min(2 * window));
        }
        if cursor == b"0" {
            return Ok(());
        }
    }
}

fn is_unknown_command(error: &str) -> bool {
    error.starts_with("ERR unknown command")
}

fn copy_functions(peer: &mut Peer, writer: &mut Writer) -> io::Result<()> {
    match peer.call(&[b"FUNCTION", b"LIST", b"WITHCODE"])? {
        Ok(items) => {
            let is_code = |pair: &&[Vec<u8>]| pair[0] == b"library_code" && pair[1].starts_with(b"#!");
            items.windows(2).filter(is_code).try_for_each(|pair| writer.library(&pair[1]))?;
        }
        Err(error) if is_unknown_command(&error) && is_before_functions(&peer.info("server")?) => {}
        Err(error) => writer.omit("function libraries", &error),
    }
    Ok(())
}

/// A later server that does not know `FUNCTION` has it renamed, and may hold libraries.
fn is_before_functions(info: &str) -> bool {
    let major = |line: &str| line.strip_prefix("redis_version:")?.split('.').next()?.parse::<u32>().ok();
    info.lines().find_map(major).is_some_and(|major| major < 7)
}

/// Returns the size of the keys' payloads. `clock` is that of a source which tells only remaining times.
fn copy_keys(
    peer: &mut Peer,
    keys: &[Vec<u8>],
    clock: Option<Clock>,
    writer: &mut Writer,
) -> io::Result<u64> {
    let (mut commands, mut total_bytes, mut undumpable) = (BytesMut::new(), 0_u64, Vec::new());
    let (expiry_command, base_ms) = clock.map_or(("PEXPIRETIME", 0), |clock| ("PTTL", clock.now_ms()));
    for key in keys {
        encode_command(&[expiry_command.as_bytes(), key], &mut commands);
        encode_command(&[b"DUMP", key], &mut commands);
    }
    peer.send_encoded(&commands)?;
    let meter = writer.meter();
    for key in keys {
        meter.advance(1);
        let expiry = match peer.head()? {
            Head::Integer(-1) => Ok(None),
            // A missing key gives -2, which counts as expired.
            Head::Integer(..0) => Ok(Some(0)),
            Head::Integer(ms) => Ok(Some(base_ms.saturating_add(ms))),
            Head::Error(error) => Err(error),
            _ => return Err(unexpected()),
        };
        match (expiry, peer.head()?) {
            (Ok(expiry), Head::Error(error)) if is_refused_by_gossip(&error) => {
                undumpable.push((key, expiry))
            }
            (expiry, head) => {
                writer.begin(key.clone(), expiry.clone().unwrap_or_default());
                expiry.map(drop).unwrap_or_else(|error| writer.fail(error));
                total_bytes = total_bytes.saturating_add(copy_payload(peer, head, writer)?);
                writer.finish()?;
            }
        }
    }
    for (key, expiry) in undumpable {
        writer.begin(key.clone(), expiry);
        copy_gossip_value(peer, key, writer)?;
        writer.finish()?;
    }
    Ok(total_bytes)
}

fn copy_payload(peer: &mut Peer, head: Head, writer: &mut Writer) -> io::Result<u64> {
    match head {
        Head::Bulk(length) => {
            let mut payload = peer.body(length);
            match rdb::read_payload(&mut payload, writer) {
                Err(error) if error.kind() == io::ErrorKind::InvalidData => writer.fail(error),
                result => result?,
            }
            let unread = payload.limit();
            return peer.end_bulk(unread).map(|()| length);
        }
        Head::Error(error) if error.starts_with("CLUSTERDOWN") => return Err(io::Error::other(error)),
        Head::Error(error) => writer.fail(error),
        Head::Null => {}
        _ => return Err(unexpected()),
    }
    Ok(0)
}

/// Gossip keyspaces have no `DUMP` before cluster version 3, and limit what one command reads.
fn is_refused_by_gossip(error: &str) -> bool {
    error.starts_with("UNSUPPORTED") || error == "ERR the command would read more than 512 MiB"
}

fn copy_gossip_value(peer: &mut Peer, key: &[u8], writer: &mut Writer) -> io::Result<()> {
    let kind = Kind::from_name(&peer.require(&[b"TYPE", key])?.concat()).unwrap_or(Kind::String);
    let scan = match kind.commands().shape {
        Shape::Named(named) => named.scan.as_bytes(),
        // In one command, because a concurrent pop would shift the indexes.
        Shape::Sequence => {
            let elements = peer.require(&[b"LRANGE", key, b"0", b"-1"])?;
            return elements.iter().try_for_each(|element| writer.item(kind, &[], element));
        }
        _ => return peer.require(&[b"GET", key])?.iter().try_for_each(|value| writer.string(value)),
    };
    let mut cursor = b"0".to_vec();
    loop {
        let reply = peer.require(&[scan, key, &cursor, b"COUNT", b"100"])?;
        let (next, elements) = reply.split_first().ok_or_else(unexpected)?;
        for item in elements.chunks_exact(kind.commands().width()) {
            writer.item(kind, &item[0], item.get(1).map_or(&[], Vec::as_slice))?;
        }
        if next == b"0" {
            return Ok(());
        }
        cursor.clone_from(next);
    }
}
