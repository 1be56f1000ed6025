//! A user, and the rules of `ACL SETUSER`.

use keypact_resp::ErrorReply;

use super::additions::Dialect;
use super::{Permissions, RuleError, Selector, has_space};
use crate::arguments::printed;

/// The user of a connection that has not named one.
pub const DEFAULT_USER: &[u8] = b"default";
const NAME_BYTES_MAX: usize = 256;
/// Of a user's rules, and of those in one command.
const RULES_BYTES_MAX: usize = 32 << 10;
const QUOTED_BYTES_MAX: usize = 256;
const BAD_HASH: RuleError =
    "The password hash must be exactly 64 characters and contain only lowercase hexadecimal characters";

/// The highest quota of a user or keyspace, in commands a second.
#[doc(hidden)]
pub const RATE_MAX: u32 = 100_000_000;
const BAD_RATE: RuleError = "The rate must be off, or at most 100000000 commands a second";
/// The cluster version that knows the rule `rate=`.
const RATE_VERSION: u32 = 4;

/// Parses a quota in commands a second. `off` means 0, which is no limit.
#[doc(hidden)]
pub fn parse_rate(text: &[u8]) -> Option<u32> {
    if text.eq_ignore_ascii_case(b"off") {
        return Some(0);
    }
    str::from_utf8(text).ok()?.parse().ok().filter(|rate| *rate <= RATE_MAX)
}

/// SHA-256 in lower-case hexadecimal.
pub type PasswordHash = [u8; 64];

/// An ACL user. It never sees a password: `>password` and `<password` must be given as `#hash` and `!hash`.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct User {
    generation: u64,
    is_enabled: bool,
    needs_no_password: bool,
    /// `configpass`: the password in each node's configuration is valid too, and overrides `nopass`.
    uses_configured_password: bool,
    /// Only reported: `RESTORE` always validates its payload.
    payload_flag: Option<&'static str>,
    passwords: Vec<PasswordHash>,
    rate: u32,
    permissions: Permissions,
}

impl User {
    /// A user that is off and may do nothing. `generation` tells it from deleted users of the same name.
    ///
    /// # Errors
    /// If the name is too long or contains white space.
    pub fn new(name: &[u8], generation: u64) -> Result<User, ErrorReply> {
        if name.len() > NAME_BYTES_MAX {
            return Err(ErrorReply::err(format!("Usernames can't be longer than {NAME_BYTES_MAX} bytes")));
        }
        if has_space(name) {
            return Err(ErrorReply::err("Usernames can't contain spaces or null characters"));
        }
        Ok(User { generation, ..User::default() })
    }

    /// The default user until it is first changed.
    pub fn initial_default() -> User {
        User::decode(b"0\non nopass configpass\n~* &* +@all").expect("these rules are valid")
    }

    /// Applies rules in order.
    ///
    /// # Errors
    /// The first invalid rule, or more than 32 KiB of rules.
    pub fn with_rules(mut self, rules: &mut dyn Iterator<Item = &[u8]>) -> Result<User, ErrorReply> {
        let too_long =
            || ErrorReply::err(format!("A user's rules can't be longer than {RULES_BYTES_MAX} bytes"));
        let mut bytes = 0;
        while let Some(first) = rules.next() {
            let mut rule = first.to_vec();
            while rule.starts_with(b"(") && !rule.ends_with(b")") {
                rule.push(b' ');
                rule.extend(rules.next().ok_or_else(|| {
                    let start = printed(first, QUOTED_BYTES_MAX);
                    ErrorReply::err(format!("Unmatched parenthesis in acl selector starting at '{start}'."))
                })?);
            }
            bytes += rule.len() + 1;
            if bytes > RULES_BYTES_MAX {
                return Err(too_long());
            }
            self.apply(&rule).map_err(|why| {
                ErrorReply::err(format!(
                    "Error in ACL SETUSER modifier '{}': {why}",
                    printed(&rule, QUOTED_BYTES_MAX)
                ))
            })?;
        }
        if self.encode().len() > RULES_BYTES_MAX { Err(too_long()) } else { Ok(self) }
    }

    /// The same, except that categories mean what they do in stored rules. The record then names no commands but the given ones.
    ///
    /// # Errors
    /// Those of [`User::with_rules`].
    #[doc(hidden)]
    pub fn with_stored_rules(mut self, rules: &mut dyn Iterator<Item = &[u8]>) -> Result<User, ErrorReply> {
        self.permissions.translate(Dialect::Stored);
        let mut user = self.with_rules(rules)?;
        user.permissions.translate(Dialect::Client);
        Ok(user)
    }

    fn apply(&mut self, rule: &[u8]) -> Result<(), RuleError> {
        match (&rule.to_ascii_lowercase()[..], rule) {
            (b"", _) => {}
            (word @ (b"on" | b"off"), _) => self.is_enabled = word == b"on",
            (word @ (b"nopass" | b"resetpass"), _) => {
                (self.needs_no_password, self.uses_configured_password) = (word == b"nopass", false);
                self.passwords.clear();
            }
            (b"configpass", _) => self.uses_configured_password = true,
            (b"noconfigpass", _) => (self.needs_no_password, self.uses_configured_password) = (false, false),
            (b"sanitize-payload", _) => self.payload_flag = Some("sanitize-payload"),
            (b"skip-sanitize-payload", _) => self.payload_flag = Some("skip-sanitize-payload"),
            (b"clearselectors", _) => self.permissions.others.clear(),
            ([b'r', b'a', b't', b'e', b'=', rate @ ..], _) => self.rate = parse_rate(rate).ok_or(BAD_RATE)?,
            (b"reset", _) => {
                *self = User {
                    generation: self.generation,
                    payload_flag: Some("sanitize-payload"),
                    ..User::default()
                };
            }
            (_, [b'#', hash @ ..]) => self.add_password(parse_hash(hash)?),
            (_, [b'!', hash @ ..]) => {
                let hash = parse_hash(hash)?;
                let at = self.passwords.iter().position(|known| *known == hash);
                self.passwords
                    .remove(at.ok_or("The password you are trying to remove from the user does not exist")?);
            }
            (_, [b'(', rules @ .., b')']) => self.permissions.others.push(Selector::parse(rules)?),
            _ => self.permissions.root.apply(rule)?,
        }
        Ok(())
    }

    fn add_password(&mut self, hash: PasswordHash) {
        self.needs_no_password = false;
        if !self.passwords.contains(&hash) {
            self.passwords.push(hash);
        }
    }

    /// The user as it is at a node with this configured password.
    #[must_use]
    pub fn at_node(mut self, configured: Option<PasswordHash>) -> User {
        if let Some(hash) = configured.filter(|_| self.uses_configured_password) {
            self.add_password(hash);
        }
        self
    }

    /// Whether the user is on and this is one of its passwords. Hashes are compared in constant time.
    pub fn accepts(&self, given: &PasswordHash) -> bool {
        let is_equal =
            |known: &PasswordHash| known.iter().zip(given).fold(0, |bits, (a, b)| bits | (a ^ b)) == 0;
        self.is_open() || (self.is_enabled && self.passwords.iter().any(is_equal))
    }

    /// Whether the user is on and needs no password.
    pub fn is_open(&self) -> bool {
        self.is_enabled && self.needs_no_password
    }

    /// See [`User::new`].
    pub fn generation(&self) -> u64 {
        self.generation
    }

    /// The flags of `ACL GETUSER`.
    pub fn flags(&self) -> impl Iterator<Item = &'static str> {
        let state = if self.is_enabled { "on" } else { "off" };
        [Some(state), self.needs_no_password.then_some("nopass"), self.payload_flag].into_iter().flatten()
    }

    /// The hashes of its passwords.
    pub fn passwords(&self) -> &[PasswordHash] {
        &self.passwords
    }

    /// The rule `rate=`: how many commands a second each node takes from the user. 0 means no limit.
    pub fn rate(&self) -> u32 {
        self.rate
    }

    /// What it may do.
    pub fn permissions(&self) -> &Permissions {
        &self.permissions
    }

    /// A rule that makes the user's record unreadable to nodes of this cluster version, and the version that it needs.
    #[doc(hidden)]
    pub fn rule_unknown_to(&self, version: u32) -> Option<(&str, u32)> {
        if self.rate > 0 && version < RATE_VERSION {
            return Some(("rate", RATE_VERSION));
        }
        self.permissions.selectors().find_map(|selector| selector.rule_unknown_to(version))
    }

    fn login_rules(&self) -> String {
        let hashes = self.passwords.iter().map(|hash| format!("#{}", hash.escape_ascii()));
        let rate = (self.rate > 0).then(|| format!("rate={}", self.rate));
        self.flags().map(str::to_owned).chain(hashes).chain(rate).collect::<Vec<_>>().join(" ")
    }

    /// The rules in `ACL LIST`.
    pub fn describe(&self) -> Vec<u8> {
        let mut parts =
            vec![self.login_rules().into_bytes(), self.permissions.root.describe(Dialect::Client)];
        parts.extend(
            self.permissions
                .others
                .iter()
                .map(|other| [b"(", &other.describe(Dialect::Client)[..], b")"].concat()),
        );
        parts.join(&b' ')
    }

    /// The catalog record: a line each for the generation, the login rules and every selector.
    pub fn encode(&self) -> Vec<u8> {
        let configured = if self.uses_configured_password { " configpass" } else { "" };
        let head = format!("{}\n{}{configured}\n", self.generation, self.login_rules());
        [head.into_bytes(), self.permissions.encode()].concat()
    }

    /// `None` if the record has a rule that this version does not know.
    pub fn decode(record: &[u8]) -> Option<User> {
        let mut lines = record.splitn(3, |byte| *byte == b'\n');
        let mut user =
            User { generation: str::from_utf8(lines.next()?).ok()?.parse().ok()?, ..User::default() };
        lines.next()?.split(|byte| *byte == b' ').try_for_each(|rule| user.apply(rule)).ok()?;
        Some(User { permissions: Permissions::decode(lines.next()?)?, ..user })
    }
}

fn parse_hash(text: &[u8]) -> Result<PasswordHash, RuleError> {
    let is_hex = text.iter().all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f'));
    text.try_into().ok().filter(|_| is_hex).ok_or(BAD_HASH)
}
