//! The commands with which tests cause [panics](crate::containment::injected).
//!
//! Each write first adds its member to the set at its key, so that the panic leaves a half-applied command behind.

use core::sync::atomic::Ordering;

use crate::containment::injected::{ARE_ALLOWED, MESSAGE, panic};
use crate::table::prelude::*;
use crate::values::set;

/// No list of commands shows these rows.
#[rustfmt::skip]
pub(crate) const ROWS: &[Spec] = &[
    row!(4080 "panic.read" 2, READ_FAST, ONE LOOK, Set "0.1.0" "O(1)",
        "Panics.", "key", &[], Read(|_, _| panic()), CONSTANT)
        .gossip(|_| panic(), Work::Named),
    row!(4081 "panic.write" 3, GROW_FAST, ONE INSERT, Set "0.1.0" "O(log N)",
        "Panics at every replica, every time.", "key member", &[], Mutate(write_always), Cost::Arguments(TREE_WRITE))
        .gossip(|call| set::gossip::sadd(call).map(|_| panic()), Work::Named),
    row!(4082 "panic.once" 3, GROW_FAST, ONE INSERT, Set "0.1.0" "O(log N)",
        "Panics when a replica first applies it.", "key member", &[], Mutate(write_once), Cost::Arguments(TREE_WRITE))
        .gossip(set::gossip::sadd, Work::Named),
    row!(4083 "panic.at" 3, GROW_FAST, ONE INSERT, Set "0.1.0" "O(log N)",
        "Panics in one process.", "key process-id", &[], Mutate(write_in_process), Cost::Arguments(TREE_WRITE))
        .gossip(set::gossip::sadd, Work::Named),
    row!(4084 "panic.logged" 3, GROW_FAST, ONE INSERT, Set "0.1.0" "O(log N)",
        "Panics when it is applied, but not when it is evaluated.", "key member", &[], Mutate(write_when_logged),
        Cost::Arguments(TREE_WRITE))
        .gossip(set::gossip::sadd, Work::Named),
];

pub(crate) const fn has_row(id: CommandId) -> bool {
    ROWS[0].id.0 <= id.0 && id.0 <= ROWS[ROWS.len() - 1].id.0
}

pub(crate) fn find(name: &[u8]) -> Option<&'static Spec> {
    let row = ROWS.iter().find(|row| name.eq_ignore_ascii_case(row.name.as_bytes()))?;
    crate::table::by_id(row.id).filter(|_| ARE_ALLOWED.load(Ordering::Relaxed))
}

fn write_always(write: &mut Write<'_>, arguments: &Arguments) -> Reply {
    add_and_panic_if(true, write, arguments)
}

fn write_once(write: &mut Write<'_>, arguments: &Arguments) -> Reply {
    let is_first = write.index > write.store.local.repeated_index && !write.store.is_evaluating();
    add_and_panic_if(is_first, write, arguments)
}

fn write_when_logged(write: &mut Write<'_>, arguments: &Arguments) -> Reply {
    add_and_panic_if(!write.store.is_evaluating(), write, arguments)
}

#[allow(clippy::disallowed_methods, reason = "this bug is meant to differ between replicas")]
fn write_in_process(write: &mut Write<'_>, arguments: &Arguments) -> Reply {
    let is_here = argument(arguments, 2) == std::process::id().to_string().as_bytes();
    add_and_panic_if(is_here, write, arguments)
}

fn add_and_panic_if(must_panic: bool, write: &mut Write<'_>, arguments: &Arguments) -> Reply {
    let added = set::commands::sadd(write, arguments)?;
    if !must_panic {
        return Ok(added);
    }
    // A large set is edited in place, so the panic also interrupts the store's accounting.
    write.edit(argument(arguments, 1), Kind::Set, "", |members| {
        members.set_field(MESSAGE.as_bytes(), &[]);
        panic()
    })
}
