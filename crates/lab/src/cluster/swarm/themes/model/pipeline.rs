//! Draws pipelines from the rules, wraps parts of them in transactions and scripts, and compares their replies.

use std::ops::RangeInclusive;

use bytes::Bytes;
use keypact_data::Command;
use keypact_resp::Value;
use keypact_simulator::Violation;

use super::draw::{KEYS, KEYS_PER_FAMILY, Mode, Model, Placement, Step};
use super::reply::{Dialect, OK, Reply, status};
use super::rules::{self, FAMILIES, MIXED_FAMILIES};
use super::store::Key;
use crate::clients::require;

/// Takes a RESP version, and then each command after its number of words. Each reply gets its own table, because it may be `nil`.
const SCRIPT: &str = "
redis.setresp(tonumber(ARGV[1]))
local replies = {}
local at = 2
while at <= #ARGV do
    local last = at + tonumber(ARGV[at])
    table.insert(replies, {redis.pcall(unpack(ARGV, at + 1, last))})
    at = last + 1
end
return replies";

/// Consecutive commands that are sent in the same way.
pub(super) struct Block {
    pub(super) mode: Mode,
    dialect: Dialect,
    pub(super) steps: Vec<Step>,
}

fn command(words: &[Bytes]) -> Command {
    let parts: Vec<&[u8]> = words.iter().map(|word| &word[..]).collect();
    Command::from_parts(&parts)
        .unwrap_or_else(|error| panic!("the model's command {words:?} is invalid: {error}"))
}

fn version(is_resp3: bool) -> &'static str {
    if is_resp3 { "3" } else { "2" }
}

impl Block {
    fn draw(model: &mut Model, mode: Mode, is_resp3: bool, add_steps: impl FnOnce(&mut Model)) -> Block {
        let is_lua = mode == Mode::Script;
        model.mode = mode;
        // A script chooses its own version, which is drawn only for a RESP3 connection.
        let is_resp3 = is_resp3 && (!is_lua || model.chance(50));
        model.dialect = Dialect { is_resp3, is_lua };
        add_steps(model);
        let steps = std::mem::take(&mut model.steps);
        Block { mode, dialect: model.dialect, steps }
    }

    pub(super) fn commands(&self, keys: &[String]) -> Vec<Command> {
        let plain = self.steps.iter().map(|step| command(&step.words));
        match self.mode {
            Mode::Plain => plain.collect(),
            Mode::Transaction => {
                let mut commands = vec![command(&["MULTI".into()])];
                commands.extend(plain);
                commands.push(command(&["EXEC".into()]));
                commands
            }
            Mode::Script => {
                let mut words: Vec<Bytes> = vec!["EVAL".into(), SCRIPT.into(), keys.len().to_string().into()];
                words.extend(keys.iter().cloned().map(Bytes::from));
                words.push(version(self.dialect.is_resp3).into());
                for step in &self.steps {
                    words.push(step.words.len().to_string().into());
                    words.extend_from_slice(&step.words);
                }
                vec![command(&words)]
            }
        }
    }

    pub(super) fn reply_count(&self) -> usize {
        match self.mode {
            Mode::Plain => self.steps.len(),
            Mode::Transaction => self.steps.len() + 2,
            Mode::Script => 1,
        }
    }

    /// Compares the replies to its commands, and returns that of the last step.
    pub(super) fn check(&self, values: &[Value]) -> Result<Reply, Violation> {
        let replies: Vec<Reply> = values.iter().map(Reply::from).collect();
        let mut results = match (self.mode, &replies[..]) {
            (Mode::Plain, _) => replies,
            (Mode::Transaction, [first, queued @ .., last])
                if *first == OK && queued.iter().all(|reply| *reply == status("QUEUED")) =>
            {
                last.items().to_vec()
            }
            (Mode::Script, [tables]) => {
                let content = |table: &Reply| table.items().first().cloned().unwrap_or(Reply::Null);
                tables.items().iter().map(content).collect()
            }
            _ => Vec::new(),
        };
        let commands = |count| self.steps.iter().take(count).map(|step| &step.words).collect::<Vec<_>>();
        require(results.len() == self.steps.len(), "reply-equals-model", || {
            format!("{values:?} answers the {:?} of {:?}", self.mode, commands(self.steps.len()))
        })?;
        for (at, (Step { words, expected }, actual)) in self.steps.iter().zip(&results).enumerate() {
            require(expected.accepts(actual, self.dialect), "reply-equals-model", || {
                let Block { mode, dialect, .. } = self;
                format!(
                    "{words:?} got {actual:?} instead of {expected:?} ({mode:?}, {dialect:?}), after {:?}",
                    commands(at)
                )
            })?;
        }
        Ok(results.pop().unwrap_or(Reply::Null))
    }
}

fn greet(model: &mut Model, is_resp3: bool) {
    model.word("HELLO");
    model.word(version(is_resp3));
    model.expect(Reply::Any);
}

/// Reads the contents and deadlines of all keys.
pub(super) fn audit(model: &mut Model) -> Vec<Block> {
    vec![Block::draw(model, Mode::Plain, true, |model| {
        greet(model, true);
        for key in 0..KEYS {
            model.run(|model| rules::inspect(model, key));
        }
    })]
}

/// Draws a pipeline. `last_reply` ended the previous one. With `is_ending`, it only continues that one's sequel.
pub(super) fn draw(model: &mut Model, last_reply: &Reply, is_ending: bool) -> Vec<Block> {
    let is_resp3 = model.chance(60);
    let mut blocks = vec![Block::draw(model, Mode::Plain, is_resp3, |model| {
        greet(model, is_resp3);
        if let Some(sequel) = model.sequel.take() {
            model.run(|model| sequel(model, last_reply));
        }
    })];
    let modes: &[Mode] = match model.placement {
        Placement::Spread => &[Mode::Plain, Mode::Transaction, Mode::Transaction],
        Placement::Convergent => &[Mode::Plain, Mode::Transaction],
        Placement::Unpartitioned | Placement::Together => &[Mode::Plain, Mode::Transaction, Mode::Script],
    };
    if model.is_large() && !is_ending && model.sequel.is_none() {
        // A write takes pages out of their runs, and they are sealed again only between two pipelines.
        let mode = model.random.pick(modes);
        blocks.push(Block::draw(model, mode, is_resp3, add_large_steps));
        return blocks;
    }
    while !is_ending && model.sequel.is_none() && blocks.len() < 6 {
        let mode = model.random.pick(modes);
        blocks.push(Block::draw(model, mode, is_resp3, add_steps));
    }
    blocks
}

/// Adds some commands of one family.
fn add_steps(model: &mut Model) {
    if model.next_key.is_none() {
        // A family is drawn in proportion to the number of its rules.
        let mut weighted = Vec::new();
        for (at, family) in FAMILIES.iter().enumerate() {
            if family.is_in_gossip || !model.may_use_gossip() {
                weighted.extend(std::iter::repeat_n(at, family.rules.len()));
            }
        }
        model.family = model.random.pick(&weighted);
        let first_key = model.family * KEYS_PER_FAMILY;
        for key in first_key..first_key + KEYS_PER_FAMILY {
            if model.store.type_name(key) != FAMILIES[model.family].type_name && model.chance(60) {
                rules::refill(model, key);
            }
        }
    }
    add_commands(model, 1..=20, None);
}

/// Refills a collection that has become small, or adds a few commands of one family.
fn add_large_steps(model: &mut Model) {
    let key = model.next_key.take().unwrap_or_else(|| {
        // A client keeps to a family for a while, so that its collections are used more often than they are filled.
        if !FAMILIES[model.family].has_runs() || model.chance(15) {
            change_family(model);
        }
        model.family * KEYS_PER_FAMILY + model.random.index(KEYS_PER_FAMILY)
    });
    if rules::is_large(model, key) {
        add_commands(model, 2..=8, Some(key));
    } else {
        rules::refill(model, key);
    }
}

/// Keeps only one of the collections. Each audit of a node reads all runs, and would otherwise take most of a seed's time.
fn change_family(model: &mut Model) {
    let keys: Vec<Key> = (0..KEYS).filter(|key| model.store.size(*key) > 100).collect();
    let kept = model.random.index(keys.len().max(1));
    for (_, key) in keys.into_iter().enumerate().filter(|(at, _)| *at != kept) {
        rules::delete(model, key);
    }
    let families: Vec<usize> = (0..MIXED_FAMILIES).filter(|at| FAMILIES[*at].has_runs()).collect();
    model.family = model.random.pick(&families);
}

/// Most of the commands begin with the preferred key, if there is one.
fn add_commands(model: &mut Model, counts: RangeInclusive<u64>, preferred: Option<Key>) {
    for _ in 0..model.random.between(*counts.start(), *counts.end()) {
        if preferred.is_some() && model.chance(70) {
            model.next_key = preferred;
        }
        let rules = if model.chance(15) { rules::GENERIC } else { FAMILIES[model.family].rules };
        let rule = model.random.pick(rules);
        model.run(rule);
        if model.sequel.is_some() {
            return;
        }
        // A later write could hide a wrong effect.
        let used_keys = std::mem::take(&mut model.used_keys);
        for key in used_keys {
            if model.is_large() {
                model.run(|model| rules::look_up(model, key));
            }
            let percent = if model.store.size(key) > 100 { 5 } else { 15 };
            if model.chance(percent) {
                model.run(|model| rules::inspect(model, key));
            }
        }
    }
}
