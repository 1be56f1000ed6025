//! The documents of one index: their keys, their fields, and the commands that write and query them.

use keypact_data::Command;
use keypact_simulator::Random;

use crate::clients::parse_command;

/// Some words share their stem. The first ones are the most frequent.
pub(super) const WORDS: [&str; 7] = ["lamp", "desk", "lamps", "light", "copper", "desks", "oak"];
pub(super) const COLOURS: [&str; 3] = ["red", "green", "blue"];
pub(super) const PRICES: u64 = 12;
/// The keys of a corpus have numbers below this.
pub(super) const KEYS: usize = 18;

/// Each field's name and type.
const SCHEMA: [(&str, &str); 7] = [
    ("number", "NUMERIC"),
    ("revision", "NUMERIC"),
    ("price", "NUMERIC"),
    ("title", "TEXT"),
    ("colour", "TAG"),
    ("padding", "TAG"),
    ("point", "VECTOR FLAT 6 TYPE UINT8 DIM 2 DISTANCE_METRIC L2"),
];
const PADDING_BYTES: usize = 300;
/// Keys are in these keyspaces, and on all sides of their splits.
const PLACES: [&str; 6] = ["s1:k0", "s1:k1", "s1:k3", "s2:k0", "s2:k2", "s2:k3"];

#[derive(Clone, Debug)]
pub(super) struct Document {
    /// The number of its key.
    pub(super) number: usize,
    /// It tells the versions of one key apart.
    pub(super) revision: usize,
    pub(super) price: u64,
    pub(super) title: Vec<&'static str>,
    pub(super) colour: &'static str,
    point: String,
}

/// A vector whose two bytes are letters.
pub(super) fn draw_point(random: &mut Random) -> String {
    (0..2).map(|_| char::from(b'a' + random.below(26) as u8)).collect()
}

impl Document {
    /// With `None`, the key is to be deleted.
    pub(super) fn draw(number: usize, revision: usize, random: &mut Random) -> Option<Document> {
        if random.chance(120_000) {
            return None;
        }
        let length = random.between(1, 6);
        let draw_word = |_| WORDS[random.index(WORDS.len()).min(random.index(WORDS.len()))];
        let title = (0..length).map(draw_word).collect();
        let price = random.below(PRICES);
        let colour = random.pick(&COLOURS);
        Some(Document { number, revision, price, title, colour, point: draw_point(random) })
    }

    /// All fields but the vector, as a query shows them.
    pub(super) fn fields(&self) -> [(&'static str, String); 6] {
        [
            ("number", self.number.to_string()),
            ("revision", self.revision.to_string()),
            ("price", self.price.to_string()),
            ("title", self.title.join(",")),
            ("colour", self.colour.to_owned()),
            ("padding", "x".repeat(PADDING_BYTES)),
        ]
    }

    fn json(&self) -> serde_json::Value {
        let mut json = serde_json::json!({ "point": self.point.as_bytes() });
        for (name, text) in self.fields() {
            json[name] = text.parse::<u64>().map_or_else(|_| text.into(), Into::into);
        }
        json
    }
}

#[derive(Clone, Copy)]
pub(super) struct Corpus {
    pub(super) index: &'static str,
    /// It precedes each key, which may put all of them into another keyspace.
    pub(super) prefix: &'static str,
    /// It tells the keys from those of other corpora in the same places.
    pub(super) infix: &'static str,
    pub(super) is_json: bool,
}

impl Corpus {
    fn stem(&self, place: &str) -> String {
        format!("{}{place}{}", self.prefix, self.infix)
    }

    pub(super) fn key(&self, number: usize) -> String {
        format!("{}{number}", self.stem(PLACES[number % PLACES.len()]))
    }

    pub(super) fn create(&self) -> Command {
        let kind = if self.is_json { "JSON" } else { "HASH" };
        let prefixes = PLACES.map(|place| self.stem(place)).join(" ");
        let path = if self.is_json { "$." } else { "" };
        let schema = SCHEMA.map(|(name, kind)| format!("{path}{name} AS {name} {kind}")).join(" ");
        let index = self.index;
        parse_command(&format!(
            "FT.CREATE {index} ON {kind} PREFIX {} {prefixes} SCHEMA {schema}",
            PLACES.len()
        ))
    }

    /// Replaces or deletes a document.
    pub(super) fn write(&self, number: usize, document: Option<&Document>) -> Command {
        let key = self.key(number);
        parse_command(&match document {
            None => format!("DEL {key}"),
            Some(document) if self.is_json => format!("JSON.SET {key} $ {}", document.json()),
            Some(document) => {
                let fields = document.fields().map(|(name, text)| format!("{name} {text}")).join(" ");
                format!("HSET {key} {fields} point {}", document.point)
            }
        })
    }

    /// Completes a template. `INDEX` stands for the index, `QUERY` for the query, and `NEIGHBOURS` for those of its matches that are
    /// nearest to the parameter `near`.
    pub(super) fn query(&self, template: &str, query: &str) -> Command {
        let complete = |word: &str| match word {
            "INDEX" => self.index.to_owned(),
            "QUERY" => query.to_owned(),
            "NEIGHBOURS" => format!("({query})=>[KNN 5 @point $near]"),
            _ => word.to_owned(),
        };
        let words: Vec<String> = template.split_whitespace().map(complete).collect();
        let parts: Vec<&[u8]> = words.iter().map(String::as_bytes).collect();
        Command::from_parts(&parts).unwrap_or_else(|error| panic!("the query {words:?} is invalid: {error}"))
    }
}
