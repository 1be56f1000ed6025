//! Reads a batch of documents through a cursor, slowly enough for faults and changes of keyspaces to fall between its pages.
//!
//! | property | must hold |
//! |---|---|
//! | `cursor-is-complete` | the pages have each document once and in order, except those that were deleted before their page |
//!
//! A read that fails is repeated, and must then give the same page. A cursor is given up with its connection, since its node may have
//! restarted, or a reply may be lost.

use std::collections::VecDeque;

use keypact_resp::Value;
use keypact_simulator::{Random, SECOND_NS, Violation};

use super::documents::result_strings;
use crate::clients::{self, Answer, Workload, require};
use crate::cluster::history::items;
use crate::cluster::swarm::stage::{Class, Shared, Site, Stage, think_ns};

type Client<'a> = clients::Client<'a, Step>;

const CLIENTS: usize = 3;
const DOCUMENTS: u64 = 8;
/// Deletions leave a batch at least this many documents.
const DOCUMENTS_MIN: usize = 5;
/// A cursor may expire once it has not been read for this long.
const IDLE_NS: u64 = 300 * SECOND_NS;

#[derive(Clone, Copy, Debug)]
pub(in crate::cluster::swarm) enum Step {
    Fill,
    Delete(u64),
    Read,
}

/// Documents that no uncertain write concerns. Their keys sort as their ranks do.
struct Batch {
    site: Site,
    number: u64,
    ranks: Vec<u64>,
    export: Option<Export>,
}

struct Export {
    /// It is 0 before the first page.
    id: i64,
    connection: u64,
    last_read_ns: u64,
    count: usize,
    /// Groups are computed at once, so later deletions do not affect them.
    is_grouped: bool,
    expected: VecDeque<u64>,
}

pub(in crate::cluster::swarm) struct Cursors {
    stage: Shared,
    batches: [Option<Batch>; CLIENTS],
    last_number: u64,
}

impl Batch {
    fn index(&self, stage: &Stage) -> String {
        format!("{}-export", stage.keyspace(self.site).prefix)
    }

    fn key(&self, stage: &Stage, rank: u64) -> String {
        stage.stem(self.site, rank * 4 / DOCUMENTS, &format!("export{}-{rank}", self.number))
    }

    fn fill(&self, stage: &Stage) -> Vec<String> {
        let prefix = &stage.keyspace(self.site).prefix;
        let create =
            format!("FT.CREATE {} PREFIX 1 {prefix}: SCHEMA batch TAG rank NUMERIC", self.index(stage));
        let write =
            |rank: &u64| format!("HSET {} batch b{} rank {rank}", self.key(stage, *rank), self.number);
        let mut commands = vec![create];
        commands.extend(self.ranks.iter().map(write));
        commands
    }

    fn open(&mut self, stage: &Stage, connection: u64, random: &mut Random) -> String {
        let steps = random.pick(&["LOAD 1 @rank", "SORTBY 1 @rank", "GROUPBY 1 @rank"]);
        let count = random.pick(&[1, 2, 3]);
        let is_grouped = steps.starts_with("GROUPBY");
        let expected = self.ranks.clone().into();
        self.export = Some(Export { id: 0, connection, last_read_ns: 0, count, is_grouped, expected });
        format!(
            "FT.AGGREGATE {} @batch:{{b{}}} {steps} WITHCURSOR COUNT {count}",
            self.index(stage),
            self.number
        )
    }
}

impl Export {
    fn check_page(&mut self, answer: &Answer) -> Result<(), Violation> {
        let Some([page, Value::Integer(id)]) = items(answer.last()) else {
            return Err(Violation::new("cursor-is-complete", format!("the reply is {:?}", answer.last())));
        };
        let found: Vec<u64> = result_strings(page).iter().filter_map(|text| text.parse().ok()).collect();
        let rows = self.count.min(self.expected.len());
        let wanted: Vec<u64> = self.expected.drain(..rows).collect();
        self.id = *id;
        self.last_read_ns = answer.sent_ns;
        let has_ended = *id == 0;
        let must_end = wanted.len() < self.count;
        require(found == wanted && has_ended == must_end, "cursor-is-complete", || {
            format!(
                "a page of {} rows has {found:?} and the cursor {id}, but should have {wanted:?}",
                self.count
            )
        })
    }
}

impl Cursors {
    pub(in crate::cluster::swarm) fn new(stage: Shared) -> Cursors {
        Cursors { stage, batches: Default::default(), last_number: 0 }
    }
}

impl Workload for Cursors {
    type Purpose = Step;

    fn clients(&self) -> usize {
        CLIENTS
    }

    fn act(&mut self, client: &mut Client<'_>) {
        let stage = self.stage.borrow();
        let is_new = self.batches[client.index].is_none();
        let batch = self.batches[client.index].get_or_insert_with(|| {
            self.last_number += 1;
            let site = stage.pick_site(&[Class::Linearizable], client.random);
            Batch { site, number: self.last_number, ranks: (0..DOCUMENTS).collect(), export: None }
        });
        // The cursor has ended, or was never opened.
        batch.export.take_if(|export| export.id == 0);
        let move_ppm = if batch.export.is_some() { 0 } else { 500_000 };
        client.connect_anywhere(move_ppm);
        // A connection that has failed was replaced just now, and its cursor is given up.
        batch.export.take_if(|export| export.connection != client.connection());
        let (step, commands) = match &batch.export {
            _ if is_new => (Step::Fill, batch.fill(&stage)),
            None => (Step::Read, vec![batch.open(&stage, client.connection(), client.random)]),
            Some(_) if batch.ranks.len() > DOCUMENTS_MIN && client.random.chance(100_000) => {
                let rank = client.random.pick(&batch.ranks);
                (Step::Delete(rank), vec![format!("DEL {}", batch.key(&stage, rank))])
            }
            Some(export) => {
                (Step::Read, vec![format!("FT.CURSOR READ {} {}", batch.index(&stage), export.id)])
            }
        };
        stage.call(client, stage.keyspace(batch.site).database, step, &commands, 0);
    }

    fn answered(&mut self, client: &mut Client<'_>, step: Step, mut answer: Answer) -> Result<(), Violation> {
        let stage = &mut *self.stage.borrow_mut();
        // An early return gives the batch up, and the client's next call begins a new one.
        let mut batch = self.batches[client.index].take().expect("each call has a batch");
        let may_have_expired =
            batch.export.as_ref().is_some_and(|it| it.last_read_ns + IDLE_NS <= answer.now_ns);
        if let Value::Error(error) = &answer.replies[0] {
            match (&*error.code, step) {
                // An earlier batch has created the index.
                ("Index", Step::Fill) => answer.replies[0] = Value::ok(),
                // A reset has dropped the index.
                ("Unknown", Step::Read) => return Ok(()),
                ("Cursor", Step::Read) if may_have_expired => return Ok(()),
                _ => {}
            }
        }
        let has_succeeded = stage.screen(&[batch.site], &mut answer)?;
        if !stage.is_intact(batch.site) {
            return Ok(());
        }
        match (step, &mut batch.export) {
            (Step::Fill | Step::Delete(_), _) if !has_succeeded => return Ok(()),
            (Step::Delete(rank), Some(export)) => {
                batch.ranks.retain(|other| *other != rank);
                if !export.is_grouped {
                    export.expected.retain(|other| *other != rank);
                }
            }
            (Step::Read, Some(export)) if has_succeeded => {
                export.check_page(&answer)?;
                stage.counters.add("cursor-read-to-end", (export.id == 0).into());
            }
            _ => {}
        }
        self.batches[client.index] = Some(batch);
        Ok(())
    }

    fn pause_ns(&mut self, client: &mut Client<'_>) -> Option<u64> {
        think_ns(client, 80).filter(|_| !client.is_healed())
    }

    fn unfinished(&self) -> Option<String> {
        None
    }
}
