//! The steps of an aggregate as they were given. Their names are resolved later, because the query's parameters can come last.

use bytes::Bytes;
use keypact_data::internal::CompactSort;
use keypact_data::internal::handlers::*;

use crate::format::Format;
use crate::request::aliased;
use crate::words::{Fallible, count, counted};

/// As in Redis, a `SORTBY` keeps so many rows unless it has a `MAX` or a `LIMIT`.
const SORTED_ROWS: usize = 10;

pub(super) enum Step<'a> {
    Load(Vec<&'a [u8]>),
    LoadAll,
    Apply(&'a [u8], Option<&'a [u8]>),
    Filter(&'a [u8]),
    Group(Vec<&'a [u8]>, Vec<Reduce<'a>>),
    Arrange(Arrange<'a>),
}

pub(super) struct Reduce<'a> {
    pub(super) function: &'a [u8],
    pub(super) arguments: Vec<&'a [u8]>,
    pub(super) alias: Option<&'a [u8]>,
}

/// A `SORTBY` and a `LIMIT` without a `GROUPBY` between them are one step, at the place of the earlier one.
#[derive(Default)]
pub(super) struct Arrange<'a> {
    pub(super) order: Option<Vec<&'a [u8]>>,
    pub(super) offset: usize,
    count: Option<usize>,
    default_count: Option<usize>,
}

impl Arrange<'_> {
    pub(super) fn count(&self) -> Option<usize> {
        self.count.or(self.default_count)
    }
}

pub(crate) struct Steps<'a> {
    pub(super) list: Vec<Step<'a>>,
    /// The step that a further `SORTBY` or `LIMIT` joins.
    open: Option<usize>,
    /// In version 4, each of them is a step of its own, and partitions must return the rows that such a plan needs.
    format: Format,
}

impl<'a> Steps<'a> {
    pub(crate) fn new(format: Format) -> Steps<'a> {
        Steps { list: Vec::new(), open: None, format }
    }

    /// Takes the arguments of `word`, and returns whether it begins a step.
    pub(crate) fn take(&mut self, word: &[u8], words: &mut Words<'a>) -> Fallible<bool> {
        match (&word.to_ascii_lowercase()[..], self.list.last_mut()) {
            (b"load", _) if words.flag("*") => self.list.push(Step::LoadAll),
            (b"load", _) => self.list.push(Step::Load(counted(words)?)),
            (b"apply", _) => self.list.push(Step::Apply(words.value()?, words.option("as"))),
            (b"filter", _) => self.list.push(Step::Filter(words.value()?)),
            (b"groupby", _) => {
                self.open = None;
                self.list.push(Step::Group(counted(words)?, Vec::new()));
            }
            (b"reduce", Some(Step::Group(_, reducers))) => reducers.push(Reduce {
                function: words.value()?,
                arguments: counted(words)?,
                alias: words.option("as"),
            }),
            (b"sortby", _) => self.sort(counted(words)?, words.option("max").map(count).transpose()?),
            (b"limit", _) => {
                let step = self.arrange();
                step.offset = count(words.value()?)?;
                step.count = Some(count(words.value()?)?);
            }
            _ => return Ok(false),
        }
        Ok(true)
    }

    fn sort(&mut self, order: Vec<&'a [u8]>, most: Option<usize>) {
        if self.format == Format::Version4 {
            let count = most.filter(|most| *most > 0);
            return self.list.push(Step::Arrange(Arrange {
                order: Some(order),
                count,
                ..Arrange::default()
            }));
        }
        if !order.is_empty() {
            // Redis refuses a second order. Here it sorts all rows of the first one.
            if self.arrange().order.is_some() {
                self.arrange().default_count = None;
                self.open = None;
            }
            let step = self.arrange();
            step.order = Some(order);
            step.default_count = Some(SORTED_ROWS);
        }
        // `LIMIT 0 0` asks only for the number of rows.
        if let Some(most) = most
            && self.arrange().count != Some(0)
        {
            self.arrange().count = (most > 0).then_some(most);
        }
    }

    fn arrange(&mut self) -> &mut Arrange<'a> {
        let at = self.open.filter(|_| self.format >= Format::Version5).unwrap_or_else(|| {
            self.list.push(Step::Arrange(Arrange::default()));
            self.list.len() - 1
        });
        self.open = Some(at);
        let Step::Arrange(step) = &mut self.list[at] else { unreachable!("only such a step is open") };
        step
    }

    /// Keeps so many of the final rows, unless a `LIMIT` or a `MAX` says otherwise.
    pub(crate) fn limit_by_default(&mut self, count: usize) {
        self.arrange().default_count = Some(count);
    }

    /// Moves each `LOAD` before all other steps. No step may be added afterwards.
    pub(crate) fn load_first(&mut self) {
        self.list.compact_sort_by_key(|step| !matches!(step, Step::Load(_) | Step::LoadAll));
    }

    /// The names that `LOAD` gives to the fields of the results, in its order.
    pub(crate) fn loaded_names(&self) -> Fallible<Vec<Bytes>> {
        let mut names = Vec::new();
        for step in &self.list {
            match step {
                Step::Load(words) => names.extend(aliased(words)?.into_iter().map(|(_, name)| name)),
                Step::Group(..) => names.clear(),
                _ => {}
            }
        }
        Ok(names)
    }

    /// Refuses a property that has neither an `@` nor a `$` before it.
    pub(crate) fn require_prefixes(&self) -> Fallible<()> {
        let mut properties: Vec<&[u8]> = Vec::new();
        for step in &self.list {
            match step {
                Step::Load(words) => {
                    let entries = words.chunk_by(|a, b| is(a, "as") || is(b, "as"));
                    properties.extend(entries.map(|entry| entry[0]));
                }
                Step::Group(keys, reducers) => {
                    properties
                        .extend(keys.iter().chain(reducers.iter().filter_map(|step| step.arguments.first())));
                }
                Step::Arrange(Arrange { order: Some(words), .. }) => {
                    properties.extend(words.iter().filter(|word| !is(word, "asc") && !is(word, "desc")));
                }
                _ => {}
            }
        }
        match properties.into_iter().find(|name| !matches!(name, [b'@' | b'$', ..])) {
            Some(name) => {
                Err(ErrorReply::err(format!("Missing prefix: `{}` needs an @ before it", quoted(name))))
            }
            None => Ok(()),
        }
    }

    pub(crate) fn has_load(&self) -> bool {
        self.list.iter().any(|step| matches!(step, Step::Load(_) | Step::LoadAll))
    }

    pub(crate) fn has_sort(&self) -> bool {
        self.list.iter().any(|step| matches!(step, Step::Arrange(Arrange { order: Some(_), .. })))
    }
}
