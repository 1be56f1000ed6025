//! Completes a parsed tree: it passes each `@field:` down to the words, gives them their other forms, and chooses their lists.

use std::sync::Arc;

use bytes::Bytes;
use keypact_data::internal::handlers::require;

use super::options::Options;
use super::terms::{Pattern, Role, Terms};
use super::{Kind, Node, filters};
use crate::definition::Definition;
use crate::format::Format;
use crate::index::document::List;
use crate::words::Fallible;

/// Each word counts once for each field that it is looked up in.
const LOOKUPS_MAX: usize = 1 << 18;

/// Positions of text fields, in ascending order.
type Fields = Arc<[usize]>;

/// `None` stands for all fields.
pub(super) fn common_fields(own: Option<Fields>, outer: Option<&Fields>) -> Option<Fields> {
    match (own, outer) {
        (Some(own), Some(outer)) => {
            Some(own.iter().copied().filter(|field| outer.binary_search(field).is_ok()).collect())
        }
        (own, outer) => own.or_else(|| outer.cloned()),
    }
}

pub(super) fn expand(root: &mut Node, definition: &Definition, options: &Options<'_>) -> Fallible<()> {
    if options.analyzer.needs_version_5() {
        options.format.require_version_5("this language")?;
    }
    require(
        !options.analyzer.is_chinese() || definition.needs_dictionary(),
        "a query in Chinese needs an index with LANGUAGE chinese or a LANGUAGE_FIELD",
    )?;
    let is_text = |at: &usize| definition.fields[*at].kind.name() == "TEXT";
    let text_fields: Vec<usize> = (0..definition.fields.len()).filter(is_text).collect();
    let mut searched = match &options.fields {
        Some(names) => {
            names.iter().map(|name| filters::field(definition, name, "TEXT")).collect::<Fallible<_>>()?
        }
        None => text_fields.clone(),
    };
    searched.sort_unstable();
    let mut expander = Expander {
        definition,
        options,
        searched,
        words: text_fields.iter().map(|at| List::values(*at)).collect(),
        stems: text_fields.iter().map(|at| List::stems(*at)).collect(),
        words_and_stems: text_fields.iter().flat_map(|at| [List::values(*at), List::stems(*at)]).collect(),
        has_suffix_trie: text_fields.iter().any(|at| definition.fields[*at].has("WITHSUFFIXTRIE")),
        lookups: 0,
        leaves: 0,
    };
    expander.visit(root, None)
}

struct Expander<'a> {
    definition: &'a Definition,
    options: &'a Options<'a>,
    /// The fields of `INFIELDS`, or else all text fields.
    searched: Vec<usize>,
    words: Arc<[List]>,
    stems: Arc<[List]>,
    words_and_stems: Arc<[List]>,
    has_suffix_trie: bool,
    lookups: usize,
    leaves: u32,
}

impl Expander<'_> {
    fn visit(&mut self, node: &mut Node, outer: Option<&Fields>) -> Fallible<()> {
        node.fields = common_fields(node.fields.take(), outer);
        let fields = node.fields.clone();
        if let Some(terms) = node.terms().filter(|terms| terms.role.is_text()) {
            self.count_lookups(fields.as_ref())?;
            let mut forms = match (&terms.pattern, terms.role) {
                (Pattern::Exact(word), Role::Word) => self.word(word, fields.as_ref())?,
                _ => Vec::new(),
            };
            if !forms.is_empty() {
                // As in Redis, a word's weight does not apply to its other forms.
                forms.insert(0, core::mem::replace(node, Node::new(Kind::Empty)));
                *node = Node { fields, ..Node::new(Kind::Forms(forms)) };
            }
        } else if node.terms().is_none() {
            return node.children_mut().iter_mut().try_for_each(|child| self.visit(child, fields.as_ref()));
        }
        self.resolve(node)
    }

    /// The other forms of a word: the words that have its stem, and that stem as a word.
    fn word(&mut self, word: &Bytes, fields: Option<&Fields>) -> Fallible<Vec<Node>> {
        if self.options.analyzer.is_chinese() && !self.options.is_verbatim {
            return self.chinese_words(word, fields);
        }
        let is_stemmed = |field: &usize| !self.definition.fields[*field].has("NOSTEM");
        let fields: Option<Fields> = fields.map(|fields| fields.iter().copied().filter(is_stemmed).collect());
        if self.options.is_verbatim || fields.as_ref().is_some_and(|fields| fields.is_empty()) {
            return Ok(Vec::new());
        }
        self.options
            .account
            .add(2 * Node::BYTES + 3 * word.len() + fields.as_deref().map_or(0, size_of_val))?;
        let form = |role, mark: &[u8], term: Bytes| {
            let label = [mark, &term, b"(expanded)"].concat();
            Node { fields: fields.clone(), ..Terms::new(role, Pattern::Exact(term), label).into() }
        };
        let stem = self.options.analyzer.stem(word).map(Bytes::from);
        let mut forms = vec![form(Role::Stem, b"+", stem.clone().unwrap_or_else(|| word.clone()))];
        forms.extend(stem.map(|stem| form(Role::Verbatim, b"", stem)));
        Ok(forms)
    }

    /// What the grammar takes for one word can be a whole sentence. Its other form is the intersection of its words.
    fn chinese_words(&mut self, text: &[u8], fields: Option<&Fields>) -> Fallible<Vec<Node>> {
        let options = self.options;
        let mut words = Vec::new();
        options.analyzer.scan(text, &mut Vec::new(), |token| {
            if !token.is_part {
                self.count_lookups(fields)?;
                options.account.add(2 * Node::BYTES + token.word.len())?;
                words.push(Node {
                    fields: fields.cloned(),
                    ..Terms::exact(Role::Verbatim, token.word.to_vec()).into()
                });
            }
            Ok(())
        })?;
        Ok(Vec::from_iter((!words.is_empty()).then(|| Node::new(Kind::And(words)))))
    }

    fn count_lookups(&mut self, fields: Option<&Fields>) -> Fallible<()> {
        self.lookups += 1 + fields.map_or(self.searched.len(), |fields| fields.len());
        require(self.lookups <= LOOKUPS_MAX, "the query has too many words")
    }

    /// Numbers the leaves, and gives those with text their lists.
    fn resolve(&mut self, node: &mut Node) -> Fallible<()> {
        let Kind::Terms(terms) = &mut node.kind else {
            return node.children_mut().iter_mut().try_for_each(|child| self.resolve(child));
        };
        terms.number = self.leaves;
        self.leaves += 1;
        if !terms.role.is_text() {
            return Ok(());
        }
        if let (true, Some(fields)) = (terms.label.is_empty(), &node.fields) {
            filters::require_empty_values(self.definition, fields)?;
        }
        let is_searched = |list: &List| {
            self.searched.binary_search(&list.field()).is_ok()
                && node.fields.as_ref().is_none_or(|fields| fields.binary_search(&list.field()).is_ok())
        };
        terms.scope = Arc::clone(self.scope_of(terms));
        terms.lists = terms.scope.iter().copied().filter(is_searched).collect();
        self.options.account.add(size_of_val(&*terms.lists))
    }

    fn scope_of(&self, terms: &Terms) -> &Arc<[List]> {
        match &terms.pattern {
            _ if terms.role == Role::Stem => &self.stems,
            _ if self.options.format == Format::Version4 => &self.words,
            Pattern::Similar(..) => &self.words_and_stems,
            // Redis's trie of suffixes has no stems.
            Pattern::Glob(pattern) | Pattern::Wildcard(pattern)
                if !self.has_suffix_trie && matches!(pattern[..], [b'*' | b'?', ..]) =>
            {
                &self.words_and_stems
            }
            _ => &self.words,
        }
    }
}
