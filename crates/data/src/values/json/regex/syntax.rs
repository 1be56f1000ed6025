//! Parses a regular expression with the library that Redis uses, and charges for that in advance.
//!
//! Classes cost the most. A name such as `\w` stands for hundreds of ranges, each item in brackets sorts the ranges before it, and
//! ignoring case visits every character of a class.

use keypact_resp::ErrorReply;
use regex_syntax::ast::parse::ParserBuilder;
use regex_syntax::ast::{self, Ast, ClassPerlKind, ClassSetBinaryOp, ClassSetItem, Flag, Flags, Visitor};
use regex_syntax::hir::Hir;
use regex_syntax::hir::translate::Translator;

use crate::command::allowance::Allowance;

const NESTING_MAX: u32 = 128;
/// The time and the memory for a byte of the pattern.
const BYTE_NS: usize = 400;
const TREE_BYTES: usize = 256;
/// The most ranges in a named class, and what one range takes.
const NAMED_RANGES: usize = 1_000;
const RANGE_BYTES: usize = 16;
const RANGE_NS: usize = 12;
/// The time to find the other cases of one character.
const FOLD_NS: usize = 6;
const ALL_CHARACTERS: usize = 0x11_0000;
/// Folding skips the ranges that have no cased letter. That makes `\w` about as costly as so many characters.
const WORD_CHARACTERS: usize = 30_000;

/// Returns `None` if the pattern is invalid.
pub(super) fn parse(pattern: &str, allowance: Allowance<'_>) -> Result<Option<Hir>, ErrorReply> {
    let bytes = pattern.len() * TREE_BYTES;
    allowance.require_bytes(bytes)?;
    allowance.spend_ns(pattern.len() * BYTE_NS)?;
    let Ok(tree) = ParserBuilder::new().nest_limit(NESTING_MAX).build().parse(pattern) else {
        return Ok(None);
    };
    ast::visit(&tree, Meter { allowance, bytes, may_ignore_case: false, ranges: 0, characters: 0 })?;
    Ok(Translator::new().translate(pattern, &tree).ok())
}

struct Meter<'a> {
    allowance: Allowance<'a>,
    bytes: usize,
    may_ignore_case: bool,
    /// Upper estimates for the current class.
    ranges: usize,
    characters: usize,
}

impl Meter<'_> {
    fn note_flags(&mut self, flags: Option<&Flags>) {
        self.may_ignore_case |= flags.and_then(|flags| flags.flag_state(Flag::CaseInsensitive)) == Some(true);
    }

    fn add(&mut self, ranges: usize, characters: usize) -> Result<(), ErrorReply> {
        self.ranges += ranges;
        self.characters = ALL_CHARACTERS.min(self.characters + characters);
        self.bytes += ranges * RANGE_BYTES;
        self.allowance.require_bytes(self.bytes)?;
        self.allowance.spend_ns(self.ranges * RANGE_NS)
    }

    fn fold(&mut self) -> Result<(), ErrorReply> {
        if !self.may_ignore_case {
            return Ok(());
        }
        self.allowance.spend_ns(self.characters * FOLD_NS)?;
        // Each cased letter adds a range, until they are merged.
        self.add(self.characters.min(3 * NAMED_RANGES), 0)
    }

    fn add_property(&mut self) -> Result<(), ErrorReply> {
        self.add(NAMED_RANGES, ALL_CHARACTERS)?;
        self.fold()
    }

    fn add_perl_class(&mut self, class: &ast::ClassPerl) -> Result<(), ErrorReply> {
        let share = if class.kind == ClassPerlKind::Word { 1 } else { 10 };
        self.add(NAMED_RANGES / share, if class.negated { ALL_CHARACTERS } else { WORD_CHARACTERS / share })
    }
}

impl Visitor for Meter<'_> {
    type Output = ();
    type Err = ErrorReply;

    fn finish(self) -> Result<(), ErrorReply> {
        Ok(())
    }

    fn visit_pre(&mut self, node: &Ast) -> Result<(), ErrorReply> {
        self.ranges = 0;
        self.characters = 0;
        match node {
            Ast::Flags(setting) => self.note_flags(Some(&setting.flags)),
            Ast::Group(group) => self.note_flags(group.flags()),
            _ => {}
        }
        Ok(())
    }

    fn visit_post(&mut self, node: &Ast) -> Result<(), ErrorReply> {
        match node {
            Ast::ClassPerl(class) => self.add_perl_class(class),
            Ast::ClassUnicode(_) => self.add_property(),
            Ast::ClassBracketed(_) => self.fold(),
            // Branches that are classes are merged one by one.
            Ast::Alternation(branches) => self.allowance.spend_ns(branches.asts.len().pow(2) * RANGE_NS),
            _ => Ok(()),
        }
    }

    fn visit_class_set_item_post(&mut self, item: &ClassSetItem) -> Result<(), ErrorReply> {
        match item {
            ClassSetItem::Empty(_) | ClassSetItem::Union(_) => Ok(()),
            ClassSetItem::Literal(_) => self.add(1, 1),
            ClassSetItem::Range(range) => self.add(1, (range.start.c..=range.end.c).size_hint().0),
            ClassSetItem::Ascii(class) => self.add(8, if class.negated { ALL_CHARACTERS } else { 128 }),
            ClassSetItem::Perl(class) => self.add_perl_class(class),
            ClassSetItem::Unicode(_) => self.add_property(),
            ClassSetItem::Bracketed(class) => {
                self.fold()?;
                self.add(1, if class.negated { ALL_CHARACTERS } else { 0 })
            }
        }
    }

    /// Both operands are folded.
    fn visit_class_set_binary_op_post(&mut self, _: &ClassSetBinaryOp) -> Result<(), ErrorReply> {
        self.fold()?;
        self.fold()?;
        self.add(0, 0)
    }
}
