//! The subscriptions of this node's clients, indexed by name and by connection.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;

use bytes::Bytes;
use keypact_data::Command;
use keypact_data::internal::glob::Budget;
use keypact_resp::{ErrorReply, Value};
use keypact_router::Services;
use keypact_shared::ids::SessionId;
pub(super) use keypact_shared::interpreters::SubscriptionKind as Kind;
use keypact_support::sorted::{SortedMap, SortedSet};

/// What one connection's subscriptions may take, each counted as its name plus [`OVERHEAD_BYTES`].
const MAX_BYTES: usize = 64 << 20;
const OVERHEAD_BYTES: usize = 128;
pub(super) const TOO_COSTLY: ErrorReply = ErrorReply::fixed(
    "ERR",
    "the pattern takes too long to match with a long channel; use fewer wildcards between its stars",
);
pub(super) const KINDS: [Kind; 3] = [Kind::Channel, Kind::Pattern, Kind::Shard];

type Index = BTreeMap<Bytes, SortedSet<SessionId>>;

#[derive(Default)]
struct Subscriber {
    names: [BTreeSet<Bytes>; 3],
    bytes: usize,
}

impl Subscriber {
    fn confirmation(&self, kind: Kind, verb: &'static str, name: Value) -> Value {
        let [channels, patterns, shard_channels] = self.names.each_ref().map(BTreeSet::len);
        let count = if matches!(kind, Kind::Shard) { shard_channels } else { channels + patterns };
        Value::Push(vec![Value::bulk(verb), name, Value::Integer(count as i64)])
    }
}

/// Arrays are indexed by [`Kind`].
#[derive(Default)]
pub(crate) struct Subscriptions {
    by_name: [Index; 3],
    by_session: SortedMap<SessionId, Subscriber>,
    /// Names whose number of subscribers the scripts have yet to learn.
    changed: Vec<(Kind, Bytes)>,
}

impl Subscriptions {
    /// Channels, patterns and shard channels that have a subscriber.
    pub(crate) fn counts(&self) -> [usize; 3] {
        self.by_name.each_ref().map(Index::len)
    }

    /// The names of what [`Subscriptions::counts`] counts.
    pub(crate) fn all_names(&self) -> [impl Iterator<Item = &[u8]>; 3] {
        KINDS.map(|kind| self.names(kind))
    }

    /// A connection's subscriptions, each with whether it is a pattern.
    pub(crate) fn names_of(&self, session: SessionId) -> impl Iterator<Item = (&[u8], bool)> {
        let kinds = self
            .by_session
            .get(&session)
            .into_iter()
            .flat_map(|subscriber| subscriber.names.iter().enumerate());
        kinds.flat_map(|(kind, names)| {
            names.iter().map(move |name| (&name[..], kind == Kind::Pattern as usize))
        })
    }

    pub(crate) fn counts_of(&self, session: SessionId) -> [usize; 3] {
        self.by_session
            .get(&session)
            .map_or([0; 3], |subscriber| subscriber.names.each_ref().map(BTreeSet::len))
    }

    /// The number of a connection's subscriptions, and the bytes of their names.
    pub(crate) fn size_of(&self, session: SessionId) -> (usize, usize) {
        let Some(subscriber) = self.by_session.get(&session) else { return (0, 0) };
        let count = subscriber.names.iter().map(BTreeSet::len).sum();
        (count, subscriber.bytes - count * OVERHEAD_BYTES)
    }

    pub(super) fn names(&self, kind: Kind) -> impl Iterator<Item = &[u8]> {
        self.by_name[kind as usize].keys().map(|name| &name[..])
    }

    pub(super) fn subscribers(&self, kind: Kind, name: &[u8]) -> usize {
        self.by_name[kind as usize].get(name).map_or(0, SortedSet::len)
    }

    /// All names from this one on, ordered by kind and name.
    pub(super) fn names_from(&self, kind: Kind, first: &[u8]) -> impl Iterator<Item = (Kind, Bytes)> {
        let starts = [Bound::Included(first), Bound::Unbounded, Bound::Unbounded];
        KINDS.into_iter().skip(kind as usize).zip(starts).flat_map(|(kind, start)| {
            self.by_name[kind as usize]
                .range::<[u8], _>((start, Bound::Unbounded))
                .map(move |(name, _)| (kind, name.clone()))
        })
    }

    /// What the next [`Subscriptions::report_changes`] passes on.
    pub(super) fn changed(&self) -> &[(Kind, Bytes)] {
        &self.changed
    }

    /// Passes on what has changed since the last call.
    #[inline]
    pub(super) fn report_changes(&mut self, cx: &mut Services<'_>) {
        for (kind, name) in self.changed.drain(..) {
            let subscribers = self.by_name[kind as usize].get(&name).map_or(0, SortedSet::len);
            // A script's `PUBLISH` counts its receivers.
            cx.interpreters_mut().audience_mut().set(kind, name, subscribers);
        }
    }

    /// Pushes a message to its receivers, and counts them.
    pub(super) fn deliver(&self, cx: &mut Services<'_>, kind: Kind, channel: &Bytes, payload: &Bytes) -> u32 {
        self.deliver_filtered(cx, kind, channel, payload, |_| true)
    }

    /// Delivers the message of a `PUBLISH` or `SPUBLISH`.
    pub(super) fn deliver_command(&self, cx: &mut Services<'_>, publish: &Command) -> u32 {
        let [channel, payload] = [1, 2].map(|index| publish.arguments().slice(index));
        self.deliver(cx, Kind::of(publish), &channel, &payload)
    }

    /// Leaves out the patterns that `accepts` refuses. The subscribers of a pattern that takes too long to match are disconnected.
    pub(super) fn deliver_filtered(
        &self,
        cx: &mut Services<'_>,
        kind: Kind,
        channel: &Bytes,
        payload: &Bytes,
        accepts: impl Fn(&Bytes) -> bool,
    ) -> u32 {
        let mut count = 0;
        for (pattern, sessions) in self.candidates(kind, channel) {
            let is_match = match pattern {
                None => Ok(true),
                Some(pattern) if accepts(pattern) => Budget::default().matches(pattern, channel),
                Some(_) => Ok(false),
            };
            match is_match {
                Ok(false) => {}
                Ok(true) => {
                    for &session in sessions {
                        cx.client(session).push(message(kind, pattern, channel, payload));
                        count += 1;
                    }
                }
                // A subscriber must learn that it may have missed a message.
                Err(_) => {
                    for &session in sessions {
                        cx.client(session).disconnect(TOO_COSTLY.into());
                    }
                }
            }
        }
        count
    }

    /// The connections with a subscription that `accepts`, given its name and whether it is a pattern. O(subscriptions).
    pub(super) fn select(&self, accepts: impl Fn(&[u8], bool) -> bool) -> SortedSet<SessionId> {
        let [channels, patterns, _] = &self.by_name;
        let channels = channels.iter().filter(|(name, _)| accepts(name, false));
        let patterns = patterns.iter().filter(|(name, _)| accepts(name, true));
        channels.chain(patterns).flat_map(|(_, sessions)| sessions).copied().collect()
    }

    /// The subscribers of the channel itself, and then those of each pattern that may match it.
    fn candidates(
        &self,
        kind: Kind,
        channel: &[u8],
    ) -> impl Iterator<Item = (Option<&Bytes>, &SortedSet<SessionId>)> {
        let is_shard = matches!(kind, Kind::Shard);
        let [channels, patterns, shard_channels] = &self.by_name;
        let direct =
            if is_shard { shard_channels } else { channels }.get(channel).map(|sessions| (None, sessions));
        let patterns = patterns.iter().take_while(move |_| !is_shard);
        direct.into_iter().chain(patterns.map(|(pattern, sessions)| (Some(pattern), sessions)))
    }

    /// Runs one of the six subscribe and unsubscribe commands. Returns at least one confirmation.
    pub(super) fn change(&mut self, session: SessionId, command: &Command) -> Result<Vec<Value>, ErrorReply> {
        let verb = command.spec().name;
        let kind = match verb {
            "psubscribe" | "punsubscribe" => Kind::Pattern,
            "ssubscribe" | "sunsubscribe" => Kind::Shard,
            _ => Kind::Channel,
        };
        let adds = !verb.ends_with("unsubscribe");
        let given = || command.arguments().iter().skip(1);
        if adds {
            self.check_growth(session, given())?;
        }
        let subscriber = self.by_session.entry(session).or_default();
        let index = &mut self.by_name[kind as usize];
        let mut names: Vec<Bytes> = given().map(Bytes::copy_from_slice).collect();
        if names.is_empty() {
            names.extend(subscriber.names[kind as usize].iter().cloned());
        }
        if names.is_empty() {
            return Ok(vec![subscriber.confirmation(kind, verb, Value::Null)]);
        }
        self.changed.extend(names.iter().map(|name| (kind, name.clone())));
        let confirmations = names.into_iter().map(|name| {
            if adds && subscriber.names[kind as usize].insert(name.clone()) {
                subscriber.bytes += weight(&name);
                index.entry(name.clone()).or_default().insert(session);
            } else if !adds && subscriber.names[kind as usize].remove(&name) {
                subscriber.bytes -= weight(&name);
                unlist(index, &name, session);
            }
            subscriber.confirmation(kind, verb, Value::Bulk(name))
        });
        Ok(confirmations.collect())
    }

    /// Checks that the connection may add subscriptions with these names.
    pub(crate) fn check_growth<'a>(
        &self,
        session: SessionId,
        names: impl Iterator<Item = &'a [u8]>,
    ) -> Result<(), ErrorReply> {
        let held_bytes = self.by_session.get(&session).map_or(0, |subscriber| subscriber.bytes);
        if held_bytes + names.map(weight).sum::<usize>() > MAX_BYTES {
            return Err(ErrorReply::err("the subscriptions of one connection are limited to 64 MiB"));
        }
        Ok(())
    }

    pub(super) fn close(&mut self, session: SessionId) {
        let Some(subscriber) = self.by_session.remove(&session) else { return };
        for (kind, names) in KINDS.into_iter().zip(subscriber.names) {
            names.iter().for_each(|name| unlist(&mut self.by_name[kind as usize], name, session));
            self.changed.extend(names.into_iter().map(|name| (kind, name)));
        }
    }
}

fn message(kind: Kind, pattern: Option<&Bytes>, channel: &Bytes, payload: &Bytes) -> Value {
    let verb = match (kind, pattern) {
        (_, Some(_)) => "pmessage",
        (Kind::Shard, None) => "smessage",
        _ => "message",
    };
    let mut parts = Vec::with_capacity(4);
    parts.push(Value::bulk(verb));
    parts.extend(pattern.into_iter().chain([channel, payload]).cloned().map(Value::Bulk));
    Value::Push(parts)
}

/// About the memory that a name takes in an index.
pub(super) fn weight(name: &[u8]) -> usize {
    name.len() + OVERHEAD_BYTES
}

fn unlist(index: &mut Index, name: &[u8], session: SessionId) {
    let sessions = index.get_mut(name).expect("both indexes hold every subscription");
    sessions.remove(&session);
    if sessions.is_empty() {
        index.remove(name);
    }
}
