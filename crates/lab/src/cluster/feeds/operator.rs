//! The administrator of scenario `cluster`, who here also resizes feeds and turns them off and on. After the faults it gives every
//! keyspace its keys and its feed back, and reads the store.

use keypact_protocol::NodeId;
use keypact_resp::Value;
use keypact_simulator::{Counters, MILLISECOND_NS, Random, SECOND_NS, Violation};

use super::WRITERS;
use super::audit::Audit;
use super::change::parse;
use super::clients::{Call, Role};
use super::facts::{CACHE, Facts, NAMES};
use super::scope::Scope;
use crate::clients::Answer;
use crate::cluster::admin::{Admin, Task, unfinished};
use crate::cluster::history::{field, items};
use crate::cluster::keyspace::KeyspacePhase;

/// A keyspace's size in a reply of `FEED INFO`; `None` if it is not listed.
pub(super) fn feed_size(info: &Value, at: usize) -> Option<u64> {
    let is_named =
        |row: &&Value| field(row, "keyspace").and_then(Value::as_bytes) == Some(NAMES[at].as_bytes());
    parse(field(items(info)?.iter().find(is_named)?, "size")?)
}

#[derive(Debug, Default)]
enum Awaited {
    #[default]
    Nothing,
    Task(Task),
    /// `FEED INFO`, and a read of all feeds.
    Inspection,
    /// A failover of the cache to the node that is then cut off.
    Failover(NodeId),
    Audit(Audit),
}

#[derive(Debug)]
pub(super) struct Operator {
    admin: Admin,
    think_max_ns: u64,
    /// It cuts off the leader of the asynchronous cache, once.
    isolates: bool,
    awaited: Awaited,
    /// What the last reply calls for.
    next: Option<(Awaited, Vec<String>)>,
}

impl Operator {
    pub(super) fn new(admin: Admin, isolates: bool, random: &mut Random) -> Operator {
        let think_max_ns = random.pick(&[200, 800]) * MILLISECOND_NS;
        Operator { admin, think_max_ns, isolates, awaited: Awaited::Nothing, next: None }
    }

    fn must_isolate(&self, facts: &Facts) -> bool {
        self.isolates && facts.isolation.is_none()
    }

    fn draw(&mut self, facts: &mut Facts, now_ns: u64, random: &mut Random) -> Option<(Awaited, String)> {
        let at = random.index(NAMES.len());
        let cache = NAMES[CACHE];
        if self.must_isolate(facts) && random.chance(800_000) {
            let node = random.between(1, self.admin.nodes);
            return Some((Awaited::Failover(NodeId(node)), format!("KEYSPACE FAILOVER {cache} TO {node}")));
        }
        let words = match random.below(20) {
            0 => format!("ALTER {} FEED {}", NAMES[at], facts.feeds[at].draw_size(random)),
            1 | 2 if !self.admin.never_drops => {
                facts.feeds[at].was_off = true;
                format!("ALTER {} FEED off", NAMES[at])
            }
            3 if facts.may_lose_writes(CACHE) => format!("FAILOVER {cache} FORCE"),
            _ => {
                let (task, command) = self.admin.draw(&mut facts.keyspaces, now_ns, random)?;
                self.admin.wanted.clear();
                if let Task::Drop(at @ ..CACHE) = task {
                    // The bank's keys must stay.
                    facts.keyspaces[at].state = KeyspacePhase::Active;
                    facts.keyspaces[at].dropped_ns = u64::MAX;
                    return None;
                }
                facts.has_drained |= command.starts_with("KEYSPACE DRAIN");
                return Some((Awaited::Task(task), command));
            }
        };
        Some((Awaited::Nothing, format!("KEYSPACE {words}")))
    }

    /// Restores a missing keyspace or feed. If all are there, the writes or the audit can begin.
    fn inspected(&mut self, answer: &Answer, facts: &mut Facts, random: &mut Random) {
        let info = &answer.replies[0];
        for at in (0..NAMES.len()).filter(|_| items(info).is_some()) {
            let name = NAMES[at];
            let size = facts.feeds[at].draw_size(random);
            let command = match feed_size(info, at) {
                None if facts.may_have_left(at) => {
                    facts.keyspaces[at].is_in_default = false;
                    facts.keyspaces[at].is_ranged = false;
                    format!("KEYSPACE CREATE {name} ADOPT FEED {size}")
                }
                Some(0) => format!("KEYSPACE ALTER {name} FEED {size}"),
                _ => continue,
            };
            // One that is refused must not keep the others waiting.
            if self.next.is_none() || random.chance(500_000) {
                self.next = Some((Awaited::Nothing, vec![command]));
            }
        }
        if self.next.is_none() && items(answer.last()).is_some() {
            facts.is_ready = true;
            if facts.finished_writers == WRITERS && facts.store.is_none() {
                let (audit, commands) = Audit::begin();
                self.next = Some((Awaited::Audit(audit), commands));
            }
        }
    }
}

impl Role for Operator {
    fn call(&mut self, facts: &mut Facts, now_ns: u64, random: &mut Random) -> Option<Call> {
        let must_inspect =
            !facts.is_ready || facts.is_healed || !self.admin.never_drops && random.chance(300_000);
        let (awaited, commands) = match (self.next.take(), unfinished(&facts.keyspaces)) {
            (Some(next), _) => next,
            (_, Some((task, command))) => (Awaited::Task(task), vec![command]),
            _ if must_inspect => {
                (Awaited::Inspection, vec!["FEED INFO".to_owned(), Scope::ALL.command("READ", "$")])
            }
            _ => self.draw(facts, now_ns, random).map(|(awaited, command)| (awaited, vec![command]))?,
        };
        self.awaited = awaited;
        Some(Call::of(commands))
    }

    fn answered(&mut self, answer: &Answer, facts: &mut Facts, random: &mut Random) -> Result<(), Violation> {
        match std::mem::take(&mut self.awaited) {
            Awaited::Task(task) => {
                self.admin.answered(task, answer.last(), &mut facts.keyspaces, answer.now_ns);
                if facts.keyspaces[CACHE].state == KeyspacePhase::Dropped {
                    facts.keyspaces[CACHE].begin_in_default();
                }
            }
            Awaited::Inspection => self.inspected(answer, facts, random),
            Awaited::Failover(node) if answer.last().is_ok() && !facts.is_healed => {
                let start_ns = answer.now_ns + SECOND_NS / 4;
                facts.isolation =
                    Some((node, start_ns..start_ns + random.between(2 * SECOND_NS, 3 * SECOND_NS)));
            }
            Awaited::Audit(mut audit) => match audit.answered(&answer.replies) {
                Some(commands) if commands.is_empty() => facts.store = Some((audit.store, answer.now_ns)),
                Some(commands) => self.next = Some((Awaited::Audit(audit), commands)),
                None => {}
            },
            Awaited::Nothing | Awaited::Failover(_) => {}
        }
        Ok(())
    }

    fn pause_max_ns(&self, facts: &Facts, _: &mut Random) -> u64 {
        let is_auditing = matches!(self.next, Some((Awaited::Audit(_), _)));
        if !facts.is_ready || is_auditing {
            10 * MILLISECOND_NS
        } else if facts.is_healed {
            300 * MILLISECOND_NS
        } else if self.must_isolate(facts) {
            100 * MILLISECOND_NS
        } else {
            self.think_max_ns
        }
    }

    fn unfinished(&self, facts: &Facts) -> Option<String> {
        let work = unfinished(&facts.keyspaces).map(|(_, command)| command);
        work.or_else(|| {
            facts.store.is_none().then(|| "all feeds, the end of all moves, and the audit".to_owned())
        })
    }

    fn count(&self, counters: &mut Counters) {
        counters.merge(&self.admin.counters);
    }
}
