//! `HIGHLIGHT` and `SUMMARIZE`. The index has the positions of words but not their bytes, so a returned field is divided into words again.

mod fragments;

use std::collections::BTreeMap;

use bytes::Bytes;
use keypact_data::internal::handlers::*;

use self::fragments::{Match, Summary, Tags};
use crate::definition::Definition;
use crate::format::Format;
use crate::index::document::List;
use crate::query::Query;
use crate::reader::Reader;
use crate::source::Source;
use crate::text::{Analyzer, is_separator};
use crate::words::{Fallible, count, counted};

const TEXT_BYTE_NS: usize = 30;
const POSITION_NS: usize = 60;

#[derive(Default)]
struct Style {
    tags: Option<Tags>,
    summary: Option<Summary>,
}

/// What a query's options ask for.
#[derive(Default)]
pub(crate) struct Styles {
    /// That of options without `FIELDS`.
    common: Option<Style>,
    by_name: BTreeMap<Vec<u8>, Style>,
    /// The fields that the options name, in their order.
    pub(crate) names: Vec<Bytes>,
}

impl Styles {
    /// Takes the arguments of `HIGHLIGHT`.
    pub(crate) fn parse_highlight(&mut self, words: &mut Words<'_>) -> Fallible<()> {
        let names = if words.flag("fields") { counted(words)? } else { Vec::new() };
        let mut tags = Tags { open: "<b>".into(), close: "</b>".into() };
        while words.flag("tags") {
            tags.open = Bytes::copy_from_slice(words.value()?);
            tags.close = Bytes::copy_from_slice(words.value()?);
        }
        self.change(&names, |style| style.tags = Some(tags.clone()))
    }

    /// Takes the arguments of `SUMMARIZE`.
    pub(crate) fn parse_summarize(&mut self, words: &mut Words<'_>) -> Fallible<()> {
        let names = if words.flag("fields") { counted(words)? } else { Vec::new() };
        let mut summary = Summary { fragment_count: 3, context_words: 20, separator: "... ".into() };
        loop {
            if words.flag("frags") {
                summary.fragment_count = count(words.value()?)?;
            } else if words.flag("len") {
                summary.context_words = count(words.value()?)?;
            } else if words.flag("separator") {
                summary.separator = Bytes::copy_from_slice(words.value()?);
            } else {
                return self.change(&names, |style| style.summary = Some(summary.clone()));
            }
        }
    }

    fn change(&mut self, names: &[&[u8]], change: impl Fn(&mut Style)) -> Fallible<()> {
        require(self.names.len() + names.len() <= 4_096, "HIGHLIGHT and SUMMARIZE can name 4096 fields")?;
        if names.is_empty() {
            change(self.common.get_or_insert_default());
        }
        for name in names {
            self.names.push(Bytes::copy_from_slice(name));
            change(self.by_name.entry(name.to_vec()).or_default());
        }
        Ok(())
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.common.is_none() && self.names.is_empty()
    }

    pub(crate) fn covers(&self, name: &[u8]) -> bool {
        self.common.is_some() || self.is_named(name)
    }

    pub(crate) fn is_named(&self, name: &[u8]) -> bool {
        self.by_name.contains_key(name)
    }

    pub(crate) fn check(&self, definition: &Definition, format: Format) -> Fallible<()> {
        if self.is_empty() {
            return Ok(());
        }
        require(definition.is_on_hashes(), "HIGHLIGHT/SUMMARIZE is not supported with JSON indexes")?;
        require(
            !definition.hints.iter().any(|hint| matches!(*hint, "NOOFFSETS" | "NOHL")),
            "Cannot use HIGHLIGHT/SUMMARIZE because the index has NOOFFSETS or NOHL",
        )?;
        format.require_version_5("HIGHLIGHT/SUMMARIZE")
    }
}

/// A term that has made a document match.
struct Word {
    text: Vec<u8>,
    /// Its inverse document frequency in this partition.
    rarity: u32,
}

/// Rewrites the fields of one hit.
pub(crate) struct Highlighter<'a> {
    reader: &'a Reader<'a>,
    styles: &'a Styles,
    id: u32,
    analyzer: Analyzer,
    words: Vec<Word>,
    /// Each position of a word with the word's number, in ascending order.
    places: Vec<(u32, usize)>,
}

impl<'a> Highlighter<'a> {
    pub(crate) fn new(
        reader: &'a Reader<'a>,
        styles: &'a Styles,
        query: &Query,
        id: u32,
    ) -> Fallible<Highlighter<'a>> {
        let definition = reader.definition;
        let analyzer = match definition.language_field {
            Some(_) => {
                definition.analyzer_of(&Source::of(&*reader.load(id)?, reader.moment.at_ms)).into_owned()
            }
            None => definition.analyzer.clone(),
        };
        let mut words = Vec::new();
        let mut places = Vec::new();
        for word in query.matched_words(reader, id)? {
            reader.charge(POSITION_NS * word.positions.len())?;
            reader.account.add(2 * size_of::<(u32, usize)>() * word.positions.len())?;
            places.extend(word.positions.iter().map(|position| (*position, words.len())));
            // The choice of fragments must not depend on documents that the user cannot see.
            let ratio =
                if reader.hides_keys() { 1 } else { (reader.contents.len() as u64 + 1) / word.documents };
            words.push(Word { text: word.text, rarity: (1 + ratio).ilog2() });
        }
        places.sort_unstable();
        Ok(Highlighter { reader, styles, id, analyzer, words, places })
    }

    /// Applies the style of this name. `field` is the field of the schema that the value comes from.
    pub(crate) fn rewrite(&self, name: &[u8], field: Option<usize>, value: &mut Value) -> Fallible<()> {
        let Some(text) = value.as_bytes().filter(|_| self.styles.covers(name)) else { return Ok(()) };
        let styles = || self.styles.by_name.get(name).into_iter().chain(&self.styles.common);
        let tags = styles().find_map(|style| style.tags.as_ref());
        let summary = styles().find_map(|style| style.summary.as_ref());
        self.reader.charge(TEXT_BYTE_NS * text.len())?;
        self.reader.account.add(2 * text.len())?;
        let matches = field.map_or(Ok(Vec::new()), |field| self.matches(field, text))?;
        let each_bytes = tags.map_or(0, |tags| tags.open.len() + tags.close.len())
            + summary.map_or(0, |summary| summary.separator.len());
        let added_bytes = each_bytes.saturating_mul(matches.len());
        if added_bytes as u64 > MAX_REPLY_BYTES {
            return Err(REPLY_TOO_LARGE);
        }
        self.reader.charge(2 * added_bytes)?;
        self.reader.account.add(2 * added_bytes)?;
        *value = Value::bulk(match (summary, tags) {
            (Some(summary), _) if !matches.is_empty() => {
                summary.around(text, &matches, &tags.cloned().unwrap_or_default())
            }
            (Some(summary), None) => summary.beginning(text),
            (_, Some(tags)) => tags.enclose(text, 0..text.len(), &matches),
            (None, None) => return Ok(()),
        });
        Ok(())
    }

    fn matches(&self, field: usize, text: &[u8]) -> Fallible<Vec<Match>> {
        let document = self.reader.document(self.id);
        self.reader.charge(2 * document.packed_terms.len())?;
        let terms = document.terms().filter(|term| term.list == List::values(field));
        let Some(first) = terms.filter_map(|term| term.positions().next()).min() else {
            return Ok(Vec::new());
        };
        if text.is_empty() {
            let place = self.places.iter().find(|place| u64::from(place.0) == first);
            return Ok(Vec::from_iter(place.map(|&(position, word)| Match {
                span: 0..0,
                position,
                word,
                rarity: 0,
            })));
        }
        let mut position = first as u32 - 1;
        let mut matches: Vec<Match> = Vec::new();
        let is_chinese = self.analyzer.is_chinese();
        self.analyzer.scan(text, &mut Vec::new(), |token| {
            position += u32::from(!token.is_part);
            let later = &self.places[self.places.partition_point(|place| place.0 < position)..];
            let mut here = later.iter().take_while(|place| place.0 == position).map(|place| place.1);
            // Several Chinese words can share a position.
            let Some(word) = here.find(|word| !is_chinese || self.words[*word].text == token.word) else {
                return self.reader.account.check();
            };
            if matches.last().is_none_or(|last| last.span.end <= token.span.start) {
                // As in Redis, a mark ends even at an escaped separator.
                let start = token.span.start;
                let length = text[token.span].iter().take_while(|byte| !is_separator(**byte)).count();
                self.reader.account.add(3 * size_of::<Match>())?;
                matches.push(Match {
                    span: start..start + length,
                    position,
                    word,
                    rarity: self.words[word].rarity,
                });
            }
            Ok(())
        })?;
        Ok(matches)
    }
}
