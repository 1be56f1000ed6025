//! Follows the peers that are catching up from a snapshot, for whom the log must be retained.
//!
//! A new checkpoint would restart the transfer, or drop the entries that follow it. A peer is therefore followed through the transfer,
//! while it loads the snapshot, and until it has the entries that were written meanwhile.

use bytes::Bytes;
use keypact_protocol::{NodeId, SnapshotChunk};
use keypact_shared::resources::budgets::CHUNK_BYTES;
use keypact_shared::resources::memory::remaining_work;
use keypact_support::units::MS;

/// No log is retained for a peer without progress for this long. Paced writes wait meanwhile, so it is less than the default `hold_ms`.
pub(crate) const STALL_NS: u64 = 2_500 * MS;
/// This shorter limit applies until the peer has accepted the first chunk.
const ACCEPT_NS: u64 = 500 * MS;
/// Under steady writes a peer may never have the whole log. It has caught up when its lag stays below this.
const LAG_NS: u64 = 100 * MS;
/// The lag must be that short this many times in a row, which outlasts a retransmission.
const GOALS: u32 = 5;

#[derive(Debug)]
struct CatchUp {
    peer: NodeId,
    meta: Bytes,
    /// The size of the data when the transfer began.
    size: u64,
    began_ns: u64,
    /// The highest chunk that was read.
    chunk: u32,
    /// The peer has stalled if it makes no progress by then.
    deadline_ns: u64,
    replay: Option<Replay>,
}

/// The time after the last chunk.
#[derive(Debug)]
struct Replay {
    transfer_ns: u64,
    matched: u64,
    /// The index that the peer must reach, and when it was chosen.
    goal: (u64, u64),
    goals_reached: u32,
}

impl CatchUp {
    fn work(&self, now_ns: u64) -> u64 {
        let sent = u64::from(self.chunk) * CHUNK_BYTES as u64;
        // The peer does not report how far it has loaded, so it is credited with the speed of the transfer.
        let done = self.replay.as_ref().map_or(sent, |replay| {
            (u128::from(sent) * u128::from(now_ns - self.began_ns) / u128::from(replay.transfer_ns)) as u64
        });
        remaining_work(self.size, done)
    }
}

#[derive(Debug, Default)]
pub(crate) struct CatchUps(Vec<CatchUp>);

impl CatchUps {
    pub(crate) fn contains(&self, peer: NodeId) -> bool {
        self.0.iter().any(|other| other.peer == peer)
    }

    pub(crate) fn forget(&mut self, peer: NodeId) {
        self.0.retain(|other| other.peer != peer);
    }

    /// A transfer begins. `meta` is empty until its first chunk is read.
    pub(crate) fn begin(&mut self, peer: NodeId, meta: Bytes, size: u64, now_ns: u64) {
        self.forget(peer);
        let size = size.max(CHUNK_BYTES as u64);
        let deadline_ns = now_ns + ACCEPT_NS;
        self.0.push(CatchUp { peer, meta, size, began_ns: now_ns, chunk: 0, deadline_ns, replay: None });
    }

    /// A chunk was read for a peer. `size` is that of the data, and `last` the log's last index.
    pub(crate) fn on_chunk(
        &mut self,
        peer: NodeId,
        chunk: &SnapshotChunk,
        size: u64,
        last: u64,
        now_ns: u64,
    ) {
        if chunk.chunk == 0 {
            match self.0.iter_mut().find(|other| other.peer == peer && other.meta == chunk.meta) {
                _ if chunk.last => self.forget(peer),
                // Sending the first chunk again is no progress.
                Some(again) => {
                    again.chunk = 0;
                    again.began_ns = now_ns;
                    again.replay = None;
                }
                None => self.begin(peer, chunk.meta.clone(), size, now_ns),
            }
            return;
        }
        let Some(catch_up) = self.0.iter_mut().find(|other| other.peer == peer) else { return };
        if catch_up.meta != chunk.meta || chunk.chunk <= catch_up.chunk {
            return;
        }
        catch_up.chunk = chunk.chunk;
        catch_up.deadline_ns = now_ns + STALL_NS;
        if chunk.last {
            let transfer_ns = (now_ns - catch_up.began_ns).max(MS);
            catch_up.deadline_ns += 2 * transfer_ns;
            catch_up.replay =
                Some(Replay { transfer_ns, matched: 0, goal: (last, now_ns), goals_reached: 0 });
        }
    }

    /// Forgets the peers that have caught up or are gone. `matched` gives the last index of a live peer that this replica sends to.
    pub(crate) fn update(&mut self, matched: impl Fn(NodeId) -> Option<u64>, last: u64, now_ns: u64) {
        self.0.retain_mut(|catch_up| {
            let Some(matched) = matched(catch_up.peer) else { return false };
            let Some(replay) = &mut catch_up.replay else { return matched < last };
            let has_advanced = matched > replay.matched;
            replay.matched = matched;
            if has_advanced {
                catch_up.deadline_ns = catch_up.deadline_ns.max(now_ns + STALL_NS);
            }
            let (goal, chosen_ns) = replay.goal;
            if now_ns >= chosen_ns + LAG_NS {
                replay.goal = (last, now_ns);
                replay.goals_reached = if matched >= goal { replay.goals_reached + 1 } else { 0 };
            }
            matched < last && replay.goals_reached < GOALS && now_ns < catch_up.deadline_ns
        });
    }

    /// The work that remains for the peers that are making progress; 0 if there are none.
    pub(crate) fn work(&self, now_ns: u64) -> u64 {
        let progressing = self.0.iter().filter(|catch_up| now_ns < catch_up.deadline_ns);
        progressing.map(|catch_up| catch_up.work(now_ns).max(1)).max().unwrap_or(0)
    }
}
