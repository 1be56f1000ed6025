//! Adds items to Bloom filters that grow after a few of them, and copies the filters to other partitions.
//!
//! | property | must hold |
//! |---|---|
//! | `no-false-negative` | a filter, and a copy of it, contain every item whose addition was acknowledged |
//! | `liveness` | finally a filter answers, unless the cluster may still have an earlier version |

use std::collections::BTreeMap;

use keypact_resp::Value;
use keypact_simulator::Violation;

use crate::clients::{self, Answer, Workload, require};
use crate::cluster::history::items;
use crate::cluster::swarm::stage::{Class, Shared, Site, think_ns};
use crate::cluster::transactions::workload::multi;

type Client<'a> = clients::Client<'a, (Site, Step)>;

/// The capacity of a filter's first layer.
const CAPACITY: usize = 3;

#[derive(Clone, Copy, Debug)]
pub(in crate::cluster::swarm) enum Step {
    Add(u64),
    /// Tests so many acknowledged items, in the filter or in a copy of it.
    Check(usize),
}

pub(in crate::cluster::swarm) struct Filters {
    stage: Shared,
    last_item: u64,
    /// The acknowledged items of each site's filter.
    added: BTreeMap<Site, Vec<u64>>,
    is_finished: bool,
}

impl Filters {
    pub(in crate::cluster::swarm) fn new(stage: Shared) -> Filters {
        Filters { stage, last_item: 0, added: BTreeMap::new(), is_finished: false }
    }
}

impl Workload for Filters {
    type Purpose = (Site, Step);

    fn clients(&self) -> usize {
        1
    }

    fn act(&mut self, client: &mut Client<'_>) {
        let stage = self.stage.borrow();
        let site = stage.pick_site(&[Class::Linearizable], client.random);
        let key = stage.stem(site, 0, "filter");
        let added = self.added.entry(site).or_default();
        let test = |key: &str| {
            let items: Vec<String> = added.iter().map(|item| format!("i{item}")).collect();
            format!("BF.MEXISTS {key} {}", items.join(" "))
        };
        let (step, commands) = match client.random.below(6) {
            choice if added.is_empty() || (choice < 4 && !client.is_healed()) => {
                self.last_item += 1;
                let add =
                    format!("BF.INSERT {key} CAPACITY {CAPACITY} ERROR 0.001 ITEMS i{}", self.last_item);
                (Step::Add(self.last_item), vec![add])
            }
            // The copy is on the other side of a split, or mostly in another hash partition.
            5 => {
                let copy = stage.stem(site, 3, "filter-copy");
                (Step::Check(added.len()), multi([format!("COPY {key} {copy} REPLACE"), test(&copy)]))
            }
            _ => (Step::Check(added.len()), vec![test(&key)]),
        };
        client.connect_anywhere(100_000);
        stage.call(client, stage.keyspace(site).database, (site, step), &commands, 0);
    }

    fn answered(
        &mut self,
        client: &mut Client<'_>,
        (site, step): (Site, Step),
        mut answer: Answer,
    ) -> Result<(), Violation> {
        let stage = &mut *self.stage.borrow_mut();
        if stage.awaits_version(4, &answer) {
            self.is_finished = client.is_healed();
            return Ok(());
        }
        let has_succeeded = stage.screen(&[site], &mut answer)?;
        let needs_check = matches!(step, Step::Add(_)) && stage.is_intact(site);
        self.is_finished = client.is_healed() && has_succeeded && !needs_check;
        match (step, items(answer.last())) {
            (_, None) => {}
            (Step::Add(item), Some(_)) => self.added.entry(site).or_default().push(item),
            (Step::Check(count), Some(replies)) => {
                // The results for a copy are the last reply of its transaction.
                let found = replies.last().and_then(items).unwrap_or(replies);
                let is_one = |reply: &Value| matches!(reply, Value::Integer(1) | Value::Boolean(true));
                let describe =
                    || format!("{site:?} has {:?}, but the reply was {replies:?}", self.added[&site]);
                require(found.len() == count && found.iter().all(is_one), "no-false-negative", describe)?;
                stage.counters.add("grown-filter-checked", (count > CAPACITY).into());
            }
        }
        Ok(())
    }

    fn pause_ns(&mut self, client: &mut Client<'_>) -> Option<u64> {
        think_ns(client, 120).filter(|_| !self.is_finished)
    }

    fn unfinished(&self) -> Option<String> {
        (!self.is_finished).then(|| "a lookup in a Bloom filter".to_owned())
    }
}
