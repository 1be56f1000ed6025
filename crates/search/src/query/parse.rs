//! Parses the structure and the words of a query.
//!
//! ```text
//! query   expression [=>[KNN k @field $vector [AS name]]]
//! atom    *   (expression)   -atom   ~atom   @field:atom   @field:{tags}   @field:[range]   ismissing(@field)
//!         word   "a phrase"   pre*   *fix   %similar%   w'g?o*'   $parameter   atom=>{$weight: 2}
//! ```
//! From dialect 2 on, `a b | c` means `(a b) | c`. In dialect 1, `|` binds more tightly than a space, but a run of plain words is one atom.

use bytes::Bytes;
use keypact_data::internal::handlers::*;

use super::filters::{self, affixed, glob, operand};
use super::{Node, Pattern, Probe, Query, Terms};
use crate::definition::{Definition, FieldKind};
use crate::index::document::List;
use crate::query::options::Options;
use crate::text::{is_word_byte, term};
use crate::words::{Fallible, count, real, unsupported};

const BYTES_MAX: usize = 4 << 20;
/// Each word counts once for each field that it is looked up in.
const WORDS_MAX: usize = 1 << 18;
const PROBES_MAX: usize = 64;
/// These tune an approximate search.
const TUNING: [&str; 5] = ["ef_runtime", "epsilon", "hybrid_policy", "batch_size", "shard_k_ratio"];

/// `None` stands for stop words, which are left out of the query.
type Parsed = Fallible<Option<Node>>;

pub(crate) fn parse(text: &[u8], definition: &Definition, options: &Options<'_>) -> Fallible<Query> {
    require(text.len() <= BYTES_MAX, "a query can have 4 MiB")?;
    let mut parser = Parser { input: Scanner::new(text), definition, options, probes: Vec::new(), words: 0 };
    let fields: Vec<usize> = match &options.fields {
        Some(names) => {
            names.iter().map(|name| filters::field(definition, name, "TEXT")).collect::<Fallible<_>>()?
        }
        None => {
            (0..definition.fields.len()).filter(|at| definition.fields[*at].kind.name() == "TEXT").collect()
        }
    };
    let mut root =
        if parser.input.peek().is_some() { parser.expression(&fields)? } else { None }.unwrap_or(Node::NONE);
    parser.require_nearness(&mut root, options.slop, options.is_ordered)?;
    let nearest = parser.input.take("=>").then(|| parser.nearest()).transpose()?;
    parser.input.finish()?;
    let mut conditions = filters::of_options(definition, options)?;
    conditions.push(root);
    Ok(Query {
        root: Node::And(conditions),
        scorer: options.scorer,
        probes: parser.probes,
        nearest,
        timeout_ms: options.timeout_ms,
    })
}

fn combine(mut nodes: Vec<Node>, operator: fn(Vec<Node>) -> Node) -> Option<Node> {
    if nodes.len() > 1 { Some(operator(nodes)) } else { nodes.pop() }
}

struct Parser<'a> {
    input: Scanner<'a>,
    definition: &'a Definition,
    options: &'a Options<'a>,
    probes: Vec<Probe>,
    words: usize,
}

impl<'a> Parser<'a> {
    /// A negative slop means no limit.
    fn require_nearness(&self, node: &mut Node, slop: i64, is_ordered: bool) -> Fallible<()> {
        if slop < 0 && !is_ordered {
            return Ok(());
        }
        node.require_nearness(slop.cast_unsigned(), is_ordered, self.options.account)
    }

    /// Skips the punctuation that only separates words, and returns whether an atom can follow.
    fn has_atom(&mut self) -> bool {
        // Single quotes enclose a phrase only from dialect 2 on.
        let separators: &[u8] = if self.options.dialect == 1 { b",.!?/&#^+`'" } else { b",.!?/&#^+`" };
        self.input.take_while(|byte| byte.is_ascii_whitespace() || separators.contains(&byte));
        !matches!(self.input.peek(), None | Some(b')' | b'|' | b'='))
    }

    fn union(&mut self, operand: impl Fn(&mut Self) -> Parsed) -> Parsed {
        let mut nodes = Vec::from_iter(operand(self)?);
        while !self.has_atom() && self.input.take("|") {
            nodes.extend(operand(self)?);
        }
        Ok(combine(nodes, Node::Or))
    }

    fn intersection(&mut self, operand: impl Fn(&mut Self) -> Parsed) -> Parsed {
        let mut nodes = Vec::from_iter(operand(self)?);
        while self.has_atom() {
            nodes.extend(operand(self)?);
        }
        Ok(combine(nodes, Node::And))
    }

    fn expression(&mut self, fields: &[usize]) -> Parsed {
        match self.options.dialect {
            1 => self.intersection(|this| this.union(|this| this.atom(fields))),
            _ => self.union(|this| this.intersection(|this| this.atom(fields))),
        }
    }

    fn atom(&mut self, fields: &[usize]) -> Parsed {
        self.input.enter()?;
        self.options.account.add(4 * size_of::<Node>())?;
        let mut node = if !self.has_atom() {
            return Err(self.input.fail("expected a condition"));
        } else if self.input.take("-") {
            self.atom(fields)?.map(|node| Node::Not(Box::new(node)))
        } else if self.input.take("~") {
            self.atom(fields)?.map(|node| Node::Optional(Box::new(node)))
        } else if self.input.take("(") {
            self.expression(fields).and_then(|node| self.input.require(")").map(|()| node))?
        } else if self.input.take("ismissing(") {
            let name = self.input.require("@").map(|()| self.name())?;
            self.input.require(")")?;
            Some(filters::missing(self.definition, &name)?)
        } else if self.input.take("@") {
            self.on_field()?
        } else {
            self.text(fields)?
        };
        self.attributes(node.as_mut().unwrap_or(&mut Node::Or(Vec::new())))?;
        self.input.leave();
        Ok(node)
    }

    fn name(&mut self) -> Vec<u8> {
        unescape(self.input.take_escaped(is_word_byte))
    }

    fn on_field(&mut self) -> Parsed {
        let (name, Parser { definition, options, .. }) = (self.name(), &*self);
        let definition = *definition;
        let options = *options;
        if let Some(comparison) = self.input.take_any(Comparison::TOKENS) {
            return filters::comparison(definition, &name, comparison, operand(&mut self.input, options)?)
                .map(Some);
        }
        let mut names = vec![name];
        while self.input.take("|") {
            options.account.add(4 * size_of::<Vec<u8>>())?;
            names.push(self.name());
        }
        self.input.require(":")?;
        match &names[..] {
            [name] if self.input.take("{") => {
                filters::tags(&mut self.input, definition, name, options).map(Some)
            }
            [name] if self.input.take("[") => match self.input.take("vector_range") {
                true => self.vector_range(name).map(Some),
                false => filters::range(&mut self.input, definition, name, options).map(Some),
            },
            _ => {
                let mut fields: Vec<usize> = names
                    .iter()
                    .map(|name| filters::field(definition, name, "TEXT"))
                    .collect::<Fallible<_>>()?;
                fields.sort_unstable();
                fields.dedup();
                fields.retain(|at| {
                    options
                        .fields
                        .as_ref()
                        .is_none_or(|names| names.contains(&definition.fields[*at].name[..]))
                });
                if options.dialect == 1 { self.union(|this| this.atom(&fields)) } else { self.atom(&fields) }
            }
        }
    }

    fn terms(&mut self, fields: &[usize], pattern: &Pattern) -> Fallible<Terms> {
        self.words += fields.len() + 1;
        require(self.words <= WORDS_MAX, "the query has too many words")?;
        let terms = Terms {
            alternatives: fields.iter().map(|field| (List::values(*field), pattern.clone())).collect(),
            weight: 1.0,
        };
        self.options.account.add(terms.memory_bytes()).map(|()| terms)
    }

    fn text(&mut self, fields: &[usize]) -> Parsed {
        if let Some(text) = self.input.take_quoted() {
            return self.phrase(fields, text);
        }
        let mut nodes = Vec::from_iter(self.word(fields)?);
        // An apostrophe inside a word divides it, as in a document.
        while self.input.take_adjacent("'") || (self.options.dialect == 1 && self.has_atom()) {
            if !self.input.rest.first().copied().is_some_and(is_word_byte)
                || self.input.clone().take("ismissing(")
            {
                break;
            }
            nodes.extend(self.word(fields)?);
        }
        Ok(combine(nodes, Node::And))
    }

    fn phrase(&mut self, fields: &[usize], text: &[u8]) -> Parsed {
        if text.is_empty() {
            filters::require_empty_values(self.definition, fields)?;
            return Ok(Some(Node::Terms(self.terms(fields, &Pattern::Exact(Bytes::new()))?)));
        }
        let words =
            self.options.analyzer.words(text).map(|word| self.terms(fields, &Pattern::Exact(word.into())));
        let mut words: Vec<Terms> = words.collect::<Fallible<_>>()?;
        if self.input.take_adjacent("*") {
            return Err(self.input.fail("a phrase as a prefix is not supported"));
        }
        Ok(if words.len() > 1 {
            Some(Node::Near { words, slop: 0, is_ordered: true })
        } else {
            words.pop().map(Node::Terms)
        })
    }

    fn word(&mut self, fields: &[usize]) -> Parsed {
        if let Some(pattern) = glob(&mut self.input, self.options, false)? {
            return Ok(Some(Node::Terms(self.terms(fields, &pattern)?)));
        }
        let (distance, is_suffix) =
            (self.input.take_while(|byte| byte == b'%').len(), self.input.take_adjacent("*"));
        let word = match (self.input.take_adjacent("$"), self.name()) {
            (true, name) => term(unescape(self.options.parameter(&name)?), false),
            (false, word) if !word.is_empty() => term(word, false),
            _ if is_suffix && distance == 0 => return Ok(Some(Node::ALL)),
            _ => return Err(self.input.fail("expected a word")),
        };
        let pattern = match distance {
            0 => affixed(word, is_suffix, self.input.take_adjacent("*")),
            1..=3 if !is_suffix && self.input.take_adjacent(&"%".repeat(distance)) => {
                Pattern::Similar(word.into(), distance)
            }
            _ => return Err(self.input.fail("a fuzzy word has one to three `%` on each side")),
        };
        let mut terms = self.terms(fields, &pattern)?;
        let analyzer = &self.options.analyzer;
        let unstemmed_bytes = terms.memory_bytes();
        match pattern {
            Pattern::Exact(word) if analyzer.is_stop_word(&word) => return Ok(None),
            Pattern::Exact(word) if !self.options.is_verbatim => {
                let stem = analyzer.stem(&word).map(Bytes::from);
                for &field in fields.iter().filter(|field| !self.definition.fields[**field].has("NOSTEM")) {
                    terms.alternatives.push((
                        List::stems(field),
                        Pattern::Exact(stem.clone().unwrap_or_else(|| word.clone())),
                    ));
                    terms
                        .alternatives
                        .extend(stem.clone().map(|stem| (List::values(field), Pattern::Exact(stem))));
                    // The list of stems has each occurrence of the word too, which must count only once.
                    if stem.is_some() && analyzer.language == self.definition.analyzer.language {
                        let own =
                            terms.alternatives.iter().position(|(list, _)| *list == List::values(field));
                        terms.alternatives.remove(own.expect("each field has the word"));
                    }
                }
            }
            _ => {}
        }
        self.options.account.add(terms.memory_bytes() - unstemmed_bytes)?;
        Ok(Some(Node::Terms(terms)))
    }

    /// Applies an `=>{...}`, if one follows.
    fn attributes(&mut self, node: &mut Node) -> Fallible<()> {
        let mut input = self.input;
        let mut slop = -1;
        let mut is_ordered = false;
        if !(input.take("=>") && input.take("{")) {
            return Ok(());
        }
        while !input.take("}") {
            let name = input.require("$").map(|()| input.take_while(is_word_byte))?;
            let value = input.require(":").and_then(|()| operand(&mut input, self.options))?;
            match (&name.to_ascii_lowercase()[..], &*node) {
                (b"weight", _) => node.scale(
                    Some(real(value)?)
                        .filter(|weight| (0.0..1e9).contains(weight))
                        .ok_or(error("invalid $weight"))?,
                ),
                (b"slop", _) => slop = integer_or_error(value)?,
                (b"inorder", _) => is_ordered = either(value, ["false", "true"])?,
                (b"yield_distance_as", Node::Within { probe, .. }) => {
                    self.probes[*probe].alias = Some(Bytes::copy_from_slice(value))
                }
                _ if TUNING.iter().any(|known| is(name, known)) => {}
                _ => return Err(unsupported("attribute", name)),
            }
            input.take(";");
        }
        self.input = input;
        self.require_nearness(node, slop, is_ordered)
    }

    /// Takes the parameter with a vector, and returns the position of its probe.
    fn probe(&mut self, name: &[u8]) -> Fallible<usize> {
        require(self.probes.len() < PROBES_MAX, "a query can have 64 vectors")?;
        let field = filters::field(self.definition, name, "VECTOR")?;
        let FieldKind::Vector(space) = &self.definition.fields[field].kind else {
            unreachable!("its type was checked")
        };
        let parameter = self.input.require("$").map(|()| self.name())?;
        self.options.account.add(space.dimensions * size_of::<f32>())?;
        self.probes.push(Probe {
            field,
            vector: space.decode(self.options.parameter(&parameter)?)?,
            alias: None,
        });
        Ok(self.probes.len() - 1)
    }

    fn vector_range(&mut self, name: &[u8]) -> Fallible<Node> {
        let radius = real(operand(&mut self.input, self.options)?)?;
        let probe = self.probe(name)?;
        require(radius >= 0.0, "the radius of VECTOR_RANGE must be at least 0")?;
        self.input.require("]").map(|()| Node::Within { probe, radius })
    }

    fn nearest(&mut self) -> Fallible<usize> {
        ["[", "KNN"].into_iter().try_for_each(|token| self.input.require(token))?;
        let k = count(operand(&mut self.input, self.options)?)?;
        let field = self.input.require("@").map(|()| self.name())?;
        let probe = self.probe(&field)?;
        self.probes[probe].alias = Some([b"__", &field[..], b"_score"].concat().into());
        while !self.input.take("]") {
            match (operand(&mut self.input, self.options)?, operand(&mut self.input, self.options)?) {
                (name, alias) if is(name, "as") => self.probes[probe].alias = Some(unescape(alias).into()),
                (name, _) if TUNING.iter().any(|known| is(name, known)) => {}
                (name, _) => return Err(unsupported("option of KNN", name)),
            }
        }
        self.attributes(&mut Node::Within { probe, radius: f64::INFINITY }).map(|()| k)
    }
}
