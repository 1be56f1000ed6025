//! Decides whether the reader of a feed has every change that was acknowledged before some moment, without any clock.
//!
//! Under constant writes, no reply may ever be empty. The reader therefore asks for a *barrier*: the cursor `$`, for which each
//! partition's leader names the end of its log after a read barrier. It has caught up once its own cursor is at least as far in each log.

use std::collections::BTreeMap;

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;

use crate::feed::Batch;

/// One log in a cursor: the position, the start and end of each later record that was delivered, a tag and a time.
type Log = (u64, Vec<(u64, u64)>, u32, u64);
/// By keyspace, the catalog revision that defines its logs, and those logs.
type Positions = BTreeMap<u32, (u64, Vec<Log>)>;

/// `None` for a format that this release does not know.
fn decode(cursor: &str) -> Option<Positions> {
    let bytes = URL_SAFE_NO_PAD.decode(cursor.strip_prefix('f')?).ok()?;
    postcard::take_from_bytes(&bytes).ok().map(|(positions, _)| positions)
}

fn furthest((position, ahead, ..): &Log) -> u64 {
    ahead.last().map_or(*position, |(_, end)| *end)
}

#[derive(Debug, Default)]
enum CatchUpPhase {
    #[default]
    NeedsBarrier,
    /// Without the barrier's positions, only an empty reply shows that the reader has caught up.
    Behind(Option<Positions>),
    Done,
}

/// One attempt to catch up. It does no I/O.
#[derive(Debug, Default)]
pub struct CatchUp(CatchUpPhase);

impl CatchUp {
    /// The arguments after the keyspaces of a `FEED READ` whose cursor is a barrier. They ask for as few changes as possible.
    pub const BARRIER_ARGUMENTS: [&str; 5] = ["$", "MATCH", "", "COUNT", "1"];

    /// Whether to call [`CatchUp::set_barrier`] before the next read.
    #[must_use]
    pub fn needs_barrier(&self) -> bool {
        matches!(self.0, CatchUpPhase::NeedsBarrier)
    }

    /// Takes the cursor of the barrier, or `None` if the cluster has refused to name one.
    pub fn set_barrier(&mut self, cursor: Option<&str>) {
        self.0 = CatchUpPhase::Behind(cursor.and_then(decode));
    }

    /// Whether the replies so far hold every change that was acknowledged before the first barrier was asked for.
    #[must_use]
    pub fn is_done(&self) -> bool {
        matches!(self.0, CatchUpPhase::Done)
    }

    /// Takes the reply to a read that began after the barrier was set. Without a barrier, it does nothing.
    pub fn observe(&mut self, batch: &Batch) {
        let CatchUpPhase::Behind(barrier) = &self.0 else { return };
        let is_empty = batch.transactions.is_empty();
        let Some((barrier, reached)) = barrier.as_ref().zip(decode(&batch.cursor)) else {
            return self.finish_if(is_empty);
        };
        let (mut has_passed, mut is_outdated) = (true, false);
        for (keyspace, (revision, goals)) in barrier {
            // The node that has answered does not know the keyspace yet, so even an empty reply proves nothing.
            let Some((reached_revision, logs)) = reached.get(keyspace) else { return };
            is_outdated |= reached_revision > revision;
            has_passed &= (reached_revision, logs.len()) == (revision, goals.len())
                && logs.iter().zip(goals).all(|(log, goal)| log.0 >= furthest(goal));
        }
        // After a split or another relocation, positions belong to other logs.
        if is_outdated {
            self.0 = CatchUpPhase::NeedsBarrier;
        }
        self.finish_if(has_passed || is_empty);
    }

    fn finish_if(&mut self, is_done: bool) {
        if is_done {
            self.0 = CatchUpPhase::Done;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::feed::Transaction;

    /// Each keyspace is `id@revision=position,...`. A position `5+9` has a record ahead that ends at 9.
    fn cursor(text: &str) -> String {
        let log = |word: &str| {
            let mut numbers = word.split('+').map(|number| number.parse::<u64>().unwrap());
            (numbers.next().unwrap(), numbers.map(|end| (end - 1, end)).collect(), 7, 1 << 40)
        };
        let keyspace = |word: &str| {
            let parts: Vec<&str> = word.split(['@', '=']).collect();
            (parts[0].parse().unwrap(), (parts[1].parse().unwrap(), parts[2].split(',').map(log).collect()))
        };
        let positions: Positions = text.split(' ').map(keyspace).collect();
        format!("f{}", URL_SAFE_NO_PAD.encode(postcard::to_vec(&(positions, [0_u8; 7])).unwrap()))
    }

    fn outcome(barrier: &str, cursor: String, is_empty: bool) -> &'static str {
        let mut catch_up = CatchUp::default();
        catch_up.set_barrier(Some(barrier));
        let transactions = vec![Transaction { changes: Vec::new() }; usize::from(!is_empty)];
        catch_up.observe(&Batch { cursor, transactions });
        match catch_up.0 {
            CatchUpPhase::NeedsBarrier => "renew",
            CatchUpPhase::Behind(_) => "behind",
            CatchUpPhase::Done => "done",
        }
    }

    #[test]
    fn a_reader_has_caught_up_once_it_has_passed_the_barrier_in_every_log() {
        for (barrier, reached, is_empty, expected) in [
            ("0@3=10,20", "0@3=10,20", false, "done"),
            ("0@3=10,20", "0@3=900,19", false, "behind"),
            ("0@3=10,20", "0@3=10,19+30", false, "behind"),
            ("0@3=10+15,20", "0@3=14,20", false, "behind"),
            ("0@3=10 1@4=5", "0@3=10 1@4=4", false, "behind"),
            ("0@3=10", "0@3=10 1@4=0", false, "done"),
            ("0@3=10 1@4=5", "0@3=10", true, "behind"),
            ("0@3=10", "0@2=900", false, "behind"),
            ("0@3=10", "0@5=900", false, "renew"),
            ("0@3=10", "0@5=0,0", true, "done"),
            // A failover has lost the records before the barrier.
            ("0@3=10", "0@3=8", true, "done"),
        ] {
            assert_eq!(
                outcome(&cursor(barrier), cursor(reached), is_empty),
                expected,
                "{reached} for {barrier}"
            );
        }
    }

    #[test]
    fn with_unknown_cursors_only_an_empty_reply_counts() {
        assert_eq!(
            [false, true].map(|is_empty| outcome("gAA", cursor("0@1=5"), is_empty)),
            ["behind", "done"]
        );
    }
}
