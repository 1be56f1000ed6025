//! Stores Keypact's own types in RDB, in the way in which Redis stores the values of modules.
//!
//! ```text
//! value   type 7, id, (2, cursor, 5, chunk) ..., 0
//! id      a name of nine 6-bit characters, then a 10-bit version
//! ```
//! The chunks are those of the type's [scan](crate::values::spec::Chunks). Any reader of RDB can skip such a value, but Redis and Valkey
//! refuse to load it, because they have no module of that name.

use super::codec::Reader;
use super::tag::MODULE;
use super::{VERSION, put_length, put_string, seal};
use crate::values::spec::Module;
use crate::values::{Kind, json, suggestions};

/// These numbers precede the fields of a module's value.
pub(super) const END: u64 = 0;
pub(crate) const UNSIGNED: u64 = 2;
pub(crate) const DOUBLE: u64 = 4;
pub(crate) const STRING: u64 = 5;

const ALPHABET: &[u8; 64] = b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789-_";
const VERSION_BITS: u32 = 10;

fn modules() -> impl Iterator<Item = (Kind, &'static Module)> {
    Kind::ALL.into_iter().filter_map(|kind| Some((kind, kind.spec().rdb.module.as_ref()?)))
}

/// The id of version 0.
fn id_of(name: &str) -> u64 {
    let digit = |character| ALPHABET.iter().position(|known| *known == character).expect("a valid name");
    name.bytes().fold(0, |id, character| id << 6 | digit(character) as u64) << VERSION_BITS
}

pub(super) fn name_of(id: u64) -> String {
    (0..9).map(|at| char::from(ALPHABET[(id >> (58 - 6 * at)) as usize & 63])).collect()
}

/// The type that Keypact stores under this id.
pub(super) fn own_kind(id: u64) -> Option<Kind> {
    modules().find(|(_, module)| id_of(module.name) == id).map(|(kind, _)| kind)
}

/// What an import reports for a value of another server's module.
pub(super) fn refusal(id: u64) -> String {
    let name = name_of(id);
    match modules().find(|(_, module)| module.foreign_names.contains(&&*name)) {
        Some((_, module)) => format!("{} (module type {name})", module.foreign_reason),
        None => format!("module type {name} is not supported"),
    }
}

/// The version of a JSON document with this id, if it can be read.
pub(super) fn json_version(id: u64) -> Option<u64> {
    Some(id ^ id_of(json::rdb::MODULE_NAME)).filter(|version| json::rdb::VERSIONS.contains(version))
}

/// The same for a dictionary of suggestions.
pub(super) fn suggestions_version(id: u64) -> Option<u64> {
    Some(id ^ id_of(suggestions::rdb::MODULE_NAME))
        .filter(|version| *version <= suggestions::rdb::LAST_VERSION)
}

/// Whether a `DUMP` payload claims to hold a module's type that Keypact has.
pub(crate) fn is_own_payload(payload: &[u8]) -> bool {
    let mut reader = Reader::new(payload, 0);
    reader.byte() == Some(MODULE)
        && reader.length().is_some_and(|id| own_kind(id).is_some() || json_version(id).is_some())
}

/// The payload of a value that consists of these chunks, each after its cursor.
pub(crate) fn dump(module: &Module, chunks: impl Iterator<Item = (u64, Vec<u8>)>) -> Vec<u8> {
    let mut out = vec![MODULE];
    put_length(&mut out, id_of(module.name));
    for (cursor, chunk) in chunks {
        [UNSIGNED, cursor, STRING].into_iter().for_each(|number| put_length(&mut out, number));
        put_string(&mut out, &chunk);
    }
    put_length(&mut out, END);
    seal(out, VERSION)
}

/// The payload of a value whose only field is a string.
pub(crate) fn dump_string(name: &str, version: u64, string: &[u8]) -> Vec<u8> {
    dump_fields(name, version, |out| {
        put_length(out, STRING);
        put_string(out, string);
    })
}

/// The payload of a value with any fields.
pub(crate) fn dump_fields(name: &str, version: u64, put_fields: impl FnOnce(&mut Vec<u8>)) -> Vec<u8> {
    let mut out = vec![MODULE];
    put_length(&mut out, id_of(name) | version);
    put_fields(&mut out);
    put_length(&mut out, END);
    seal(out, VERSION)
}
