//! The exact part of a profile: which commands and features were used, and how often.

use std::sync::LazyLock;

use keypact_data::table::{self, CommandId};
use serde::{Deserialize, Serialize};

/// One bit for each of [`FEATURES`].
pub(super) type Features = u16;

/// What a request can do beyond running a command. Peers exchange the counts by position: only append.
pub(super) const FEATURES: [&str; 16] = [
    "multi_key",
    "cross_tag_multi_key",
    "cross_prefix_multi_key",
    "scripts",
    "cross_tag_scripts",
    "cross_prefix_scripts",
    "transactions",
    "cross_tag_transactions",
    "cross_prefix_transactions",
    "undeclared_keys",
    "undeclared_tags",
    "undeclared_prefixes",
    "watches",
    "blocking",
    "deadlines",
    "conditional_writes",
];
/// Each of these four is followed by its variants for tags and for prefixes.
pub(super) const MULTI_KEY: Features = 1;
pub(super) const SCRIPT: Features = 1 << 3;
pub(super) const TRANSACTION: Features = 1 << 6;
pub(super) const UNDECLARED: Features = 1 << 9;
pub(super) const WATCH: Features = 1 << 12;
pub(super) const BLOCKING: Features = 1 << 13;
pub(super) const DEADLINE: Features = 1 << 14;
pub(super) const CONDITION: Features = 1 << 15;

/// A feature with those of its two variants that apply.
#[inline]
pub(super) fn spanning(feature: Features, crosses_tags: bool, crosses_prefixes: bool) -> Features {
    feature * (1 | Features::from(crosses_tags) << 1 | Features::from(crosses_prefixes) << 2)
}

/// What the keys of a command spanned, by name and by bit among its options. For a command of a script, the span is that between
/// its keys and the declared ones. Cluster version 3 leaves these bits unused.
pub(super) const SPANS: [(&str, u32); 3] = [("keys", 1 << 29), ("tags", 1 << 30), ("prefixes", 1 << 31)];
/// Tells a command that spanned nothing from one whose node does not report spans.
const HAS_SPANS: u32 = 1 << 28;
/// The results of [`spans`] if nothing applies, and if everything does.
pub(super) const SPANS_NOTHING: u32 = HAS_SPANS;
pub(super) const SPANS_ALL: u32 = SPAN_BITS;
/// The other bits are options.
pub(super) const SPAN_BITS: u32 = 0xf << 28;

/// The bits of [`SPANS`] that apply.
#[inline]
pub(super) fn spans(keys: bool, tags: bool, prefixes: bool) -> u32 {
    let bits = SPANS.iter().zip([keys, tags, prefixes]).filter(|(_, applies)| *applies);
    bits.fold(HAS_SPANS, |all, ((_, bit), _)| all | bit)
}

#[derive(Clone, Copy, Default, PartialEq, Eq, Debug)]
pub(super) enum Source {
    #[default]
    Read,
    Write,
    /// `EXEC` or `ONCE`, whose contents count as the requests.
    Envelope,
    Script,
}

/// One command, or several equal ones.
#[derive(Clone, Copy, Default, Debug)]
pub(super) struct Use {
    pub(super) id: u16,
    pub(super) source: Source,
    pub(super) options: u32,
    pub(super) features: Features,
    pub(super) count: u64,
}

impl Use {
    /// Everything but the count, in one word.
    #[inline(always)]
    pub(super) fn signature(self) -> u64 {
        u64::from(self.id)
            | (self.source as u64) << 14
            | u64::from(self.features) << 16
            | u64::from(self.options) << 32
    }
}

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(super) struct CommandCount {
    pub(super) id: u16,
    /// All that it was used with, and its [`SPANS`].
    pub(super) options: u32,
    pub(super) count: u64,
}

/// Counts that decay, but never to zero. Its size is bounded by the command table.
#[derive(Clone, Default, Debug, Serialize, Deserialize)]
pub(crate) struct Usage {
    pub(super) reads: u64,
    pub(super) writes: u64,
    /// Busy commands move to the front, which keeps the search short.
    pub(super) commands: Vec<CommandCount>,
    pub(super) script_commands: Vec<CommandCount>,
    /// Empty until a feature is used.
    features: Vec<u64>,
}

#[inline]
fn add_command(list: &mut Vec<CommandCount>, added: CommandCount) {
    let Some(at) = list.iter().position(|known| known.id == added.id) else { return list.push(added) };
    list[at].count += added.count;
    list[at].options |= added.options;
    if at > 0 && list[at].count > 2 * list[at - 1].count {
        list.swap(at, at - 1);
    }
}

impl Usage {
    #[inline]
    pub(super) fn count(&mut self, used: Use) {
        match used.source {
            Source::Read => self.reads += used.count,
            Source::Write => self.writes += used.count,
            Source::Envelope | Source::Script => {}
        }
        let list = if used.source == Source::Script { &mut self.script_commands } else { &mut self.commands };
        add_command(list, CommandCount { id: used.id, options: used.options, count: used.count });
        let mut features = used.features;
        while features != 0 {
            *self.feature_mut(features.trailing_zeros() as usize) += used.count;
            features &= features - 1;
        }
    }

    #[inline]
    fn feature_mut(&mut self, index: usize) -> &mut u64 {
        if self.features.len() <= index {
            self.features.resize(index + 1, 0);
        }
        &mut self.features[index]
    }

    pub(super) fn feature(&self, index: usize) -> u64 {
        self.features.get(index).copied().unwrap_or(0)
    }

    #[inline]
    pub(super) fn requests(&self) -> u64 {
        self.reads + self.writes
    }

    pub(super) fn add(&mut self, other: &Usage) {
        self.reads += other.reads;
        self.writes += other.writes;
        for &command in &other.commands {
            add_command(&mut self.commands, command);
        }
        for &command in &other.script_commands {
            add_command(&mut self.script_commands, command);
        }
        for (index, count) in other.features.iter().enumerate() {
            *self.feature_mut(index) += count;
        }
    }

    /// Makes sure that what `other` used is listed, without counting its requests.
    pub(super) fn include(&mut self, other: &Usage) {
        for &command in &other.commands {
            add_command(&mut self.commands, CommandCount { count: 0, ..command });
        }
        for &command in &other.script_commands {
            add_command(&mut self.script_commands, CommandCount { count: 0, ..command });
        }
        for (index, count) in other.features.iter().enumerate() {
            let own = self.feature_mut(index);
            if *own == 0 && *count > 0 {
                *own = 1;
            }
        }
    }

    /// Whether the commands state their [`SPANS`], or none can have any. Ask it of one node's counts, and not of a sum.
    pub(super) fn has_spans(&self) -> bool {
        let is_used = |feature: Features| self.feature(feature.trailing_zeros() as usize) > 0;
        let mut commands = self.commands.iter().chain(&self.script_commands);
        ![MULTI_KEY, SCRIPT, UNDECLARED].into_iter().any(is_used)
            || commands.any(|it| it.options & HAS_SPANS != 0)
    }

    pub(crate) fn forget_spans(&mut self) {
        for command in self.commands.iter_mut().chain(&mut self.script_commands) {
            command.options &= !SPAN_BITS;
        }
    }

    pub(super) fn halve(&mut self) {
        let commands = self.commands.iter_mut().chain(&mut self.script_commands).map(|it| &mut it.count);
        for count in commands.chain(&mut self.features).chain([&mut self.reads, &mut self.writes]) {
            *count = count.div_ceil(2);
        }
    }
}

/// Peers exchange a [`UseSet`] without a length, so cluster version 3 has fixed this number.
const COMMAND_WORDS: usize = 32;
const COMMAND_BITS: u16 = 64 * COMMAND_WORDS as u16;

/// The bits that belong to no command of version 3. They never change, since later commands have numbers from [`COMMAND_BITS`] on.
static SPARE_BITS: LazyLock<Vec<u16>> =
    LazyLock::new(|| (0..COMMAND_BITS).filter(|id| table::by_id(CommandId(*id)).is_none()).collect());

/// The word and mask of a command in a [`UseSet`]. A later command takes a spare bit, which earlier releases ignore.
#[inline]
fn position(id: u16) -> (usize, u64) {
    let bit =
        id.checked_sub(COMMAND_BITS).map_or(id, |later| SPARE_BITS[usize::from(later) % SPARE_BITS.len()]);
    (usize::from(bit / 64), 1 << (bit % 64))
}

/// Commands and features that may have been used.
#[derive(Clone, Default, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(super) struct UseSet {
    commands: [u64; COMMAND_WORDS],
    pub(super) features: Features,
}

impl UseSet {
    #[inline]
    pub(super) fn insert(&mut self, id: u16, features: Features) {
        let (word, mask) = position(id);
        self.commands[word] |= mask;
        self.features |= features;
    }

    pub(super) fn contains(&self, id: u16) -> bool {
        let (word, mask) = position(id);
        self.commands[word] & mask != 0
    }

    pub(super) fn add(&mut self, other: &UseSet) {
        for (own, word) in self.commands.iter_mut().zip(other.commands) {
            *own |= word;
        }
        self.features |= other.features;
    }

    /// `usage` must be this node's.
    pub(super) fn add_usage(&mut self, usage: &Usage) {
        for command in usage.commands.iter().chain(&usage.script_commands) {
            self.insert(command.id, 0);
        }
        for index in (0..FEATURES.len()).filter(|index| usage.feature(*index) > 0) {
            self.features |= 1 << index;
        }
    }
}
