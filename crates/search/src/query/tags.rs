//! Parses the tags between braces.
//!
//! As in Redis, a tag consists of tokens, so `{example.com}` means `example com`. A tag that Redis would refuse, such as `{a-b}`, is taken
//! as it was written.

use keypact_data::internal::handlers::*;

use super::lexer::{Affix, Lexer, Text, Token, without_escapes};
use super::options::Options;
use super::terms::{Pattern, Role, Terms, escaped, without_backslashes};
use super::{Kind, Node, filters};
use crate::definition::Definition;
use crate::format::Format;
use crate::index::document::List;
use crate::text::term;
use crate::words::Fallible;

/// Takes the tags after a `{`.
pub(super) fn parse<'a>(
    lexer: &mut Lexer<'a>,
    definition: &Definition,
    name: &[u8],
    options: &Options<'a>,
) -> Fallible<Node> {
    let field = filters::field(definition, name, "TAG")?;
    let reader = TagReader { options, keeps_case: definition.fields[field].has("CASESENSITIVE") };
    let mut nodes = Vec::new();
    let mut add = |tag: Terms| {
        if matches!(&tag.pattern, Pattern::Exact(text) if text.is_empty()) {
            filters::require_empty_values(definition, &[field])?;
        }
        nodes.push(tag.in_list(List::values(field)).into());
        options.account.add(Node::BYTES)
    };
    add(reader.enclosed(lexer)?)?;
    while lexer.take(b'|') {
        add(reader.enclosed(lexer)?)?;
    }
    lexer.input.require("}")?;
    // In dialect 1, the list goes on after its brace: `@f:{a} | b` has two tags.
    let mut ahead = *lexer;
    while lexer.is_dialect_1
        && options.format >= Format::Version5
        && ahead.take(b'|')
        && !matches!(ahead.peek(), Token::Text(Text::Word(word)) if is(word, "ismissing"))
        && let Some(tag) = reader.of_tokens(&mut ahead)?
    {
        add(tag)?;
        *lexer = ahead;
    }
    Ok(Node::new(Kind::Tags(field, nodes)))
}

struct TagReader<'a, 'b> {
    options: &'b Options<'a>,
    keeps_case: bool,
}

impl<'a> TagReader<'a, '_> {
    /// Takes a tag, up to the next `|` or `}`.
    fn enclosed(&self, lexer: &mut Lexer<'a>) -> Fallible<Terms> {
        let mut ahead = *lexer;
        // Nodes of version 4 take every plain tag as it was written.
        let is_plain =
            !matches!(lexer.input.rest.trim_ascii_start(), [b'w', b'\'', ..] | [b'$', ..] | [b'*', b'$', ..]);
        let is_literal = is_plain && self.options.format == Format::Version4;
        if !is_literal
            && let Some(tag) = self.of_tokens(&mut ahead)?
            && matches!(ahead.peek(), Token::Symbol(b'|' | b'}'))
        {
            *lexer = ahead;
            return Ok(tag);
        }
        self.literal(&mut lexer.input)
    }

    fn of_tokens(&self, lexer: &mut Lexer<'a>) -> Fallible<Option<Terms>> {
        Ok(Some(match lexer.advance() {
            Token::Text(first) if matches!(lexer.peek(), Token::Text(_)) => return self.words(first, lexer),
            Token::Text(text) => self.tag(self.options.resolve(text)?, None),
            Token::Affix(Text::Parameter(name), affix) => {
                self.tag(self.options.parameter(name)?, Some(affix))
            }
            Token::Affix(text, affix) => self.tag(&without_escapes(text.written()), Some(affix)),
            Token::Wildcard(text) => {
                let pattern = without_backslashes(&self.normalized(self.options.resolve(text)?));
                let label = [b"WILDCARD{", &pattern[..], b"}"].concat();
                Terms::new(Role::Tag, Pattern::Glob(escaped(&pattern, b"[").into()), label)
            }
            _ => return Ok(None),
        }))
    }

    /// Joins several words by single spaces. Redis puts them in lower case in any field.
    fn words(&self, first: Text<'a>, lexer: &mut Lexer<'a>) -> Fallible<Option<Terms>> {
        let mut words = Vec::new();
        let mut next = Some(first);
        while let Some(text) = next {
            let is_dropped = lexer.is_dialect_1 && self.options.is_stop_word(text);
            let is_unknown = matches!(text, Text::Parameter(name) if !self.options.has_parameter(name));
            if is_unknown || (is_dropped && words.len() < 2) {
                return Ok(None);
            } else if !is_dropped {
                self.options.account.add(4 * size_of::<Vec<u8>>())?;
                words.push(self.options.word(text)?);
            }
            next = lexer.take_text();
        }
        let shown: Vec<&[u8]> =
            words.iter().map(|word| if word.is_empty() { b"\"\"" } else { &word[..] }).collect();
        let label = [b"INTERSECT {\n  ", &shown.join(&b"\n  "[..])[..], b"\n}"].concat();
        Ok(Some(Terms::new(Role::Tag, Pattern::Exact(words.join(&b' ').into()), label)))
    }

    fn literal(&self, input: &mut Scanner<'a>) -> Fallible<Terms> {
        let has_leading_star = input.take("*");
        let text = match input.take_quoted() {
            Some(text) => text,
            None => match input.take_escaped(|byte| !b"|{}*".contains(&byte)) {
                [] | [b'$', ..] => return Err(input.fail("expected a tag")),
                text if input.rest.starts_with(b"*") || text.trim_ascii_end().ends_with(b"\\") => text,
                text => text.trim_ascii_end(),
            },
        };
        let affix = match (has_leading_star, input.take("*")) {
            (false, false) => None,
            (false, true) => Some(Affix::Prefix),
            (true, false) => Some(Affix::Suffix),
            (true, true) => Some(Affix::Infix),
        };
        Ok(self.tag(text, affix))
    }

    fn normalized(&self, text: &[u8]) -> Vec<u8> {
        term(unescape(text), self.keeps_case)
    }

    fn tag(&self, text: &[u8], affix: Option<Affix>) -> Terms {
        let tag = self.normalized(text);
        match affix {
            Some(affix) => Terms::affixed(Role::Tag, tag.clone(), affix, &tag, self.options.format),
            None => Terms::exact(Role::Tag, tag),
        }
    }
}
