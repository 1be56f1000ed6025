//! Dictionaries in `DUMP` payloads and RDB files, as values of Redis's module type.
//!
//! ```text
//! count, (text, weight, payload from version 1 on, an unused number from version 2 on) ...
//! ```
//! Both strings end with a zero byte. Keypact writes version 1, which older releases of Redis also read.

use super::{Suggestion, as_text, find, has_valid_length};
use crate::command::cost::weights::ITEM;
use crate::containers::join;
use crate::store::slot::Slot;
use crate::values::Kind;
use crate::values::collection::Collection;
use crate::values::rdb::decode::Part;
use crate::values::rdb::module::{self, DOUBLE, STRING, UNSIGNED};
use crate::values::rdb::{Restore, Target, put_length, put_string};
use crate::values::spec::Rdb;

pub(crate) const MODULE_NAME: &str = "trietype0";
pub(crate) const PAYLOAD_VERSION: u64 = 1;
pub(crate) const LAST_VERSION: u64 = 2;

pub(super) const RDB: Rdb = Rdb {
    dump: |slot, _| {
        module::dump_fields(MODULE_NAME, PAYLOAD_VERSION, |out| put_fields(&slot.collection(), out))
    },
    dump_ns: |dictionary| dictionary.len() as f64 * ITEM,
    restore: |part| {
        matches!(part, Part::Suggestion(_))
            .then(|| Box::new(Builder(Collection::new(Kind::Suggestions))) as _)
    },
    module: None,
};

fn put_fields(dictionary: &Collection<'_>, out: &mut Vec<u8>) {
    put_length(out, UNSIGNED);
    put_length(out, dictionary.len() as u64);
    for Suggestion { text, weight, payload } in dictionary.iter().map(Suggestion::of) {
        put_length(out, STRING);
        put_string(out, &join(&[text, &[0]]));
        put_length(out, DOUBLE);
        out.extend_from_slice(&f64::from(weight).to_le_bytes());
        put_length(out, STRING);
        put_string(out, &join(&[payload, &[0]]));
    }
}

struct Builder(Collection<'static>);

impl Restore for Builder {
    fn add(&mut self, part: &Part<'_>, target: &Target<'_>) -> Option<()> {
        let Part::Suggestion(suggestion) = part else { return None };
        as_text(suggestion.text).filter(|text| has_valid_length(text) && !suggestion.weight.is_nan())?;
        let (rank, None) = find(&self.0, suggestion.text) else { return None };
        self.0.insert(rank, (suggestion.text, &suggestion.value()));
        (self.0.memory_bytes() <= target.max_bytes).then_some(())
    }

    fn finish(self: Box<Self>, target: &Target<'_>) -> Option<Option<Slot>> {
        target.slot(self.0)
    }
}
