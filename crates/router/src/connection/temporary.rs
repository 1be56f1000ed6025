//! Notes the uses of temporary indexes, and holds the commands for one that is expiring (`features: search/expiry.rs`).

use bytes::Bytes;
use keypact_catalog::{ExpiryMark, IndexUse, index_key};
use keypact_data::{Command, Family};
use keypact_search::Gather;
use keypact_shared::env::{Env, Shared};

use super::queue::Request;

/// The key of the temporary index that the command names, if it names one.
fn named_by(Request { header, command }: &Request, shared: &mut Shared) -> Option<Bytes> {
    let name = match command.spec().name {
        _ if command.spec().family() != Family::Search => None,
        "ft.info" if command.is_no_touch() => None,
        "ft.aliasadd" | "ft.aliasupdate" => command.argument(2),
        _ => Gather::index_name(command),
    }?;
    let definition = shared.indexes.follow(&shared.catalog).find(header.database, name)?;
    definition.idle_limit_ns().map(|_| index_key(header.database, definition.name()))
}

/// Whether the command must wait until its index is open again, or gone. Waiting is a use, and so opens an index that has not expired yet.
pub(crate) fn must_wait(request: &Request, env: &mut Env<'_>) -> bool {
    named_by(request, env.shared).is_some_and(|index| {
        env.shared.indexes.last_uses.note(&index, env.context.now_ns);
        ExpiryMark::of(env.shared.catalog.tables(), &index).is_some()
    })
}

/// Call this when a command starts. As in Redis, dropping a temporary index deletes its documents even without `DD`.
pub(crate) fn begin_use(request: &mut Request, env: &mut Env<'_>) -> Option<IndexUse> {
    let index = named_by(request, env.shared)?;
    let command = &mut request.command;
    if command.spec().name == "ft.dropindex" && command.argument(2).is_none_or(<[u8]>::is_empty) {
        let mut deleting =
            Command::from_parts(&[b"FT.DROPINDEX", &index[1..], b"DD"]).expect("it has its arity");
        deleting.inherit_caller(command);
        *command = deleting;
    }
    Some(env.shared.indexes.last_uses.note(&index, env.context.now_ns))
}
