//! In RDB, a string value is its type tag followed by one RDB string. A paged string is written contiguously.

use crate::store::slot::Slot;
use crate::values::rdb::decode::Part;
use crate::values::rdb::{Restore, Target, VERSION, put_string, seal, tag};
use crate::values::spec::Rdb;

pub(super) const FORMAT: Rdb = Rdb {
    dump: |slot, _| {
        let mut out = vec![tag::STRING];
        put_string(&mut out, &slot.text().whole());
        seal(out, VERSION)
    },
    dump_ns: |_| 0.0,
    restore: |part| matches!(part, Part::String(_)).then(|| Box::new(Builder(None)) as _),
    module: None,
};

struct Builder(Option<Slot>);

impl Restore for Builder {
    fn add(&mut self, part: &Part<'_>, target: &Target<'_>) -> Option<()> {
        let Part::String(text) = *part else { return None };
        self.0 = Some(Slot::of_string(target.key, text, None));
        Some(())
    }

    fn finish(self: Box<Self>, _: &Target<'_>) -> Option<Option<Slot>> {
        Some(self.0)
    }
}
