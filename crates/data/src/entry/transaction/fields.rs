//! Keeps a transaction valid while fields expire in a hash that it writes. Its first write puts those fields back,
//! so that the others find what they were evaluated against.

use keypact_resp::{Arguments, Value};

use crate::Command;
use crate::arguments::{Reply, argument};
use crate::command::context::Write;
use crate::commands::txn::PUT_FIELDS;
use crate::containers::{packed, tail, u64_at};
use crate::store::slot::Slot;
use crate::values::Kind;
use crate::values::collection::Collection;

const PRESERVED_BYTES_MAX: usize = 256 * 1024;

/// The command that puts back the first fields to expire after `stamp_ms`, up to `until_ms`, and the time from which that no
/// longer suffices. `None` if it would hold no field.
pub(crate) fn preserve(slot: &Slot, stamp_ms: u64, until_ms: u64) -> Option<(Command, u64)> {
    let hash = slot.expiring_hash()?;
    let mut fields = Vec::new();
    let mut valid_until_ms = slot.end_ms().unwrap_or(u64::MAX);
    for (field, deadline_ms) in hash.expiring_after(stamp_ms) {
        let value = hash.field(field)?;
        if deadline_ms > until_ms || fields.len() + field.len() + value.len() > PRESERVED_BYTES_MAX {
            valid_until_ms = valid_until_ms.min(deadline_ms);
            break;
        }
        packed::push(&mut fields, (&[&deadline_ms.to_be_bytes(), field].concat(), value));
    }
    (!fields.is_empty()).then(|| (Command::internal(PUT_FIELDS, &[slot.key(), &fields]), valid_until_ms))
}

pub(crate) fn apply_put_fields(write: &mut Write<'_>, arguments: &Arguments) -> Reply {
    let put = |hash: &mut Collection<'_>| {
        for (head, value) in packed::Reader(argument(arguments, 2)) {
            let field = tail(head, 8);
            if hash.field(field).is_none() {
                hash.set_field(field, value);
                hash.set_field_deadline(field, u64_at(head, 0));
            }
        }
        Ok(Value::ok())
    };
    let names = packed::Reader(argument(arguments, 2)).map(|(head, _)| tail(head, 8));
    write.edit_described(argument(arguments, 1), Kind::Hash, "", put, |edit, _| edit.fields(names))
}
