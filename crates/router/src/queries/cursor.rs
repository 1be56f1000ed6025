//! Joins `FT.CURSOR` to the node's [cursors](keypact_shared::queries::cursors). A read is a [query](crate::queries) that begins at a cursor's position.

use std::sync::Arc;

use keypact_data::{Command, describe};
use keypact_protocol::GroupId;
use keypact_resp::{ErrorReply, Value};
use keypact_search::{Gather, unknown_index};
use keypact_shared::env::{Env, Shared};
use keypact_shared::queries::cursors::{Bookmark, Page};
use keypact_support::plant::NodeBug;

fn require_index(command: &Command, database: u8, shared: &mut Shared) -> Result<(), ErrorReply> {
    let index =
        shared.indexes.follow(&shared.catalog).find(database, command.argument(2).unwrap_or_default());
    index.map(drop).ok_or_else(|| unknown_index(command))
}

/// The position and the index of an `FT.CURSOR READ`. The cursor keeps to its own index, even if an alias has moved.
pub(crate) fn resume(
    command: &Command,
    database: u8,
    shared: &mut Shared,
) -> Result<(Bookmark, Gather), ErrorReply> {
    require_index(command, database, shared)?;
    let bookmark = shared.cursors.find(database, command)?;
    let index = shared.indexes.find(database, bookmark.cursor.index_name());
    let Some(definition) = index.filter(|definition| bookmark.cursor.suits(definition)) else {
        shared.cursors.close(&bookmark);
        return Err(ErrorReply::err("The index was dropped while the cursor was idle"));
    };
    let gather = Gather::new(Arc::clone(definition)).resuming(&bookmark.cursor, command)?;
    Ok((bookmark, gather))
}

/// Moves a cursor past a page, and returns the reply.
pub(crate) fn commit(page: Page, database: u8, env: &mut Env<'_>) -> Value {
    let now_ns = env.now_ns();
    let shared = &mut *env.shared;
    let bytes_max = shared.memory.budget().cursor_bytes();
    let outcome = shared.cursors.commit(page, database, bytes_max, now_ns);
    shared.cursors.sweep(&mut shared.timers, now_ns);
    outcome.unwrap_or_else(|(error, rows)| {
        shared.discard_reply(rows);
        error.into()
    })
}

/// Answers `FT.CURSOR DEL` and `FT.CURSOR GC`.
pub(crate) fn answer(command: &Command, database: u8, env: &mut Env<'_>) -> Result<Value, ErrorReply> {
    let now_ns = env.now_ns();
    let shared = &mut *env.shared;
    match command.spec().name {
        "ft.cursor|del" => shared.cursors.delete(database, command).map(|()| Value::ok()),
        "ft.cursor|gc" => {
            require_index(command, database, shared)?;
            Ok(Value::Integer(shared.cursors.sweep(&mut shared.timers, now_ns) as i64))
        }
        _ => Ok(describe::help("ft.cursor")),
    }
}

/// The groups that a read leaves out. There are none without the injected bug.
pub(crate) fn skipped_groups(database: u8, shared: &Shared) -> Vec<GroupId> {
    if !NodeBug::CursorSkipsFailover.is_planted() {
        return Vec::new();
    }
    let is_lost = |node| node != shared.options.config.id && !shared.peers.is_alive(node);
    let has_lost_replica = |group: &GroupId| {
        shared.catalog.group(*group).is_some_and(|group| group.replicas.iter().any(|it| is_lost(it.node)))
    };
    shared.catalog.routes().groups(database).iter().copied().filter(has_lost_replica).collect()
}
