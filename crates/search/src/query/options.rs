//! The options that `FT.SEARCH` and `FT.AGGREGATE` have in common.

use core::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};

use keypact_data::internal::handlers::*;

use crate::account::Account;
use crate::definition::Definition;
use crate::format::Format;
use crate::query::lexer::{Text, without_escapes};
use crate::query::score::{SCORERS, Scorer};
use crate::text::{Analyzer, term};
use crate::words::{Fallible, count, counted, lookup, unsupported};

/// How a query's text is read, and the conditions that are given beside it.
pub(crate) struct Options<'a> {
    pub(crate) format: Format,
    pub(crate) account: &'a Account,
    /// It is 0 without a limit.
    pub(crate) timeout_ms: u64,
    pub(crate) dialect: usize,
    pub(crate) analyzer: Analyzer,
    pub(crate) is_verbatim: bool,
    pub(crate) scorer: Scorer,
    pub(crate) scores_tags: bool,
    /// `BM25STD.TANH` first divides a score by this.
    pub(crate) tanh_factor: usize,
    pub(crate) slop: i64,
    pub(crate) is_ordered: bool,
    pub(crate) fields: Option<BTreeSet<&'a [u8]>>,
    pub(crate) keys: Option<Vec<&'a [u8]>>,
    /// The field and the values of each `FILTER` and `GEOFILTER`.
    pub(crate) ranges: Vec<(&'a [u8], Vec<&'a [u8]>)>,
    parameters: BTreeMap<&'a [u8], &'a [u8]>,
    substituted_bytes: Cell<usize>,
}

impl<'a> Options<'a> {
    pub(crate) fn new(definition: &Definition, format: Format, account: &'a Account) -> Options<'a> {
        Options {
            format,
            account,
            timeout_ms: 0,
            dialect: 1,
            scorer: Scorer::Bm25,
            scores_tags: true,
            tanh_factor: 4,
            analyzer: definition.analyzer.clone(),
            is_verbatim: false,
            slop: -1,
            is_ordered: false,
            fields: None,
            keys: None,
            ranges: Vec::new(),
            parameters: BTreeMap::new(),
            substituted_bytes: Cell::new(0),
        }
    }

    /// Takes the values of the option `name`.
    pub(crate) fn parse(&mut self, name: &[u8], words: &mut Words<'a>) -> Fallible<()> {
        match &name.to_ascii_lowercase()[..] {
            b"dialect" => {
                self.dialect = lookup("dialect", words.value()?, &[("1", 1), ("2", 2), ("3", 3), ("4", 4)])?.1
            }
            b"language" => self.analyzer.set_language(words.value()?)?,
            b"nostopwords" => self.analyzer.set_stop_words(&[]),
            b"verbatim" => self.is_verbatim = true,
            b"slop" => self.slop = words.integer()?,
            b"inorder" => self.is_ordered = true,
            b"infields" => {
                let names = BTreeSet::from_iter(counted(words)?);
                self.fields = Some(names).filter(|names| !names.is_empty());
            }
            b"inkeys" => self.keys = Some(counted(words)?),
            b"filter" => self.ranges.push((words.value()?, words.take(2).collect())),
            b"geofilter" => self.ranges.push((words.value()?, words.take(4).collect())),
            b"scorer" => self.scorer = lookup("scorer", words.value()?, SCORERS)?.1,
            b"bm25std_tanh_factor" => {
                self.format.require_version_5("BM25STD_TANH_FACTOR")?;
                self.tanh_factor = count(words.value()?)?;
                require(
                    (1..=10_000).contains(&self.tanh_factor),
                    "BM25STD_TANH_FACTOR must be between 1 and 10000",
                )?;
            }
            b"timeout" => self.timeout_ms = count(words.value()?)? as u64,
            // A count is always exact.
            b"withcount" | b"withoutcount" => {}
            b"params" => {
                for pair in counted(words)?.chunks(2) {
                    let &[name, value] = pair else { return Err(error("each parameter needs a value")) };
                    require(self.parameters.insert(name, value).is_none(), "a parameter is given twice")?;
                }
            }
            _ => return Err(unsupported("option", name)),
        }
        Ok(())
    }

    /// The text itself, or the value of the parameter that it names.
    pub(super) fn resolve(&self, text: Text<'a>) -> Fallible<&'a [u8]> {
        if let Text::Parameter(name) = text { self.parameter(name) } else { Ok(text.written()) }
    }

    /// The term that a text stands for in a text field.
    pub(super) fn word(&self, text: Text<'a>) -> Fallible<Vec<u8>> {
        Ok(term(without_escapes(self.resolve(text)?), false))
    }

    /// As in Redis, a number or a parameter is never a stop word.
    pub(super) fn is_stop_word(&self, text: Text<'_>) -> bool {
        matches!(text, Text::Word(word) if self.analyzer.is_stop_word(&term(word.to_vec(), false)))
    }

    pub(super) fn has_parameter(&self, name: &[u8]) -> bool {
        self.parameters.contains_key(name)
    }

    pub(crate) fn parameter(&self, name: &[u8]) -> Fallible<&'a [u8]> {
        let value = self
            .parameters
            .get(name)
            .ok_or_else(|| ErrorReply::err(format!("No such parameter `{}`", quoted(name))))?;
        self.account.add(2 * value.len())?;
        self.substituted_bytes.update(|bytes| bytes + value.len());
        require(self.substituted_bytes.get() <= 16 << 20, "a query can use 16 MiB of parameters")
            .map(|()| *value)
    }
}
