//! Function libraries of a running server.

use std::io;

use keypact_node::internal::sorted::{SortedMap, SortedSet};
use keypact_resp::Value;

use super::link::{Link, bytes, error_in, field, items, text};

/// Code by name, or the server's refusal.
pub(super) fn list(link: &mut Link) -> io::Result<Result<SortedMap<String, Vec<u8>>, String>> {
    let reply = link.call(&[b"FUNCTION", b"LIST", b"WITHCODE"])?;
    Ok(error_in(&reply).map_or_else(|| Ok(parse(&reply)), Err))
}

/// Code by name, from the reply to `FUNCTION LIST WITHCODE`.
pub(super) fn parse(reply: &Value) -> SortedMap<String, Vec<u8>> {
    let entry =
        |library| (text(field(library, "library_name")), bytes(field(library, "library_code")).to_vec());
    items(reply).iter().map(entry).collect()
}

/// Gives the target the `wanted` libraries, and deletes those that were `copied` earlier and are no longer wanted.
pub(super) fn mirror(
    wanted: &SortedMap<String, Vec<u8>>,
    target: &mut Link,
    copied: &mut SortedSet<String>,
) -> io::Result<()> {
    if wanted.is_empty() && copied.is_empty() {
        return Ok(());
    }
    let present = list(target)?.unwrap_or_default();
    // A function may have moved to another library, so the outdated ones go first.
    for (name, code) in &present {
        if copied.contains(name) && wanted.get(name) != Some(code) {
            target.call(&[b"FUNCTION", b"DELETE", name.as_bytes()])?;
        }
    }
    for (_, code) in wanted.iter().filter(|(name, code)| present.get(*name) != Some(code)) {
        target.require(&[b"FUNCTION", b"LOAD", b"REPLACE", code])?;
    }
    *copied = wanted.keys().cloned().collect();
    Ok(())
}
