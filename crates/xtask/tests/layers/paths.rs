//! Finds the paths that a source file names.
//!
//! It reads tokens rather than a syntax tree, because `syn` does not parse the bodies of macros.

use std::collections::BTreeMap;

use proc_macro2::{Delimiter, TokenStream, TokenTree};

/// One path. A `use` with braces yields one for each leaf.
#[derive(Clone, Debug)]
pub(crate) struct Mention {
    pub(crate) segments: Vec<String>,
    pub(crate) line: usize,
    /// The name that a `use` gives it.
    pub(crate) binding: Option<String>,
    /// The module in which it is written.
    pub(crate) module: Vec<String>,
}

impl Mention {
    /// The path from the crate's root, if it starts with `crate`, `super` or `self`. One into another of our crates stays as it is.
    fn absolute(&self) -> Option<Vec<String>> {
        let mut path = match self.segments[0].as_str() {
            "crate" => Vec::new(),
            "super" | "self" => self.module.clone(),
            name if is_our_crate(name) => Vec::new(),
            _ => return None,
        };
        for segment in &self.segments {
            match segment.as_str() {
                "crate" | "self" => {}
                "super" => _ = path.pop(),
                _ => path.push(segment.clone()),
            }
        }
        Some(path)
    }
}

pub(crate) fn is_our_crate(name: &str) -> bool {
    name.starts_with("keypact_")
}

/// Every path in the file that holds `module`, as written.
pub(crate) fn mentions(source: &str, module: &[String]) -> Vec<Mention> {
    let mut found = Vec::new();
    scan(source.parse().expect("the source is Rust"), module, &mut found);
    found
}

/// The file's paths into our crates, each with its line and starting at a root. After `use crate::a;`, `a::B` is one of them.
pub(crate) fn crate_paths(
    source: &str,
    module: &[String],
    includes_tests: bool,
) -> Vec<(usize, Vec<String>)> {
    let mut mentions = mentions(source, module);
    mentions.retain(|mention| includes_tests || !mention.module.iter().any(|name| name == "tests"));
    let imported: BTreeMap<&String, Vec<String>> =
        mentions.iter().filter_map(|each| Some((each.binding.as_ref()?, each.absolute()?))).collect();
    let resolve = |mention: &Mention| {
        mention.absolute().or_else(|| {
            let (first, rest) = mention.segments.split_first().filter(|(_, rest)| !rest.is_empty())?;
            Some([imported.get(first)?, rest].concat())
        })
    };
    mentions.iter().filter_map(|mention| Some((mention.line, resolve(mention)?))).collect()
}

fn scan(tokens: TokenStream, module: &[String], found: &mut Vec<Mention>) {
    let tokens: Vec<TokenTree> = tokens.into_iter().collect();
    let (mut rest, mut is_import) = (&tokens[..], false);
    while let [token, after @ ..] = rest {
        rest = match (token, after) {
            (TokenTree::Ident(word), [TokenTree::Ident(name), TokenTree::Group(body), after @ ..])
                if word == "mod" =>
            {
                scan(body.stream(), &[module, &[name.to_string()]].concat(), found);
                after
            }
            (TokenTree::Ident(word), _) if word == "use" => {
                is_import = true;
                after
            }
            (TokenTree::Ident(_), _) if is_import || after_separator(after).is_some() => {
                tree(rest, Vec::new(), is_import, module, found)
            }
            (TokenTree::Group(group), _) if is_import && group.delimiter() == Delimiter::Brace => {
                tree(rest, Vec::new(), is_import, module, found)
            }
            (TokenTree::Group(group), _) => {
                scan(group.stream(), module, found);
                after
            }
            _ => {
                // A `use` ends at its semicolon, and `use<'a>` is a bound.
                is_import &= is_punct(token, ':');
                after
            }
        };
    }
}

/// Reads one path or `use` tree that continues `segments`, and returns the tokens after it.
fn tree<'a>(
    tokens: &'a [TokenTree],
    mut segments: Vec<String>,
    is_import: bool,
    module: &[String],
    found: &mut Vec<Mention>,
) -> &'a [TokenTree] {
    let [token, rest @ ..] = tokens else { return tokens };
    if let TokenTree::Group(group) = token {
        let inner: Vec<TokenTree> = group.stream().into_iter().collect();
        for branch in inner.split(|token| is_punct(token, ',')) {
            tree(branch, segments.clone(), is_import, module, found);
        }
        return rest;
    }
    segments.push(token.to_string());
    if let Some(next) = after_separator(rest) {
        return tree(next, segments, is_import, module, found);
    }
    let (name, rest) = match rest {
        [TokenTree::Ident(word), alias, rest @ ..] if is_import && word == "as" => {
            (Some(alias.to_string()), rest)
        }
        _ => (segments.iter().rfind(|segment| *segment != "self").cloned(), rest),
    };
    let (line, binding) = (token.span().start().line, name.filter(|_| is_import));
    found.push(Mention { segments, line, binding, module: module.to_vec() });
    rest
}

/// The tokens after a leading `::`, unless generic arguments follow it.
fn after_separator(tokens: &[TokenTree]) -> Option<&[TokenTree]> {
    match tokens {
        [first, second, next, ..]
            if is_punct(first, ':') && is_punct(second, ':') && !is_punct(next, '<') =>
        {
            Some(&tokens[2..])
        }
        _ => None,
    }
}

fn is_punct(token: &TokenTree, wanted: char) -> bool {
    matches!(token, TokenTree::Punct(punct) if punct.as_char() == wanted)
}
