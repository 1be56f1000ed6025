//! A node as an owner of slices: keys, fences, moves.

use std::collections::BTreeMap;

use keypact_partitioning::{HoldingState, Holdings, Map, MoveId, Slice};
use keypact_protocol::NodeId;

use super::Scheme;
use super::catalog::Output;
use super::message::{Ask, Key, Message, Record, Report, Rows};

/// More slices than this are never held.
const HOLDINGS_MAX: usize = 4_096;

/// What one node owns.
#[derive(Clone, Debug)]
pub(crate) struct Owner<S: Scheme> {
    scheme: S,
    pub(crate) holdings: Holdings<S::At>,
    rows: BTreeMap<(S::At, Key), Vec<u64>>,
    /// Where each slice that is being given away goes.
    giving: BTreeMap<MoveId, (Slice<S::At>, NodeId)>,
    /// Requests by place, since the last report.
    requests: BTreeMap<S::At, u64>,
    /// Grows whenever the holdings change.
    pub(crate) changes: u64,
    /// For the report of what was reached.
    pub(crate) counts: OwnerCounts,
}

/// What this life has reached.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct OwnerCounts {
    pub(crate) given: u64,
    pub(crate) taken: u64,
    pub(crate) taken_again: u64,
    pub(crate) activated: u64,
    pub(crate) released: u64,
    pub(crate) refused: u64,
    pub(crate) ranges: u64,
    pub(crate) ranges_refused: u64,
    pub(crate) stale_plans: u64,
}

/// What became of a request.
pub(crate) enum Served<A> {
    /// To be written down; answered once it is durable.
    Write(Record<A>),
    List(Vec<u64>),
    Rows(Rows),
    NotMine,
    Crossing,
}

impl<S: Scheme> Owner<S> {
    /// A node that owns what the first map gives it.
    pub(crate) fn new(id: NodeId, scheme: S) -> Owner<S> {
        let map = scheme.first_map();
        let mine = map.parts().iter().filter(|part| part.owner() == id).map(|part| part.slice.clone());
        let holdings =
            Holdings::begin(mine, map.version(), HOLDINGS_MAX).expect("a map's slices are disjoint");
        Owner {
            scheme,
            holdings,
            rows: BTreeMap::new(),
            giving: BTreeMap::new(),
            requests: BTreeMap::new(),
            changes: 0,
            counts: OwnerCounts::default(),
        }
    }

    /// Takes up what the disk kept. The same changes as when it was written.
    pub(crate) fn replay(&mut self, record: &Record<S::At>) {
        match record {
            Record::Append { keys, element } => self.append(keys, *element),
            Record::Gave { id, slice, to } => {
                self.holdings.give(*id, slice).expect("a logged handoff of a slice replays without error");
                self.giving.insert(*id, (slice.clone(), *to));
            }
            Record::Took { id, slice, rows } => {
                self.holdings.take(*id, slice).expect("a logged takeover of a slice replays without error");
                self.insert(rows);
            }
            Record::Activated { id, version } => {
                self.holdings.activate(*id, *version);
            }
            Record::Released { id } => self.release(*id),
            Record::Executor(_) => {}
        }
    }

    fn insert(&mut self, rows: &Rows) {
        for (key, elements) in rows {
            self.rows.insert((self.scheme.position(key), key.clone()), elements.clone());
        }
    }

    fn append(&mut self, keys: &[Key], element: u64) {
        for key in keys {
            self.rows.entry((self.scheme.position(key), key.clone())).or_default().push(element);
        }
    }

    fn release(&mut self, id: MoveId) {
        for slice in self.holdings.release(id) {
            let gone: Vec<_> = self.range(&slice).map(|(place, _)| place.clone()).collect();
            for place in gone {
                self.rows.remove(&place);
            }
        }
        self.giving.remove(&id);
    }

    fn range(&self, slice: &Slice<S::At>) -> impl Iterator<Item = (&(S::At, Key), &Vec<u64>)> {
        let slice = slice.clone();
        self.rows
            .range((slice.low().clone(), Key::new())..)
            .take_while(move |((at, _), _)| slice.contains(at))
    }

    fn rows_of(&self, slice: &Slice<S::At>) -> Rows {
        self.range(slice).map(|((_, key), elements)| (key.clone(), elements.clone())).collect()
    }

    /// A client's request: re-checked here, whatever map the client went by.
    pub(crate) fn serve(&mut self, ask: &Ask<S::At>) -> Served<S::At> {
        let served = match ask {
            Ask::Append { keys, element } => {
                let places: Vec<S::At> = keys.iter().map(|key| self.scheme.position(key)).collect();
                if places.iter().any(|place| *place != places[0]) {
                    return Served::Crossing;
                }
                if self.holdings.serves(&places[0]).is_none() {
                    Served::NotMine
                } else {
                    *self.requests.entry(places[0].clone()).or_default() += 1;
                    self.append(keys, *element);
                    Served::Write(Record::Append { keys: keys.clone(), element: *element })
                }
            }
            Ask::Read { key } => {
                let place = self.scheme.position(key);
                if self.holdings.serves(&place).is_none() {
                    Served::NotMine
                } else {
                    *self.requests.entry(place.clone()).or_default() += 1;
                    Served::List(self.rows.get(&(place, key.clone())).cloned().unwrap_or_default())
                }
            }
            Ask::Range { slice } => {
                if self.holdings.serves_all(slice) {
                    self.counts.ranges += 1;
                    Served::Rows(self.rows_of(slice))
                } else {
                    self.counts.ranges_refused += 1;
                    Served::NotMine
                }
            }
        };
        self.counts.refused += u64::from(matches!(served, Served::NotMine));
        served
    }

    /// The catalog, or another owner, says something. What is to be written down, and then said.
    pub(crate) fn receive(&mut self, message: Message<S::At>, catalog_at: NodeId) -> Output<S::At> {
        self.changes += 1;
        let mut output = Output::default();
        match message {
            Message::Give { id, slice, to } => {
                let is_repeat = self.giving.contains_key(&id);
                if !is_repeat {
                    if self.holdings.give(id, &slice).is_err() {
                        self.counts.stale_plans += 1;
                        return output;
                    }
                    self.counts.given += 1;
                    self.giving.insert(id, (slice.clone(), to));
                    output.records.push(Record::Gave { id, slice: slice.clone(), to });
                }
                output.messages.push((to, self.content(id, &slice)));
            }
            Message::Content { id, slice, rows } => {
                let Ok(is_new) = self.holdings.take(id, &slice) else {
                    self.counts.stale_plans += 1;
                    return output;
                };
                if is_new {
                    self.counts.taken += 1;
                    self.insert(&rows);
                    output.records.push(Record::Took { id, slice, rows });
                } else {
                    self.counts.taken_again += 1;
                }
                output.messages.push((catalog_at, Message::Took { id }));
            }
            Message::Activate { id, version } => {
                let changed = self.holdings.activate(id, version);
                if changed {
                    self.counts.activated += 1;
                    output.records.push(Record::Activated { id, version });
                }
                output.messages.push((catalog_at, Message::Active { id }));
            }
            Message::Release { id } => {
                if self.giving.contains_key(&id) {
                    self.counts.released += 1;
                    self.release(id);
                    output.records.push(Record::Released { id });
                }
                output.messages.push((catalog_at, Message::Released { id }));
            }
            _ => {}
        }
        output
    }

    fn content(&self, id: MoveId, slice: &Slice<S::At>) -> Message<S::At> {
        Message::Content { id, slice: slice.clone(), rows: self.rows_of(slice) }
    }

    /// What it says of the slices that it serves; the counts of requests begin anew.
    pub(crate) fn reports(&mut self, id: NodeId, map: &Map<S::At>) -> Vec<Report<S::At>> {
        let mine =
            map.parts().iter().filter(|part| part.owner() == id && self.holdings.serves_all(&part.slice));
        let report = |slice: &Slice<S::At>| {
            let rows: Vec<(S::At, u64)> = self
                .range(slice)
                .map(|((place, key), elements)| (place.clone(), key.len() as u64 + 8 * elements.len() as u64))
                .collect();
            let inside = self.requests.iter().filter(|(place, _)| slice.contains(place));
            let asked: Vec<(S::At, u64)> = inside.map(|(place, count)| (place.clone(), *count)).collect();
            let bytes = rows.iter().map(|(_, bytes)| bytes).sum();
            let requests = asked.iter().map(|(_, count)| count).sum();
            let split_at = self.scheme.split_at(slice, &rows, &asked);
            Report { low: slice.low().clone(), bytes, requests, split_at }
        };
        let reports = mine.map(|part| report(&part.slice)).collect();
        self.requests.clear();
        reports
    }

    /// The list of a key that is served here.
    pub(crate) fn list(&self, key: &[u8]) -> Option<&[u64]> {
        let place = self.scheme.position(key);
        self.holdings.serves(&place)?;
        Some(self.rows.get(&(place, key.to_vec())).map_or(&[][..], Vec::as_slice))
    }

    /// Slices held that are not served: none in the end.
    pub(crate) fn unsettled(&self) -> usize {
        self.holdings.held().iter().filter(|holding| holding.state != HoldingState::Serving).count()
    }
}
