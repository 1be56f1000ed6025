//! Finds the places in one source file that get a probe: its branches, and the mutants that it can have.
//!
//! A branch is the body of a function, either side of an `if`, an arm of a `match`, or the `else` of a `let`. Tests, constants, the
//! arguments of macros and the code of injected bugs have no sites.

use std::ops::Range;

use syn::spanned::Spanned;
use syn::visit::{self, Visit};
use syn::{Arm, Attribute, BinOp, Block, Expr, Item, Pat, Signature, UnOp};

use super::operators;
use crate::ratchet::{is_test_only, item_attributes};

/// A description quotes at most this many characters of the source.
const QUOTED_CHARACTERS: usize = 90;
/// In the text that a site inserts, this stands for the number of its probe.
pub(super) const PROBE: &str = "__PROBE__";
const REACH: &str = "::keypact_probes::reach(__PROBE__);";
const IS_ENABLED: &str = "::keypact_probes::is_enabled(__PROBE__)";

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Kind {
    Branch,
    Mutant,
}

/// One place for a probe. Instrumenting it only inserts text, around `range`.
#[derive(Debug)]
pub(super) struct Site {
    pub(super) kind: Kind,
    /// `LINE:COLUMN: FUNCTION: WHAT`.
    pub(super) description: String,
    pub(super) range: Range<usize>,
    pub(super) before: String,
    pub(super) after: String,
}

/// Lists the sites of a file. A site precedes those that it encloses.
///
/// # Errors
///
/// If `source` is not valid Rust syntax.
pub(super) fn find(source: &str) -> syn::Result<Vec<Site>> {
    let mut finder = Finder { source, function: None, sites: Vec::new() };
    finder.visit_file(&syn::parse_file(source)?);
    Ok(finder.sites)
}

struct Finder<'a> {
    source: &'a str,
    /// The name of the function that is being visited. Code outside of functions is constant.
    function: Option<String>,
    sites: Vec<Site>,
}

impl<'a> Finder<'a> {
    fn text(&self, node: &impl Spanned) -> &'a str {
        &self.source[node.span().byte_range()]
    }

    fn quote(&self, node: &impl Spanned) -> String {
        let words: Vec<&str> = self.text(node).split_whitespace().collect();
        words.join(" ").chars().take(QUOTED_CHARACTERS).collect()
    }

    fn add(&mut self, kind: Kind, what: &str, range: Range<usize>, before: String, after: &str) {
        let Some(function) = &self.function else { return };
        let earlier = &self.source[..range.start];
        let line = earlier.bytes().filter(|byte| *byte == b'\n').count() + 1;
        let column = range.start - earlier.rfind('\n').map_or(0, |at| at + 1) + 1;
        let description = format!("{line}:{column}: {function}: {what}");
        self.sites.push(Site { kind, description, range, before, after: after.to_string() });
    }

    fn add_block(&mut self, what: &str, block: &Block) {
        self.add(Kind::Branch, what, inside(block), REACH.to_string(), "");
    }

    /// Adds a mutant that evaluates `replacement` in place of `original`.
    fn add_replacement(&mut self, what: &str, original: &impl Spanned, replacement: &str) {
        if !mentions_injected_bug(self.text(original)) {
            let before = format!("(if {IS_ENABLED} {{ {replacement} }} else {{ ");
            self.add(Kind::Mutant, what, original.span().byte_range(), before, " })");
        }
    }

    fn visit_function(&mut self, attributes: &[Attribute], signature: &Signature, body: &Block) {
        if signature.constness.is_some() || attributes.iter().any(is_test_only) {
            return;
        }
        let outer = self.function.replace(signature.ident.to_string());
        self.add_block("its body", body);
        if !body.stmts.is_empty() {
            for value in operators::results(&signature.output) {
                let before = format!("if {IS_ENABLED} {{ return {value}; }}");
                self.add(Kind::Mutant, &format!("returns `{value}` at once"), inside(body), before, "");
            }
        }
        self.visit_block(body);
        self.function = outer;
    }

    fn add_arm_mutants(&mut self, arm: &Arm, has_wildcard: bool) {
        match &arm.pat {
            Pat::Guard(guarded) if !has_let(&guarded.guard) => {
                for value in ["true", "false"] {
                    let what = format!("the guard `{}` is {value}", self.quote(&guarded.guard));
                    self.add_replacement(&what, &guarded.guard, value);
                }
            }
            Pat::Guard(_) | Pat::Wild(_) => {}
            pattern if has_wildcard => {
                let end = pattern.span().byte_range().end;
                let what = format!("the arm `{}` is deleted", self.quote(pattern));
                self.add(Kind::Mutant, &what, end..end, format!(" if !{IS_ENABLED}"), "");
            }
            _ => {}
        }
    }
}

impl Visit<'_> for Finder<'_> {
    fn visit_item(&mut self, item: &Item) {
        match item {
            Item::Fn(function) => self.visit_function(&function.attrs, &function.sig, &function.block),
            Item::Impl(_) | Item::Mod(_) | Item::Trait(_)
                if !item_attributes(item).iter().any(is_test_only) =>
            {
                let outer = self.function.take();
                visit::visit_item(self, item);
                self.function = outer;
            }
            _ => {}
        }
    }

    fn visit_impl_item_fn(&mut self, function: &syn::ImplItemFn) {
        self.visit_function(&function.attrs, &function.sig, &function.block);
    }

    fn visit_trait_item_fn(&mut self, function: &syn::TraitItemFn) {
        if let Some(body) = &function.default {
            self.visit_function(&function.attrs, &function.sig, body);
        }
    }

    fn visit_expr_if(&mut self, choice: &syn::ExprIf) {
        let condition = self.quote(&choice.cond);
        self.visit_expr(&choice.cond);
        if !needs_injected_bug(&choice.cond) {
            self.add_block(&format!("if `{condition}`"), &choice.then_branch);
            self.visit_block(&choice.then_branch);
        }
        let unless = format!("unless `{condition}`");
        match choice.else_branch.as_ref().map(|(_, otherwise)| &**otherwise) {
            _ if excludes_injected_bug(&choice.cond) => {}
            Some(Expr::Block(otherwise)) => self.add_block(&unless, &otherwise.block),
            // The next `if` of the chain has the branches.
            Some(_) => {}
            None => {
                let after = format!(" else {{ {REACH} }}");
                self.add(
                    Kind::Branch,
                    &unless,
                    choice.then_branch.span().byte_range(),
                    String::new(),
                    &after,
                );
            }
        }
        if let Some((_, otherwise)) = &choice.else_branch {
            self.visit_expr(otherwise);
        }
    }

    fn visit_expr_match(&mut self, choice: &syn::ExprMatch) {
        self.visit_expr(&choice.expr);
        let has_wildcard = choice.arms.iter().any(|arm| matches!(arm.pat, Pat::Wild(_)));
        for arm in &choice.arms {
            self.add_arm_mutants(arm, has_wildcard);
            let guard = if let Pat::Guard(guarded) = &arm.pat { Some(&*guarded.guard) } else { None };
            if let Some(guard) = guard {
                self.visit_expr(guard);
            }
            if guard.is_some_and(needs_injected_bug) || self.text(&arm.body).starts_with("unreachable!") {
                continue;
            }
            let what = format!("the arm `{}`", self.quote(&arm.pat));
            self.add(Kind::Branch, &what, arm.body.span().byte_range(), format!("{{ {REACH} "), " }");
            self.visit_expr(&arm.body);
        }
    }

    fn visit_local(&mut self, local: &syn::Local) {
        let Some(initializer) = &local.init else { return };
        self.visit_expr(&initializer.expr);
        if let Some((_, otherwise)) = &initializer.diverge
            && let Expr::Block(otherwise) = &**otherwise
        {
            let what = format!("unless `{} = {}`", self.quote(&local.pat), self.quote(&initializer.expr));
            self.add_block(&what, &otherwise.block);
            self.visit_block(&otherwise.block);
        }
    }

    fn visit_expr_binary(&mut self, binary: &syn::ExprBinary) {
        if !has_let(&binary.left) && !has_let(&binary.right) {
            let operator = self.text(&binary.op);
            for other in operators::alternatives(operator) {
                // The parts of a chain all begin at the same place, so only the operands next to the operator tell them apart.
                let what = format!(
                    "`{other}` replaces `{operator}` in `{} {operator} {}`",
                    self.quote(last_operand(&binary.left)),
                    self.quote(&binary.right)
                );
                let replacement =
                    format!("({}) {other} ({})", self.text(&binary.left), self.text(&binary.right));
                self.add_replacement(&what, binary, &replacement);
            }
        }
        visit::visit_expr_binary(self, binary);
    }

    fn visit_expr_unary(&mut self, unary: &syn::ExprUnary) {
        if matches!(unary.op, UnOp::Not(_) | UnOp::Neg(_)) {
            let what = format!("the operator of `{}` is deleted", self.quote(unary));
            self.add_replacement(&what, unary, self.text(&unary.expr));
        }
        visit::visit_expr_unary(self, unary);
    }

    // The remaining methods leave out what the compiler evaluates.

    fn visit_expr_repeat(&mut self, array: &syn::ExprRepeat) {
        self.visit_expr(&array.expr);
    }

    fn visit_expr_const(&mut self, _: &syn::ExprConst) {}

    fn visit_attribute(&mut self, _: &Attribute) {}

    fn visit_pat(&mut self, _: &Pat) {}

    fn visit_path(&mut self, _: &syn::Path) {}

    fn visit_type(&mut self, _: &syn::Type) {}
}

/// The bytes between a block's braces.
fn inside(block: &Block) -> Range<usize> {
    let braces = block.brace_token.span;
    braces.open().byte_range().end..braces.close().byte_range().start
}

/// Whether a condition is a `let` chain, which cannot be nested in another expression.
fn has_let(condition: &Expr) -> bool {
    match condition {
        Expr::Binary(binary) => has_let(&binary.left) || has_let(&binary.right),
        other => matches!(other, Expr::Let(_)),
    }
}

fn last_operand(expression: &Expr) -> &Expr {
    match expression {
        Expr::Binary(binary) if matches!(binary.op, BinOp::And(_) | BinOp::Or(_)) => &binary.right,
        other => other,
    }
}

/// Whether a condition fails only while a bug is injected.
fn excludes_injected_bug(condition: &Expr) -> bool {
    matches!(condition, Expr::Unary(negation) if needs_injected_bug(&negation.expr))
}

fn mentions_injected_bug(text: &str) -> bool {
    text.contains("planted(")
}

/// Whether a condition holds only while a bug is injected.
fn needs_injected_bug(condition: &Expr) -> bool {
    match condition {
        Expr::Binary(both) if matches!(both.op, BinOp::And(_)) => {
            needs_injected_bug(&both.left) || needs_injected_bug(&both.right)
        }
        Expr::MethodCall(call) => call.method == "is_planted",
        _ => false,
    }
}
