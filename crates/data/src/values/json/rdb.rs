//! Documents in `DUMP` payloads and RDB files, as values of Redis's module type. Keypact writes version 3, which is the text.

use std::borrow::Cow;

use super::commands::TEXT_BYTE;
use super::node::Node;
use super::{Rules, cbor, collection_of, parse, print, root};
use crate::store::slot::Slot;
use crate::values::rdb::decode::Part;
use crate::values::rdb::{self, Restore, Target};
use crate::values::spec::Rdb;

pub(crate) const MODULE_NAME: &str = "ReJSON-RL";
const TEXT_VERSION: u64 = 3;
const CBOR_VERSION: u64 = 4;
/// The versions whose first field holds the whole document.
pub(crate) const VERSIONS: core::ops::RangeInclusive<u64> = 2..=CBOR_VERSION;

/// The text of a document, given that field. Returns `None` if it is damaged or beyond the limits.
pub(crate) fn text_of(version: u64, field: &[u8], rules: Rules) -> Option<Cow<'_, [u8]>> {
    Some(if version == CBOR_VERSION {
        print::compact(Node::root(&cbor::decode(field, rules)?)).into()
    } else {
        field.into()
    })
}

/// The text that `JSON.GET` would return for a document, or `None` if that is invalid.
pub fn normalize_json(text: &[u8]) -> Option<Vec<u8>> {
    Some(print::compact(Node::root(&parse::document(text).ok()?)))
}

pub(super) const RDB: Rdb = Rdb {
    dump: |slot, _| rdb::module::dump_string(MODULE_NAME, TEXT_VERSION, &print::compact(root(slot))),
    dump_ns: |collection| collection.memory_bytes() as f64 * TEXT_BYTE,
    restore: |part| matches!(part, Part::Document(_)).then(|| Box::new(Builder(Vec::new())) as _),
    module: None,
};

struct Builder(Vec<u8>);

impl Restore for Builder {
    fn add(&mut self, part: &Part<'_>, target: &Target<'_>) -> Option<()> {
        let Part::Document(text) = part else { return None };
        self.0 = parse::document(text).ok()?;
        (self.0.len() <= target.store.limits.string_bytes(true)).then_some(())
    }

    fn finish(self: Box<Self>, target: &Target<'_>) -> Option<Option<Slot>> {
        target.slot(collection_of(&self.0))
    }
}
