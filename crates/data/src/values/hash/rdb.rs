//! This module converts hashes to and from RDB. If a field has a deadline, Redis and Valkey each refuse the other's encoding:
//!
//! ```text
//! Redis 7.4   type 24, earliest deadline u64, number of fields
//!             for each field: 0 or (its deadline - the earliest + 1), field, value
//! Valkey 9    type 22, number of fields
//!             for each field: field, value, its deadline or -1 as i64
//! ```

use super::deadlines::MAX_FIELD_DEADLINE_MS;
use crate::command::cost::weights::TREE_READ;
use crate::containers::{packed, u64_at};
use crate::store::slot::Slot;
use crate::values::Kind;
use crate::values::collection::Collection;
use crate::values::rdb::decode::Part;
use crate::values::rdb::format::FileFormat;
use crate::values::rdb::tag::{EXPIRING_HASH, HASH, VALKEY_EXPIRING_HASH};
use crate::values::rdb::{
    self, Batch, DumpOptions, Restore, Target, VALKEY_VERSION, put_length, put_string, seal,
};
use crate::values::spec::Rdb;

/// The version of Redis 7.4.
const VERSION: u16 = 12;

pub(super) const FORMAT: Rdb = Rdb {
    dump,
    dump_ns: |hash| rdb::scan_ns(hash) + (hash.deadline_count().min(1) * hash.len()) as f64 * TREE_READ,
    restore: |part| {
        let builder = || Box::new(Builder { fields: Batch::of_map(Kind::Hash), deadlines: Vec::new() }) as _;
        matches!(part, Part::Field { .. }).then(builder)
    },
    module: None,
};

fn dump(slot: &Slot, options: DumpOptions) -> Vec<u8> {
    let hash = slot.collection().without_expired(options.at_ms);
    match options.format {
        _ if hash.deadline_count() == 0 => rdb::dump_items(HASH, &hash, |out| {
            hash.fields().flat_map(<[_; 2]>::from).for_each(|part| put_string(out, part));
        }),
        FileFormat::Redis => dump_for_redis(&hash, options.clock_offset_ms),
        FileFormat::Valkey => dump_for_valkey(&hash),
    }
}

fn dump_for_redis(hash: &Collection<'_>, clock_offset_ms: u64) -> Vec<u8> {
    let unix_ms = |stamp_ms: u64| stamp_ms.saturating_sub(clock_offset_ms).clamp(1, MAX_FIELD_DEADLINE_MS);
    let earliest_ms = unix_ms(hash.nth_deadline(0).expect("the hash has a deadline"));
    let mut out = vec![EXPIRING_HASH];
    out.extend(earliest_ms.to_le_bytes());
    put_length(&mut out, hash.len() as u64);
    for (field, value) in hash.fields() {
        let deadline_ms = hash.field_deadline(field).map(unix_ms);
        put_length(&mut out, deadline_ms.map_or(0, |at_ms| at_ms.saturating_sub(earliest_ms) + 1));
        put_string(&mut out, field);
        put_string(&mut out, value);
    }
    seal(out, VERSION)
}

/// The deadlines must be in Unix time.
fn dump_for_valkey(hash: &Collection<'_>) -> Vec<u8> {
    let mut out = vec![VALKEY_EXPIRING_HASH];
    put_length(&mut out, hash.len() as u64);
    for (field, value) in hash.fields() {
        put_string(&mut out, field);
        put_string(&mut out, value);
        out.extend(hash.field_deadline(field).map_or(-1, u64::cast_signed).to_le_bytes());
    }
    seal(out, VALKEY_VERSION)
}

struct Builder {
    fields: Batch,
    /// The packed names of fields, with their deadlines in Unix milliseconds.
    deadlines: Vec<u8>,
}

impl Restore for Builder {
    fn add(&mut self, part: &Part<'_>, target: &Target<'_>) -> Option<()> {
        let Part::Field { name, value, deadline_ms } = *part else { return None };
        if let Some(at_ms) = deadline_ms {
            packed::push(&mut self.deadlines, (name, &at_ms.to_be_bytes()));
        }
        self.fields.push((name, value), target.max_bytes)
    }

    fn finish(mut self: Box<Self>, target: &Target<'_>) -> Option<Option<Slot>> {
        self.fields.flush(target.max_bytes)?;
        let hash = &mut self.fields.value;
        for (name, at_ms) in packed::Reader(&self.deadlines) {
            (hash.memory_bytes() <= target.max_bytes).then_some(())?;
            hash.set_field_deadline(name, u64_at(at_ms, 0).saturating_add(target.store.clock_offset_ms));
        }
        Some(self.fields.into_slot(target.key))
    }
}
