//! What `FT.CREATE` says about an index. The catalog stores the encoded command itself, and for an alias its `FT.ALIASADD`.

use std::borrow::Cow;
use std::sync::Arc;

use bytes::Bytes;
use keypact_data::Command;
use keypact_data::internal::handlers::*;
use keypact_data::internal::values::Kind;

use crate::chinese;
use crate::index_filter::IndexFilter;
use crate::shape::{self, Coordinates};
use crate::source::{Locator, Source};
use crate::text::Analyzer;
use crate::vector::Space;
use crate::words::{Fallible, counted, lookup, real, unsupported};

const FIELDS_MAX: usize = 1024;
const BYTES_MAX: usize = 128 << 10;
/// The memory that the parsed paths of a new definition may take.
const PATHS_BYTES_MAX: usize = 16 << 20;

/// These only save memory or time in Redis, and so are accepted without effect.
const INDEX_HINTS: [&str; 6] = ["NOOFFSETS", "NOHL", "NOFIELDS", "NOFREQS", "MAXTEXTFIELDS", "ASYNC"];
/// In the order in which `FT.INFO` lists them.
pub(crate) const FIELD_FLAGS: [&str; 8] =
    ["CASESENSITIVE", "SORTABLE", "UNF", "NOSTEM", "NOINDEX", "WITHSUFFIXTRIE", "INDEXEMPTY", "INDEXMISSING"];

/// The reply to a command that names no index. Clients compare the whole text, which differs by one letter for `FT.DROPINDEX`.
pub fn unknown_index(command: &Command) -> ErrorReply {
    ErrorReply::fixed(
        "Unknown",
        if command.spec().name == "ft.dropindex" { "Index name" } else { "index name" },
    )
}

/// What the catalog has under a name.
#[derive(Clone)]
pub enum Row {
    /// An index.
    Index(Arc<Definition>),
    /// Another name for the index with this name.
    Alias(Bytes),
}

impl Row {
    /// Returns `None` for a damaged row.
    pub fn decode(row: &Bytes) -> Option<Row> {
        let command = Command::decode(row.clone()).ok()?;
        match command.spec().name {
            "ft.aliasadd" => Some(Row::Alias(command.arguments().slice(2))),
            _ => {
                // A stored definition may be older than the limit on paths.
                let definition = Definition::of_words(command.arguments().iter().skip(1), usize::MAX);
                Some(Row::Index(Arc::new(definition.ok()?)))
            }
        }
    }

    /// Whether an encoded row is that of an index. This is quicker than decoding it.
    pub fn is_index(row: &Bytes) -> bool {
        Command::decode(row.clone()).is_ok_and(|command| command.spec().name == "ft.create")
    }

    /// The bytes that the catalog stores.
    pub fn encode(&self) -> Bytes {
        match self {
            Row::Index(definition) => definition.command.to_bytes(),
            Row::Alias(index) => {
                Command::from_parts(&[b"ft.aliasadd", b"", index]).expect("it has its arity").to_bytes()
            }
        }
    }
}

/// An index's keys and fields.
pub struct Definition {
    command: Command,
    id: u64,
    paths_bytes: usize,
    needs_version_5: bool,
    pub(crate) kind: Kind,
    prefixes: Vec<Vec<u8>>,
    pub(crate) filter: Option<IndexFilter>,
    pub(crate) temporary_seconds: Option<u64>,
    /// `INDEXALL`, which is only shown.
    pub(crate) indexes_all: bool,
    /// The positions of `SKIPINITIALSCAN` among the words of the client's command.
    skip_positions: Vec<usize>,
    pub(crate) hints: Vec<&'static str>,
    /// A document's score is multiplied by its value of `score_field`, or else by `score`.
    pub(crate) score: f64,
    pub(crate) score_field: Option<Locator>,
    pub(crate) analyzer: Analyzer,
    pub(crate) language_field: Option<Locator>,
    /// The field of a hash that `WITHPAYLOADS` returns.
    pub(crate) payload_field: Option<Locator>,
    pub(crate) fields: Vec<Field>,
}

pub(crate) struct Field {
    pub(crate) locator: Locator,
    /// What queries call it.
    pub(crate) name: Bytes,
    pub(crate) kind: FieldKind,
    pub(crate) flags: Vec<&'static str>,
}

pub(crate) enum FieldKind {
    Tag { separator: Option<u8> },
    Text { weight: f64 },
    Numeric,
    Geo,
    Shape(Coordinates),
    Vector(Space),
}

impl FieldKind {
    pub(crate) fn name(&self) -> &'static str {
        match self {
            FieldKind::Tag { .. } => "TAG",
            FieldKind::Text { .. } => "TEXT",
            FieldKind::Numeric => "NUMERIC",
            FieldKind::Geo => "GEO",
            FieldKind::Shape(_) => "GEOSHAPE",
            FieldKind::Vector(_) => "VECTOR",
        }
    }
}

impl Definition {
    /// Reads an `FT.CREATE`.
    pub fn parse(create: &Command) -> Fallible<Definition> {
        let definition = Definition::of_words(create.arguments().iter().skip(1), PATHS_BYTES_MAX)?;
        if !definition.skips_initial_scan() {
            return Ok(definition);
        }
        // That option concerns only this moment, and the stored command must also work where the documents exist.
        let skip_positions = definition.skip_positions;
        let words = create.arguments().iter().enumerate().skip(1);
        let lasting = words.filter(|(at, _)| skip_positions.binary_search(at).is_err());
        let stored = Definition::of_words(lasting.map(|(_, word)| word), PATHS_BYTES_MAX)?;
        Ok(Definition { skip_positions, ..stored })
    }

    /// The definition after an `FT.ALTER`.
    pub fn altered(&self, alter: &Command) -> Fallible<Definition> {
        let mut words = Words::new(alter.arguments(), 2);
        words.flag("skipinitialscan");
        if !(words.flag("schema") && words.flag("add")) {
            return Err(unsupported("option", words.value()?));
        }
        require(words.left() >= 2, "No fields provided")?;
        let altered =
            Definition::of_words(self.command.arguments().iter().skip(1).chain(words), PATHS_BYTES_MAX)?;
        let filters = self.filter.as_ref().zip(altered.filter.as_ref());
        require(
            filters.is_none_or(|(old, new)| old.sources().eq(new.sources())),
            "a new field would give a name in the FILTER another meaning",
        )?;
        Ok(altered)
    }

    fn of_words<'a>(words: impl Iterator<Item = &'a [u8]>, paths_bytes_max: usize) -> Fallible<Definition> {
        let words: Vec<&[u8]> = [&b"ft.create"[..]].into_iter().chain(words).take(BYTES_MAX).collect();
        require(
            words.iter().map(|word| 1 + word.len()).sum::<usize>() < BYTES_MAX,
            "the definition of an index can have 128 KiB",
        )?;
        let command = Command::from_parts(&words)?;
        let mut definition = Definition {
            id: xxhash_rust::xxh3::xxh3_64(&command.to_bytes()),
            command: command.clone(),
            paths_bytes: 0,
            needs_version_5: false,
            kind: Kind::Hash,
            prefixes: Vec::new(),
            filter: None,
            temporary_seconds: None,
            indexes_all: false,
            skip_positions: Vec::new(),
            hints: Vec::new(),
            score: 1.0,
            score_field: None,
            analyzer: Analyzer::default(),
            language_field: None,
            payload_field: None,
            fields: Vec::new(),
        };
        let words = &mut Words::new(command.arguments(), 2);
        let filter = definition.parse_options(words, paths_bytes_max)?;
        require(!words.is_empty(), "Fields arguments are missing")?;
        while !words.is_empty() {
            require(definition.fields.len() < FIELDS_MAX, "an index can have 1024 fields")?;
            let field =
                Field::parse(definition.locator(words.value()?, paths_bytes_max)?, words, definition.kind)?;
            if definition.field(&field.name).is_some() {
                return Err(ErrorReply::err(format!("Duplicate field in schema - {}", quoted(&field.name))));
            }
            definition.needs_version_5 |= matches!(field.kind, FieldKind::Shape(_));
            if let FieldKind::Vector(space) = &field.kind {
                definition.needs_version_5 |= space.needs_version_5();
            }
            definition.fields.push(field);
        }
        let locate = |name: &[u8]| definition.locate_for_filter(name, paths_bytes_max);
        definition.filter = filter.map(|text| IndexFilter::parse(text, locate)).transpose()?;
        Ok(definition)
    }

    /// A name outside the schema is a field of a hash, and is missing from every JSON document.
    fn locate_for_filter(&mut self, name: &[u8], paths_bytes_max: usize) -> Fallible<Locator> {
        match self.fields.iter().find(|field| field.name == name || field.locator.text == name) {
            Some(field) if field.name == name => self.locator(&field.locator.text.clone(), paths_bytes_max),
            Some(field) => Err(ErrorReply::err(format!(
                "the FILTER must call the field `{}` by its name `{}`",
                quoted(name),
                quoted(&field.name)
            ))),
            None => Ok(Locator::of_hash(name)),
        }
    }

    fn locator(&mut self, text: &[u8], paths_bytes_max: usize) -> Fallible<Locator> {
        self.paths_bytes += Locator::memory_bytes(self.kind, text);
        require(
            self.paths_bytes <= paths_bytes_max,
            "the paths of an index have too many large regular expressions",
        )?;
        Locator::new(self.kind, text)
    }

    /// Returns the text of the `FILTER`, which needs the schema.
    fn parse_options<'a>(
        &mut self,
        words: &mut Words<'a>,
        paths_bytes_max: usize,
    ) -> Fallible<Option<&'a [u8]>> {
        let mut filter = None;
        let mut score_field = None;
        let mut language_field = None;
        while !words.flag("schema") {
            let word = words.next().ok_or(error("No schema found"))?;
            self.needs_version_5 |=
                ["filter", "temporary", "indexall", "noscoreidx"].iter().any(|new| is(word, new));
            match &word.to_ascii_lowercase()[..] {
                b"on" => {
                    self.kind =
                        lookup("key type", words.value()?, &[("hash", Kind::Hash), ("json", Kind::Json)])?.1
                }
                b"prefix" => self.prefixes.extend(counted(words)?.into_iter().map(<[u8]>::to_vec)),
                b"filter" => filter = Some(words.value()?),
                // Redis takes -1 for a permanent index.
                b"temporary" if words.flag("-1") => self.temporary_seconds = None,
                b"temporary" => {
                    let seconds =
                        at_least(words.value()?, 1, "TEMPORARY needs a positive number of seconds")?;
                    self.temporary_seconds = Some(seconds as u64);
                }
                b"skipinitialscan" => {
                    self.skip_positions.push(self.command.arguments().len() - words.left() - 1)
                }
                b"indexall" => {
                    let choices = [("enable", true), ("disable", false)];
                    self.indexes_all = lookup("value of INDEXALL", words.value()?, &choices)?.1;
                }
                b"noscoreidx" => {}
                b"score" => self.score = real(words.value()?)?,
                b"score_field" => score_field = Some(words.value()?),
                b"payload_field" => self.payload_field = Some(Locator::of_hash(words.value()?)),
                b"language_field" => language_field = Some(words.value()?),
                b"language" => self.analyzer.set_language(words.value()?)?,
                b"stopwords" => self.analyzer.set_stop_words(&counted(words)?),
                _ => self.hints.push(
                    INDEX_HINTS
                        .into_iter()
                        .find(|hint| is(word, hint))
                        .ok_or_else(|| unsupported("option", word))?,
                ),
            }
        }
        if self.prefixes.is_empty() {
            self.prefixes.push(Vec::new());
        }
        self.language_field = language_field.map(|name| self.locator(name, paths_bytes_max)).transpose()?;
        self.needs_version_5 |=
            self.analyzer.needs_version_5() || language_field.is_some() || self.payload_field.is_some();
        self.score_field = score_field.map(|name| self.locator(name, paths_bytes_max)).transpose()?;
        require((0.0..=1.0).contains(&self.score), "SCORE must be between 0 and 1")?;
        Ok(filter)
    }

    /// A hash of the whole definition. Equal definitions give equal indexes, so it identifies one.
    pub fn id(&self) -> u64 {
        self.id
    }

    /// Whether it has an option that a node of cluster version 4 cannot parse. Such a node would not know the index.
    pub fn needs_version_5(&self) -> bool {
        self.needs_version_5
    }

    /// About the memory that it takes at each node, together with its row in the catalog.
    pub fn memory_bytes(&self) -> u64 {
        let words_bytes = 4 * self.command.encoded_len() + 48 * self.command.arguments().len();
        let fields_bytes = self.fields.capacity() * size_of::<Field>();
        let filter_bytes = self.filter.as_ref().map_or(0, IndexFilter::memory_bytes);
        (size_of::<Definition>() + filter_bytes + words_bytes + fields_bytes + self.paths_bytes) as u64
    }

    /// The name that it was created with.
    pub fn name(&self) -> &[u8] {
        argument(self.command.arguments(), 1)
    }

    /// Each indexed key begins with one of these.
    pub fn prefixes(&self) -> &[Vec<u8>] {
        &self.prefixes
    }

    /// Whether it can have keys that begin with this.
    pub fn overlaps(&self, start: &[u8]) -> bool {
        self.prefixes.iter().any(|prefix| prefix.starts_with(start) || start.starts_with(prefix))
    }

    /// A temporary index is dropped with its documents once it has not been used for so long.
    pub fn idle_limit_ns(&self) -> Option<u64> {
        self.temporary_seconds.map(|seconds| seconds.saturating_mul(1_000_000_000))
    }

    /// Whether the client's `FT.CREATE` had `SKIPINITIALSCAN`. A stored definition never has.
    pub fn skips_initial_scan(&self) -> bool {
        !self.skip_positions.is_empty()
    }

    /// Whether it indexes hashes, and not JSON documents.
    pub fn is_on_hashes(&self) -> bool {
        self.kind == Kind::Hash
    }

    /// Whether its documents can be in Chinese.
    pub fn needs_dictionary(&self) -> bool {
        self.analyzer.is_chinese() || self.language_field.is_some()
    }

    /// The estimated time of [`Definition::load_dictionary`].
    pub(crate) fn dictionary_ns(&self) -> u64 {
        if self.needs_dictionary() { chinese::load_ns() } else { 0 }
    }

    /// What each update adds to its estimate. Even a short polygon can take long to check, so shapes are always left to a worker.
    pub(crate) fn update_ns(&self) -> u64 {
        const SHAPES_NS: u64 = 10_000_000;
        let has_shapes = self.fields.iter().any(|field| matches!(field.kind, FieldKind::Shape(_)));
        self.dictionary_ns() + if has_shapes { SHAPES_NS } else { 0 }
    }

    pub(crate) fn load_dictionary(&self) {
        if self.needs_dictionary() {
            chinese::load();
        }
    }

    /// The analyzer for a document's own language. As in Redis, an unknown one stands for that of the index.
    pub(crate) fn analyzer_of(&self, source: &Source<'_>) -> Cow<'_, Analyzer> {
        let own = self.language_field.as_ref().and_then(|locator| {
            let mut analyzer = self.analyzer.clone();
            analyzer.set_language(source.string(locator)?).ok().map(|()| analyzer)
        });
        own.map_or(Cow::Borrowed(&self.analyzer), Cow::Owned)
    }

    /// Whether replies leave out the field of this name, because it has the document's score, language or payload.
    pub(crate) fn hides(&self, name: &[u8]) -> bool {
        [&self.score_field, &self.language_field, &self.payload_field]
            .into_iter()
            .flatten()
            .any(|locator| locator.text == name)
    }

    /// Whether it differs from `earlier` only by further fields.
    pub fn extends(&self, earlier: &Definition) -> bool {
        let mut words = self.command.arguments().iter();
        earlier.command.arguments().iter().all(|word| words.next() == Some(word))
            && self
                .fields
                .get(earlier.fields.len())
                .is_some_and(|added| words.next() == Some(&added.locator.text[..]))
    }

    /// The position of the field that queries call `name`.
    pub(crate) fn field(&self, name: &[u8]) -> Option<usize> {
        self.fields.iter().position(|field| field.name == name)
    }
}

impl Field {
    fn parse(locator: Locator, words: &mut Words<'_>, key_kind: Kind) -> Fallible<Field> {
        let name = words.option("as").map_or_else(|| locator.text.clone(), Bytes::copy_from_slice);
        let type_name = words
            .next()
            .ok_or_else(|| ErrorReply::err(format!("Field `{}` does not have a type", quoted(&name))))?;
        let mut kind = match &type_name.to_ascii_lowercase()[..] {
            b"tag" => FieldKind::Tag { separator: (key_kind == Kind::Hash).then_some(b',') },
            b"text" => FieldKind::Text { weight: 1.0 },
            b"numeric" => FieldKind::Numeric,
            b"geo" => FieldKind::Geo,
            b"geoshape" if words.flag("flat") => FieldKind::Shape(Coordinates::Flat),
            b"geoshape" => {
                words.flag("spherical");
                FieldKind::Shape(Coordinates::Spherical)
            }
            b"vector" => FieldKind::Vector(Space::parse(words)?),
            _ => return Err(unsupported("field type", type_name)),
        };
        let mut flags = Vec::new();
        loop {
            match &mut kind {
                _ if let Some(flag) = FIELD_FLAGS.into_iter().find(|flag| words.flag(flag)) => {
                    flags.push(flag)
                }
                FieldKind::Tag { separator } if let Some(text) = words.option("separator") => {
                    require(text.len() <= 1, "the separator of a tag field must be one character")?;
                    *separator = text.first().copied();
                }
                FieldKind::Text { weight } if let Some(text) = words.option("weight") => {
                    *weight = real(text)?;
                    require(weight.is_finite() && *weight >= 0.0, "WEIGHT must be at least 0")?;
                }
                FieldKind::Text { .. } if words.flag("phonetic") => {
                    return Err(unsupported("option", b"PHONETIC"));
                }
                _ => return Ok(Field { locator, name, kind, flags }),
            }
        }
    }

    /// The estimated time to find and check its values in a document of so many bytes.
    pub(crate) fn cost_ns(&self, bytes: u64) -> u64 {
        const ENCODED_BYTE_NS: u64 = 10;
        let own_ns = match &self.kind {
            FieldKind::Shape(_) => shape::parse_ns(bytes),
            FieldKind::Vector(space) if space.quantizer().is_some() => ENCODED_BYTE_NS * bytes,
            _ => 0,
        };
        self.locator.cost_ns(bytes) + own_ns
    }

    pub(crate) fn has(&self, flag: &str) -> bool {
        self.flags.contains(&flag)
    }
}
