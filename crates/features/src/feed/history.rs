//! One log as a question sees it: its own records, and before them the segments that are [retained](super::retention) on disk.
//!
//! A method that needs a segment which is not loaded reports that, and is called again once it is. Only the headers are always at hand.

use bytes::Bytes;
use keypact_coordination::two_phase_commit::TransactionId;
use keypact_data::internal::feed::{Frontier, Log, Missing, Point, SegmentHeader, SegmentView};
use keypact_support::plant::NodeBug;

use super::message::{Answer, Place};
use super::retention::{Index, Loaded};

/// Why a question gets no result now.
pub(super) enum Obstacle {
    Refusal(Answer),
    /// It needs the segments that end at these points.
    Unloaded(Vec<Point>),
    /// It needs the records between these positions, which the log has in spill files.
    Spilled(u64, u64),
}

impl From<Answer> for Obstacle {
    fn from(answer: Answer) -> Obstacle {
        Obstacle::Refusal(answer)
    }
}

impl From<Missing> for Obstacle {
    fn from(missing: Missing) -> Obstacle {
        match missing {
            Missing::Trimmed => Answer::Trimmed.into(),
            Missing::Lost => Answer::Lost.into(),
            Missing::OnDisk(start, end) => Obstacle::Spilled(start, end),
        }
    }
}

/// The unbroken chain of segments from a consumer's position to the first record in memory, or to the end of a retired log.
#[derive(Clone, Copy)]
pub(super) struct Chain<'a> {
    pub(super) index: &'a Index,
    pub(super) loaded: &'a Loaded,
    pub(super) position: u64,
    pub(super) end: Point,
}

impl<'a> Chain<'a> {
    fn headers_after(self, position: u64) -> impl DoubleEndedIterator<Item = &'a SegmentHeader> {
        self.index.between(position, self.end.position)
    }

    fn view(self, header: &SegmentHeader) -> Result<SegmentView<'a>, Obstacle> {
        // The leader may have changed its history since the segment was loaded.
        let is_same =
            |records: &&Bytes| keypact_data::internal::feed::last_tag(records) == Some(header.end.tag);
        let records = self.loaded.get(&header.end.position).filter(is_same);
        let records = records.ok_or_else(|| Obstacle::Unloaded(vec![header.end]))?;
        Ok(SegmentView::new(header.start.position, records))
    }

    /// The tag at a position between the chain's own and its end.
    fn tag_at(self, position: u64) -> Result<Option<u32>, Obstacle> {
        match self.headers_after(position).next() {
            None => Ok(Some(self.end.tag)),
            Some(header) if header.start.position == position => Ok(Some(header.start.tag)),
            Some(header) => Ok(self.view(header)?.tag_at(position)),
        }
    }

    /// The segments of a read, which all load together.
    fn read(self, max_bytes: usize) -> Result<Vec<Bytes>, Obstacle> {
        let limit = self.position.saturating_add(max_bytes as u64);
        let headers = || {
            self.headers_after(self.position).take_while(|it| it.start.position.max(self.position) < limit)
        };
        let unloaded: Vec<Point> = headers().filter(|it| self.view(it).is_err()).map(|it| it.end).collect();
        if !unloaded.is_empty() {
            return Err(Obstacle::Unloaded(unloaded));
        }
        let read = |header: &SegmentHeader| {
            let position = header.start.position.max(self.position);
            Ok(self.view(header)?.read(position, (limit - position) as usize))
        };
        headers().map(read).collect()
    }
}

/// At least one of the two parts exists.
pub(super) struct History<'a> {
    /// `None` for a retired log of which no group keeps a copy any more.
    pub(super) log: Option<&'a Log>,
    /// `None` unless the consumer is behind the records in memory.
    pub(super) chain: Option<Chain<'a>>,
}

impl History<'_> {
    pub(super) fn end_position(&self) -> u64 {
        let retained = || self.chain.map_or(0, |chain| chain.end.position);
        self.log.map_or_else(retained, Log::end_position)
    }

    /// Checks that the consumer's next records are there, and that it has seen the same history.
    pub(super) fn check(&self, Place { position, seen }: Place) -> Result<(), Obstacle> {
        match (self.log, self.chain) {
            (Some(log), None) => Ok(log.check(position, seen)?),
            (Some(log), Some(chain)) if seen.position > chain.end.position => {
                Ok(log.check(chain.end.position, seen)?)
            }
            (_, Some(chain)) if (position..=chain.end.position).contains(&seen.position) => {
                let is_known = seen.tag == 0 || chain.tag_at(seen.position)? == Some(seen.tag);
                if is_known { Ok(()) } else { Err(Missing::Lost.into()) }
            }
            _ => Err(Missing::Trimmed.into()),
        }
    }

    /// Whole records from a checked position on, until they reach `max_bytes` or the end of the chain.
    pub(super) fn read(&self, position: u64, max_bytes: usize) -> Result<Vec<Bytes>, Obstacle> {
        if let Some(chain) = self.chain {
            return chain.read(max_bytes);
        }
        let Some(log) = self.log else { return Ok(Vec::new()) };
        let pieces = log.read(position, max_bytes);
        let end = position.saturating_add(max_bytes as u64).min(log.end_position());
        // Half is enough, because the log may have grown since its segments were loaded.
        let is_enough = 2 * pieces.iter().map(Bytes::len).sum::<usize>() as u64 >= end - position;
        match is_enough {
            true => Ok(pieces),
            false if NodeBug::SpilledChangesLost.is_planted() => Err(Missing::Lost.into()),
            false => Err(Obstacle::Spilled(position, end)),
        }
    }

    /// The time of the record at a checked position. On disk, it is that of the first record of its segment.
    pub(super) fn time_at(&self, position: u64) -> Option<u64> {
        match self.chain {
            Some(chain) => chain.headers_after(position).next().map(|header| header.time_ms),
            None => self.log?.time_at(position),
        }
    }

    /// The position after the fence of this epoch, or 0 if it is before the consumer. `None` if the log never had it.
    pub(super) fn fence_position(&self, epoch: u64) -> Option<u64> {
        let chain = self.chain.filter(|_| !NodeBug::RetainedFenceForgotten.is_planted());
        let retained = chain.and_then(|it| it.index.fence_between(epoch, it.position, it.end.position));
        retained.or_else(|| self.log.map_or(Some(0), |log| log.fence_position(epoch)))
    }

    /// The share of a transaction, and its position, if that is not before the checked `position`.
    pub(super) fn find(&self, id: TransactionId, position: u64) -> Result<Option<(u64, Bytes)>, Obstacle> {
        let in_memory = self.log.map_or(Ok(None), |log| log.find(id, position))?;
        let may_be_trimmed =
            in_memory.is_none() && self.log.is_none_or(|log| log.dropped_transactions().contains(id));
        let Some(chain) = self.chain.filter(|_| may_be_trimmed) else { return Ok(in_memory) };
        for header in chain.headers_after(position).filter(|header| header.may_have_share(id)) {
            if let Some(found) = chain.view(header)?.find(id, position) {
                return Ok(Some(found));
            }
        }
        Ok(None)
    }

    /// The position after the last share of any of these transactions; 0 if none follows the consumer.
    pub(super) fn end_of_shares(&self, frontier: &Frontier) -> Result<u64, Obstacle> {
        let in_memory = self.log.map_or(Ok(0), |log| log.end_of_shares(frontier))?;
        let Some(chain) = self.chain.filter(|_| in_memory == 0) else { return Ok(in_memory) };
        let last = chain.headers_after(chain.position).rfind(|header| header.has_any_share(frontier));
        last.map_or(Ok(0), |header| Ok(chain.view(header)?.end_of_shares(frontier)))
    }
}
