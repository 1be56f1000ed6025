//! The filters of `CLIENT LIST` and `CLIENT KILL`: those of Redis 7.4, and those that Valkey adds.

use keypact_data::Command;
use keypact_node::internal::sorted::{CompactSort, SortedMap};
use keypact_resp::ErrorReply;

use crate::connection::Connection;
use crate::host::{Host, description};
use crate::text::{SYNTAX, argument, keyword, number, quotable};
use crate::users::Users;

/// The flags that Valkey knows. Those that no connection can have here match none.
const FLAGS: &[u8] = b"OSMPxbtRBdcuAUreTIiEN";

/// The argument of the filter `TYPE`.
enum ClientType {
    Normal,
    Subscriber,
    /// A primary or a replica. It matches no connection, because peers are not clients.
    Peer,
}

enum Condition<'a> {
    /// Sorted.
    Ids(Vec<u64>),
    Type(ClientType),
    Text(fn(&Connection, &[u8]) -> bool, &'a [u8]),
    Flags(&'a [u8]),
    Database(u8),
    AgeSeconds(u64),
    IdleSeconds(u64),
}

pub(crate) struct Filter<'a> {
    /// By keyword, so that a repeated one replaces the first.
    conditions: SortedMap<String, Condition<'a>>,
    pub(super) skips_caller: bool,
}

fn has_address(connection: &Connection, address: &[u8]) -> bool {
    connection.address.to_string().as_bytes() == address
}

fn seconds(name: &str, value: &[u8]) -> Result<u64, ErrorReply> {
    let seconds: i64 =
        number(value).ok_or_else(|| ErrorReply::err(format!("{name} is not an integer or out of range")))?;
    let positive = u64::try_from(seconds).ok().filter(|seconds| *seconds > 0);
    positive.ok_or_else(|| ErrorReply::err(format!("{name} should be greater than 0")))
}

fn condition<'a>(users: &Users, name: &str, value: &'a [u8]) -> Result<Condition<'a>, ErrorReply> {
    let text = |test: fn(&Connection, &[u8]) -> bool| Condition::Text(test, value);
    let refusal = |what: &str, after: &str| Err(ErrorReply::err(format!("{what}{}{after}", quotable(value))));
    let kind = match name.strip_prefix("not-") {
        // These two have no negation.
        None | Some("maxage" | "idle") => name,
        Some(negated) => negated,
    };
    Ok(match kind {
        "type" => match quotable(value).to_ascii_lowercase().as_str() {
            "normal" => Condition::Type(ClientType::Normal),
            "pubsub" => Condition::Type(ClientType::Subscriber),
            "master" | "primary" | "replica" | "slave" => Condition::Type(ClientType::Peer),
            _ => return refusal("Unknown client type '", "'"),
        },
        "user" if users.get(value).is_none() => return refusal("No such user '", "'"),
        "user" => text(|connection, user| connection.profile.user_name() == user),
        "addr" => text(has_address),
        "laddr" => text(|connection, address| connection.server_address().to_string().as_bytes() == address),
        "ip" => {
            text(|connection, ip| connection.address.ip().is_some_and(|own| own.to_string().as_bytes() == ip))
        }
        "name" => text(|connection, name| !name.is_empty() && connection.profile.name == name),
        "lib-name" => text(|connection, name| !name.is_empty() && connection.library_name == name),
        "lib-ver" => text(|connection, version| !version.is_empty() && connection.library_version == version),
        "capa" if value.iter().all(|capability| *capability == b'r') => {
            text(|connection, wanted| wanted.is_empty() || connection.profile.takes_redirects)
        }
        "capa" => return refusal("Unknown capa found in the provided filter: ", ""),
        "flags" if value.len() <= FLAGS.len() && value.iter().all(|flag| FLAGS.contains(flag)) => {
            Condition::Flags(value)
        }
        "flags" => return refusal("Unknown flags found in the provided filter: ", ""),
        "db" => match number::<i32>(value).ok_or(ErrorReply::err("DB is not an integer or out of range"))? {
            database @ 0..16 => Condition::Database(database as u8),
            _ => return Err(ErrorReply::err("DB number should be between 0 and 15")),
        },
        "maxage" => Condition::AgeSeconds(seconds(name, value)?),
        "idle" => Condition::IdleSeconds(seconds(name, value)?),
        _ => return Err(SYNTAX),
    })
}

impl<'a> Filter<'a> {
    pub(super) fn parse(users: &Users, command: &'a Command) -> Result<Filter<'a>, ErrorReply> {
        let is_kill = command.spec().name == "client|kill";
        let length = command.arguments().len();
        // The old form, `CLIENT KILL address`.
        if is_kill && length == 3 {
            let conditions = [("addr".to_owned(), Condition::Text(has_address, argument(command, 2)))].into();
            return Ok(Filter { conditions, skips_caller: false });
        }
        let mut filter = Filter { conditions: SortedMap::new(), skips_caller: is_kill };
        let mut at = 2;
        while at < length {
            let name = keyword(command, at);
            let value = command.argument(at + 1).ok_or(SYNTAX)?;
            match (name.as_str(), keyword(command, at + 1).as_str()) {
                ("id" | "not-id", _) => {
                    let ids: Vec<i64> =
                        (at + 1..length).map_while(|at| number(argument(command, at))).collect();
                    at += 1 + ids.len();
                    filter.add_ids(name, &ids, is_kill)?;
                    continue;
                }
                ("skipme", switch @ ("yes" | "no")) => filter.skips_caller = switch == "yes",
                _ => {
                    let condition = condition(users, &name, value)?;
                    filter.conditions.insert(name, condition);
                }
            }
            at += 2;
        }
        for condition in filter.conditions.values_mut() {
            if let Condition::Ids(ids) = condition {
                ids.compact_sort();
            }
        }
        Ok(filter)
    }

    /// Its errors are those of Redis, which differ from Valkey's.
    fn add_ids(&mut self, name: String, ids: &[i64], is_kill: bool) -> Result<(), ErrorReply> {
        if is_kill && (ids.is_empty() || ids.iter().any(|id| *id < 1)) {
            return Err(ErrorReply::err("client-id should be greater than 0"));
        }
        if ids.is_empty() {
            return Err(ErrorReply::err("Invalid client ID"));
        }
        if let Condition::Ids(all) = self.conditions.entry(name).or_insert(Condition::Ids(Vec::new())) {
            all.extend(ids.iter().map(|id| id.cast_unsigned()));
        }
        Ok(())
    }

    /// The only ids that can match, if the filter names any.
    pub(super) fn ids(&self) -> Option<&[u64]> {
        if let Some(Condition::Ids(ids)) = self.conditions.get("id") { Some(ids) } else { None }
    }

    pub(super) fn matches(&self, host: &Host, connection: &Connection) -> bool {
        let seconds_since = |ns: u64| host.context.now_ns.saturating_sub(ns) / 1_000_000_000;
        self.conditions.iter().all(|(name, condition)| {
            let holds = match condition {
                Condition::Ids(ids) => ids.binary_search(&connection.number).is_ok(),
                Condition::Type(ClientType::Normal) => !connection.profile.is_subscribed,
                Condition::Type(ClientType::Subscriber) => connection.profile.is_subscribed,
                Condition::Type(ClientType::Peer) => false,
                Condition::Text(test, text) => test(connection, text),
                Condition::Flags(wanted) => {
                    let flags = description::flags(host, connection);
                    wanted.iter().all(|flag| flags.as_bytes().contains(flag))
                }
                Condition::Database(database) => *database == connection.profile.database,
                Condition::AgeSeconds(seconds) => seconds_since(connection.created_ns) >= *seconds,
                Condition::IdleSeconds(seconds) => seconds_since(connection.active_ns) >= *seconds,
            };
            let is_negated = name.starts_with("not-");
            holds != is_negated
        })
    }
}
