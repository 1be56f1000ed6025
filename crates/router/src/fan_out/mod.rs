//! Commands that cover several partitions. They run in rounds of one part per group, and are not atomic across groups.

pub(crate) mod pattern;
pub(crate) mod scan_cursor;
pub(crate) mod share;
pub(crate) mod slot_keys;

use std::collections::VecDeque;
use std::ops::Range;

use keypact_catalog::{
    Catalog, DATABASES, DEFAULT, Indexes, KeyspaceState, Partitioning, ReadPolicy, Share, Span,
};
use keypact_data::{CURSOR_BITS, Command, Flags, KeyRangeQuery, Partition, entry};
use keypact_protocol::{Bug, GroupId};
use keypact_resp::{Bulks, Value, encode_bulk};
use keypact_search::{CONTENDED, Gather};
use keypact_shared::env::Shared;
use keypact_shared::errors;
use keypact_shared::queries::cursors::Page;
use keypact_shared::wire::resp_value::elements;
use keypact_shared::wire::value;
use keypact_support::sorted::SortedMap;
use keypact_support::units::MS;
use share::ShareCount;
use slot_keys::SlotScan;

use crate::connection::queue::Request;
use crate::queries::Query;
use crate::queries::supervision::Supervision;
use crate::router::Scope;

/// One `SCAN` call continues into further partitions until it has found this many keys,
const SCAN_KEYS: usize = 10;
/// or has visited this many.
const SCAN_ROUNDS: usize = 16;
/// A round takes no further group's part once it has this many keys, because all its parts start in one turn.
const ROUND_KEYS: usize = 8 << 10;
/// The time to assign a key to its part and to place its reply.
const NS_PER_KEY: u64 = 150;

/// What a round needs to know of the node, besides the catalog.
pub(crate) struct Round {
    /// The groups that a command without keys covers.
    groups: Vec<GroupId>,
    /// The slots of each of them, if the command covers only a share.
    slots: Vec<Range<u16>>,
    is_late: bool,
    now_ns: u64,
}

pub(crate) enum Progress {
    Send(Vec<(GroupId, Command)>),
    /// The partition map is changing; continue later.
    Stalled,
    /// The query has dropped its work, and must start over once it has more memory.
    Contended,
    Done(Value),
    /// It is done once the main thread has moved a cursor.
    Page(Box<Page>),
}

enum Kind {
    /// `DBSIZE`, `KEYS`, `RANDOMKEY`, `FLUSHDB`, `FLUSHALL`: the same command to every group.
    Broadcast,
    /// `DBSIZE` of a share.
    Count(ShareCount),
    Scan {
        start: u64,
        group: GroupId,
        position: u64,
        rounds: usize,
    },
    Range {
        groups: Vec<GroupId>,
        answered: usize,
    },
    Slots(Box<SlotScan>),
    Query(Box<Query>),
    /// Keys, given by position, go from `pending` to a part in `planned`, and with that to `sent` for one round.
    KeyByKey {
        is_begun: bool,
        pending: Vec<usize>,
        planned: VecDeque<(GroupId, Vec<usize>)>,
        sent: Vec<Vec<usize>>,
        total: i64,
    },
}

pub(crate) struct FanOut {
    command: Command,
    database: u8,
    kind: Kind,
    /// The slots that a listing covers, unless it covers all.
    share: Option<Share>,
    items: Vec<Value>,
    /// A part has changed data, or may have.
    has_written: bool,
    /// See [`FanOut::consider_feeds`].
    is_atomic: bool,
}

/// The reply to a write that failed after some partitions had applied it.
pub(crate) fn partly_applied() -> Value {
    let text =
        "the command was applied in some partitions, and failed or timed out in others; repeat it to finish";
    Value::error("UNCERTAIN", text)
}

/// Whether the command drops search indexes once it has deleted keys. As in Redis, a flush does.
pub(crate) fn drops_indexes(command: &Command, database: u8, catalog: &Catalog) -> bool {
    match command.spec().name {
        "flushall" => Indexes::exist(catalog.tables(), None),
        "flushdb" => Indexes::exist(catalog.tables(), Some(database)),
        name => name == "ft.dropindex",
    }
}

impl FanOut {
    /// Whether a command without keys must go through a fan-out.
    #[inline]
    pub(crate) fn is_needed(command: &Command, database: u8, shared: &Shared) -> bool {
        if !command.spec().flags.contains(Flags::KEYSPACE) {
            return false;
        }
        let may_be_partial =
            shared.options.local_scans || (share::is_listing(command) && shared.may_have_shares());
        let sole = shared.catalog.routes().sole_group(database).filter(|_| !may_be_partial);
        match command.spec().name {
            _ if drops_indexes(command, database, &shared.catalog) => true,
            "dbsize" | "keys" | "randomkey" | "flushdb" => sole.is_none(),
            "scan" => sole != Some(DEFAULT),
            "flushall" => sole.is_none() || shared.catalog.groups().len() > 1,
            name => name == "keyrange",
        }
    }

    /// Whether it is a `SCAN` whose cursor comes from a node that has seen a switch which this catalog lacks.
    #[inline]
    pub(crate) fn is_ahead_of(command: &Command, catalog: &Catalog) -> bool {
        let is_filling = |cursor| catalog.topology().relocations().is_filling(scan_cursor::decode(cursor).0);
        command.spec().flags.contains(Flags::KEYSPACE)
            && command.spec().name == "scan"
            && command.argument(1).and_then(number).is_some_and(is_filling)
    }

    /// Whether the command may be divided by key: only where a keyspace's contract rules out atomicity across partitions anyway.
    pub(crate) fn may_go_key_by_key(command: &Command, database: u8, catalog: &Catalog) -> bool {
        goes_key_by_key(command)
            && command
                .keys()
                .filter_map(|key| catalog.keyspace_of(database, key))
                .any(|keyspace| !keyspace.policy.supports_transactions())
    }

    /// Whether it is a stale read of keyspaces that were set up for those. A transaction would take it to their leaders.
    pub(crate) fn reads_near_copies(
        Request { header, command }: &Request,
        is_read_only: bool,
        catalog: &Catalog,
    ) -> bool {
        let is_stale = |key| {
            catalog.keyspace_of(header.database, key).map(|keyspace| &keyspace.policy).is_some_and(|policy| {
                (is_read_only || policy.reads == ReadPolicy::Stale)
                    && (!policy.readers().is_empty() || policy.max_staleness_ms().is_some())
            })
        };
        !header.is_write
            && goes_key_by_key(command)
            && command.arguments().len() <= ROUND_KEYS
            && command.keys().all(is_stale)
    }

    pub(crate) fn new(command: Command, database: u8, share: Option<Share>) -> Result<FanOut, Value> {
        let kind = match command.spec().name {
            "dbsize" if share.is_some() => Kind::Count(ShareCount::default()),
            "scan" => {
                // An empty partition checks the syntax.
                if let error @ Value::Error(_) = Partition::new([0; 16]).read(0, &command) {
                    return Err(error);
                }
                let text = command.argument(1).filter(|text| !text.is_empty());
                let start = text.map_or(0, |text| number(text).unwrap_or(u64::MAX));
                let (group, position) = scan_cursor::decode(start);
                Kind::Scan { start, group, position, rounds: 0 }
            }
            "keyrange" => Kind::Range { groups: Vec::new(), answered: 0 },
            _ if Gather::answers(&command) => Kind::Query(Box::default()),
            _ if SlotScan::answers(&command) => Kind::Slots(Box::new(SlotScan::new(&command)?)),
            _ if command.keys().next().is_some() => {
                let (pending, planned, sent) = Default::default();
                Kind::KeyByKey { is_begun: false, pending, planned, sent, total: 0 }
            }
            _ => Kind::Broadcast,
        };
        Ok(FanOut { command, database, kind, share, items: Vec::new(), has_written: false, is_atomic: false })
    }

    pub(crate) fn round(&self, arrived_ns: u64, scope: &Scope<'_, '_>) -> Round {
        let needs_groups =
            matches!(self.kind, Kind::Broadcast | Kind::Count(_) | Kind::Scan { .. } | Kind::Slots(_));
        let mut groups = if needs_groups { self.groups(scope) } else { Vec::new() };
        let mut slots = Vec::new();
        if let Some(share) = &self.share {
            let slots_of = |group: &GroupId| share::slots_of(*group, &scope.env.shared.catalog);
            groups.retain(|group| share.overlaps(&slots_of(group)));
            slots.extend(groups.iter().map(slots_of));
        }
        Round { groups, slots, is_late: scope.is_past_deadline(arrived_ns), now_ns: scope.env.now_ns() }
    }

    /// The estimated time of [`FanOut::advance`], which is only a lower bound if it is long.
    pub(crate) fn cost_ns(&self, replies: &[(u64, Value)]) -> u64 {
        const LONG_NS: u64 = 100 * MS;
        let mut cost_ns = NS_PER_KEY * self.command.arguments().len().max(self.items.len()) as u64;
        if let Kind::Query(query) = &self.kind {
            cost_ns += query.cost_ns(&self.command);
        }
        for (_, reply) in replies {
            let Some((elements, bytes)) = value::measure(reply).filter(|_| cost_ns < LONG_NS / 10) else {
                return cost_ns.max(LONG_NS);
            };
            // An encoded list may have to be parsed.
            let encoded = if let Value::Bulks(bulks) = reply { bulks.len() } else { 0 };
            cost_ns += value::cost_ns(elements + encoded, bytes);
        }
        cost_ns
    }

    /// Takes the replies of the last round, if there was one, and plans the next.
    pub(crate) fn advance(
        &mut self,
        mut replies: Vec<(u64, Value)>,
        round: &Round,
        catalog: &Catalog,
    ) -> Progress {
        replies.sort_by_key(|(part, _)| *part);
        if Bug::QueryOmitsPartition.is_planted() && matches!(self.kind, Kind::Query(_)) {
            replies.retain(|(_, reply)| !matches!(reply, Value::Error(_)));
        }
        let replies: Vec<Value> = replies.into_iter().map(|(_, reply)| reply).collect();
        let is_error = |reply: &Value| matches!(reply, Value::Error(_));
        let took_effect = |reply: &Value| !is_error(reply) || errors::has_code(reply, "UNCERTAIN");
        self.has_written |= self.command.spec().is_write() && replies.iter().any(took_effect);
        if let Some(error) = replies.iter().find(|reply| is_error(reply) && !entry::is_wrong_partition(reply))
        {
            return self.fail(error.clone());
        }
        let is_outdated = replies.iter().any(is_error);
        if is_outdated && round.is_late {
            return self.fail(errors::repartitioning());
        }
        match &mut self.kind {
            Kind::KeyByKey { .. } => self.advance_keys(replies, catalog),
            _ if is_outdated => Progress::Stalled,
            Kind::Broadcast => self.advance_broadcast(replies, round),
            Kind::Count(count) => {
                let share = self.share.as_ref().expect("only a share is counted this way");
                let partitions = round.groups.iter().copied().zip(round.slots.iter().cloned()).collect();
                count.advance((&self.command, share), replies, partitions)
            }
            Kind::Scan { .. } => self.advance_scan(replies, &round.groups),
            Kind::Range { .. } => self.advance_range(replies, catalog),
            Kind::Query(query) => query
                .advance(&self.command, replies, self.database, catalog)
                .unwrap_or_else(|error| self.fail(error.into())),
            Kind::Slots(scan) => advance_slots(scan, replies, &round.groups),
        }
    }

    /// Whether a command whose number of rounds grows with the data has finished one since the last call.
    pub(crate) fn take_progress(&mut self) -> bool {
        match &mut self.kind {
            Kind::Slots(scan) => scan.take_progress(),
            Kind::Query(query) => core::mem::take(&mut query.has_progressed),
            _ => false,
        }
    }

    fn fail(&mut self, error: Value) -> Progress {
        if let Kind::Query(query) = &mut self.kind
            && matches!(&error, Value::Error(error) if *error == CONTENDED)
        {
            query.undo();
            return Progress::Contended;
        }
        Progress::Done(if self.has_written { partly_applied() } else { error })
    }

    /// Whether a part has changed data, or may have.
    pub(crate) fn has_written(&self) -> bool {
        self.has_written
    }

    /// Call this before each attempt, since a change of the catalog may have refused the previous one.
    pub(crate) fn begin_attempt(&mut self, supervision: Option<&mut Supervision>, shared: &mut Shared) {
        let Kind::Query(query) = &mut self.kind else { return self.consider_feeds(&shared.catalog) };
        query.restart(&self.command, self.database, supervision, shared);
    }

    /// The `TIMEOUT` of a query that has begun.
    pub(crate) fn timeout_ms(&self) -> Option<u64> {
        if let Kind::Query(query) = &self.kind { query.timeout_ms() } else { None }
    }

    /// The consumers of a feed need the flush of its partitions as one transaction. The fan-out then covers only gossip, which has none.
    fn consider_feeds(&mut self, catalog: &Catalog) {
        let name = self.command.spec().name;
        let mut fed = catalog
            .topology()
            .user_keyspaces()
            .filter(|it| it.policy.feed_bytes() > 0 && it.groups.len() > 1);
        self.is_atomic = matches!(name, "flushall" | "flushdb")
            && fed.any(|keyspace| {
                name == "flushall" || catalog.databases().number_of(keyspace) == self.database
            });
    }

    /// The flush that must follow as a transaction, if there is one.
    pub(crate) fn atomic_rest(&self) -> Option<Command> {
        self.is_atomic.then(|| self.command.clone())
    }

    /// The groups that the command covers, by id within each database.
    fn groups(&self, scope: &Scope<'_, '_>) -> Vec<GroupId> {
        let shared = &*scope.env.shared;
        let spec = self.command.spec();
        let databases =
            if spec.name == "flushall" { 0..DATABASES as u8 } else { self.database..self.database + 1 };
        // Every gossip replica takes writes, so the first reachable one stands for the group.
        let is_led_here =
            |group: &GroupId| match shared.catalog.group(*group).filter(|group| group.keeps_own_state()) {
                Some(gossip) => {
                    let mut members = gossip.replicas.iter().map(|placement| placement.node);
                    members.find(|node| *node == scope.env.id() || shared.peers.is_reachable(*node))
                        == Some(scope.env.id())
                }
                None => scope.groups.get(*group).is_some_and(|replica| replica.core.leads()),
            };
        // Chosen anew in each round: keys that change their keyspace move to higher ids, which a cursor has yet to reach.
        let mut groups = match pattern::literal_prefix(&self.command) {
            Some(prefix) => shared.catalog.routes().groups_under(self.database, &prefix),
            None => {
                databases.flat_map(|database| shared.catalog.routes().groups(database)).copied().collect()
            }
        };
        if self.is_atomic {
            groups.retain(|group| shared.catalog.group(*group).is_some_and(|group| group.keeps_own_state()));
        }
        let is_local = shared.options.local_scans && self.database == 0 && !spec.is_write();
        let default = shared.catalog.database(shared.catalog.databases().default_number());
        let Some(default) = default.filter(|_| is_local) else { return groups };
        // Cluster clients ask only the leaders of `default`, so the first of those answers for the other keyspaces.
        let covers_others = default.groups.first().is_some_and(is_led_here);
        let is_default =
            |group: &GroupId| shared.catalog.group(*group).is_some_and(|group| group.keyspace == default.id);
        groups.retain(|group| if is_default(group) { is_led_here(group) } else { covers_others });
        groups
    }

    fn advance_broadcast(&mut self, mut replies: Vec<Value>, round: &Round) -> Progress {
        if replies.is_empty() {
            let parts: Vec<_> = round.groups.iter().map(|group| (*group, self.command.clone())).collect();
            return match parts.is_empty() {
                true => Progress::Done(Partition::new([0; 16]).apply(1, 0, 0, &self.command)),
                false => Progress::Send(parts),
            };
        }
        Progress::Done(match self.command.spec().name {
            "dbsize" => Value::Integer(replies.iter().map(integer).sum()),
            "keys" if let Some(share) = &self.share => concatenate(
                replies.into_iter().map(|keys| Value::Array(share::select(share, keys))).collect(),
            ),
            "keys" => concatenate(replies),
            "randomkey" => {
                replies.retain(|reply| !reply.is_null());
                // A key of another share is better than none, which would claim that this one is empty.
                let is_own = |key: &Value| {
                    self.share.as_ref().zip(key.as_bytes()).is_some_and(|(share, key)| share.contains(key))
                };
                if replies.iter().any(is_own) {
                    replies.retain(is_own);
                }
                let draw = round.now_ns.wrapping_mul(0x9E37_79B9_7F4A_7C15) >> 32;
                (draw as usize).checked_rem(replies.len()).map_or(Value::Null, |at| replies.swap_remove(at))
            }
            _ => Value::ok(),
        })
    }

    fn advance_scan(&mut self, mut replies: Vec<Value>, groups: &[GroupId]) -> Progress {
        let Kind::Scan { start, group, position, rounds } = &mut self.kind else {
            unreachable!("matched by the caller")
        };
        if let Some(reply) = replies.pop() {
            let mut fields = elements(reply).into_iter();
            let next = fields
                .next()
                .and_then(|cursor| number(cursor.as_bytes()?))
                .filter(|next| *next < 1 << CURSOR_BITS);
            match &self.share {
                Some(share) => self.items.extend(fields.flat_map(|keys| share::select(share, keys))),
                None => self.items.extend(fields.flat_map(elements)),
            }
            *position = next.unwrap_or(0);
            group.0 += u64::from(*position == 0);
            *rounds += 1;
        }
        let next = groups.iter().find(|next| **next >= *group);
        if let Some(next) = next.filter(|next| **next > *group) {
            *group = *next;
            *position = 0;
        }
        let cursor = next.map_or(0, |_| scan_cursor::encode(*group, *position));
        let has_enough = *position > 0 || self.items.len() >= SCAN_KEYS || *rounds >= SCAN_ROUNDS;
        // A rounded cursor may not have moved.
        if next.is_none() || (*rounds > 0 && has_enough && cursor > *start) {
            let keys = Value::Array(core::mem::take(&mut self.items));
            return Progress::Done(Value::Array(vec![Value::bulk(cursor.to_string()), keys]));
        }
        let position = position.to_string();
        let arguments = [position.as_bytes()].into_iter().chain(self.command.arguments().iter().skip(2));
        Progress::Send(vec![(*group, with_arguments(&self.command, arguments))])
    }

    fn advance_range(&mut self, replies: Vec<Value>, catalog: &Catalog) -> Progress {
        let Kind::Range { groups, answered } = &mut self.kind else { unreachable!("matched by the caller") };
        let (planned, count) = match plan_range(&self.command, catalog) {
            Ok(plan) => plan,
            Err(error) => return Progress::Done(error),
        };
        *answered += replies.len();
        self.items.extend(replies.into_iter().flat_map(elements));
        self.items.truncate(count);
        // After a split it starts over.
        if planned != *groups {
            *groups = planned;
            *answered = 0;
            self.items.clear();
        }
        match groups.get(*answered).copied().filter(|_| self.items.len() < count) {
            Some(group) => Progress::Send(vec![(group, self.command.clone())]),
            None => Progress::Done(Value::Array(core::mem::take(&mut self.items))),
        }
    }

    fn advance_keys(&mut self, replies: Vec<Value>, catalog: &Catalog) -> Progress {
        let Kind::KeyByKey { is_begun, pending, planned, sent, total } = &mut self.kind else {
            unreachable!("matched by the caller")
        };
        if !core::mem::replace(is_begun, true) {
            pending.extend(0..self.command.keys().count());
            self.items
                .resize(if self.command.spec().name == "mget" { pending.len() } else { 0 }, Value::Null);
        }
        assert!(replies.len() == sent.len(), "each part is answered once");
        let had_round = !sent.is_empty();
        for (positions, reply) in sent.drain(..).zip(replies) {
            match reply {
                Value::Error(_) => pending.extend(positions),
                Value::Integer(count) => *total += count,
                values => {
                    positions.into_iter().zip(elements(values)).for_each(|(at, value)| self.items[at] = value)
                }
            }
        }
        if had_round && !pending.is_empty() {
            return Progress::Stalled;
        }
        let key = |position: usize| self.command.argument(position + 1).unwrap_or_default();
        let mut parts: SortedMap<GroupId, Vec<usize>> = SortedMap::new();
        for position in pending.drain(..) {
            // Without a group the database was dropped, and the key with it.
            if let Some(group) = catalog.resolve(self.database, key(position)) {
                parts.entry(group).or_default().push(position);
            }
        }
        planned.extend(parts);
        if planned.is_empty() {
            let values = core::mem::take(&mut self.items);
            return Progress::Done(if values.is_empty() {
                Value::Integer(*total)
            } else {
                Value::Array(values)
            });
        }
        let mut commands = Vec::new();
        let mut keys = 0;
        while let Some((group, positions)) = planned.pop_front_if(|_| keys < ROUND_KEYS) {
            keys += positions.len();
            commands.push((group, with_arguments(&self.command, positions.iter().copied().map(key))));
            sent.push(positions);
        }
        Progress::Send(commands)
    }
}

fn advance_slots(scan: &mut SlotScan, replies: Vec<Value>, groups: &[GroupId]) -> Progress {
    for reply in replies {
        let mut fields = elements(reply).into_iter();
        let cursor = fields.next();
        scan.add_page(
            cursor.as_ref().and_then(Value::as_bytes).unwrap_or(b"0"),
            fields.flat_map(elements).collect(),
        );
    }
    match scan.next_page(groups) {
        Some(part) => Progress::Send(vec![part]),
        None => Progress::Done(scan.finish()),
    }
}

/// The partitions that a `KEYRANGE` touches, in the order of its reply, and the most keys that it returns.
fn plan_range(command: &Command, catalog: &Catalog) -> Result<(Vec<GroupId>, usize), Value> {
    let keyspace = catalog.topology().user_keyspace(command.argument(1).unwrap_or_default());
    let keyspace = keyspace
        .filter(|keyspace| keyspace.state == KeyspaceState::Active)
        .ok_or(Value::error("ERR", "no such keyspace"))?;
    if keyspace.policy.partitioning != Partitioning::Range {
        return Err(Value::error(
            "UNSUPPORTED",
            "KEYRANGE needs a keyspace with PARTITIONING range; use SCAN for others",
        ));
    }
    let query = KeyRangeQuery::parse(command, keyspace.policy.order.into()).map_err(Value::Error)?;
    let overlaps = |group: &GroupId| matches!(catalog.group(*group).map(|group| &group.span), Some(Span::Range { start, end }) if query.overlaps(Some(start), end.as_ref()));
    let mut groups: Vec<GroupId> = keyspace.groups.iter().copied().filter(overlaps).collect();
    if query.is_reverse() {
        groups.reverse();
    }
    Ok((groups, query.count()))
}

fn with_arguments<'a>(command: &Command, arguments: impl Iterator<Item = &'a [u8]>) -> Command {
    let parts: Vec<&[u8]> = [command.spec().name.as_bytes()].into_iter().chain(arguments).collect();
    let mut part = Command::from_parts(&parts).expect("a part keeps at least one key or the cursor");
    part.inherit_from(command);
    part
}

fn number(text: &[u8]) -> Option<u64> {
    str::from_utf8(text).ok()?.parse().ok()
}

fn integer(reply: &Value) -> i64 {
    if let Value::Integer(number) = reply { *number } else { 0 }
}

/// Joins lists of keys without decoding the long ones.
fn concatenate(lists: Vec<Value>) -> Value {
    let mut count = 0;
    let mut text = bytes::BytesMut::new();
    for list in lists {
        if let Value::Bulks(bulks) = &list {
            count += bulks.len();
            text.extend_from_slice(bulks.text());
            continue;
        }
        for key in elements(list) {
            count += 1;
            encode_bulk(key.as_bytes().unwrap_or_default(), &mut text);
        }
    }
    Value::Bulks(Bulks::of_text(count, &text))
}

/// Whether a keyspace without transactions still serves the command across partitions.
pub fn goes_key_by_key(command: &Command) -> bool {
    matches!(command.spec().name, "mget" | "del" | "unlink" | "exists" | "touch")
}
