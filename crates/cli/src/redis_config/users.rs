//! Users from `user` lines and `requirepass`. Passwords are hashed as they are read, and never shown.

use keypact_client::Value;
use keypact_data::Command;
use keypact_data::acl::{DEFAULT_USER, User};
use keypact_migrate::secrets::MASK;
use keypact_node::internal::sorted::{CompactSort, SortedMap};
use sha2::{Digest, Sha256};

use super::Target;
use super::files::{Directive, last};
use super::report::{Outcome, Report};
use crate::config::trim_secret;
use crate::connect::Credentials;
use crate::failure::Failure;

/// The arguments of one `ACL SETUSER`.
pub(super) struct Definition<'a> {
    directive: &'a Directive,
    name: &'a [u8],
    rules: Vec<Vec<u8>>,
}

pub(super) struct Policy {
    /// Whether an existing user other than `default` may be changed.
    pub(super) replace: bool,
    pub(super) allows_open_users: bool,
    /// The operator's.
    pub(super) credentials: Credentials,
}

fn hash_rule(sign: char, password: &[u8]) -> Vec<u8> {
    let digits: String = Sha256::digest(password).iter().map(|byte| format!("{byte:02x}")).collect();
    format!("{sign}{digits}").into_bytes()
}

fn hashed(rule: &[u8]) -> Vec<u8> {
    match rule {
        [b'>', password @ ..] => hash_rule('#', password),
        [b'<', password @ ..] => hash_rule('!', password),
        _ => rule.to_vec(),
    }
}

/// As in Redis, a definition of `default` overrides `requirepass`.
pub(super) fn definitions(directives: &[Directive]) -> Result<Vec<Definition<'_>>, String> {
    let has_all_channels = last(directives, "acl-pubsub-default")
        .is_some_and(|directive| directive.value().eq_ignore_ascii_case("allchannels"));
    let mut by_name = SortedMap::new();
    for directive in directives.iter().filter(|directive| directive.name == "user") {
        let (name, given) = directive
            .arguments
            .split_first()
            .ok_or_else(|| format!("{}: the user has no name", directive.place()))?;
        let mut rules = vec![b"reset".to_vec()];
        rules.extend(has_all_channels.then(|| b"allchannels".to_vec()));
        for rule in given {
            rules.push(match rule.strip_prefix(b"(") {
                Some(rest) if has_all_channels => [b"(allchannels ", rest].concat(),
                _ => hashed(rule),
            });
        }
        if let Some(first) = by_name.insert(&name[..], Definition { directive, name, rules }) {
            return Err(format!(
                "{} and {} define the same user",
                first.directive.place(),
                directive.place()
            ));
        }
    }
    if let Some(directive) = last(directives, "requirepass") {
        let rules = match &directive.arguments[..] {
            [password] if password.is_empty() => vec![b"nopass".to_vec()],
            [password] => vec![b"resetpass".to_vec(), hash_rule('#', password)],
            _ => return Err(format!("{}: requirepass takes one argument", directive.place())),
        };
        by_name.entry(DEFAULT_USER).or_insert(Definition { directive, name: DEFAULT_USER, rules });
    }
    Ok(by_name.into_values().collect())
}

/// The arguments of the `ACL SETUSER` that makes `default` what it is in a new node.
const INITIAL_DEFAULT: [&str; 8] = ["default", "reset", "on", "nopass", "configpass", "~*", "&*", "+@all"];

/// The arguments of an `ACL SETUSER` for each user that a server starts with, whatever it has stored. The first is `default`.
pub(super) fn at_start(directives: &[Directive]) -> Result<Vec<Vec<Vec<u8>>>, String> {
    let mut users = vec![INITIAL_DEFAULT.map(Vec::from).to_vec()];
    for definition in definitions(directives)? {
        let place = definition.directive.place();
        definition.user().map_err(|problem| format!("{place}: {}: {problem}", definition.title()))?;
        // An empty `requirepass` must not cancel the password of the node's own settings.
        let is_empty = definition.directive.name == "requirepass" && definition.directive.value().is_empty();
        match definition.name {
            DEFAULT_USER if is_empty => {}
            DEFAULT_USER => users[0].extend(definition.rules),
            name => users.push([vec![name.to_vec()], definition.rules].concat()),
        }
    }
    Ok(users)
}

/// Whether a new node has this user of [`at_start`] already.
pub(crate) fn is_initial_user(user: &[Vec<u8>]) -> bool {
    user == INITIAL_DEFAULT.map(Vec::from)
}

impl Definition<'_> {
    fn title(&self) -> String {
        match self.directive.name.as_str() {
            // The name was left out, and this is a password or its hash.
            "user" if matches!(self.name.first(), Some(b'>' | b'<' | b'#' | b'!')) => format!("user {MASK}"),
            "user" => format!("user {}", self.name.escape_ascii()),
            other => other.to_owned(),
        }
    }

    /// The user that the rules make. For `requirepass`, that of a new cluster.
    fn user(&self) -> Result<User, String> {
        let initial = match self.name {
            DEFAULT_USER => User::initial_default(),
            name => User::new(name, 0).map_err(|error| error.message.to_string())?,
        };
        initial.with_rules(&mut self.rules.iter().map(Vec::as_slice)).map_err(|error| explain(&error.message))
    }
}

/// Removes the quoted rule from an error unless it is about commands. Any other may be a mistyped password.
fn explain(error: &str) -> String {
    let Some((start, rest)) = error.split_once(" '") else { return error.to_owned() };
    let Some((rule, reason)) = rest.rsplit_once("': ") else { return start.to_owned() };
    if rule.starts_with(['+', '-']) {
        format!("the rule {rule} is refused: {reason}")
    } else {
        format!("a rule is refused: {reason}")
    }
}

fn accepts_a_password(user: &User) -> bool {
    user.passwords().iter().any(|hash| user.accepts(hash))
}

/// Whether someone can log in as this user and change users.
fn is_administrator(user: &User) -> bool {
    let set_user = Command::from_parts(&[b"ACL", b"SETUSER", b"name"]).expect("it is in the table");
    let can_log_in = user.is_open() || accepts_a_password(user);
    can_log_in && user.permissions().check(&set_user, b"").is_ok()
}

pub(super) fn carry_over(
    mut definitions: Vec<Definition<'_>>,
    policy: &Policy,
    target: &mut Target,
    report: &mut Report,
) -> Result<(), Failure> {
    if definitions.is_empty() {
        return Ok(());
    }
    let mut import = Import { policy, existing: existing_users(target)?, has_administrator: false, target };
    let own_name = import.own_name();
    definitions.compact_sort_by_key(|definition| definition.name == own_name);
    for mut definition in definitions {
        let (outcome, detail) = match import.set_user(&mut definition)? {
            Ok(detail) => (Outcome::Applied, detail.to_owned()),
            Err(reason) => (Outcome::Failed, reason),
        };
        report.add(definition.directive, &definition.title(), outcome, &detail);
    }
    Ok(())
}

/// The cluster's users by name, with their rules as in `ACL LIST`.
fn existing_users(target: &mut Target) -> Result<SortedMap<Vec<u8>, Vec<u8>>, Failure> {
    let lines = match target.call(&[b"ACL", b"LIST"])? {
        Ok(Value::Array(lines)) => lines,
        other => {
            let reason = other.err().unwrap_or_else(|| "unexpected reply".to_owned());
            return Err(Failure::cannot(format!("ACL LIST failed: {reason}; no user was changed")));
        }
    };
    let parse = |line: &[u8]| {
        let mut parts = line.splitn(3, |byte| *byte == b' ').skip(1).map(<[u8]>::to_vec);
        parts.next().zip(parts.next())
    };
    Ok(lines.iter().filter_map(Value::as_bytes).filter_map(parse).collect())
}

struct Import<'a> {
    policy: &'a Policy,
    target: &'a mut Target,
    existing: SortedMap<Vec<u8>, Vec<u8>>,
    /// Whether one of the users that were carried over so far is an administrator.
    has_administrator: bool,
}

impl<'a> Import<'a> {
    fn own_name(&self) -> &'a [u8] {
        self.policy
            .credentials
            .user
            .as_deref()
            .filter(|user| !user.is_empty())
            .map_or(DEFAULT_USER, str::as_bytes)
    }

    /// The inner result is a remark, or the reason why the user is unchanged.
    fn set_user(&mut self, definition: &mut Definition<'_>) -> Result<Result<&'static str, String>, Failure> {
        let (user, remark) = match self.prepare(definition) {
            Ok(prepared) => prepared,
            Err(reason) => return Ok(Err(reason)),
        };
        let mut command: Vec<&[u8]> = vec![b"ACL", b"SETUSER", definition.name];
        command.extend(definition.rules.iter().map(Vec::as_slice));
        let result = self.target.change(&command)?;
        self.has_administrator |= result.is_ok() && is_administrator(&user);
        Ok(result
            .map(|()| remark)
            .map_err(|error| if error.contains(" modifier '") { explain(&error) } else { error }))
    }

    /// Checks that the change is safe, and lets the operator's password stay valid.
    fn prepare(&self, definition: &mut Definition<'_>) -> Result<(User, &'static str), String> {
        let (mut user, mut remark) = (definition.user()?, "");
        if user.is_open() && !self.policy.allows_open_users {
            return Err(
                "needs no password, and this cluster requires one; pass --allow-no-password to allow that"
                    .into(),
            );
        }
        if definition.name == self.own_name() {
            if !is_administrator(&user) && !self.has_administrator {
                return Err(
                    "you are logged in as this user, and none of the imported users could run ACL SETUSER; \
                            create an administrator, and run this again with --user"
                        .into(),
                );
            }
            let password = self.policy.credentials.password.as_deref().map(trim_secret).unwrap_or_default();
            let rule = hash_rule('#', password.as_bytes());
            let passwords = user.passwords();
            let was_required =
                self.existing.get(definition.name).is_some_and(|rules| !has_rule(rules, b"nopass"));
            if was_required && accepts_a_password(&user) && !passwords.iter().any(|hash| *hash == rule[1..]) {
                definition.rules.push(rule);
                (user, remark) = (definition.user()?, "the password that you logged in with stays valid too");
            }
        }
        let differs = self.existing.get(definition.name).is_some_and(|rules| *rules != user.describe());
        if differs && definition.name != DEFAULT_USER && !self.policy.replace {
            return Err("exists with other rules; pass --replace to overwrite it".into());
        }
        Ok((user, remark))
    }
}

fn has_rule(rules: &[u8], rule: &[u8]) -> bool {
    rules.split(|byte| *byte == b' ').any(|word| word == rule)
}
