//! Writes hashes and JSON documents, and compares each query with a scan of their keys that follows it on the same connection.
//!
//! | property | must hold |
//! |---|---|
//! | `query-equals-scan` | a query returns a key, with its number, exactly if the scan finds that it matches |
//! | `panic-fails-query` | a query that panics gets an error |
//! | `liveness` | finally a query is answered, unless the cluster may still have an earlier version |
//!
//! A key whose write had no certain outcome is not used again. One that may expire is also read before the query, which may agree with
//! either reading. The keys stay in use after a reset, so a query must not return those that it has deleted.
//!
//! Some other documents panic while they are indexed, and some queries run out of time. Neither may affect any other result.

use std::collections::BTreeMap;

use keypact_data::containment::Panic;
use keypact_data::containment::injected::WORD;
use keypact_resp::Value;
use keypact_simulator::{Random, Violation};

use crate::clients::{self, Answer, Workload, has_error_code, require};
use crate::cluster::history::{field, items};
use crate::cluster::swarm::stage::{Class, Shared, Site, Stage, think_ns};
use crate::cluster::transactions::workload::multi;

type Client<'a> = clients::Client<'a, (Site, Step)>;

const KEYS: usize = 8;
const TAGS: [&str; 3] = ["red", "green", "blue"];

#[derive(Clone, Debug)]
pub(in crate::cluster::swarm) enum Step {
    Define,
    Write(Vec<(String, Key)>),
    /// A write that every replica must refuse from cluster version 5 on.
    Exceed(String, Key),
    Query(Query),
    /// It panics in the parser or at the partitions.
    PoisonedQuery,
}

/// A write to one document.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Edit {
    Set,
    Delete,
    Expire,
    Increment,
    /// Only a hash can have this edit.
    ExpireTags,
    /// Only JSON can have this and the following edits.
    Merge,
    InsertTags,
    TrimTags,
    DeleteTags,
}

impl Edit {
    /// An edit of a document that exists.
    fn draw(is_json: bool, random: &mut Random) -> Edit {
        match random.below(9) {
            0 => Edit::Set,
            1 => Edit::Delete,
            2 => Edit::Expire,
            3 if is_json => Edit::Merge,
            3 => Edit::ExpireTags,
            4 => Edit::Increment,
            _ if !is_json => Edit::Set,
            5 => Edit::InsertTags,
            6 => Edit::TrimTags,
            _ => Edit::DeleteTags,
        }
    }
}

/// Looks for the documents with this tag, and at least this number.
#[derive(Clone, Copy, Debug)]
pub(in crate::cluster::swarm) struct Query {
    tag: &'static str,
    least: u64,
    /// Its page begins after the match with the lowest number, so the fields are fetched in a second round.
    skips_first: bool,
    has_timeout: bool,
}

#[derive(Clone, Copy, Debug, Default)]
pub(in crate::cluster::swarm) struct Key {
    /// The epoch in which it is known to exist.
    exists_in: Option<u32>,
    may_expire: bool,
}

pub(in crate::cluster::swarm) struct Documents {
    stage: Shared,
    is_json: bool,
    /// By keyspace, the keys that have no write in flight.
    keys: BTreeMap<usize, BTreeMap<String, Key>>,
    last_number: u64,
    /// The site that was just written or indexed, and so is queried next.
    changed: Option<Site>,
    unindexed: Option<Site>,
    is_finished: bool,
}

/// The strings of a reply, in order.
pub(super) fn strings(reply: &Value) -> Vec<String> {
    match reply {
        Value::Map(pairs) => {
            pairs.iter().flat_map(|(name, value)| [strings(name), strings(value)].concat()).collect()
        }
        Value::Array(items) => items.iter().flat_map(strings).collect(),
        _ => Vec::from_iter(reply.as_bytes().map(|text| String::from_utf8_lossy(text).into_owned())),
    }
}

/// The strings of a query's results: for each its key, unless it is an aggregate, and then its fields and values.
pub(super) fn result_strings(reply: &Value) -> Vec<String> {
    let results = field(reply, "results").and_then(items).unwrap_or_default();
    let parts = results.iter().flat_map(|result| [field(result, "id"), field(result, "extra_attributes")]);
    parts.flatten().flat_map(strings).collect()
}

/// The number in a scanned document, if that matches the query.
fn matching(scanned: &Value, tag: &str, least: u64) -> Option<u64> {
    let text = strings(scanned).join(" ");
    let number =
        text.split(|letter: char| !letter.is_ascii_digit()).find_map(|digits| digits.parse().ok())?;
    (text.contains(tag) && number >= least).then_some(number)
}

impl Documents {
    pub(in crate::cluster::swarm) fn new(stage: Shared, random: &mut Random) -> Documents {
        Documents {
            stage,
            is_json: random.chance(600_000),
            keys: BTreeMap::new(),
            last_number: 0,
            changed: None,
            unindexed: None,
            is_finished: false,
        }
    }

    /// The field `a` has a number, and `b` has tags. Only a poisoned document has `c`.
    fn create(&self, stage: &Stage, site: Site) -> String {
        let [kind, a, b, c] =
            if self.is_json { ["JSON", "$.a", "$.b", "$.c"] } else { ["HASH", "e0", "e1", "e2"] };
        let prefix = &stage.keyspace(site).prefix;
        format!(
            "FT.CREATE {prefix} ON {kind} PREFIX 1 {prefix}: SCHEMA {a} AS a NUMERIC {b} AS b TAG {b} AS words TEXT {c} AS c TAG"
        )
    }

    /// No query names the added field, so queries and writes meet the scan that follows.
    fn alter(&mut self, stage: &Stage, site: Site) -> String {
        self.last_number += 1;
        let source = if self.is_json { "$.a" } else { "e0" };
        format!(
            "FT.ALTER {} SCHEMA ADD {source} AS added{} NUMERIC",
            stage.keyspace(site).prefix,
            self.last_number
        )
    }

    fn draw_write(&self, name: &str, key: &mut Key, epoch: u32, random: &mut Random) -> String {
        let number = random.below(100);
        let tags = [(); 3].map(|()| random.pick(&TAGS));
        let is_known_to_exist = key.exists_in == Some(epoch) && !key.may_expire;
        let edit = if is_known_to_exist { Edit::draw(self.is_json, random) } else { Edit::Set };
        key.exists_in = (edit != Edit::Delete).then_some(epoch);
        key.may_expire |= matches!(edit, Edit::Expire | Edit::ExpireTags);
        match edit {
            Edit::Set if self.is_json => {
                format!(r#"JSON.SET {name} $ {{"a":{number},"b":["{}","other"]}}"#, tags.join(r#"",""#))
            }
            Edit::Set => format!("HSET {name} e0 {number} e1 {}", tags.join(",")),
            Edit::Delete => format!("DEL {name}"),
            Edit::Expire => format!("PEXPIRE {name} {}", number + 1),
            Edit::Increment if self.is_json => format!("JSON.NUMINCRBY {name} $.a 1"),
            Edit::Increment => format!("HINCRBY {name} e0 1"),
            Edit::ExpireTags => format!("HPEXPIRE {name} {} FIELDS 1 e1", number + 1),
            Edit::Merge => format!(r#"JSON.MERGE {name} $ {{"a":{number},"c":null}}"#),
            Edit::InsertTags => format!(r#"JSON.ARRINSERT {name} $.b 0 "{}" "{}""#, tags[0], tags[1]),
            Edit::TrimTags => format!("JSON.ARRTRIM {name} $.b 1 -1"),
            Edit::DeleteTags => format!("JSON.DEL {name} $.b[0:2]"),
        }
    }

    /// Several keys make a transaction, which mostly spans partitions.
    fn write(&mut self, stage: &Stage, site: Site, random: &mut Random) -> (Step, Vec<String>) {
        let mut written = Vec::new();
        let mut commands = Vec::new();
        for _ in 0..random.pick(&[1, 2, 4]) {
            self.last_number += 1;
            let keys = self.keys.entry(site.at).or_default();
            // An index beyond the known keys makes a new one.
            let index = random.index(KEYS - written.len());
            let name = match keys.keys().nth(index) {
                Some(name) => name.clone(),
                None => stage.stem(site, random.below(4), &format!("document{}", self.last_number)),
            };
            // The key is known again once its write has succeeded.
            let mut key = keys.remove(&name).unwrap_or_default();
            let command = self.draw_write(&name, &mut key, site.epoch, random);
            commands.push(command);
            written.push((name, key));
        }
        (Step::Write(written), if commands.len() > 1 { multi(commands) } else { commands })
    }

    /// Text panics while it is stemmed, and a tag while it is inserted into the index or looked up there.
    fn poison(&self, stage: &Stage, site: Site, random: &mut Random) -> (Step, Vec<String>) {
        if random.chance(300_000) {
            let query = if random.chance(500_000) { WORD.to_owned() } else { format!("@c:{{{WORD}}}") };
            return (Step::PoisonedQuery, vec![format!("FT.SEARCH {} {query}", stage.keyspace(site).prefix)]);
        }
        let name = stage.stem(site, random.below(4), "poisoned");
        let number = self.last_number;
        let command = if self.is_json {
            let field = random.pick(&["b", "c", "c"]);
            format!(r#"JSON.SET {name} $ {{"a":{number},"{field}":"{WORD}"}}"#)
        } else {
            let field = random.pick(&["e1", "e2", "e2"]);
            format!("HSET {name} e0 {number} {field} {WORD}")
        };
        (Step::Write(Vec::new()), vec![command])
    }

    /// The path deletes the tags. It is charged for the size of its regular expression, although that fails at the first character.
    fn exceed(&mut self, site: Site) -> Option<(Step, Vec<String>)> {
        if !self.is_json {
            return None;
        }
        let keys = self.keys.get_mut(&site.at)?;
        let (name, key) = keys.extract_if(.., |_, key| key.exists_in == Some(site.epoch)).next()?;
        let path = format!(r#"$[{}][?(!("{}"=~"^b{{1100}}"))]"#, [r#""b""#; 8].join(","), "a".repeat(1000));
        let command = format!("JSON.DEL {name} {path}");
        Some((Step::Exceed(name, key), vec![command]))
    }

    fn query(&mut self, stage: &Stage, site: Site, random: &mut Random) -> (Step, Vec<String>) {
        let tag = random.pick(&TAGS);
        let least = random.below(40);
        let index = &stage.keyspace(site).prefix;
        let skips_first = stage.variations.strains_search && random.chance(200_000);
        let mut query = match random.below(3) {
            _ if skips_first => {
                format!("FT.SEARCH {index} @b:{{{tag}}}@a>={least} SORTBY a RETURN 1 a LIMIT 1 10000")
            }
            0 => format!("FT.SEARCH {index} @b:{{{tag}}}@a>={least} SORTBY a RETURN 1 a LIMIT 0 10000"),
            1 => format!("FT.SEARCH {index} @words:{tag}@a>={least} RETURN 1 a LIMIT 0 10000"),
            _ => format!("FT.AGGREGATE {index} @b:{{{tag}}} LOAD 2 @__key @a FILTER @a>={least}"),
        };
        let has_timeout = stage.variations.strains_search && random.chance(150_000);
        if has_timeout {
            query += &format!(" TIMEOUT {}", 1 + random.below(10));
        }
        let keys = self.keys.entry(site.at).or_default();
        let read = |(name, _): (&String, &Key)| {
            if self.is_json { format!("JSON.GET {name}") } else { format!("HMGET {name} e0 e1") }
        };
        let mut commands: Vec<String> = keys.iter().filter(|(_, key)| key.may_expire).map(read).collect();
        commands.push(query);
        commands.extend(keys.iter().map(read));
        (Step::Query(Query { tag, least, skips_first, has_timeout }), commands)
    }

    /// Returns the number of keys that were rightly found.
    fn check(&self, site: Site, replies: &[Value], query: Query) -> Result<u64, Violation> {
        let Query { tag, least, .. } = query;
        let mut may_skip = query.skips_first;
        let keys = &self.keys[&site.at];
        let mut count = 0;
        // The replies are taken from the end: the reads of all keys, the query, and the reads of the keys that may expire.
        let (earlier, after) = replies.split_at(replies.len() - keys.len());
        let mut earlier = earlier.iter().rev();
        let result = result_strings(earlier.next().expect("the call has a query"));
        let first_number = result.get(2).and_then(|number| number.parse().ok()).unwrap_or(u64::MAX);
        for ((name, key), after) in keys.iter().zip(after).rev() {
            let found: Vec<Option<u64>> =
                result.windows(3).filter(|row| row[0] == *name).map(|row| row[2].parse().ok()).collect();
            let before = if key.may_expire { earlier.next() } else { None };
            let readings = [before.unwrap_or(after), after];
            let agrees = readings
                .iter()
                .any(|reading| found == Vec::from_iter(matching(reading, tag, least).map(Some)));
            let is_lowest = matching(after, tag, least).is_some_and(|number| number <= first_number);
            let is_skipped = !agrees && found.is_empty() && is_lowest && may_skip;
            if is_skipped {
                may_skip = false;
            }
            require(agrees || is_skipped, "query-equals-scan", || {
                format!(
                    "{name} was read as {readings:?}, but a query for {tag} from {least} on gave {result:?}"
                )
            })?;
            count += found.len() as u64;
        }
        Ok(count)
    }
}

impl Workload for Documents {
    type Purpose = (Site, Step);

    fn clients(&self) -> usize {
        1
    }

    fn act(&mut self, client: &mut Client<'_>) {
        let shared = self.stage.clone();
        let unindexed = self.unindexed.take();
        let changed = self.changed.take();
        let stage = shared.borrow();
        let site = match unindexed.or(changed) {
            // A reset may have begun a new epoch meanwhile.
            Some(site) => stage.site(site.at),
            None => stage.pick_site(&[Class::Linearizable], client.random),
        };
        let strains_search = stage.variations.strains_search;
        // A command that reaches the limit holds its partition for longer than a probe may wait.
        let may_exceed = strains_search && !stage.variations.has_probes();
        let (step, commands) = match client.random.below(12) {
            _ if unindexed.is_some() => (Step::Define, vec![self.create(&stage, site)]),
            choice if choice > 8 || changed.is_some() || client.is_healed() => {
                self.query(&stage, site, client.random)
            }
            1 if strains_search => (Step::Define, vec![self.alter(&stage, site)]),
            0 | 1 => (Step::Define, vec![format!("FT.DROPINDEX {}", stage.keyspace(site).prefix)]),
            2 | 3 if strains_search => self.poison(&stage, site, client.random),
            4 | 5 if may_exceed && let Some(call) = self.exceed(site) => call,
            _ => self.write(&stage, site, client.random),
        };
        client.connect_anywhere(400_000);
        stage.call(client, stage.keyspace(site).database, (site, step), &commands, 0);
    }

    fn answered(
        &mut self,
        client: &mut Client<'_>,
        (site, step): (Site, Step),
        mut answer: Answer,
    ) -> Result<(), Violation> {
        let stage = &mut *self.stage.borrow_mut();
        let has_error = |code: &str| answer.replies.iter().any(|reply| has_error_code(reply, code));
        if stage.awaits_version(4, &answer) {
            self.is_finished = client.is_healed();
            return Ok(());
        }
        if let Step::Exceed(name, key) = &step
            && has_error("ERR")
        {
            // The refusal has left the key as it was.
            self.keys.entry(site.at).or_default().insert(name.clone(), *key);
            self.changed = Some(site);
            return Ok(());
        }
        // The index is unknown or exists already, or a reset has deleted the document of an edit.
        self.unindexed = has_error("Unknown").then_some(site);
        if has_error("Unknown")
            || (has_error("Index") && matches!(step, Step::Define))
            || (has_error("ERR") && matches!(step, Step::Write(_)) && !stage.is_intact(site))
        {
            return Ok(());
        }
        if has_error("Timeout") && matches!(step, Step::Query(Query { has_timeout: true, .. })) {
            stage.counters.add("query-timed-out", 1);
            return Ok(());
        }
        if matches!(step, Step::PoisonedQuery) && answer.replies.contains(&Panic::REPLY.into()) {
            stage.counters.add("poisoned-query-answered", 1);
            return Ok(());
        }
        let has_succeeded = stage.screen(&[site], &mut answer)?;
        let is_query = matches!(step, Step::Query(..));
        self.is_finished = client.is_healed() && has_succeeded && is_query;
        self.changed = (has_succeeded && !is_query).then_some(site);
        if !has_succeeded || !stage.is_intact(site) {
            return Ok(());
        }
        match step {
            Step::Define | Step::Exceed(..) => {}
            Step::Write(keys) => {
                let results = items(answer.last()).unwrap_or_default();
                let has_failed = results.iter().any(|reply| matches!(reply, Value::Error(_)));
                require(!has_failed, "query-equals-scan", || {
                    format!("an edit of {keys:?} gave {:?}", answer.last())
                })?;
                self.keys.entry(site.at).or_default().extend(keys);
            }
            Step::PoisonedQuery => {
                return Err(Violation::new("panic-fails-query", format!("the reply is {:?}", answer.last())));
            }
            Step::Query(query) => {
                let is_older = |key: &Key| key.exists_in.is_some_and(|epoch| epoch < site.epoch);
                let follows_reset = self.keys[&site.at].values().any(is_older);
                stage.counters.add("query-after-reset-checked", follows_reset.into());
                let found = self.check(site, &answer.replies, query)?;
                stage.counters.add("document-found", found);
            }
        }
        Ok(())
    }

    fn pause_ns(&mut self, client: &mut Client<'_>) -> Option<u64> {
        // A query follows a change at once.
        let pause_ns = if self.changed.is_some() { Some(1) } else { think_ns(client, 60) };
        pause_ns.filter(|_| !self.is_finished)
    }

    fn unfinished(&self) -> Option<String> {
        (!self.is_finished).then(|| "a query".to_owned())
    }
}
