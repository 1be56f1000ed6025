//! What a run knows by itself of what was made, acknowledged and lost, without asking the catalog; and the catalog's account, held against it.

use std::collections::BTreeMap;

use keypact_log::{Position, Tail};
use keypact_protocol::NodeId;
use keypact_replication::leader_follower::{Extent, Loss, Succession};
use keypact_simulator::Violation;

use super::board::Token;

/// Seen from above: which epochs there were and where each began, and every write that was acknowledged.
#[derive(Debug, Default)]
pub(super) struct Truth {
    /// The end of the log with which an epoch's leader began. An epoch whose leader never began made no entry.
    begins: BTreeMap<u64, Position>,
    /// Places of acknowledged writes, and who answered.
    acknowledged: BTreeMap<Token, NodeId>,
    /// The same in the order of time, with when it was.
    acknowledged_at: Vec<(u64, Token)>,
}

/// What the comparison has met.
#[derive(Clone, Copy, Default, Debug)]
pub(super) struct LossCounts {
    pub(super) acknowledged_lost: u64,
    pub(super) known: u64,
    pub(super) unknown: u64,
    pub(super) withdrawn: u64,
    pub(super) listed: u64,
}

impl Truth {
    pub(super) fn began(&mut self, epoch: u64, after: Position) {
        self.begins.entry(epoch).or_insert(after);
    }

    /// A log, looked at after each step, shows how its last epoch began, also if its leader has stopped leading within the step.
    pub(super) fn shown(&mut self, tail: &Tail) {
        let last = tail.last();
        if last.term == 0 || self.begins.contains_key(&last.term) {
            return;
        }
        let of_this_epoch = |index: &u64| tail.term_at(*index) == Some(last.term);
        let first = (tail.base().index + 1..=last.index).rev().take_while(of_this_epoch).last();
        let Some(index) = first.map(|first| first - 1) else { return };
        let term = tail.term_at(index).expect("the index is at or after the log's base");
        self.began(last.term, Position { index, term });
    }

    pub(super) fn acknowledged(&mut self, now_ns: u64, epoch: u64, index: u64, by: NodeId) {
        self.acknowledged.insert((epoch, index), by);
        self.acknowledged_at.push((now_ns, (epoch, index)));
    }

    /// What a member lacks that has applied so much, and says that it has all that was acknowledged before this time: the last of it. What no log
    /// keeps any more nobody can have.
    pub(super) fn lacks(&self, before_ns: u64, applied: u64) -> Option<Token> {
        let count = self.acknowledged_at.partition_point(|(at_ns, _)| *at_ns < before_ns);
        let &(_, (epoch, index)) = self.acknowledged_at[..count].last()?;
        let (newest, _) = self.begins.last_key_value()?;
        let is_lacking = index > applied && self.keeps(*newest, (epoch, index));
        is_lacking.then_some((epoch, index))
    }

    /// Up to which index logs that end there are equal: back from epoch to epoch until both are in one.
    fn shared(&self, one: Position, other: Position) -> u64 {
        let path = |mut place: Position| {
            let mut path = vec![place];
            while let Some(before) = self.begins.get(&place.term) {
                place = *before;
                path.push(place);
            }
            path
        };
        let one = path(one);
        let other = path(other);
        let meets = |place: &Position| other.iter().find(|there| there.term == place.term);
        one.iter().find_map(|place| Some(place.index.min(meets(place)?.index))).unwrap_or(0)
    }

    /// Whether the log that ends at `last` has this entry.
    pub(super) fn has(&self, last: Position, (epoch, index): Token) -> bool {
        self.shared(last, Position { index, term: epoch }) >= index
    }

    /// Whether this entry is in the log with which an epoch goes on.
    pub(super) fn keeps(&self, epoch: u64, entry: Token) -> bool {
        self.has(Position { index: u64::MAX, term: epoch }, entry)
    }

    fn covers(&self, loss: &Loss, (epoch, index): Token) -> bool {
        if loss.withdrawn || !loss.answered || index <= loss.after {
            return false;
        }
        match &loss.extent {
            Extent::Known { last, .. } => self.has(*last, (epoch, index)),
            Extent::Unknown { at_most, .. } => index - loss.after <= *at_most,
        }
    }

    /// The catalog's account is right: whatever was acknowledged and is lost stands in a report, and nothing stands there that is kept. `None` while
    /// no leader has begun the newest epoch.
    pub(super) fn judge(&self, catalog: &Succession) -> Result<Option<LossCounts>, Violation> {
        let mut counts = LossCounts::default();
        let epoch = catalog.current().epoch;
        if catalog.sealing().is_some() || !self.begins.contains_key(&epoch) {
            return Ok(None);
        }
        let kept = Position { index: u64::MAX, term: epoch };
        for (entry, by) in &self.acknowledged {
            if self.has(kept, *entry) {
                continue;
            }
            counts.acknowledged_lost += 1;
            if catalog.losses_forgotten() == 0
                && !catalog.losses().iter().any(|loss| self.covers(loss, *entry))
            {
                let detail = format!(
                    "{by} acknowledged entry {} of epoch {}, which is lost but in no loss report",
                    entry.1, entry.0
                );
                return Err(Violation::new("loss-is-reported", detail));
            }
        }
        for loss in catalog.losses() {
            match &loss.extent {
                _ if loss.withdrawn => counts.withdrawn += 1,
                Extent::Unknown { .. } => counts.unknown += 1,
                Extent::Known { last, listed } => {
                    counts.known += 1;
                    counts.listed += listed.len() as u64;
                    let shared = self.shared(kept, *last);
                    if shared > loss.after {
                        let detail = format!(
                            "the loss report `{loss}` covers entries that the group still has, up to index {shared}"
                        );
                        return Err(Violation::new("reported-is-lost", detail));
                    }
                    if let Some(entry) = listed.iter().find(|e| self.has(kept, (e.term(), e.index()))) {
                        return Err(Violation::new(
                            "reported-is-lost",
                            format!("{entry:?} is reported as lost, but the group still has it"),
                        ));
                    }
                }
            }
        }
        Ok(Some(counts))
    }
}
