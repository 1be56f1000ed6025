//! Judges keys to which each write appends its own number, so that one read shows the whole order of the writes.
//!
//! | property | must hold |
//! |---|---|
//! | `one-order` | all replies agree on the one position of each write, so none is lost or applied twice |
//! | `only-committed` | a refused write never shows |
//! | `fresh-read` | a read has every write that its [`Promise`] covers |
//! | `whole-transaction` | a read of two keys has a transaction in both or in neither |
//! | `real-time-order` | a write follows all that were known when it was sent |

use std::collections::BTreeMap;

use keypact_simulator::Violation;

use crate::clients::require;

/// The digits of a write's number.
pub(super) const ID_BYTES: usize = 4;

#[derive(Debug)]
struct Write {
    /// Each of its keys, with its position there once a reply has shown it.
    positions: BTreeMap<usize, Option<usize>>,
    sent_ns: u64,
    acknowledged_ns: Option<u64>,
    /// When it was acknowledged or a linearizable read showed it, whichever came first.
    known_ns: Option<u64>,
    is_refused: bool,
}

/// The writes that a read must show.
#[derive(Debug)]
pub(super) struct Promise<'a> {
    pub(super) known_before_ns: u64,
    pub(super) acknowledged_before_ns: u64,
    /// Those of its connection or its session token.
    pub(super) own: &'a [usize],
}

#[derive(Default)]
pub(super) struct Ledger {
    writes: Vec<Write>,
    /// By key and position.
    order: BTreeMap<(usize, usize), usize>,
}

impl Ledger {
    /// Returns the number of a new write.
    pub(super) fn begin(&mut self, keys: impl Iterator<Item = usize>, sent_ns: u64) -> usize {
        let positions = keys.map(|key| (key, None)).collect();
        self.writes.push(Write {
            positions,
            sent_ns,
            acknowledged_ns: None,
            known_ns: None,
            is_refused: false,
        });
        self.writes.len() - 1
    }

    pub(super) fn refuse(&mut self, id: usize) {
        self.writes[id].is_refused = true;
    }

    /// Takes the length that a write has returned for one of its keys.
    pub(super) fn acknowledge(
        &mut self,
        id: usize,
        key: usize,
        length: &str,
        now_ns: u64,
    ) -> Result<(), Violation> {
        self.writes[id].acknowledged_ns.get_or_insert(now_ns);
        let position = length.parse().ok().and_then(|bytes: usize| (bytes / ID_BYTES).checked_sub(1));
        let position = position.ok_or_else(|| Violation::new("expected-reply", "a length is expected"))?;
        self.place(id, key, position)
    }

    /// Notes that every later linearizable read must show this write. Returns its keys if that is new.
    pub(super) fn make_known(&mut self, id: usize, now_ns: u64) -> Vec<usize> {
        let write = &mut self.writes[id];
        if write.known_ns.is_some() {
            return Vec::new();
        }
        write.known_ns = Some(now_ns);
        write.positions.keys().copied().collect()
    }

    /// Records a write's position in a key. The first reply that shows it fixes it, and all later ones must agree.
    fn place(&mut self, id: usize, key: usize, position: usize) -> Result<(), Violation> {
        // A wrong reply can name a write that was never sent, or one to another key.
        let slot = self.writes.get_mut(id).and_then(|write| write.positions.get_mut(&key));
        let known = slot.map(|slot| *slot.get_or_insert(position));
        let holder = *self.order.entry((key, position)).or_insert(id);
        require(known == Some(position) && holder == id, "one-order", || {
            format!(
                "write {id} is at position {position} of key {key}, but it was at {known:?}, and write {holder} was there"
            )
        })
    }

    /// Checks a key's value, and returns the writes in it.
    pub(super) fn read(
        &mut self,
        key: usize,
        value: &str,
        promise: &Promise<'_>,
    ) -> Result<Vec<usize>, Violation> {
        let parse = |digits| str::from_utf8(digits).ok()?.parse().ok();
        let ids: Option<Vec<usize>> = if value == "nil" {
            Some(Vec::new())
        } else {
            value.as_bytes().chunks(ID_BYTES).map(parse).collect()
        };
        let ids = ids.ok_or_else(|| Violation::new("expected-reply", "a list of writes is expected"))?;
        for (position, id) in ids.iter().enumerate() {
            self.place(*id, key, position)?;
        }
        for (id, write) in self.writes.iter().enumerate() {
            let is_missing = write.positions.get(&key).is_some_and(|at| at.is_none_or(|at| at >= ids.len()));
            let is_promised = || {
                write.known_ns.is_some_and(|at_ns| at_ns < promise.known_before_ns)
                    || write.acknowledged_ns.is_some_and(|at_ns| at_ns < promise.acknowledged_before_ns)
                    || promise.own.contains(&id)
            };
            require(!is_missing || !is_promised(), "fresh-read", || {
                format!("key {key} lacks write {id}, which is {write:?}, despite {promise:?}")
            })?;
        }
        Ok(ids)
    }

    /// Checks the writes that two keys had at one moment.
    pub(super) fn check_snapshot(&self, keys: [usize; 2], ids: [&[usize]; 2]) -> Result<(), Violation> {
        for (one, other) in [(0, 1), (1, 0)] {
            let is_torn = |id: &&usize| {
                self.writes[**id].positions.contains_key(&keys[other]) && !ids[other].contains(id)
            };
            let torn = ids[one].iter().find(is_torn);
            require(torn.is_none(), "whole-transaction", || {
                format!("only key {} has write {torn:?}", keys[one])
            })?;
        }
        Ok(())
    }

    pub(super) fn judge(&self) -> Result<(), Violation> {
        let mut last_sent_ns = BTreeMap::new();
        for ((key, _), id) in &self.order {
            let write = &self.writes[*id];
            require(!write.is_refused, "only-committed", || {
                format!("key {key} has write {id}, which is {write:?}")
            })?;
            let sent_ns = last_sent_ns.entry(key).or_insert(0);
            require(write.known_ns.is_none_or(|known_ns| known_ns >= *sent_ns), "real-time-order", || {
                format!(
                    "in key {key}, write {id}, which is {write:?}, follows one that was sent at {sent_ns} ns"
                )
            })?;
            *sent_ns = write.sent_ns.max(*sent_ns);
        }
        Ok(())
    }
}
