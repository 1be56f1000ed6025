//! A client that follows feeds, from a scan, from `$` or from `0`, and starts again after an error.
//!
//! | property | must hold |
//! |---|---|
//! | `gap-has-cause` | `FEEDGAP` needs a small feed, one that may have started again, or a scan under faults or during a drain |
//! | `loss-has-cause` | `FEEDLOST` needs an asynchronous keyspace |
//! | `lag-is-true` | `FEED LAG` gives 0 ms only with 0 bytes, and those only to a reader that has every acknowledged marker |
//! | `mirror-equals-store` | after the last write, the mirror has exactly the store's keys and values |

use keypact_resp::{ErrorReply, Value};
use keypact_simulator::{MILLISECOND_NS, Random, SECOND_NS, Violation};

use super::change::{Change, each, parse, received};
use super::clients::{Call, Role};
use super::delivered::Delivered;
use super::facts::{Facts, NAMES};
use super::operator::feed_size;
use super::scope::Scope;
use super::switches::Switches;
use crate::clients::{Answer, NO_REPLY, require, unexpected};
use crate::cluster::history::{field, items};

/// A mirror may differ for this long at the end. The store hides an expired key before it removes it, and a write without a reply may
/// still take effect.
const SETTLE_NS: u64 = 8 * SECOND_NS;
/// Without faults, a blocked reader learns of a change within this time, also across a failover that the operator has asked for.
const WAKE_NS: u64 = SECOND_NS;

/// A cursor, and everything before it.
#[derive(Clone, Debug, Default)]
struct Position {
    cursor: String,
    is_scanning: bool,
    /// The relocations before the cursor was issued.
    switches: Switches,
    delivered: Delivered,
}

impl Position {
    fn is_at_start(&self) -> bool {
        matches!(&*self.cursor, "0" | "$")
    }
}

#[derive(Debug)]
pub(super) struct Reader {
    scope: Scope,
    /// It always starts from a scan, so that each run has a mirror of everything.
    is_main: bool,
    /// It reads the cache at the node that is cut off.
    follows_isolation: bool,
    /// It stores its cursor in the cluster, so that a drop waits for it.
    is_named: bool,
    think_max_ns: u64,
    position: Position,
    /// An earlier position, to which it may return.
    saved: Option<Position>,
    /// The `COUNT` of the last call.
    count: usize,
    /// The number of markers when it started.
    markers_at_start: usize,
    differs_since_ns: Option<u64>,
    is_finished: bool,
}

impl Reader {
    pub(super) fn draw(is_main: bool, follows_isolation: bool, random: &mut Random) -> Reader {
        let mut reader = Reader {
            scope: match (is_main, follows_isolation) {
                (true, _) => Scope::ALL,
                (_, true) => Scope::CACHE,
                _ => Scope::draw(random),
            },
            is_main,
            follows_isolation,
            is_named: random.chance(300_000),
            think_max_ns: random.pick(&[60, 200, 500]) * MILLISECOND_NS,
            position: Position::default(),
            saved: None,
            count: 0,
            markers_at_start: 0,
            differs_since_ns: None,
            is_finished: false,
        };
        reader.start_again(random);
        reader
    }

    fn start_again(&mut self, random: &mut Random) {
        let is_scanning = self.is_main || random.chance(400_000);
        let cursor = if is_scanning { "0" } else { random.pick(&["0", "$"]) }.to_owned();
        self.position = Position { cursor, is_scanning, ..Position::default() };
        self.saved = None;
    }

    /// Now and then starts again, saves its position, or returns to the saved one.
    fn wander(&mut self, facts: &mut Facts, random: &mut Random) {
        match random.below(100) {
            _ if self.position.is_scanning || self.position.is_at_start() => {}
            0 | 1 => self.start_again(random),
            2..=4 if self.saved.is_some() => {
                self.position = self.saved.take().expect("it has saved a position");
                facts.counters.add("cursor-reused", 1);
            }
            5..=15 if self.saved.is_none() => self.saved = Some(self.position.clone()),
            _ => {}
        }
    }

    fn failed(
        &mut self,
        error: &ErrorReply,
        facts: &mut Facts,
        random: &mut Random,
    ) -> Result<(), Violation> {
        let has_restarted = self.scope.any(|at| facts.may_have_restarted(at));
        let is_small = self.scope.any(|at| facts.feeds[at].is_small);
        let unexplained = |property| Err(Violation::new(property, format!("{error:?}")));
        let counter = match &*error.code {
            "CLUSTERDOWN" | "TRYAGAIN" => return Ok(()),
            "UNCERTAIN" if error.message == NO_REPLY => return Ok(()),
            // The node may not know yet that there is a feed.
            "NOFEED" if self.position.is_at_start() || has_restarted => return Ok(()),
            "FEEDGAP" if self.position.is_scanning && (!facts.is_calm || facts.has_drained) => {
                "scan-interrupted"
            }
            "FEEDGAP" if has_restarted && is_small => "gap-of-either-kind",
            "FEEDGAP" if has_restarted => "gap-after-restart",
            "FEEDGAP" if is_small => "gap-behind-retention",
            "FEEDGAP" => return unexplained("gap-has-cause"),
            "FEEDLOST" if self.scope.any(|at| facts.may_lose_writes(at)) => "loss-reported",
            "FEEDLOST" => return unexplained("loss-has-cause"),
            _ => return unexplained("expected-reply"),
        };
        facts.counters.add(counter, 1);
        self.start_again(random);
        Ok(())
    }

    /// Decides what must follow a start with `0` or `$`.
    fn begin(&mut self, answer: &Answer, facts: &Facts) {
        let is_from_now = self.position.cursor == "$";
        let has_all = !self.scope.any(|at| facts.may_lack_oldest(at));
        let delivered = &mut self.position.delivered;
        if self.position.is_scanning || has_all && !is_from_now {
            *delivered = Delivered::with_mirror();
        } else {
            delivered.complete_from_ns = answer.now_ns;
            delivered.absent_before_ns = if is_from_now { answer.sent_ns } else { 0 };
        }
        self.position.switches = facts.switches.get();
    }

    fn scanned(&mut self, reply: &Value, now_ns: u64, facts: &mut Facts) -> Result<(), Violation> {
        let decode = || {
            let [cursor, changes, feed_cursor] = items(reply)? else { return None };
            let cursor: String = parse(cursor)?;
            let feed_cursor = parse::<String>(feed_cursor);
            let changes: Vec<Change> = each(changes, Change::decode)?;
            ((cursor == "0") == feed_cursor.is_some()).then_some((cursor, changes, feed_cursor))
        };
        let (cursor, changes, feed_cursor) = decode().ok_or_else(|| unexpected(reply))?;
        let position = &mut self.position;
        changes.iter().try_for_each(|change| position.delivered.apply(change, &self.scope))?;
        position.is_scanning = feed_cursor.is_none();
        position.cursor = feed_cursor.unwrap_or(cursor);
        if position.is_scanning {
            return Ok(());
        }
        position.delivered.complete_from_ns = now_ns;
        let mut concurrent = facts.markers[self.markers_at_start..].iter();
        facts
            .counters
            .add("scan-during-writes", concurrent.any(|each| each.acknowledged_ns.is_some()).into());
        position.delivered.check_total(&self.scope, facts, || "a scan".to_owned())
    }

    fn read(&mut self, reply: &Value, answer: &Answer, facts: &mut Facts) -> Result<(), Violation> {
        let decode = || -> Option<(String, Vec<Vec<Change>>)> {
            let [cursor, transactions] = items(reply)? else { return None };
            Some((parse(cursor)?, each(transactions, |changes| each(changes, Change::decode))?))
        };
        let (cursor, transactions) =
            decode().filter(|(_, all)| all.len() <= self.count).ok_or_else(|| unexpected(reply))?;
        let position = &mut self.position;
        let earlier = std::mem::replace(&mut position.switches, facts.switches.get());
        // Only then is it certain that the relocated keys are among those that it reads.
        if self.scope.keyspaces.len() == NAMES.len() {
            position.switches.count_since(earlier, &mut facts.counters);
        }
        position.cursor = cursor;
        for changes in &transactions {
            position.delivered.take_transaction(changes, &self.scope, facts)?;
        }
        if !transactions.is_empty() {
            return Ok(());
        }
        let woken_ns = if facts.is_calm { answer.now_ns.saturating_sub(WAKE_NS) } else { 0 };
        position.delivered.check_complete(answer.sent_ns.max(woken_ns), &self.scope, facts)?;
        self.compare(answer, facts)
    }

    /// Compares the mirror with the store, if that was read before this empty reply was asked for.
    fn compare(&mut self, answer: &Answer, facts: &mut Facts) -> Result<(), Violation> {
        let Some((store, _)) = facts.store.as_ref().filter(|(_, read_ns)| *read_ns < answer.sent_ns) else {
            return Ok(());
        };
        if let Some(mirror) = &self.position.delivered.mirror {
            let store = self.scope.select(store);
            if let Some(difference) = mirror.difference(&store) {
                let since_ns = *self.differs_since_ns.get_or_insert(answer.now_ns);
                if answer.now_ns < since_ns + SETTLE_NS {
                    // The operator then reads the store again.
                    facts.store = None;
                    return Ok(());
                }
                return Err(Violation::new("mirror-equals-store", difference));
            }
            facts.counters.add("mirror-compared", 1);
        }
        facts.counters.add(crate::clients::HISTORY_CHECKED, 1);
        self.is_finished = true;
        Ok(())
    }

    /// Checks the reply to a `FEED LAG` of its position, if the call began with one.
    fn check_lag(&self, answer: &Answer, facts: &mut Facts) -> Result<(), Violation> {
        let number = |name| parse::<u64>(field(answer.replies.first()?, name)?);
        let Some((bytes, age_ms)) = number("lag_bytes").zip(number("lag_ms")) else { return Ok(()) };
        require((bytes == 0) == (age_ms == 0), "lag-is-true", || format!("{bytes} bytes, and {age_ms} ms"))?;
        if bytes > 0 {
            return Ok(());
        }
        facts.counters.add("zero-lag-checked", 1);
        let checked = self.position.delivered.check_complete(answer.sent_ns, &self.scope, facts);
        checked.map_err(|found| Violation::new("lag-is-true", found.detail))
    }

    fn take(&mut self, answer: &Answer, facts: &mut Facts, random: &mut Random) -> Result<(), Violation> {
        self.check_lag(answer, facts)?;
        // The node did not know yet that `default` has a feed.
        if self.position.is_at_start()
            && answer.replies.len() > 1
            && feed_size(&answer.replies[0], 0).unwrap_or(0) == 0
        {
            return Ok(());
        }
        if let Value::Error(error) = answer.last() {
            return self.failed(error, facts, random);
        }
        // Now and then it drops a reply, and so repeats the call.
        if !facts.is_healed && random.chance(50_000) {
            return Ok(());
        }
        if self.position.is_at_start() {
            self.begin(answer, facts);
        }
        let reply = received(answer.last());
        if self.position.is_scanning {
            self.scanned(&reply, answer.now_ns, facts)
        } else {
            self.read(&reply, answer, facts)
        }
    }
}

impl Role for Reader {
    fn call(&mut self, facts: &mut Facts, now_ns: u64, random: &mut Random) -> Option<Call> {
        if self.is_finished || !facts.is_ready && !self.scope.is_wildcard {
            return None;
        }
        let node = facts.isolated_node(now_ns).filter(|_| self.follows_isolation);
        if !facts.is_healed && node.is_none() {
            // The next leader's feed grows past its cursor meanwhile, so that only the tag shows the loss.
            if self.follows_isolation && facts.isolation.is_some() {
                return None;
            }
            self.wander(facts, random);
        }
        let Position { cursor, is_scanning, .. } = &self.position;
        let mut command = self.scope.command(if *is_scanning { "SCAN" } else { "READ" }, cursor);
        self.count = random.pick(if facts.is_healed { &[50, 1_000] } else { &[1, 3, 10, 1_000, 1_000] });
        if self.count < 1_000 {
            command += &format!(" COUNT {}", self.count);
        }
        let blocks: &[u64] = if facts.is_healed { &[20] } else { &[0, 20, 300, 1_500] };
        let block_ms = (!is_scanning && random.chance(400_000)).then(|| random.pick(blocks));
        if let Some(block_ms) = block_ms {
            command += &format!(" BLOCK {block_ms}");
        }
        let mut commands = vec![command];
        if self.position.is_at_start() {
            self.markers_at_start = facts.markers.len();
            // `default` gets its feed after its creation, which ends the cursors of `*` that were made before.
            if self.scope.is_wildcard {
                commands.insert(0, "FEED INFO".to_owned());
            }
        } else if !is_scanning && random.chance(200_000) {
            let selection = self.scope.selection();
            let saves = self.is_named && random.chance(300_000);
            let before = if saves {
                format!("FEED SAVE {selection} reader {cursor}")
            } else {
                format!("FEED LAG {selection} {cursor}")
            };
            commands.insert(0, before);
        }
        Some(Call { commands, block_ms: block_ms.unwrap_or(0), node, is_continuation: false })
    }

    fn answered(&mut self, answer: &Answer, facts: &mut Facts, random: &mut Random) -> Result<(), Violation> {
        let subcommand = if self.position.is_scanning { "SCAN" } else { "READ" };
        let cursor = &self.position.cursor;
        let call = self.scope.command(subcommand, cursor);
        self.take(answer, facts, random)
            .map_err(|found| Violation { detail: format!("{call}: {}", found.detail), ..found })
    }

    fn pause_max_ns(&self, facts: &Facts, random: &mut Random) -> u64 {
        match random.below(30) {
            _ if facts.is_healed => 100 * MILLISECOND_NS,
            _ if self.position.is_scanning || self.follows_isolation => 30 * MILLISECOND_NS,
            0 => 2 * SECOND_NS,
            1..6 => 1_000,
            _ => self.think_max_ns,
        }
    }

    fn unfinished(&self, _: &Facts) -> Option<String> {
        (!self.is_finished).then(|| format!("the end of {}", self.scope))
    }
}

#[cfg(test)]
mod tests {
    use keypact_checker::internal::{Content, Mirror, Text};

    use super::*;

    fn with_key(value: &str, deadline_ms: u64) -> Mirror {
        let mut mirror = Mirror::default();
        let stored = (Content::String(Text(value.into())), Some(deadline_ms));
        mirror.keys.insert(("s2".to_owned(), "s2:k".to_owned()), stored);
        mirror
    }

    /// Compares a mirror with one audit now and another after the time to settle. Returns the violation, if any.
    fn verdict(audits: [Mirror; 2]) -> Option<Violation> {
        let mut reader = Reader::draw(true, false, &mut Random::new(1));
        let mut facts = Facts::default();
        reader.position.delivered.mirror = Some(with_key("v", 2));
        for (store, read_ns) in audits.into_iter().zip([0, SETTLE_NS]) {
            assert!(!reader.is_finished);
            facts.store = Some((store, read_ns));
            let answer = Answer { sent_ns: read_ns + 1, now_ns: read_ns + 2, ..Answer::default() };
            if let Err(violation) = reader.compare(&answer, &mut facts) {
                return Some(violation);
            }
        }
        None
    }

    /// A `PEXPIRE` whose client had given up took effect just after the audit.
    #[test]
    fn a_difference_counts_only_if_a_later_audit_shows_it_too() {
        for earlier in [with_key("v", 1), with_key("old", 2)] {
            assert!(verdict([earlier.clone(), with_key("v", 2)]).is_none());
            assert!(verdict([earlier.clone(), earlier]).is_some());
        }
    }
}
