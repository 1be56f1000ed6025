//! `READONLY`, `READWRITE`, `SESSION` and `WAIT`. They rest on the position of the connection's last write in each group.

use keypact_catalog::{Catalog, DEFAULT_KEYSPACE, Feature, GROUPS_MAX, KeyspaceId};
use keypact_data::Command;
use keypact_protocol::GroupId;
use keypact_replica::count_copies;
use keypact_resp::Value;
use keypact_shared::api::io::Traffic;
use keypact_shared::env::Env;
use keypact_shared::errors;
use keypact_shared::ids::SessionId;
use keypact_shared::wire::{Frame, Signal, Token};
use keypact_support::plant::NodeBug;
use keypact_support::sorted::{SortedMap, SortedSet};
use keypact_support::units::MS;

use super::Streams;
use super::queue::Queue;
use crate::router::{FAST_SWEEP_NS, SWEEP_NS, Scope};

/// Begins every session token. Each written group adds `-group.term.index`.
const TOKEN_PREFIX: &str = "s1";

/// Answers a command that only concerns the connection.
pub(crate) fn answer(
    command: &Command,
    streams: &mut Streams,
    queue: &mut Queue,
    catalog: &Catalog,
) -> Value {
    match command.spec().name {
        "readonly" => {
            queue.is_read_only = true;
            queue.reads_latest = false;
        }
        "readwrite" => queue.is_read_only = false,
        "session|get" | "session|set" if !catalog.supports(Feature::SessionTokens) => {
            return errors::needs_upgrade();
        }
        "session|get" => {
            let parts =
                tokens(streams).map(|(group, token)| format!("-{}.{}.{}", group.0, token.term, token.index));
            return Value::bulk(parts.fold(String::from(TOKEN_PREFIX), |text, part| text + &part));
        }
        "session|set" if command.asks_for_latest() => {
            queue.is_read_only = false;
            queue.has_session = !NodeBug::LatestReadIsStale.is_planted();
            queue.reads_latest = true;
        }
        "session|set" => {
            let tokens = command.argument(2).and_then(parse_token);
            let Some(tokens) = tokens else {
                return Value::error("ERR", "invalid session token; use the reply of SESSION GET");
            };
            queue.has_session = true;
            for (group, token) in tokens.into_iter().filter(|(group, _)| catalog.group(*group).is_some()) {
                let stream = streams.of(group);
                stream.set_token(stream.token.max(Some(token)), catalog);
            }
        }
        name => return Value::error("ERR", format!("'{name}' is a command of the server, not of a node")),
    }
    Value::ok()
}

/// Whether the command is a `SESSION SET` whose token names a group to which this catalog routes no keys yet.
pub(crate) fn is_ahead_of(command: &Command, catalog: &Catalog) -> bool {
    let token = command
        .argument(2)
        .filter(|_| command.spec().name == "session|set" && catalog.supports(Feature::SessionTokens));
    token
        .and_then(parse_token)
        .is_some_and(|tokens| tokens.iter().any(|(group, _)| catalog.topology().may_activate(*group)))
}

pub(crate) fn tokens(streams: &Streams) -> impl Iterator<Item = (GroupId, Token)> {
    streams.iter().filter_map(|stream| Some((stream.group(), stream.token?)))
}

fn parse_token(text: &[u8]) -> Option<Vec<(GroupId, Token)>> {
    let mut parts = str::from_utf8(text).ok()?.splitn(GROUPS_MAX + 1, '-');
    parts.next().filter(|prefix| *prefix == TOKEN_PREFIX)?;
    let parse = |part: &str| {
        let mut numbers = part.splitn(3, '.').map(|number| number.parse().ok());
        Some((GroupId(numbers.next()??), Token { term: numbers.next()??, index: numbers.next()?? }))
    };
    parts.map(parse).collect()
}

pub(crate) fn integer(command: &Command, at: usize) -> Option<i64> {
    str::from_utf8(command.argument(at)?).ok()?.parse().ok()
}

/// When the timeout in the command's last argument ends.
pub(crate) fn deadline_ns(command: &Command, env: &Env<'_>) -> Result<u64, Value> {
    let timeout_ms = integer(command, command.arguments().len() - 1)
        .ok_or(Value::error("ERR", "timeout is not an integer or out of range"))?;
    match u64::try_from(timeout_ms).map_err(|_| Value::error("ERR", "timeout is negative"))? {
        0 => Ok(u64::MAX),
        timeout_ms => Ok(env.now_ns().saturating_add(timeout_ms.saturating_mul(MS))),
    }
}

/// The groups of the connection's writes. Without any, as in Redis, the connected followers count.
pub(crate) fn last_writes(streams: &Streams, database: u8, catalog: &Catalog) -> Vec<(GroupId, Token)> {
    let mut writes: Vec<_> = tokens(streams).collect();
    if writes.is_empty() {
        let group = catalog
            .resolve(database, b"")
            .or_else(|| catalog.resolve(catalog.databases().default_number(), b""));
        writes.extend(group.map(|group| (group, Token::default())));
    }
    writes
}

/// The logged groups that a relocation may have given the keys of one of this keyspace's groups.
pub(crate) fn heirs(catalog: &Catalog, keyspace: KeyspaceId) -> impl Iterator<Item = GroupId> {
    // A keyspace that is gone may have returned its keys to `default`.
    let keyspace = catalog.keyspace(keyspace).or_else(|| catalog.keyspace(DEFAULT_KEYSPACE));
    let groups =
        keyspace.into_iter().flat_map(|keyspace| &keyspace.groups).filter_map(|id| catalog.group(*id));
    groups.filter(|group| group.is_split_off && !group.keeps_own_state()).map(|group| group.id)
}

/// The keyspaces of the groups that are waited for.
pub(crate) struct Written(SortedMap<GroupId, KeyspaceId>);

impl Written {
    pub(crate) fn new(groups: impl Iterator<Item = GroupId>, catalog: &Catalog) -> Written {
        Written(groups.filter_map(|id| Some((id, catalog.group(id)?.keyspace))).collect())
    }

    /// Replaces the groups that are gone by their heirs, and returns the new ones.
    pub(crate) fn take_heirs(&mut self, catalog: &Catalog) -> Vec<GroupId> {
        let gone = self.0.extract_if(.., |group, _| catalog.group(*group).is_none());
        let keyspaces: SortedSet<KeyspaceId> = gone.map(|(_, keyspace)| keyspace).collect();
        let all = keyspaces.into_iter().flat_map(|id| heirs(catalog, id).map(move |heir| (heir, id)));
        all.filter(|(heir, id)| self.0.insert(*heir, *id).is_none()).map(|(heir, _)| heir).collect()
    }
}

/// The pause before replicas are asked again, which grows with the wait.
pub(crate) fn poll_interval_ns(waited_ns: u64) -> u64 {
    (waited_ns / 2).clamp(FAST_SWEEP_NS / 5, SWEEP_NS)
}

/// A `WAIT` in progress. Its reply is the lowest number of followers that have the connection's last write to a group.
pub(crate) struct Wait {
    writes: Vec<(GroupId, Token, Option<u64>)>,
    written: Written,
    wanted: i64,
    began_ns: u64,
    deadline_ns: u64,
    next_poll_ns: u64,
}

impl Wait {
    pub(crate) fn new(
        command: &Command,
        database: u8,
        streams: &Streams,
        env: &Env<'_>,
    ) -> Result<Wait, Value> {
        let wanted =
            integer(command, 1).ok_or(Value::error("ERR", "value is not an integer or out of range"))?;
        let deadline_ns = deadline_ns(command, env)?;
        let catalog = &env.shared.catalog;
        if !catalog.supports(Feature::SessionTokens) {
            return Err(errors::needs_upgrade());
        }
        let writes = last_writes(streams, database, catalog).into_iter();
        let writes: Vec<_> = writes.map(|(group, token)| (group, token, None)).collect();
        if writes.iter().any(|(group, ..)| catalog.group(*group).is_some_and(|group| group.keeps_own_state()))
        {
            return Err(Value::error(
                "UNSUPPORTED",
                "WAIT cannot count copies in a gossip keyspace; set its ACKS instead",
            ));
        }
        let began_ns = env.now_ns();
        let written = Written::new(writes.iter().map(|write| write.0), catalog);
        Ok(Wait { writes, written, wanted, began_ns, deadline_ns, next_poll_ns: began_ns })
    }

    pub(crate) fn record(&mut self, group: GroupId, token: Token, count: u64) {
        if let Some((.., copies)) = self.writes.iter_mut().find(|write| (write.0, write.1) == (group, token))
        {
            *copies = Some(count);
        }
    }

    /// Asks the leaders if that is due, and returns the reply once there is one.
    pub(crate) fn poll(&mut self, session: SessionId, scope: &mut Scope<'_, '_>) -> Option<Value> {
        let now_ns = scope.env.now_ns();
        if now_ns >= self.next_poll_ns {
            self.next_poll_ns = now_ns + poll_interval_ns(now_ns - self.began_ns);
            self.writes.retain(|(group, ..)| scope.env.shared.catalog.group(*group).is_some());
            let heirs = self.written.take_heirs(&scope.env.shared.catalog);
            self.writes.extend(heirs.into_iter().map(|group| (group, Token::default(), None)));
            for (group, token, copies) in &mut self.writes {
                match scope.common.leaders.leader(*group, scope.groups, scope.env.shared) {
                    Some((leader, _)) if leader == scope.env.id() => {
                        *copies = scope.groups.get(*group).and_then(|replica| {
                            count_copies(*token, &replica.core, &replica.ownership, scope.env.shared)
                        });
                    }
                    Some((leader, _)) => {
                        let question =
                            Signal::CountCopies { session: session.0, group: group.0, token: *token };
                        scope.env.send(leader, Traffic::Control, Frame::Signal(question));
                    }
                    None => {}
                }
            }
        }
        let lowest = self.writes.iter().map(|(.., copies)| copies.map(u64::cast_signed)).min().flatten();
        let is_unanswerable =
            self.writes.is_empty() || (self.wanted <= 0 && scope.is_past_deadline(self.began_ns));
        if lowest >= Some(self.wanted) || now_ns >= self.deadline_ns || is_unanswerable {
            return Some(Value::Integer(lowest.unwrap_or(0)));
        }
        scope.sweep_within(self.next_poll_ns.min(self.deadline_ns) - now_ns);
        None
    }
}
