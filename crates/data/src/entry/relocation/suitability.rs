//! Whether a gossip keyspace can hold a value, and how many keys a relocation would move.

use keypact_resp::{Arguments, ErrorReply, Value};

use super::{CopyError, Selection};
use crate::arguments::{Reply, argument};
use crate::command::context::View;
use crate::command::cost::weights::SCANNED_KEY;
use crate::command::cost::{Estimate, Estimates, Meter};
use crate::entry::MALFORMED;
use crate::store::Store;
use crate::store::contents::entry_bytes;
use crate::store::slot::{Paged, Slot};
use crate::values::spec::Shape;

/// The elements of a collection in a gossip keyspace.
pub(crate) const MAX_ELEMENTS: usize = 4_000_000;
/// What one gossip delta has room for: a string, or a field with its value, and twice the key.
const MAX_ELEMENT_BYTES: usize = (16 << 20) + (4 << 10) - 128;
/// The elements of one command take about this much, unless there is only one.
pub(super) const COMMAND_BYTES: usize = 32 << 10;
/// An estimate looks at this many keys.
const SAMPLES: usize = 4096;
/// An error shows this much of a key.
const SHOWN_BYTES: usize = 100;

const TOO_LARGE: &str = "has a value over 16 MiB";

fn fits(key: &[u8], element_bytes: usize) -> bool {
    2 * key.len() + element_bytes <= MAX_ELEMENT_BYTES
}

/// Why gossip cannot hold the entry. O(1), so it does not look at the elements of a paged collection.
#[inline]
fn obstacle(slot: &Slot) -> Option<&'static str> {
    let Some(Paged::Collection(value)) = slot.paged() else {
        return (!fits(slot.key(), slot.text().len())).then_some(TOO_LARGE);
    };
    match value.kind().spec().gossip {
        Err(obstacle) => Some(obstacle),
        Ok(_) if value.len() > MAX_ELEMENTS => Some("has over 4,000,000 elements"),
        Ok(_) => (value.deadline_count() > 0).then_some("has fields that expire"),
    }
}

#[inline]
fn may_have_large_element(slot: &Slot) -> bool {
    matches!(slot.paged(), Some(Paged::Collection(map)) if !fits(slot.key(), map.largest_item_bytes()))
}

/// False if gossip can hold the entry. O(1); replicas may differ.
#[inline(always)]
pub(crate) fn may_exceed_gossip(slot: &Slot) -> bool {
    slot.stub().map_or_else(
        || obstacle(slot).is_some() || may_have_large_element(slot),
        |stub| stub.may_exceed_gossip,
    )
}

fn describe(key: &[u8], obstacle: &str) -> String {
    let (shown, more) = if key.len() > SHOWN_BYTES { (&key[..SHOWN_BYTES], "...") } else { (key, "") };
    format!("the key '{}{more}' {obstacle}, which a gossip keyspace cannot hold", shown.escape_ascii())
}

pub(super) fn require(slot: &Slot) -> Result<(), CopyError> {
    obstacle(slot).map_or(Ok(()), |obstacle| Err(CopyError::Unsupported(describe(slot.key(), obstacle))))
}

pub(super) fn require_element(key: &[u8], bytes: usize) -> Result<(), CopyError> {
    if fits(key, bytes) { Ok(()) } else { Err(CopyError::Unsupported(describe(key, TOO_LARGE))) }
}

fn may_select(store: &Store, selection: &Selection) -> bool {
    !matches!(selection, Selection::Prefix(prefix) if !store.contents.may_have_prefix(prefix))
}

fn is_moving(store: &Store, selection: &Selection, slot: &Slot) -> bool {
    selection.contains(store.scope.order, slot.key()) && store.scope.holds(slot.key())
}

pub(crate) fn read_check(view: &View<'_>, arguments: &Arguments) -> Reply {
    let store = view.store;
    let selection = Selection::decode(argument(arguments, 2)).ok_or(MALFORMED)?;
    let suspects = if may_select(store, &selection) { store.contents.may_exceed_gossip() } else { 0 };
    for slot in store.contents.iter().filter(|slot| may_exceed_gossip(slot)).take(suspects) {
        if !slot.is_visible(view.at_ms) || !is_moving(store, &selection, slot) {
            continue;
        }
        let slot = store.read_through(slot)?;
        let slot = &*slot.expanded();
        let is_too_large =
            || slot.collection().iter().any(|(field, value)| !fits(slot.key(), field.len() + value.len()));
        if let Some(obstacle) = obstacle(slot).or_else(|| is_too_large().then_some(TOO_LARGE)) {
            return Err(ErrorReply::new("UNSUPPORTED", describe(slot.key(), obstacle)));
        }
    }
    Ok(Value::ok())
}

pub(crate) fn check_cost(meter: &Meter<'_>) -> Estimate {
    let contents = &meter.store.contents;
    Ok(if contents.may_exceed_gossip() == 0 { 0.0 } else { contents.len() as f64 * SCANNED_KEY })
}

/// The selected keys, their memory, and their items. Exact in a small partition. Keys are in hash order, so the first are a random
/// sample.
fn estimate(store: &Store, selection: &Selection) -> [u64; 3] {
    let contents = &store.contents;
    let sampled = if may_select(store, selection) { contents.len().min(SAMPLES) } else { 0 };
    let mut keys = 0;
    let mut bytes = 0;
    let mut items = 0;
    let mut sampled_bytes = 0;
    for slot in contents.iter().take(sampled) {
        let size = entry_bytes(slot);
        let is_selected = is_moving(store, selection, slot);
        sampled_bytes += size;
        if is_selected {
            let has_elements = matches!(slot.kind().commands().shape, Shape::Sequence | Shape::Named(_));
            items += if has_elements { slot.item_count() as u64 } else { 1 };
            (keys, bytes) = (keys + 1, bytes + size);
        }
    }
    let scale = |part: u64, of: u64, total: u64| {
        (u128::from(total) * u128::from(part) / u128::from(of.max(1))) as u64
    };
    let by_keys = |part| scale(part, sampled as u64, contents.len() as u64);
    [by_keys(keys), scale(bytes, sampled_bytes, contents.memory_bytes()), by_keys(items)]
}

pub(crate) fn read_estimate(view: &View<'_>, arguments: &Arguments) -> Reply {
    let figures = estimate(view.store, &Selection::decode(argument(arguments, 2)).ok_or(MALFORMED)?);
    Ok(Value::Array(figures.map(|figure| Value::Integer(figure as i64)).into()))
}

pub(crate) fn estimate_cost(meter: &Meter<'_>) -> Estimate {
    Ok(meter.store.contents.len().min(SAMPLES) as f64 * SCANNED_KEY)
}

impl Estimates<'_> {
    /// The number of keys with a prefix that ends with its only colon, and their bytes, from a sample of 4,096 keys.
    pub fn prefix_estimate(&self, prefix: &[u8]) -> (u64, u64) {
        let [keys, bytes, _] = estimate(self.store, &Selection::Prefix(prefix.to_vec()));
        (keys, bytes)
    }
}
