//! Spreads the remaining room in a log over the work that will shorten it.

/// Admits writes in proportion to the progress of checkpoints and snapshot transfers, so that writers slow down and the limit holds.
///
/// ```text
/// 0            3/8 of the limit       level                7/8      limit
/// ├── not paced ──┼───── earned ────────┼── to be earned ───┼─────────┤
/// ```
/// Work that does a tenth of what remains earns a tenth of the room that remains. The last eighth is for followers, which are paced
/// later than leaders.
#[derive(Clone, Copy, Debug, Default)]
pub struct Pacer {
    /// Writes wait while this much is used. `None` while no work is in progress: waiting would then gain nothing.
    level: Option<u64>,
}

impl Pacer {
    /// `work` remains to be done, and `done` was done since the last call; both in any one unit.
    pub fn update(&mut self, limit: u64, used: u64, work: u64, done: u64) {
        self.level = (work > 0).then(|| {
            let level = self.level.unwrap_or(used + limit / 64);
            // A log that is over its limit, because that was lowered, still takes some writes.
            let room = (limit / 8 * 7).saturating_sub(level).max(limit / 32);
            let earned = u128::from(room) * u128::from(done) / u128::from(work + done);
            (level + earned as u64).min(used + limit / 16).max(limit / 8 * 3)
        });
    }

    /// Whether a replica must take no new entries.
    pub fn holds_back(self, limit: u64, used: u64, is_leader: bool) -> bool {
        self.level.is_some_and(|level| used >= level + if is_leader { 0 } else { limit / 8 })
    }
}
