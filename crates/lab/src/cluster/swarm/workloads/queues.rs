//! Job queues: one producer, and consumers that block on a list or in a consumer group.
//!
//! | property | must hold |
//! |---|---|
//! | `served-once` | no job is handed out twice, and none whose push was refused |
//! | `waiter-is-served` | no wait times out punctually while a job that was acknowledged before it stays in the queue |
//! | `job-is-kept` | finally every acknowledged job was handed out or is pending; a list may lose one for each uncertain `BLPOP` |
//! | `job-is-handed-out` | a job leaves a list only for a consumer that gets it, or whose reply is uncertain |

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use keypact_node::Node;
use keypact_resp::Value;
use keypact_simulator::{MILLISECOND_NS, Violation};

use crate::clients::{self, Answer, Workload, require};
use crate::cluster::history::parse_element;
use crate::cluster::swarm::stage::{Class, Shared, Site, is_uncertain, think_ns};
use crate::exemptions::Exemption;

type Client<'a> = clients::Client<'a, (Site, Step)>;

const PRODUCER: usize = 0;
const CONSUMERS: usize = 2;
const BLOCK_MS: u64 = 400;

#[derive(Debug)]
pub(in crate::cluster::swarm) enum Step {
    Push(Range<u64>),
    /// A `BLPOP`, whose job is lost if its reply is.
    Pop,
    /// A blocking read that keeps its jobs as pending.
    Reserve,
    /// A pop without waiting, and a read of the jobs that were handed out but not finished.
    Drain,
}

#[derive(Debug, Default)]
struct Queue {
    key: String,
    /// The jobs whose push was not refused, each with the time of its acknowledgement.
    pushed: BTreeMap<u64, Option<u64>>,
    /// The jobs that were handed out, each with the time at which its consumer asked.
    popped: BTreeMap<u64, u64>,
    pending: BTreeSet<u64>,
    /// The `BLPOP`s without a definite reply so far.
    open_pops: usize,
    /// The same for the moves to the list of pending jobs. `None` for a stream.
    open_moves: Option<usize>,
    timeouts_ns: Vec<Range<u64>>,
    /// The ids of stream entries that await their `XACK`.
    finished_ids: Vec<String>,
    is_drained: bool,
}

impl Queue {
    /// The count of calls without a definite reply to which this step adds.
    fn open_calls(&mut self, step: &Step) -> Option<&mut usize> {
        match step {
            Step::Push(_) => None,
            Step::Pop => Some(&mut self.open_pops),
            Step::Reserve | Step::Drain => self.open_moves.as_mut(),
        }
    }

    fn list_commands(&self, step: &Step) -> Vec<String> {
        let key = &self.key;
        let seconds = BLOCK_MS as f64 / 1_000.0;
        match step {
            Step::Push(jobs) => {
                let elements: Vec<String> = jobs.clone().map(|job| format!("e{job}")).collect();
                vec![format!("RPUSH {key} {}", elements.join(" "))]
            }
            Step::Pop => vec![format!("BLPOP {key} {seconds}")],
            Step::Reserve => vec![format!("BLMOVE {key} {key}pending LEFT RIGHT {seconds}")],
            Step::Drain => {
                vec![format!("LMOVE {key} {key}pending LEFT RIGHT"), format!("LRANGE {key}pending 0 -1")]
            }
        }
    }

    /// The commands first create the group, and acknowledge the finished entries.
    fn stream_commands(&mut self, step: &Step) -> Vec<String> {
        let key = &self.key;
        let mut commands = vec![format!("XGROUP CREATE {key} g 0 MKSTREAM")];
        if !self.finished_ids.is_empty() {
            commands.push(format!("XACK {key} g {}", self.finished_ids.join(" ")));
            self.finished_ids.clear();
        }
        let read = |options: &str, id| format!("XREADGROUP GROUP g c {options} STREAMS {key} {id}");
        match step {
            Step::Push(jobs) => commands.push(format!("XADD {key} * f e{}", jobs.start)),
            Step::Pop | Step::Reserve => commands.push(read(&format!("COUNT 2 BLOCK {BLOCK_MS}"), ">")),
            Step::Drain => commands.extend([read("", ">"), read("", "0")]),
        }
        commands
    }

    /// Records the jobs that a reply hands out, and returns their number.
    fn take_jobs(&mut self, reply: &Value, sent_ns: u64) -> Result<usize, Violation> {
        let words = strings(reply);
        // The id of a stream entry begins with a digit, unlike keys, fields and jobs.
        let ids = words.iter().filter(|word| word.first().is_some_and(u8::is_ascii_digit));
        self.finished_ids.extend(ids.map(|id| String::from_utf8_lossy(id).into_owned()));
        let jobs: Vec<u64> = words.into_iter().filter_map(parse_element).collect();
        for job in &jobs {
            let is_new = self.popped.insert(*job, sent_ns).is_none();
            require(is_new, "served-once", || format!("job {job} of {} was handed out twice", self.key))?;
        }
        Ok(jobs.len())
    }

    fn judge(&self) -> Result<(), Violation> {
        for (job, asked_ns) in &self.popped {
            let Some(pushed_ns) = self.pushed.get(job) else {
                return Err(Violation::new("served-once", format!("job {job} of {} was refused", self.key)));
            };
            let is_within = |wait: &&Range<u64>| {
                pushed_ns.is_some_and(|at_ns| at_ns < wait.start) && wait.end < *asked_ns
            };
            let missed = self.timeouts_ns.iter().find(is_within);
            require(missed.is_none(), "waiter-is-served", || {
                format!("job {job} was in {} during {missed:?}, which no injected panic explains", self.key)
            })?;
        }
        let acknowledged = self.pushed.iter().filter(|(_, at_ns)| at_ns.is_some()).map(|(job, _)| job);
        let (pending, lost): (Vec<&u64>, Vec<&u64>) = acknowledged
            .filter(|job| !self.popped.contains_key(job))
            .partition(|job| self.pending.contains(job));
        require(self.open_moves.is_none_or(|moves| pending.len() <= moves), "job-is-handed-out", || {
            format!(
                "{} has moved the jobs {pending:?}, after {:?} uncertain moves",
                self.key, self.open_moves
            )
        })?;
        let is_kept =
            !self.is_drained || lost.is_empty() || Exemption::LostPop.applies(lost.len() <= self.open_pops);
        require(is_kept, "job-is-kept", || {
            format!("{} has lost the jobs {lost:?}, after {} uncertain pops", self.key, self.open_pops)
        })
    }
}

/// All strings in a reply, however deeply they are nested.
fn strings(reply: &Value) -> Vec<&[u8]> {
    match reply {
        Value::Array(items) => items.iter().flat_map(strings).collect(),
        Value::Map(pairs) => pairs.iter().flat_map(|(_, value)| strings(value)).collect(),
        other => other.as_bytes().into_iter().collect(),
    }
}

pub(in crate::cluster::swarm) struct Queues {
    stage: Shared,
    uses_streams: bool,
    queues: BTreeMap<Site, Queue>,
    /// Where the producer and the consumers meet.
    current: Option<Site>,
    jobs: u64,
    /// Whether the producer has pushed since the faults ended. It then stops.
    is_served: bool,
}

impl Queues {
    pub(in crate::cluster::swarm) fn of_lists(stage: Shared) -> Queues {
        Queues {
            stage,
            uses_streams: false,
            queues: BTreeMap::new(),
            current: None,
            jobs: 0,
            is_served: false,
        }
    }

    pub(in crate::cluster::swarm) fn of_streams(stage: Shared) -> Queues {
        Queues { uses_streams: true, ..Queues::of_lists(stage) }
    }

    fn undrained(&self) -> Option<Site> {
        let stage = self.stage.borrow();
        self.queues
            .iter()
            .find(|(site, queue)| !queue.is_drained && stage.is_intact(**site))
            .map(|(site, _)| *site)
    }

    fn next_site(&mut self, client: &mut Client<'_>) -> Option<Site> {
        if self.is_served {
            return self.undrained().filter(|_| client.index == PRODUCER);
        }
        let stage = self.stage.borrow();
        let site = match self.current {
            Some(site) if stage.site(site.at) == site && client.random.chance(930_000) => site,
            _ => stage.pick_site(&[Class::Linearizable], client.random),
        };
        let tag = if self.uses_streams { "stream" } else { "list" };
        let key = stage.stem(site, client.random.below(4), tag);
        self.queues.entry(site).or_insert(Queue {
            key,
            open_moves: (!self.uses_streams).then_some(0),
            ..Queue::default()
        });
        self.current = Some(site);
        Some(site)
    }
}

impl Workload for Queues {
    type Purpose = (Site, Step);

    fn clients(&self) -> usize {
        1 + CONSUMERS
    }

    fn act(&mut self, client: &mut Client<'_>) {
        let Some(site) = self.next_site(client) else { return };
        let queue = self.queues.get_mut(&site).expect("the site has a queue");
        let step = if self.is_served {
            Step::Drain
        } else if client.index == PRODUCER {
            let first = self.jobs;
            self.jobs += if self.uses_streams { 1 } else { client.random.between(1, 2) };
            queue.pushed.extend((first..self.jobs).map(|job| (job, None)));
            Step::Push(first..self.jobs)
        } else if !self.uses_streams && client.random.chance(400_000) {
            Step::Pop
        } else {
            Step::Reserve
        };
        if let Some(open_calls) = queue.open_calls(&step) {
            *open_calls += 1;
        }
        let commands =
            if self.uses_streams { queue.stream_commands(&step) } else { queue.list_commands(&step) };
        let stage = self.stage.borrow();
        client.connect_anywhere(100_000);
        stage.call(client, stage.keyspace(site).database, (site, step), &commands, BLOCK_MS);
    }

    fn answered(
        &mut self,
        client: &mut Client<'_>,
        (site, step): (Site, Step),
        mut answer: Answer,
    ) -> Result<(), Violation> {
        let stage = &mut *self.stage.borrow_mut();
        // `screen` hides the results of a site that is not intact, so this must come before it.
        let has_succeeded = !matches!(answer.last(), Value::Error(_));
        // Each call to a stream begins by creating the group.
        let may_lack_group = !stage.is_intact(site)
            || matches!(&answer.replies[0], Value::Error(error) if error.code != "BUSYGROUP");
        stage.screen_expecting(&[site], &mut answer, |error| {
            self.uses_streams && (error.code == "BUSYGROUP" || error.code == "NOGROUP" && may_lack_group)
        })?;
        let queue = self.queues.get_mut(&site).expect("the site has a queue");
        let reply = answer.last();
        let is_error = matches!(answer.last(), Value::Error(_));
        let is_definite = !answer.replies.iter().any(is_uncertain);
        if is_definite && let Some(open_calls) = queue.open_calls(&step) {
            *open_calls -= 1;
        }
        match step {
            Step::Push(jobs) => {
                self.is_served = has_succeeded && client.is_healed();
                if !is_error {
                    queue.pushed.extend(jobs.map(|job| (job, Some(answer.now_ns))));
                } else if !is_uncertain(reply) {
                    queue.pushed.retain(|job, _| !jobs.contains(job));
                }
            }
            Step::Pop | Step::Reserve => {
                let jobs = queue.take_jobs(reply, answer.sent_ns)?;
                let counter = if self.uses_streams { "entry-consumed" } else { "blocked-client-served" };
                stage.counters.add(counter, jobs as u64);
                let is_late = answer.now_ns >= answer.sent_ns + (BLOCK_MS + 100) * MILLISECOND_NS;
                // A stopped partition refuses the last attempt at once, so that timeout is punctual.
                let timeout_ns = answer.sent_ns + BLOCK_MS * MILLISECOND_NS;
                let is_stopped = stage.was_stopped(site, timeout_ns, answer.span());
                if reply.is_null() && !Exemption::LateTimeout.applies(is_late || is_stopped) {
                    queue.timeouts_ns.push(answer.sent_ns..answer.now_ns);
                }
            }
            Step::Drain => {
                let popped = &answer.replies[answer.replies.len() - 2];
                queue.take_jobs(popped, answer.sent_ns)?;
                queue.pending.extend(strings(reply).into_iter().filter_map(parse_element));
                queue.is_drained = popped.is_null() && !is_error;
                stage.counters.add("queue-drained", queue.is_drained.into());
            }
        }
        Ok(())
    }

    fn pause_ns(&mut self, client: &mut Client<'_>) -> Option<u64> {
        think_ns(client, if client.index == PRODUCER { 300 } else { 100 })
    }

    fn unfinished(&self) -> Option<String> {
        if !self.is_served {
            return Some("a push to a queue".to_owned());
        }
        let site = self.undrained()?;
        Some(format!("the end of the queue {}", self.queues[&site].key))
    }

    fn judge(&self, _: &[&Node]) -> Result<(), Violation> {
        let used = self.queues.values().filter(|queue| !queue.pushed.is_empty());
        self.stage.borrow_mut().counters.add(clients::HISTORY_CHECKED, used.count() as u64);
        self.queues.values().try_for_each(Queue::judge)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_anomaly_is_named() {
        let queue = || Queue { pushed: [(1, Some(10))].into(), is_drained: true, ..Queue::default() };
        for (queue, expected) in [
            (Queue { popped: [(1, 5)].into(), ..queue() }, None),
            (Queue { pending: [1].into(), ..queue() }, None),
            (Queue { open_pops: 1, ..queue() }, None),
            (Queue { pending: [1].into(), open_moves: Some(0), ..queue() }, Some("job-is-handed-out")),
            (queue(), Some("job-is-kept")),
            (Queue { popped: [(1, 5), (2, 5)].into(), ..queue() }, Some("served-once")),
            (Queue { popped: [(1, 30)].into(), timeouts_ns: vec![0..5, 9..20], ..queue() }, None),
            (
                Queue { popped: [(1, 30)].into(), timeouts_ns: vec![0..5, 11..20], ..queue() },
                Some("waiter-is-served"),
            ),
        ] {
            assert_eq!(queue.judge().err().map(|violation| violation.property), expected, "{queue:?}");
        }
    }
}
