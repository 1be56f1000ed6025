//! `ACL`. Changes go to the node, which stores them in the catalog.

use keypact_data::acl::{CATEGORIES, Reason, Selector, User};
use keypact_data::table::{self, TABLE};
use keypact_data::{Command, describe};
use keypact_node::{Node, SessionId};
use keypact_resp::{ErrorReply, Value};

use super::Outcome;
use crate::access::Access;
use crate::access::log::Log;
use crate::connection::registry::Clients;
use crate::host::Host;
use crate::platform::Platform;
use crate::text::{NOT_AN_INTEGER, Reply, argument, copy, keyword, number, quotable};
use crate::users::permissions::check;
use crate::users::{OPERATOR, Users, hash};

/// Arguments of one `ACL SETUSER`.
const RULES_MAX: usize = 8_192;
/// A longer password would not fit into the `AUTH` of a new connection.
const PASSWORD_BYTES_MAX: usize = 8 << 10;
const GENPASS_BITS_DEFAULT: i64 = 256;
const GENPASS_BITS_MAX: usize = 4_096;
/// The entries that `ACL LOG` shows without a count.
const LOG_ENTRIES_DEFAULT: i64 = 10;

pub(crate) fn execute(
    host: &mut Host,
    access: &mut Access,
    id: SessionId,
    subcommand: &str,
    command: &Command,
) -> Result<Outcome, ErrorReply> {
    let users = &access.users;
    let first = argument(command, 2);
    let reply = match (subcommand, command.arguments().len()) {
        ("setuser", _) => {
            let rules: Vec<&[u8]> = command.arguments().iter().skip(3).collect();
            return set_user(&mut host.world.clients, users, id, first, &rules).map(Outcome::Delegate);
        }
        ("deluser", _) => {
            audit(&mut host.world.clients, id, "ACL DELUSER", first);
            return Ok(Outcome::Delegate(command.clone()));
        }
        ("getuser", _) => users.get(first).map_or(Value::Null, |account| describe_user(&account.user)),
        ("users", _) => Value::Array(users.iter().map(|account| copy(&account.name)).collect()),
        ("list", _) => {
            let lines = users
                .iter()
                .map(|account| [b"user ", &account.name[..], b" ", &account.user.describe()].concat());
            Value::Array(lines.map(Value::bulk).collect())
        }
        ("whoami", _) => copy(host.world.clients.current(id).profile.user_name()),
        ("cat", 2) => Value::Array(CATEGORIES.iter().map(|name| Value::bulk(*name)).collect()),
        ("cat", 3) => category(command)?,
        ("genpass", 2) => generate_password(&*host.platform, GENPASS_BITS_DEFAULT)?,
        ("genpass", 3) => generate_password(&*host.platform, number(first).ok_or(NOT_AN_INTEGER)?)?,
        ("dryrun", _) => {
            dry_run(&host.node, users, host.world.clients.current(id).profile.database, command)?
        }
        ("log", 2 | 3) => execute_log(&mut access.log, command, host.context.now_ns)?,
        ("save", _) => Value::ok(),
        ("load", _) => Value::error(
            "ERR",
            "This instance is not configured to use an ACL file: users are stored in the catalog. Use ACL SETUSER.",
        ),
        _ => {
            let written = quotable(argument(command, 1));
            Value::error(
                "ERR",
                format!("unknown subcommand or wrong number of arguments for '{written}'. Try ACL HELP."),
            )
        }
    };
    Ok(Outcome::Reply(reply))
}

/// `ACL LOG [count | RESET]`
pub(crate) fn execute_log(log: &mut Log, command: &Command, now_ns: u64) -> Reply {
    let count = match command.argument(2) {
        Some(word) if word.eq_ignore_ascii_case(b"reset") => {
            log.clear();
            return Ok(Value::ok());
        }
        Some(text) => number(text).ok_or(NOT_AN_INTEGER)?,
        None => LOG_ENTRIES_DEFAULT,
    };
    Ok(log.newest(count.try_into().unwrap_or(0), now_ns))
}

/// Replaces passwords by their hashes, so that they never leave the client's connection.
pub(super) fn set_user(
    clients: &mut Clients,
    users: &Users,
    id: SessionId,
    name: &[u8],
    rules: &[&[u8]],
) -> Result<Command, ErrorReply> {
    if name == OPERATOR.as_bytes() {
        return Err(ErrorReply::err(format!("The '{}' user is built in and cannot be changed", OPERATOR)));
    }
    if rules.len() > RULES_MAX {
        return Err(ErrorReply::err(format!("ACL SETUSER takes at most {RULES_MAX} rules")));
    }
    let configured = users
        .configured
        .filter(|hash| users.get(name).is_some_and(|account| account.user.passwords().contains(hash)));
    let mut words = vec![b"ACL".to_vec(), b"SETUSER".to_vec(), name.to_vec()];
    for rule in rules {
        let hashed = match rule {
            [b'>', password @ ..] if password.len() > PASSWORD_BYTES_MAX => {
                return Err(ErrorReply::err(format!(
                    "Passwords can't be longer than {PASSWORD_BYTES_MAX} bytes"
                )));
            }
            [b'>', password @ ..] => [b"#", &hash(password)[..]].concat(),
            [b'<', password @ ..] => [b"!", &hash(password)[..]].concat(),
            _ => rule.to_vec(),
        };
        // The catalog need not hold the configured password, so it is added before it is removed.
        if let Some(hash) = configured.filter(|hash| hashed.strip_prefix(b"!") == Some(hash)) {
            words.extend([b"noconfigpass".to_vec(), [b"#", &hash[..]].concat()]);
        }
        words.push(hashed);
    }
    audit(clients, id, "ACL SETUSER", name);
    Command::from_parts(&words.iter().map(Vec::as_slice).collect::<Vec<_>>())
}

fn audit(clients: &mut Clients, id: SessionId, command: &str, name: &[u8]) {
    let connection = clients.current(id);
    let by = quotable(connection.profile.user_name());
    tracing::info!(user = ?quotable(name), ?by, client = %connection.address, "{command} requested");
}

fn describe_user(user: &User) -> Value {
    let rules = |selector: &Selector| {
        // Redis has no such field, so only a selector that needs it gets it.
        let rule = selector.database_rule().map(|rule| if rule == "resetdbs" { "" } else { rule });
        let databases = rule.map(|rule| (Value::bulk("databases"), copy(rule.as_bytes())));
        let names = ["commands", "keys", "channels"].map(Value::bulk);
        names.into_iter().zip(selector.rules().map(Value::bulk)).chain(databases)
    };
    let mut fields = vec![
        (Value::bulk("flags"), Value::Set(user.flags().map(Value::bulk).collect())),
        (Value::bulk("passwords"), Value::Array(user.passwords().iter().map(|hash| copy(hash)).collect())),
    ];
    let mut selectors = user.permissions().selectors().map(rules);
    if let Some(root) = selectors.next() {
        fields.extend(root);
    }
    let others = selectors.map(|rules| Value::Map(rules.collect()));
    fields.push((Value::bulk("selectors"), Value::Array(others.collect())));
    if user.rate() > 0 {
        fields.push((Value::bulk("rate"), Value::Integer(user.rate().into())));
    }
    Value::Map(fields)
}

fn category(command: &Command) -> Reply {
    let name = keyword(command, 2);
    if !CATEGORIES.contains(&name.as_str()) {
        return Err(ErrorReply::err(format!("Unknown category '{}'", quotable(argument(command, 2)))));
    }
    let rows = TABLE.iter().filter(|spec| describe::categories(spec).any(|category| category[1..] == name));
    Ok(Value::Array(rows.map(|spec| Value::bulk(spec.name)).collect()))
}

fn generate_password(platform: &dyn Platform, bits: i64) -> Reply {
    let Ok(bits @ 1..=GENPASS_BITS_MAX) = usize::try_from(bits) else {
        return Err(ErrorReply::err(format!(
            "ACL GENPASS argument must be the number of bits for the output password, a positive number up to {GENPASS_BITS_MAX}"
        )));
    };
    Ok(Value::bulk(platform.random_hex(bits.div_ceil(4))))
}

fn dry_run(node: &Node, users: &Users, database: u8, command: &Command) -> Reply {
    let missing =
        |what: &str, at| ErrorReply::err(format!("{what} '{}' not found", quotable(argument(command, at))));
    let account = users.get(argument(command, 2)).ok_or_else(|| missing("User", 2))?;
    table::find(argument(command, 3)).ok_or_else(|| missing("Command", 3))?;
    let tested = Command::from_parts(&command.arguments().iter().skip(3).collect::<Vec<_>>())?;
    let Err(denial) = check(node, account, database, &tested) else { return Ok(Value::ok()) };
    let verb = match denial.reason {
        Reason::SortPattern => return Ok(copy(denial.error().message.as_bytes())),
        Reason::Database => {
            let text = b" has no permissions to access database ";
            return Ok(Value::bulk([b"User ", &account.name[..], text, &denial.object].concat()));
        }
        Reason::Command => "run",
        _ => "access",
    };
    let start = format!("This user has no permissions to {verb} the '");
    Ok(Value::bulk([start.as_bytes(), &denial.object, b"' ", denial.reason.name().as_bytes()].concat()))
}
