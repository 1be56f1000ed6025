//! Some clients keep replacing and deleting documents, while others query them. Slow links leave time for writes between a query's rounds.
//!
//! A version of a document is *possible* for a query if it was sent before the reply, and no later one was acknowledged before the query.
//!
//! | property | must hold |
//! |---|---|
//! | `row-is-one-version` | each row has the fields of one possible version, and no document has two rows |
//! | `row-matches-query` | that version meets the query's condition |
//! | `rows-are-sorted` | the rows are in the order of the values that they show |
//! | `lasting-match-is-found` | apart from its offset, a page with enough room has each document whose possible versions all match |

use std::collections::BTreeSet;

use keypact_protocol::NodeId;
use keypact_resp::Value;
use keypact_simulator::{MILLISECOND_NS, Random, Violation};

use super::TIMEOUT_NS;
use super::conditions::Condition;
use super::corpus::{Corpus, Document, KEYS, draw_point};
use crate::clients::{self, Answer, Workload, require, unexpected};
use crate::cluster::feeds::change::parse;
use crate::cluster::history::{field, items};
use crate::cluster::swarm::stage::Shared;

type Client<'a> = clients::Client<'a, Call>;

const CHECKED: &str = "row-checked-beside-writes";
/// The queries during which a document may have begun or ceased to match.
const RACED: &str = "match-changed-during-query";
pub(super) const COUNTERS: [&str; 2] = [CHECKED, RACED];

/// The first clients write, each to keys of its own.
const WRITERS: usize = 2;
const READERS: usize = 3;
const QUERIES: usize = 75;

/// A kind of query. `FIELDS` stands for the fields that are checked, and `PAGE` for the limit.
#[derive(Clone, Copy, Debug)]
struct Form {
    template: &'static str,
    /// Whether the rows must ascend by the prices that they show.
    is_sorted: bool,
    /// Whether only the page limits the matches.
    is_exhaustive: bool,
}

const fn form(template: &'static str, is_sorted: bool, is_exhaustive: bool) -> Form {
    Form { template, is_sorted, is_exhaustive }
}

const FORMS: [Form; 7] = [
    form("FT.SEARCH INDEX QUERY RETURN FIELDS PAGE DIALECT 2", false, true),
    form("FT.SEARCH INDEX QUERY SORTBY price RETURN FIELDS PAGE DIALECT 2", true, true),
    form("FT.SEARCH INDEX NEIGHBOURS RETURN FIELDS PAGE VECTOR DIALECT 2", false, false),
    form("FT.AGGREGATE INDEX QUERY LOAD FIELDS PAGE DIALECT 2", false, true),
    form("FT.AGGREGATE INDEX QUERY LOAD FIELDS SORTBY 2 @price ASC PAGE DIALECT 2", true, true),
    // A cursor's order is fixed at its start, but its rows have the current fields.
    form(
        "FT.AGGREGATE INDEX QUERY LOAD FIELDS SORTBY 2 @price ASC PAGE WITHCURSOR COUNT 99 DIALECT 2",
        false,
        true,
    ),
    form("FT.HYBRID INDEX SEARCH QUERY VSIM @point $near FILTER QUERY LOAD FIELDS PAGE VECTOR", false, false),
];

#[derive(Debug)]
pub(super) struct Query {
    form: Form,
    condition: Condition,
    offset: usize,
    limit: usize,
}

pub(super) enum Call {
    Define,
    /// It has the numbers of the keys.
    Write(Vec<usize>),
    Query(Query),
}

struct Version {
    /// It is `None` while the key does not exist.
    document: Option<Document>,
    acknowledged_ns: Option<u64>,
}

pub(super) struct Rewrites {
    stage: Shared,
    corpus: Corpus,
    /// By the number of the key, all versions that have been sent.
    histories: [Vec<Version>; KEYS],
    is_defined: bool,
    answered_queries: usize,
}

impl Query {
    fn draw(random: &mut Random) -> Query {
        let form = random.pick(&FORMS);
        let condition = Condition::draw(random);
        // A search with an offset always fetches its page in a further round.
        let offset = random.pick(&[0, 1]);
        Query { form, condition, offset, limit: random.pick(&[3, KEYS, KEYS]) }
    }

    fn template(&self, random: &mut Random) -> String {
        self.form
            .template
            .replace("FIELDS", "6 @number @revision @price @title @colour @padding")
            .replace("PAGE", &format!("LIMIT {} {}", self.offset, self.limit))
            .replace("VECTOR", &format!("PARAMS 2 near {}", draw_point(random)))
    }

    fn matches(&self, version: &Version) -> bool {
        version.document.as_ref().is_some_and(|document| self.condition.holds_for(document))
    }
}

fn slow_down_links(nodes: u64, client: &mut Client<'_>) {
    for from in (1..=nodes).map(NodeId) {
        for to in (1..=nodes).map(NodeId).filter(|to| *to != from) {
            client.controls.set_link_delay(from, to, (MILLISECOND_NS, 4 * MILLISECOND_NS));
        }
    }
}

/// The rows of any query, also of one with a cursor.
fn rows_of(reply: &Value) -> Option<&[Value]> {
    let page = items(reply).and_then(<[Value]>::first).unwrap_or(reply);
    items(field(page, "results")?)
}

impl Rewrites {
    pub(super) fn new(stage: Shared, random: &mut Random) -> Rewrites {
        let corpus =
            Corpus { index: "rewritten", prefix: "", infix: "rewritten", is_json: random.chance(400_000) };
        let histories = std::array::from_fn(|_| vec![Version { document: None, acknowledged_ns: Some(0) }]);
        Rewrites { stage, corpus, histories, is_defined: false, answered_queries: 0 }
    }

    fn write(&mut self, client: &mut Client<'_>) {
        let mut numbers: Vec<usize> = (client.index..KEYS).step_by(WRITERS).collect();
        let has_written = self.histories[client.index].len() > 1;
        if has_written {
            client.random.shuffle(&mut numbers);
            numbers.truncate(2);
        }
        let mut commands = Vec::new();
        for &number in &numbers {
            let history = &mut self.histories[number];
            let document = Document::draw(number, history.len(), client.random);
            commands.push(self.corpus.write(number, document.as_ref()));
            history.push(Version { document, acknowledged_ns: None });
        }
        client.call_in(0, Call::Write(numbers), commands, TIMEOUT_NS);
    }

    /// The possible versions of a document, for a query that was sent at that time and is answered now.
    fn possible(&self, number: usize, sent_ns: u64) -> &[Version] {
        let history = &self.histories[number];
        let was_acknowledged =
            |version: &Version| version.acknowledged_ns.is_some_and(|at_ns| at_ns < sent_ns);
        &history[history.iter().rposition(was_acknowledged).unwrap_or(0)..]
    }

    /// The possible version that a row shows.
    fn identify(&self, row: &Value, sent_ns: u64) -> Option<&Document> {
        let fields = field(row, "extra_attributes").unwrap_or(row);
        let shown = |name| field(fields, name).and_then(parse::<String>);
        let number = shown("number")?.parse().ok().filter(|number| *number < KEYS)?;
        let has_own_key = field(row, "id").is_none_or(|key| parse(key) == Some(self.corpus.key(number)));
        let is_shown = |document: &&Document| {
            document.fields().into_iter().all(|(name, text)| shown(name) == Some(text))
        };
        let mut documents =
            self.possible(number, sent_ns).iter().filter_map(|version| version.document.as_ref());
        documents.find(is_shown).filter(|_| has_own_key)
    }

    fn check(&self, query: &Query, answer: &Answer) -> Result<(), Violation> {
        let rows = rows_of(answer.last()).ok_or_else(|| unexpected(answer.last()))?;
        let mut found = Vec::new();
        let mut numbers = BTreeSet::new();
        for row in rows {
            let document = self.identify(row, answer.sent_ns).filter(|it| !numbers.contains(&it.number));
            let document = document.ok_or_else(|| {
                Violation::new("row-is-one-version", format!("{query:?} got {row:?} after {found:?}"))
            })?;
            require(query.condition.holds_for(document), "row-matches-query", || {
                format!("{query:?} got {document:?}")
            })?;
            numbers.insert(document.number);
            found.push(document);
        }
        let is_in_order = !query.form.is_sorted || found.is_sorted_by_key(|document| document.price);
        require(is_in_order, "rows-are-sorted", || format!("{query:?} got {found:?}"))?;

        let mut missing = Vec::new();
        let mut has_raced = false;
        for number in 0..KEYS {
            let possible = self.possible(number, answer.sent_ns);
            let matching = possible.iter().filter(|version| query.matches(version)).count();
            has_raced |= 0 < matching && matching < possible.len();
            if matching == possible.len() && !numbers.contains(&number) {
                missing.push(number);
            }
        }
        let has_room = query.form.is_exhaustive && query.limit >= KEYS;
        require(!has_room || missing.len() <= query.offset, "lasting-match-is-found", || {
            format!("{query:?} got {found:?}, without the documents {missing:?}")
        })?;
        let counters = &mut self.stage.borrow_mut().counters;
        counters.add(CHECKED, found.len() as u64);
        counters.add(RACED, has_raced.into());
        Ok(())
    }
}

impl Workload for Rewrites {
    type Purpose = Call;

    fn clients(&self) -> usize {
        WRITERS + READERS
    }

    fn act(&mut self, client: &mut Client<'_>) {
        client.connect_anywhere(200_000);
        if !self.is_defined {
            if client.index == 0 {
                slow_down_links(self.stage.borrow().nodes, client);
                client.call_in(0, Call::Define, vec![self.corpus.create()], TIMEOUT_NS);
            }
        } else if client.index < WRITERS {
            self.write(client);
        } else {
            let query = Query::draw(client.random);
            let command = self.corpus.query(&query.template(client.random), &query.condition.to_string());
            client.call_in(0, Call::Query(query), vec![command], TIMEOUT_NS);
        }
    }

    fn answered(&mut self, _: &mut Client<'_>, call: Call, answer: Answer) -> Result<(), Violation> {
        if let Some(error) = answer.error() {
            return Err(unexpected(error));
        }
        match call {
            Call::Define => self.is_defined = true,
            Call::Write(numbers) => {
                for (number, returned_ns) in numbers.into_iter().zip(answer.returned_ns) {
                    let version = self.histories[number].last_mut().expect("the write has added a version");
                    version.acknowledged_ns = Some(returned_ns);
                }
            }
            Call::Query(query) => {
                self.check(&query, &answer)?;
                self.answered_queries += 1;
            }
        }
        Ok(())
    }

    fn pause_ns(&mut self, client: &mut Client<'_>) -> Option<u64> {
        let longest_ms = if client.index < WRITERS { 10 } else { 30 };
        (self.answered_queries < QUERIES).then(|| client.random.between(1, longest_ms * MILLISECOND_NS))
    }

    fn unfinished(&self) -> Option<String> {
        (self.answered_queries < QUERIES).then(|| format!("query {} beside writes", self.answered_queries))
    }
}
