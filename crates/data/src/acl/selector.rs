//! One set of commands, key patterns, channel patterns and databases.

use super::additions::Dialect;
use super::command_set::CommandSet;
use super::databases::{DatabaseSet, Databases};
use super::{Denial, Reason, RuleError, SYNTAX, has_space};
use crate::table::keys::{key_flags, options};
use crate::{Command, CommandId, Flags, glob};

const READ: u8 = 1;
const WRITE: u8 = 2;
const AFTER_ALL_KEYS: RuleError = "Adding a pattern after the * pattern (or the 'allkeys' flag) is not valid and does \
    not have any effect. Try 'resetkeys' to start with an empty list of patterns";
const AFTER_ALL_CHANNELS: RuleError = "Adding a pattern after the * pattern (or the 'allchannels' flag) is not valid \
    and does not have any effect. Try 'resetchannels' to start with an empty list of channels";

/// Commands, and the keys, channels and databases on which they may be used. The default allows nothing.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Selector {
    pub(super) commands: CommandSet,
    /// Patterns with their [`READ`] and [`WRITE`] bits. One that allows everything stands alone, as does channel `*`.
    keys: Vec<(Vec<u8>, u8)>,
    channels: Vec<Vec<u8>>,
    pub(super) databases: Databases,
}

impl Selector {
    /// From rules separated by spaces.
    pub(super) fn parse(text: &[u8]) -> Result<Selector, RuleError> {
        let mut selector = Selector::default();
        let mut rules = text.split(|byte| *byte == b' ').filter(|rule| !rule.is_empty());
        rules.try_for_each(|rule| selector.apply(rule)).map(|()| selector)
    }

    pub(super) fn apply(&mut self, rule: &[u8]) -> Result<(), RuleError> {
        match (&rule.to_ascii_lowercase()[..], rule) {
            (b"allkeys" | b"~*", _) => self.keys = vec![(b"*".to_vec(), READ | WRITE)],
            (b"resetkeys", _) => self.keys.clear(),
            (b"allchannels" | b"&*", _) => self.channels = vec![b"*".to_vec()],
            (b"resetchannels", _) => self.channels.clear(),
            (b"alldbs", _) => self.databases = Databases::default(),
            (b"resetdbs", _) => self.databases = Databases::none(),
            ([b'd', b'b', b'=', list @ ..], _) => self.databases = Databases::parse(list)?,
            (b"allcommands", _) => self.commands.apply(true, b"@all")?,
            (b"nocommands", _) => self.commands.apply(false, b"@all")?,
            (_, [sign @ (b'+' | b'-'), name @ ..]) => self.commands.apply(*sign == b'+', name)?,
            (_, [b'~' | b'%', ..]) if self.has_all_keys() => return Err(AFTER_ALL_KEYS),
            (_, [b'&', ..]) if self.has_all_channels() => return Err(AFTER_ALL_CHANNELS),
            _ if has_space(rule) => return Err(SYNTAX),
            (_, [b'~', pattern @ ..]) => self.add_keys(pattern, READ | WRITE)?,
            (_, [b'%', rest @ ..]) => {
                let tilde = rest.iter().position(|byte| *byte == b'~').filter(|at| *at > 0).ok_or(SYNTAX)?;
                let access = rest[..tilde].iter().try_fold(0, |access, letter| match letter {
                    b'R' | b'r' => Ok(access | READ),
                    b'W' | b'w' => Ok(access | WRITE),
                    _ => Err(SYNTAX),
                })?;
                self.add_keys(&rest[tilde + 1..], access)?;
            }
            (_, [b'&', pattern @ ..]) if self.channels.iter().any(|known| known == pattern) => {}
            (_, [b'&', pattern @ ..]) => self.channels.push(pattern.to_vec()),
            _ => return Err(SYNTAX),
        }
        Ok(())
    }

    fn add_keys(&mut self, pattern: &[u8], access: u8) -> Result<(), RuleError> {
        match self.keys.iter_mut().find(|(known, _)| known == pattern) {
            Some((_, known)) => *known |= access,
            None => self.keys.push((pattern.to_vec(), access)),
        }
        if pattern == b"*" && self.keys.contains(&(b"*".to_vec(), READ | WRITE)) {
            self.apply(b"~*")
        } else {
            Ok(())
        }
    }

    fn has_all_keys(&self) -> bool {
        matches!(&self.keys[..], [(pattern, access)] if pattern == b"*" && *access == READ | WRITE)
    }

    fn has_all_channels(&self) -> bool {
        self.channels == [b"*"]
    }

    pub(super) fn rule_unknown_to(&self, version: u32) -> Option<(&str, u32)> {
        self.commands.rule_unknown_to(version).or_else(|| self.databases.rule_unknown_to(version))
    }

    pub(super) fn is_unrestricted(&self) -> bool {
        self.commands.is_full()
            && self.has_all_keys()
            && self.has_all_channels()
            && self.database_rule().is_none()
    }

    pub(super) fn check(
        &self,
        used: DatabaseSet,
        command: &Command,
        range_prefix: &[u8],
    ) -> Result<(), Denial> {
        self.databases.check(command, used)?;
        let (spec, arguments) = (command.spec(), command.arguments());
        if !spec.flags.contains(Flags::NO_AUTH)
            && !self.commands.allows(command)
            && !command.asks_for_latest()
        {
            return Err(Denial::new(Reason::Command, spec.name.as_bytes()));
        }
        if !self.has_all_keys() {
            self.check_keys(command, range_prefix)?;
        }
        let count = match spec.name {
            "publish" | "spublish" => 1,
            "subscribe" | "ssubscribe" | "psubscribe" => arguments.len(),
            _ => return Ok(()),
        };
        let mut channels = arguments.iter().skip(1).take(count);
        let denied = channels.find(|channel| !self.allows_channel(channel, spec.name == "psubscribe"));
        denied.map_or(Ok(()), |channel| Err(Denial::new(Reason::Channel, channel)))
    }

    fn check_keys(&self, command: &Command, range_prefix: &[u8]) -> Result<(), Denial> {
        for (nth, key) in command.keys().enumerate() {
            let flags = key_flags(command, nth);
            let needed = flags.iter().fold(0, |needed, flag| match *flag {
                "access" => needed | READ,
                "insert" | "update" | "delete" => needed | WRITE,
                _ => needed,
            });
            let grants =
                |(pattern, access): &(Vec<u8>, u8)| access & needed == needed && glob::matches(pattern, key);
            if !flags.contains(&"not_key") && !self.keys.iter().any(grants) {
                return Err(Denial::new(Reason::Key, key));
            }
            if keypact_protocol::Bug::AclChecksFirstKey.is_planted() {
                break;
            }
        }
        match command.spec().name {
            "keyrange" | "keyspace|losses" if !self.reads_all_under(range_prefix) => {
                Err(Denial::new(Reason::Key, &[range_prefix, b"*"].concat()))
            }
            // The feed would silently leave the other keys out of a followed backup.
            "backup|catalog" if !self.reads_all_under(b"") => Err(Denial::new(Reason::Key, b"*")),
            _ if command.spec().has_patterns && !self.reads_all_under(b"") => {
                let has_star = |at| command.argument(at).is_some_and(|pattern| pattern.contains(&b'*'));
                let lookup = options(command.arguments(), 2).find(|(at, name)| {
                    name.eq_ignore_ascii_case(b"get")
                        || (name.eq_ignore_ascii_case(b"by") && has_star(at + 1))
                });
                lookup.map_or(Ok(()), |(_, name)| {
                    Err(Denial::new(Reason::SortPattern, &name.to_ascii_uppercase()))
                })
            }
            _ => Ok(()),
        }
    }

    /// Whether every key that starts with `prefix`, which has no wildcard, can be read.
    fn reads_all_under(&self, prefix: &[u8]) -> bool {
        let readable = self.keys.iter().filter(|(_, access)| access & READ != 0);
        readable.filter_map(|(pattern, _)| pattern.strip_suffix(b"*")).any(|start| prefix.starts_with(start))
    }

    pub(super) fn covers_prefix(&self, command: &Command, prefix: &[u8], writes: bool) -> bool {
        self.commands.allows(command) && self.grants_prefix(prefix, if writes { READ | WRITE } else { READ })
    }

    pub(super) fn changes_prefix(&self, id: CommandId, prefix: &[u8]) -> bool {
        self.commands.contains(id) && self.grants_prefix(prefix, WRITE)
    }

    fn grants_prefix(&self, prefix: &[u8], needed: u8) -> bool {
        // A pattern that ends in a wildcard, and matches the prefix, matches whatever follows that.
        let covers = |(pattern, access): &(Vec<u8>, u8)| {
            let is_open = pattern.ends_with(b"*") && !pattern.contains(&b'\\') && !pattern.contains(&b'[');
            access & needed == needed && is_open && (pattern == b"*" || glob::matches(pattern, prefix))
        };
        self.keys.iter().any(covers)
    }

    pub(super) fn allows_reading(&self, key: &[u8]) -> bool {
        self.keys.iter().any(|(pattern, access)| access & READ != 0 && glob::matches(pattern, key))
    }

    /// The key patterns that it may read, if it allows this command.
    pub(super) fn readable_patterns(&self, command: &Command) -> impl Iterator<Item = &[u8]> {
        let keys = if self.commands.allows(command) { &self.keys[..] } else { &[] };
        keys.iter().filter(|(_, access)| access & READ != 0).map(|(pattern, _)| &pattern[..])
    }

    /// A pattern must be granted literally.
    pub(super) fn allows_channel(&self, channel: &[u8], is_pattern: bool) -> bool {
        let grants =
            |pattern: &Vec<u8>| if is_pattern { pattern == channel } else { glob::matches(pattern, channel) };
        self.has_all_channels() || self.channels.iter().any(grants)
    }

    /// The rules for commands, keys and channels, as in `ACL GETUSER`.
    pub fn rules(&self) -> [Vec<u8>; 3] {
        self.rules_in(Dialect::Client)
    }

    fn rules_in(&self, dialect: Dialect) -> [Vec<u8>; 3] {
        let key = |(pattern, access): &(Vec<u8>, u8)| match *access {
            READ => [b"%R~", &pattern[..]].concat(),
            WRITE => [b"%W~", &pattern[..]].concat(),
            _ => [b"~", &pattern[..]].concat(),
        };
        let keys: Vec<_> = self.keys.iter().map(key).collect();
        let channels: Vec<_> = self.channels.iter().map(|pattern| [b"&", &pattern[..]].concat()).collect();
        [self.commands.describe(dialect).into_bytes(), keys.join(&b' '), channels.join(&b' ')]
    }

    /// The rule that restricts it to some databases, if there is one.
    #[doc(hidden)]
    pub fn database_rule(&self) -> Option<&str> {
        self.databases.rule()
    }

    /// As in `ACL LIST`.
    pub(super) fn describe(&self, dialect: Dialect) -> Vec<u8> {
        let [commands, keys, channels] = self.rules_in(dialect);
        let reset = if self.has_all_channels() { Vec::new() } else { b"resetchannels".to_vec() };
        let databases = self.database_rule().unwrap_or_default().as_bytes().to_vec();
        let parts = [keys, reset, channels, databases, commands].into_iter().filter(|part| !part.is_empty());
        parts.collect::<Vec<_>>().join(&b' ')
    }
}
