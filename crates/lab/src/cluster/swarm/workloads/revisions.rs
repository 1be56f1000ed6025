//! One client raises the revision of several hashes in a transaction. Meanwhile another reads one of them, and then queries all.
//!
//! | property | must hold |
//! |---|---|
//! | `query-follows-read` | once a read has seen a transaction, a later query sees it in every partition |

use keypact_resp::Value;
use keypact_simulator::{MILLISECOND_NS, Violation};

use super::documents::{result_strings, strings};
use crate::clients::{self, Answer, Workload, has_error_code, require};
use crate::cluster::swarm::stage::{Class, Shared, Site, Stage, think_ns};
use crate::cluster::transactions::workload::multi;

type Client<'a> = clients::Client<'a, (Site, Step)>;

const WRITER: usize = 0;
const READER: usize = 1;
const KEYS: u64 = 4;

#[derive(Clone, Copy, Debug)]
pub(in crate::cluster::swarm) enum Step {
    Define,
    Raise,
    Read,
    /// Follows a read of this revision.
    Query(u64),
}

pub(in crate::cluster::swarm) struct Revisions {
    stage: Shared,
    /// The site of the latest transaction.
    raised: Option<Site>,
    /// The reader's next call, if that follows from its last one.
    next: Option<(Site, Step)>,
}

fn key(stage: &Stage, site: Site, position: u64) -> String {
    stage.stem(site, position, &format!("revision{position}"))
}

fn check(stage: &Stage, site: Site, read: u64, reply: &Value) -> Result<(), Violation> {
    let result = result_strings(reply);
    for position in 0..KEYS {
        let key = key(stage, site, position);
        // A row has the key, the name of the field and its value.
        let row = result.windows(3).find(|row| row[0] == key);
        let found = row.and_then(|row| row[2].parse().ok());
        require(found >= Some(read), "query-follows-read", || {
            format!("revision {read} was read, but a later query has {found:?} for {key}")
        })?;
    }
    Ok(())
}

impl Revisions {
    pub(in crate::cluster::swarm) fn new(stage: Shared) -> Revisions {
        Revisions { stage, raised: None, next: None }
    }
}

impl Workload for Revisions {
    type Purpose = (Site, Step);

    fn clients(&self) -> usize {
        2
    }

    fn act(&mut self, client: &mut Client<'_>) {
        let stage = self.stage.borrow();
        let (site, step) = if client.index == WRITER {
            // A read that meets the locks is answered as soon as its own partition has committed.
            for longest_ms in [4, 16, 64] {
                let delay_ns = client.random.below(longest_ms * MILLISECOND_NS);
                client.wake(READER, client.now_ns + delay_ns);
            }
            let site = stage.pick_site(&[Class::Linearizable], client.random);
            self.raised = Some(site);
            (site, Step::Raise)
        } else if let Some(next) = self.next.take() {
            next
        } else {
            (self.raised.expect("the writer wakes the reader"), Step::Read)
        };
        let prefix = &stage.keyspace(site).prefix;
        let commands = match step {
            Step::Define => {
                vec![format!("FT.CREATE {prefix}-revisions PREFIX 1 {prefix}: SCHEMA revision NUMERIC")]
            }
            Step::Raise => multi((0..KEYS).map(|at| format!("HINCRBY {} revision 1", key(&stage, site, at)))),
            Step::Read => {
                let position = client.random.below(KEYS);
                vec![format!("HGET {} revision", key(&stage, site, position))]
            }
            Step::Query(_) => vec![format!("FT.SEARCH {prefix}-revisions @revision>=1 LIMIT 0 10000")],
        };
        client.connect_anywhere(100_000);
        stage.call(client, stage.keyspace(site).database, (site, step), &commands, 0);
    }

    fn answered(
        &mut self,
        _: &mut Client<'_>,
        (site, step): (Site, Step),
        mut answer: Answer,
    ) -> Result<(), Violation> {
        let stage = &mut *self.stage.borrow_mut();
        if has_error_code(answer.last(), "Unknown") {
            self.next = Some((site, Step::Define));
            return Ok(());
        }
        // An earlier definition with an uncertain outcome may have created the index.
        if matches!(step, Step::Define) && has_error_code(answer.last(), "Index") {
            return Ok(());
        }
        let has_succeeded = stage.screen(&[site], &mut answer)?;
        if !has_succeeded || !stage.is_intact(site) {
            return Ok(());
        }
        match step {
            Step::Define | Step::Raise => {}
            Step::Read => {
                let read = strings(answer.last()).concat().parse().ok();
                self.next = read.map(|read| (site, Step::Query(read)));
            }
            Step::Query(read) => {
                check(stage, site, read, answer.last())?;
                stage.counters.add("revision-queried", 1);
            }
        }
        Ok(())
    }

    fn pause_ns(&mut self, client: &mut Client<'_>) -> Option<u64> {
        if client.is_healed() {
            None
        } else if client.index == WRITER {
            think_ns(client, 300)
        } else {
            // Without a next call, the reader waits until the writer wakes it.
            self.next.is_some().then_some(1)
        }
    }

    fn unfinished(&self) -> Option<String> {
        None
    }
}
