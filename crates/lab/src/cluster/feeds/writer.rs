//! A client that writes. The last letter of a key says what it holds:
//!
//! | suffix | key |
//! |---|---|
//! | `a`, `q` | an account or a queue of the bank |
//! | `c` | a counter, which only `INCR` writes |
//! | `w` | a copy of the counter that is named after its `=`, so that its transaction depends on a partition that it only reads |
//! | `m` | the index of the [`Marker`] that wrote it last |
//! | `p` | padding, which fills a small feed |
//! | a digit | a value of [any type](super::commands) |

use keypact_resp::Value;
use keypact_simulator::{MILLISECOND_NS, Random, Violation};

use super::clients::{Call, Role};
use super::commands::{BLOCK_MS, draw_prefix};
use super::facts::{CACHE, Facts, Flushes, Marker, NAMES, owner};
use crate::clients::Answer;
use crate::cluster::transactions::workload::{Order, Places, draw_transfer, multi};

#[derive(Debug, Default)]
enum Awaited {
    #[default]
    Nothing,
    Transfer(Order),
    /// `is_last` says whether it is this client's last write.
    Marker {
        index: usize,
        is_last: bool,
    },
    BlockingPop,
}

#[derive(Debug, Default)]
pub(super) struct Writer {
    think_max_ns: u64,
    /// It only increments the cache's counters, if possible at the node that is cut off.
    follows_isolation: bool,
    awaited: Awaited,
    /// The rest of a transfer under `WATCH`.
    next: Option<Order>,
    is_finished: bool,
}

impl Writer {
    pub(super) fn new(think_max_ns: u64, follows_isolation: bool) -> Writer {
        Writer { think_max_ns, follows_isolation, ..Writer::default() }
    }

    fn transfer(&mut self, order: Order) -> Vec<String> {
        let commands = order.1.clone();
        self.awaited = Awaited::Transfer(order);
        commands
    }

    /// Sets up to three keys, and may increment the counters beside them.
    fn mark(&mut self, facts: &mut Facts, now_ns: u64, random: &mut Random) -> Vec<String> {
        let mut prefixes: Vec<String> = (0..=random.below(3)).map(|_| draw_prefix(CACHE, random)).collect();
        prefixes.sort();
        prefixes.dedup();
        let index = facts.markers.len();
        let keys = prefixes.iter().map(|prefix| format!("{prefix}m"));
        facts.markers.push(Marker { keys: keys.collect(), sent_ns: now_ns, ..Marker::default() });
        self.awaited = Awaited::Marker { index, is_last: facts.is_healed };
        let pairs = prefixes.iter().map(|prefix| format!("{prefix}m {index}"));
        if random.chance(300_000) {
            return vec![format!("MSET {}", pairs.collect::<Vec<_>>().join(" "))];
        }
        multi(
            pairs
                .map(|pair| format!("SET {pair}"))
                .chain(prefixes.iter().map(|prefix| format!("INCR {prefix}c"))),
        )
    }

    fn draw(&mut self, facts: &mut Facts, now_ns: u64, random: &mut Random) -> Vec<String> {
        let prefix = draw_prefix(NAMES.len(), random);
        match random.below(200) {
            0 if facts.flushes == Flushes::Plain => vec![random.pick(&["FLUSHDB", "FLUSHALL"]).to_owned()],
            // The keys make sure that the node knows all keyspaces of the bank.
            0 if facts.flushes == Flushes::Atomic => {
                multi(["EXISTS s1:k0 s2:k0", "FLUSHALL"].map(str::to_owned))
            }
            1..30 => self.transfer(draw_transfer(&Places::of(&facts.keyspaces[..CACHE]), random)),
            30..55 => self.mark(facts, now_ns, random),
            55..70 => vec![format!("INCR {prefix}c")],
            70..85 => {
                let counter = draw_prefix(CACHE, random);
                let target = draw_prefix(CACHE, random);
                let copy = format!("COPY {counter}c {target}={counter}cw REPLACE");
                vec![format!("INCR {counter}c"), copy]
            }
            85..115 if facts.feeds[owner(&prefix)].is_small => {
                vec![format!("SET {prefix}p {}", "x".repeat(random.pick(&[700, 2_000, 5_000])))]
            }
            _ => {
                let commands = facts.generation.draw(random);
                if commands.len() == 2 && commands[1].starts_with('B') {
                    self.awaited = Awaited::BlockingPop;
                }
                commands
            }
        }
    }
}

impl Role for Writer {
    fn call(&mut self, facts: &mut Facts, now_ns: u64, random: &mut Random) -> Option<Call> {
        if !facts.is_ready || self.is_finished {
            return None;
        }
        if let Some(order) = self.next.take() {
            return Some(Call { is_continuation: true, ..Call::of(self.transfer(order)) });
        }
        if facts.is_healed {
            return Some(Call::of(self.mark(facts, now_ns, random)));
        }
        let node = facts.isolated_node(now_ns).filter(|_| self.follows_isolation);
        let commands = if self.follows_isolation {
            vec![format!("INCR {}:k{}c", NAMES[CACHE], random.pick(&[0, 3]))]
        } else {
            self.draw(facts, now_ns, random)
        };
        Some(Call { commands, block_ms: BLOCK_MS, node, is_continuation: false })
    }

    fn answered(&mut self, answer: &Answer, facts: &mut Facts, random: &mut Random) -> Result<(), Violation> {
        match (std::mem::take(&mut self.awaited), answer.last()) {
            (Awaited::Nothing, _) => {}
            // It follows a `DEL`, so an element shows that another client came in between.
            (Awaited::BlockingPop, reply) => {
                facts
                    .counters
                    .add("blocked-pop-served", matches!(reply, Value::Array(_) | Value::Bulks(_)).into());
            }
            (Awaited::Transfer(order), _) => {
                // An error ends the connection, and the watch with it.
                self.next = facts.bank.answered(order, answer, random)?.filter(|_| answer.error().is_none());
            }
            (Awaited::Marker { index, .. }, Value::Error(error)) => {
                facts.markers[index].is_refused = error.code != "UNCERTAIN";
                facts.markers[index].check()?;
            }
            (Awaited::Marker { index, is_last }, _) => {
                facts.markers[index].acknowledged_ns = Some(answer.now_ns);
                self.is_finished = is_last;
                if is_last {
                    facts.finished_writers += 1;
                }
            }
        }
        Ok(())
    }

    fn pause_max_ns(&self, facts: &Facts, random: &mut Random) -> u64 {
        if facts.is_healed {
            20 * MILLISECOND_NS
        } else {
            random.pick(&[1_000, self.think_max_ns, self.think_max_ns])
        }
    }

    fn unfinished(&self, _: &Facts) -> Option<String> {
        (!self.is_finished).then(|| "a write".to_owned())
    }
}
