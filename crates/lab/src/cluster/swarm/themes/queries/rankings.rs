//! One client keeps the same documents in two indexes, of which one has several partitions and its *twin* has one. It asks both the same.
//!
//! | property | must hold |
//! |---|---|
//! | `partitioning-changes-no-result` | both indexes give the same reply, with the same scores, order, pages, counts and groups |
//! | `score-equals-formula` | the matches of a word have the scores of Okapi BM25, and come in their order |

use std::collections::BTreeMap;

use keypact_data::Command;
use keypact_resp::Value;
use keypact_simulator::{MILLISECOND_NS, Random, Violation};

use super::TIMEOUT_NS;
use super::conditions::Condition;
use super::corpus::{Corpus, Document, KEYS, WORDS, draw_point};
use crate::clients::{self, Answer, Workload, parse_command, require, unexpected};
use crate::cluster::feeds::change::{each, parse};
use crate::cluster::history::field;
use crate::cluster::swarm::stage::Shared;

type Client<'a> = clients::Client<'a, Call>;

const COMPARED: &str = "query-compared-with-one-partition";
const COMPUTED: &str = "score-computed";
pub(super) const COUNTERS: [&str; 2] = [COMPARED, COMPUTED];

/// Each round changes some documents, and then asks some queries.
const ROUNDS: usize = 12;
const QUERIES_PER_ROUND: usize = 4;
const TWIN_PREFIX: &str = "twin:";

/// The last one needs a round of its own, which queries with vectors lack.
const SCORERS: [&str; 8] =
    ["BM25STD", "BM25STD.TANH", "BM25", "TFIDF", "TFIDF.DOCNORM", "DISMAX", "DOCSCORE", "BM25STD.NORM"];
const TEMPLATES: [&str; 9] = [
    "FT.SEARCH INDEX QUERY SCORING WITHSCORES NOCONTENT PAGE DIALECT 2",
    "FT.SEARCH INDEX QUERY SCORING RETURN 2 title padding PAGE DIALECT 2",
    "FT.SEARCH INDEX QUERY SCORING WITHSCORES SORTBY price DESC RETURN 1 revision PAGE DIALECT 2",
    "FT.SEARCH INDEX NEIGHBOURS SCORING WITHSCORES RETURN 1 title PAGE VECTOR DIALECT 2",
    "FT.AGGREGATE INDEX QUERY SCORING ADDSCORES LOAD 2 @__key @padding SORTBY 2 @__score DESC PAGE DIALECT 2",
    "FT.AGGREGATE INDEX QUERY SCORING ADDSCORES LOAD 1 @__key SORTBY 2 @__score DESC WITHCURSOR COUNT 99 DIALECT 2",
    "FT.AGGREGATE INDEX QUERY SCORING ADDSCORES GROUPBY 1 @colour REDUCE MAX 1 @__score REDUCE AVG 1 @price \
     REDUCE COUNT 0 REDUCE COUNT_DISTINCT 1 @price REDUCE QUANTILE 2 @price 0.5 DIALECT 2",
    "FT.HYBRID INDEX SEARCH QUERY SCORING VSIM @point $near KNN 2 K 4 COMBINE RRF 2 WINDOW 5 PAGE VECTOR",
    "FT.HYBRID INDEX SEARCH QUERY SCORING VSIM @point $near COMBINE LINEAR 4 ALPHA 0.3 BETA 0.7 PAGE VECTOR",
];

/// Its replies end with two for each query, and then one for the word.
pub(super) struct Call {
    queries: Vec<String>,
    word: &'static str,
}

pub(super) struct Rankings {
    stage: Shared,
    /// The corpus with several partitions, and its twin.
    corpora: [Corpus; 2],
    documents: BTreeMap<usize, Document>,
    round: usize,
}

fn draw_template(random: &mut Random) -> String {
    let template = random.pick(&TEMPLATES);
    let scorers = if template.contains("VECTOR") { &SCORERS[..SCORERS.len() - 1] } else { &SCORERS };
    let page = format!("LIMIT {} {}", random.pick(&[0, 0, 1, 3]), random.pick(&[1, 4, 99]));
    template
        .replace("SCORING", &format!("SCORER {}", random.pick(scorers)))
        .replace("PAGE", &page)
        .replace("VECTOR", &format!("PARAMS 2 near {}", draw_point(random)))
}

impl Rankings {
    pub(super) fn new(stage: Shared, random: &mut Random) -> Rankings {
        let spread = Corpus { index: "spread", prefix: "", infix: "ranked", is_json: random.chance(400_000) };
        let twin = Corpus { index: "twin", prefix: TWIN_PREFIX, ..spread };
        Rankings { stage, corpora: [spread, twin], documents: BTreeMap::new(), round: 0 }
    }

    fn write(&mut self, number: usize, random: &mut Random) -> [Command; 2] {
        self.documents.remove(&number);
        if let Some(document) = Document::draw(number, self.round, random) {
            self.documents.insert(number, document);
        }
        self.corpora.map(|corpus| corpus.write(number, self.documents.get(&number)))
    }

    /// The key and the BM25 score of each document that has the word.
    fn compute_scores(&self, word: &str) -> BTreeMap<String, f64> {
        const K1: f64 = 1.2;
        const B: f64 = 0.75;
        let count = self.documents.len() as f64;
        let mean_length = self.documents.values().map(|each| each.title.len() as f64).sum::<f64>() / count;
        let matches: Vec<&Document> =
            self.documents.values().filter(|each| each.title.contains(&word)).collect();
        let having = matches.len() as f64;
        let rarity = ((count - having + 0.5) / (having + 0.5)).ln_1p();
        let score = |document: &Document| {
            let frequency = document.title.iter().filter(|own| **own == word).count() as f64;
            let saturation = K1 * (1.0 - B + B * document.title.len() as f64 / mean_length);
            (self.corpora[0].key(document.number), rarity * frequency * (K1 + 1.0) / (frequency + saturation))
        };
        matches.into_iter().map(score).collect()
    }

    /// Returns the number of scores.
    fn check_scores(&self, word: &str, reply: &Value) -> Result<u64, Violation> {
        let decode = |row: &Value| Some((parse(field(row, "id")?)?, parse(field(row, "score")?)?));
        let rows: Vec<(String, f64)> =
            field(reply, "results").and_then(|rows| each(rows, decode)).ok_or_else(|| unexpected(reply))?;
        let expected = self.compute_scores(word);
        // The store's constants have single precision.
        let is_right =
            |(key, score): &(String, f64)| expected.get(key).is_some_and(|it| (it - score).abs() < 1e-5);
        let is_ordered = rows.is_sorted_by(|a, b| b.1.total_cmp(&a.1).then_with(|| a.0.cmp(&b.0)).is_lt());
        let agrees = rows.len() == expected.len() && rows.iter().all(is_right) && is_ordered;
        require(agrees, "score-equals-formula", || format!("{word} found {rows:?} instead of {expected:?}"))?;
        Ok(rows.len() as u64)
    }
}

impl Workload for Rankings {
    type Purpose = Call;

    fn clients(&self) -> usize {
        1
    }

    fn act(&mut self, client: &mut Client<'_>) {
        let mut commands = Vec::new();
        let mut numbers: Vec<usize> = (0..KEYS).collect();
        if self.round == 0 {
            // The stage does not know this keyspace, so no operation changes it.
            commands.push(parse_command("KEYSPACE CREATE twin PARTITIONING hash PARTITIONS 1"));
            commands.extend(self.corpora.map(|corpus| corpus.create()));
        } else {
            client.random.shuffle(&mut numbers);
            numbers.truncate(3);
        }
        for number in numbers {
            commands.extend(self.write(number, client.random));
        }
        let mut queries = Vec::new();
        for _ in 0..QUERIES_PER_ROUND {
            let template = draw_template(client.random);
            let query = Condition::draw(client.random).to_string();
            commands.extend(self.corpora.map(|corpus| corpus.query(&template, &query)));
            queries.push(format!("{template} for {query}"));
        }
        let word = client.random.pick(&WORDS);
        commands.push(
            self.corpora[0].query("FT.SEARCH INDEX QUERY VERBATIM WITHSCORES NOCONTENT LIMIT 0 99", word),
        );
        client.connect_anywhere(500_000);
        client.call_in(0, Call { queries, word }, commands, TIMEOUT_NS);
    }

    fn answered(&mut self, _: &mut Client<'_>, call: Call, answer: Answer) -> Result<(), Violation> {
        if let Some(error) = answer.error() {
            return Err(unexpected(error));
        }
        let first = answer.replies.len() - 1 - 2 * call.queries.len();
        let (pairs, _) = answer.replies[first..].as_chunks();
        for (query, [spread, twin]) in call.queries.iter().zip(pairs) {
            let spread = format!("{spread:?}");
            let twin = format!("{twin:?}").replace(TWIN_PREFIX, "");
            require(spread == twin, "partitioning-changes-no-result", || {
                format!("{query} got {spread}, but in one partition {twin}")
            })?;
        }
        let scores = self.check_scores(call.word, answer.last())?;
        let counters = &mut self.stage.borrow_mut().counters;
        counters.add(COMPARED, pairs.len() as u64);
        counters.add(COMPUTED, scores);
        self.round += 1;
        Ok(())
    }

    fn pause_ns(&mut self, client: &mut Client<'_>) -> Option<u64> {
        (self.round < ROUNDS).then(|| client.random.between(1, 50 * MILLISECOND_NS))
    }

    fn unfinished(&self) -> Option<String> {
        (self.round < ROUNDS).then(|| format!("round {} of the rankings", self.round))
    }
}
