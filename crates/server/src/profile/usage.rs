//! The exact part of a profile: which commands and features were used, and how often.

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
    /// All that it was used with.
    pub(super) options: u32,
    pub(super) count: u64,
}

/// Counts that decay, but never to zero. Its size is bounded by the command table.
#[derive(Clone, Default, Debug, Serialize, Deserialize)]
pub(super) struct Usage {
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
        other.commands.iter().for_each(|command| add_command(&mut self.commands, *command));
        other.script_commands.iter().for_each(|command| add_command(&mut self.script_commands, *command));
        other.features.iter().enumerate().for_each(|(index, count)| *self.feature_mut(index) += count);
    }

    /// Makes sure that what `other` used is listed, without counting its requests.
    pub(super) fn include(&mut self, other: &Usage) {
        let uncounted = |command: &CommandCount| CommandCount { count: 0, ..*command };
        other.commands.iter().for_each(|it| add_command(&mut self.commands, uncounted(it)));
        other.script_commands.iter().for_each(|it| add_command(&mut self.script_commands, uncounted(it)));
        for (index, count) in other.features.iter().enumerate() {
            let own = self.feature_mut(index);
            *own = (*own).max(u64::from(*count > 0));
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

/// Commands and features that may have been used. Commands whose numbers differ by 2048 share a bit, which can only enlarge the set.
#[derive(Clone, Default, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(super) struct UseSet {
    commands: [u64; COMMAND_WORDS],
    pub(super) features: Features,
}

impl UseSet {
    #[inline]
    pub(super) fn insert(&mut self, id: u16, features: Features) {
        self.commands[usize::from(id / 64) % COMMAND_WORDS] |= 1 << (id % 64);
        self.features |= features;
    }

    pub(super) fn contains(&self, id: u16) -> bool {
        self.commands[usize::from(id / 64) % COMMAND_WORDS] >> (id % 64) & 1 == 1
    }

    pub(super) fn add(&mut self, other: &UseSet) {
        self.commands.iter_mut().zip(other.commands).for_each(|(own, word)| *own |= word);
        self.features |= other.features;
    }

    /// `usage` must be this node's.
    pub(super) fn add_usage(&mut self, usage: &Usage) {
        usage.commands.iter().chain(&usage.script_commands).for_each(|command| self.insert(command.id, 0));
        for index in (0..FEATURES.len()).filter(|index| usage.feature(*index) > 0) {
            self.features |= 1 << index;
        }
    }
}
