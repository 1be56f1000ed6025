//! The connection that receives a source's keyspace events.

use std::collections::BTreeSet;
use std::io;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use bytes::BytesMut;
use keypact_resp::ValueParser;

use super::setting::PROBE_PREFIX;
use crate::host::Instant;
use crate::import::feed::{SAMPLE_INTERVAL, SILENCE_LIMIT};
use crate::import::task::{Key, Task};
use crate::link::{LIMITS, Link, bytes, error_in, item, number, permanent};
use crate::peer::Peer;

pub(super) const IDLE_WAIT: Duration = Duration::from_millis(10);

/// What one subscription has received.
#[derive(Default)]
pub(super) struct Inbox {
    pub(super) keys: BTreeSet<Key>,
    pub(super) events: u64,
    pub(super) is_flushed: bool,
    pub(super) is_closed: bool,
}

pub(super) fn lock(inbox: &Mutex<Inbox>) -> MutexGuard<'_, Inbox> {
    inbox.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Also returns whether the connection will hear of flushes.
///
/// A server tells its tracking clients whenever it drops its keys, which includes loading a primary's snapshot. This client reads no
/// keys, so it gets no other invalidations.
pub(super) fn subscribe(source: &Link) -> io::Result<(Peer, bool)> {
    let mut peer = source.dial()?;
    let id = peer.call(&[b"CLIENT", b"ID"])?.unwrap_or_default().concat();
    let hears_flushes = peer.call(&[b"CLIENT", b"TRACKING", b"ON", b"REDIRECT", &id])?.is_ok();
    peer.call(&[b"PSUBSCRIBE", b"__keyevent@*__:*"])?
        .map_err(|error| permanent(format!("the source refuses PSUBSCRIBE: {error}")))?;
    Ok((peer, hears_flushes))
}

/// Receives events until `is_done`. The reply to a `PING` follows all earlier events, which makes it a sample of the source's progress.
pub(super) fn listen(
    task: &Task,
    mut peer: Peer,
    inbox: &Mutex<Inbox>,
    is_done: &AtomicBool,
) -> io::Result<()> {
    let (mut input, mut parser) = (BytesMut::new(), ValueParser::new(LIMITS));
    let (mut pinged_at, mut awaits_pong, mut read_at) = (Instant::now(), false, Instant::now());
    peer.set_timeout(IDLE_WAIT)?;
    while !is_done.load(Relaxed) {
        if !awaits_pong && pinged_at.elapsed() >= SAMPLE_INTERVAL {
            (pinged_at, awaits_pong) = (Instant::now(), true);
            peer.send(&[b"PING"])?;
        }
        if peer.read_into(&mut input)? {
            read_at = Instant::now();
        } else if read_at.elapsed() > SILENCE_LIMIT {
            return Err(io::Error::other("the server does not answer"));
        }
        let mut inbox = lock(inbox);
        while let Some(message) = parser.next(&mut input).map_err(io::Error::other)? {
            error_in(&message).map_or(Ok(()), |error| Err(io::Error::other(error)))?;
            match bytes(item(&message, 0)) {
                b"pmessage" => {
                    let key = bytes(item(&message, 3));
                    if let Some(database) = event_database(bytes(item(&message, 2)))
                        && task.follows(database)
                        && !key.starts_with(PROBE_PREFIX.as_bytes())
                    {
                        inbox.keys.insert((database, key.to_vec()));
                        inbox.events += 1;
                    }
                }
                b"message" => inbox.is_flushed = true,
                _ => {
                    task.progress().record_sample(pinged_at, inbox.events);
                    awaits_pong = false;
                }
            }
        }
    }
    Ok(())
}

fn event_database(channel: &[u8]) -> Option<u64> {
    number(channel.strip_prefix(b"__keyevent@")?.split(|byte| *byte == b'_').next()?)
}
