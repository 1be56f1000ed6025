//! Measures one Rust source file, without its tests.
//!
//! The syntax tree gives the functions and the test-only items. Lines of code are found on the tokens, because `syn`
//! does not parse the bodies of macros.
//!
//! Packing must not help to meet a limit. So `let (a, b) = (x, y);` counts as the two lines that it replaces, and a function's comments
//! and blank lines are free.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;

use proc_macro2::{Delimiter, Ident, LineColumn, Span, TokenStream, TokenTree};
use syn::ext::IdentExt;
use syn::spanned::Spanned;
use syn::visit::{self, Visit};
use syn::{Attribute, Block, Expr, ImplItem, Item, Meta, Pat, Signature, TraitItem};

/// The figures of one file, excluding its tests.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Counts {
    /// All lines, including comments, blank lines and those that packing has saved.
    pub(crate) lines: usize,
    /// Each function's name, and its lines of code from `fn` to the closing brace, including those that packing has saved.
    pub(crate) functions: Vec<(String, usize)>,
    /// The test-only modules that this file declares and that have their own files.
    pub(crate) test_modules: Vec<String>,
}

/// Measures one file.
///
/// # Errors
///
/// If `source` is not valid Rust syntax.
pub(crate) fn count(source: &str) -> syn::Result<Counts> {
    let tokens: TokenStream = source.parse()?;
    let mut scanner = Scanner {
        counts: Counts { lines: source.lines().count(), ..Counts::default() },
        ..Scanner::default()
    };
    scanner.visit_file(&syn::parse2(tokens.clone())?);
    scanner.find_code_lines(tokens);
    Ok(scanner.finish())
}

#[derive(Default)]
struct Scanner {
    counts: Counts,
    /// The start and end of each test-only item.
    test_items: BTreeMap<LineColumn, LineColumn>,
    /// Each function's name and line numbers.
    functions: Vec<(String, RangeInclusive<usize>)>,
    /// The numbers of the lines that have a token.
    code_lines: BTreeSet<usize>,
    /// How many lines each packed statement has saved, by the number of its first line.
    saved_lines: BTreeMap<usize, usize>,
}

impl Scanner {
    fn finish(mut self) -> Counts {
        self.counts.lines += self.saved_lines.values().sum::<usize>();
        for (name, lines) in self.functions {
            let saved: usize = self.saved_lines.range(lines.clone()).map(|(_, saved)| saved).sum();
            self.counts.functions.push((name, self.code_lines.range(lines).count() + saved));
        }
        self.counts
    }

    /// Records what a statement saves if it builds a tuple or an array of `values` only to take it apart.
    fn add_destructuring(&mut self, statement: Span, values: &Expr) {
        let saved = unpacked_lines(values).saturating_sub(lines_of(statement).count());
        *self.saved_lines.entry(statement.start().line).or_default() += saved;
    }

    /// Excludes `item` from the figures if it is test-only, and returns whether it is.
    fn exclude_if_test(&mut self, attributes: &[Attribute], item: &impl Spanned) -> bool {
        let Some(attribute) = attributes.iter().find(|attribute| is_test_only(attribute)) else {
            return false;
        };
        let (start, end) = (attribute.pound_token.span.start(), item.span().end());
        self.test_items.insert(start, end);
        self.counts.lines = self.counts.lines.saturating_sub(end.line - start.line + 1);
        true
    }

    fn add_function(&mut self, keyword: Span, name: &Ident, body: Span) {
        self.functions.push((name.unraw().to_string(), keyword.start().line..=body.end().line));
    }

    fn add_parsed_function(&mut self, signature: &Signature, body: &Block) {
        self.add_function(signature.fn_token.span, &signature.ident, body.brace_token.span.close());
    }

    /// Finds `fn name ... { ... }` in the body of a macro.
    fn add_macro_functions(&mut self, tokens: TokenStream) {
        let tokens: Vec<TokenTree> = tokens.into_iter().collect();
        for at in 0..tokens.len() {
            match &tokens[at..] {
                [TokenTree::Group(group), ..] => self.add_macro_functions(group.stream()),
                [TokenTree::Ident(keyword), TokenTree::Ident(name), rest @ ..] if keyword == "fn" => {
                    let mut rest = rest.iter().take_while(|token| !is_punct(token, ';'));
                    if let Some(body) = rest.find(|token| is_group(token, Delimiter::Brace)) {
                        self.add_function(keyword.span(), name, body.span());
                    }
                }
                _ => {}
            }
        }
    }

    /// Finds the lines of code outside test-only items.
    fn find_code_lines(&mut self, tokens: TokenStream) {
        let mut skip_until = LineColumn { line: 0, column: 0 };
        for token in tokens {
            let start = token.span().start();
            if let Some(&item_end) = self.test_items.get(&start) {
                skip_until = item_end;
            }
            if start < skip_until {
                continue;
            }
            if let TokenTree::Group(group) = token {
                self.code_lines.extend([start.line, group.span().end().line]);
                self.find_code_lines(group.stream());
            } else {
                self.code_lines.extend(lines_of(token.span()));
            }
        }
    }
}

impl Visit<'_> for Scanner {
    fn visit_item(&mut self, item: &Item) {
        if self.exclude_if_test(item_attributes(item), item) {
            if let Item::Mod(module) = item
                && module.content.is_none()
            {
                self.counts.test_modules.push(module.ident.unraw().to_string());
            }
            return;
        }
        if let Item::Fn(function) = item {
            self.add_parsed_function(&function.sig, &function.block);
        }
        visit::visit_item(self, item);
    }

    fn visit_impl_item(&mut self, item: &ImplItem) {
        let attributes = match item {
            ImplItem::Const(item) => &item.attrs[..],
            ImplItem::Fn(item) => &item.attrs,
            ImplItem::Macro(item) => &item.attrs,
            ImplItem::Type(item) => &item.attrs,
            _ => &[],
        };
        if self.exclude_if_test(attributes, item) {
            return;
        }
        if let ImplItem::Fn(function) = item {
            self.add_parsed_function(&function.sig, &function.block);
        }
        visit::visit_impl_item(self, item);
    }

    fn visit_trait_item(&mut self, item: &TraitItem) {
        let attributes = match item {
            TraitItem::Const(item) => &item.attrs[..],
            TraitItem::Fn(item) => &item.attrs,
            TraitItem::Macro(item) => &item.attrs,
            TraitItem::Type(item) => &item.attrs,
            _ => &[],
        };
        if self.exclude_if_test(attributes, item) {
            return;
        }
        if let TraitItem::Fn(function) = item
            && let Some(body) = &function.default
        {
            self.add_parsed_function(&function.sig, body);
        }
        visit::visit_trait_item(self, item);
    }

    fn visit_local(&mut self, local: &syn::Local) {
        let pattern = match &local.pat {
            Pat::Type(typed) => &typed.pat,
            pattern => pattern,
        };
        if let Some(init) = &local.init
            && matches!(pattern, Pat::Tuple(_) | Pat::Slice(_))
        {
            self.add_destructuring(local.span(), &init.expr);
        }
        visit::visit_local(self, local);
    }

    fn visit_expr_assign(&mut self, assignment: &syn::ExprAssign) {
        if matches!(*assignment.left, Expr::Tuple(_) | Expr::Array(_)) {
            self.add_destructuring(assignment.span(), &assignment.right);
        }
        visit::visit_expr_assign(self, assignment);
    }

    fn visit_macro(&mut self, invocation: &syn::Macro) {
        self.add_macro_functions(invocation.tokens.clone());
    }
}

fn lines_of(span: Span) -> RangeInclusive<usize> {
    span.start().line..=span.end().line
}

/// The lines that the elements of a tuple or an array would take with a statement each. Any other expression has none.
fn unpacked_lines(values: &Expr) -> usize {
    let elements = match values {
        Expr::Tuple(tuple) => &tuple.elems,
        Expr::Array(array) => &array.elems,
        _ => return 0,
    };
    elements.iter().map(|element| lines_of(element.span()).count()).sum()
}

pub(crate) fn item_attributes(item: &Item) -> &[Attribute] {
    match item {
        Item::Const(item) => &item.attrs,
        Item::Enum(item) => &item.attrs,
        Item::ExternCrate(item) => &item.attrs,
        Item::Fn(item) => &item.attrs,
        Item::ForeignMod(item) => &item.attrs,
        Item::Impl(item) => &item.attrs,
        Item::Macro(item) => &item.attrs,
        Item::Mod(item) => &item.attrs,
        Item::Static(item) => &item.attrs,
        Item::Struct(item) => &item.attrs,
        Item::Trait(item) => &item.attrs,
        Item::Type(item) => &item.attrs,
        Item::Union(item) => &item.attrs,
        Item::Use(item) => &item.attrs,
        _ => &[],
    }
}

/// Whether `attribute` is `#[test]`, `#[cfg(test)]` or `#[cfg(all(test, ...))]`.
pub(crate) fn is_test_only(attribute: &Attribute) -> bool {
    if !attribute.path().is_ident("cfg") {
        return attribute.path().is_ident("test");
    }
    match attribute.parse_args() {
        Ok(Meta::Path(path)) => path.is_ident("test"),
        Ok(Meta::List(list)) if list.path.is_ident("all") => {
            list.tokens.into_iter().any(|token| matches!(token, TokenTree::Ident(name) if name == "test"))
        }
        _ => false,
    }
}

fn is_punct(token: &TokenTree, character: char) -> bool {
    matches!(token, TokenTree::Punct(punct) if punct.as_char() == character)
}

fn is_group(token: &TokenTree, delimiter: Delimiter) -> bool {
    matches!(token, TokenTree::Group(group) if group.delimiter() == delimiter)
}
