//! Decides which partitions a request touches, and whether they can commit together.

use bytes::Bytes;
use keypact_catalog::{
    Atomicity, Catalog, DATABASES, Feature, GroupDescriptor, MANIFEST, Partitioning, Replication,
};
use keypact_coordination::two_phase_commit::{Lock, Mode};
use keypact_data::Command;
use keypact_data::transaction::{Layout, Program, Request};
use keypact_protocol::GroupId;
use keypact_resp::Value;
use keypact_router::goes_key_by_key;
use keypact_support::sorted::SortedMap;

use super::message::Claim;
use super::{DEPENDENT_COMMANDS_MAX, LOCKS_MAX, PARTITIONS_MAX};

pub(super) struct Plan {
    pub(super) program: Program,
    pub(super) claims: SortedMap<GroupId, Claim>,
    /// Otherwise each partition gets its share as one entry of its own.
    pub(super) needs_locks: bool,
    /// The groups that check and record the token, each with the key that the record belongs to.
    pub(super) token_keys: Vec<(GroupId, Bytes)>,
}

pub(super) enum Obstacle {
    /// This database must be created first.
    NoDatabase(u8),
    Refused(Value),
}

struct Routes<'a> {
    catalog: &'a Catalog,
    missing: Option<u8>,
    /// See [`is_lone_flush`].
    skips_gossip: bool,
}

impl Layout for Routes<'_> {
    fn group_of(&mut self, database: u8, key: &[u8]) -> GroupId {
        self.catalog.resolve(database, key).unwrap_or_else(|| {
            self.missing = Some(database);
            MANIFEST
        })
    }

    fn groups(&self, database: Option<u8>) -> Vec<GroupId> {
        let databases = database.map_or(0..DATABASES as u8, |database| database..database + 1);
        let groups = databases.flat_map(|database| self.catalog.routes().groups(database)).copied();
        let is_gossip = |group| self.catalog.group(group).is_some_and(|group| group.keeps_own_state());
        groups.filter(|group| !(self.skips_gossip && is_gossip(*group))).collect()
    }

    fn is_partitioned(&self, group: GroupId) -> bool {
        self.catalog
            .group(group)
            .and_then(|group| self.catalog.keyspace(group.keyspace))
            .is_some_and(|keyspace| keyspace.groups.len() > 1)
    }
}

impl Routes<'_> {
    fn is_durable(&self, group: GroupId) -> bool {
        self.catalog.group(group).is_some_and(|group| group.policy.supports_transactions())
    }

    fn first_durable_key(&mut self, request: &Request) -> Option<(GroupId, Bytes)> {
        for (database, command) in &request.commands {
            for key in command.keys() {
                let group = self.group_of(*database, key);
                if self.is_durable(group) {
                    return Some((group, Bytes::copy_from_slice(key)));
                }
            }
        }
        None
    }
}

pub(super) fn plan(request: &Request, catalog: &Catalog) -> Result<Plan, Obstacle> {
    let mut routes = Routes { catalog, missing: None, skips_gossip: is_lone_flush(request) };
    let program = Program::new(request, &mut routes).map_err(|error| Obstacle::Refused(error.into()))?;
    let mut claims: SortedMap<GroupId, Claim> = SortedMap::new();
    program.for_each_lock(&mut |group, lock, grows| {
        let claim = claims.entry(group).or_default();
        claim.is_whole |= lock.is_none();
        claim.grows |= grows;
        claim.keys.extend(lock);
    });
    for watch in &request.watches {
        for key in &watch.keys {
            let claim = claims.entry(routes.group_of(watch.database, key)).or_default();
            claim.keys.push(Lock { key: key.clone(), mode: Mode::Shared });
            if claim.watches.last() != Some(&watch.id) {
                claim.watches.push(watch.id);
            }
        }
    }
    let mut token_keys = Vec::new();
    if let Some((token, (database, key))) = request.token.as_ref().zip(request.first_key()) {
        let group = routes.group_of(database, key);
        claims.entry(group).or_default().token = Some(token.clone());
        token_keys.push((group, Bytes::copy_from_slice(key)));
    }
    if let Some(database) = routes.missing {
        return Err(Obstacle::NoDatabase(database));
    }
    let needs_locks = needs_locks(request, &program, &claims, catalog).map_err(Obstacle::Refused)?;
    // An asynchronous failover can lose the token, and a repeat must not apply the other partitions' writes again.
    if needs_locks
        && token_keys.first().is_some_and(|(group, _)| !routes.is_durable(*group))
        && let Some((group, key)) = routes.first_durable_key(request)
        && let Some(claim) = claims.get_mut(&group)
    {
        claim.token.clone_from(&request.token);
        token_keys.push((group, key));
    }
    for claim in claims.values_mut().filter(|_| needs_locks) {
        claim.keys.sort_unstable_by(|a, b| (&a.key, b.mode).cmp(&(&b.key, a.mode)));
        claim.keys.dedup_by(|later, first| later.key == first.key);
    }
    if claims.len() > PARTITIONS_MAX
        || program.dependent_commands() > DEPENDENT_COMMANDS_MAX
        || (needs_locks && claims.values().map(|claim| claim.keys.len()).sum::<usize>() > LOCKS_MAX)
    {
        let text = format!(
            "a transaction across partitions is limited to {LOCKS_MAX} keys, {PARTITIONS_MAX} partitions and \
             {DEPENDENT_COMMANDS_MAX} commands that move data between partitions; nothing was applied"
        );
        return Err(Obstacle::Refused(Value::error("ERR", text)));
    }
    Ok(Plan { program, claims, needs_locks, token_keys })
}

/// Whether it has a flush, a `DBSIZE` or a scan.
pub(super) fn covers_keyspace(request: &Request) -> bool {
    request.commands.iter().any(|(_, command)| command.spec().is_keyspace_wide())
}

/// Whether it is a flush outside `MULTI`. The router sends one here for the sake of a feed, after it has flushed gossip.
fn is_lone_flush(request: &Request) -> bool {
    let is_flush = |command: &Command| matches!(command.spec().name, "flushall" | "flushdb");
    request.is_single && request.commands.iter().all(|(_, command)| is_flush(command))
}

fn needs_locks(
    request: &Request,
    program: &Program,
    claims: &SortedMap<GroupId, Claim>,
    catalog: &Catalog,
) -> Result<bool, Value> {
    if is_lone_flush(request) {
        return Ok(true);
    }
    let groups = claims.keys().filter_map(|group| catalog.group(*group));
    let weak: Vec<&GroupDescriptor> = groups.filter(|group| !group.policy.supports_transactions()).collect();
    let refuse = |group: &GroupDescriptor, reason: &str| {
        let name = catalog.keyspace(group.keyspace).map_or("", |keyspace| &keyspace.name);
        Value::error("UNSUPPORTED", format!("keyspace {name} {reason}; nothing was applied"))
    };
    // Without locks, only the share that runs first can stop the others.
    let conditions: usize =
        claims.values().map(|claim| claim.watches.len().max(claim.token.iter().len())).sum();
    // Each share records the token under its first key, so a repeat must divide into the same shares, each with a key.
    let relocates = catalog.supports(Feature::Relocations);
    let is_range =
        |id: GroupId| catalog.group(id).is_some_and(|group| group.policy.partitioning == Partitioning::Range);
    let may_split = |id: GroupId| relocates || is_range(id);
    let may_miss_token =
        request.token.is_some() && claims.iter().any(|(id, claim)| claim.keys.is_empty() || may_split(*id));
    // A share that a relocation turns away is divided again, which would repeat a flush in the other partitions.
    let may_repeat_flush = relocates
        && claims.len() > 1
        && covers_keyspace(request)
        && weak.iter().all(|group| group.policy.replication != Replication::Gossip);
    let is_divisible = program.is_independent() && conditions <= 1 && !may_miss_token && !may_repeat_flush;
    if weak.is_empty() {
        return Ok(claims.len() > 1 || !is_divisible || request.token.is_some());
    }
    let is_exempt = claims.len() == 1
        || (request.is_single && request.commands.iter().all(|(_, command)| goes_key_by_key(command)));
    if let Some(group) =
        weak.iter().find(|group| !is_exempt && group.policy.atomicity() != Atomicity::Partition)
    {
        let reason =
            "cannot take part in a transaction across partitions; keep the keys in one partition with {tags}";
        let lacks_locks = !is_divisible && group.policy.replication == Replication::Gossip;
        return Err(refuse(
            group,
            &[reason, if lacks_locks { "" } else { ", or set ATOMICITY partition" }].concat(),
        ));
    }
    // Partitions that promise atomicity with each other keep it, whatever else takes part.
    let needs_locks = !is_divisible || (!is_exempt && claims.len() - weak.len() > 1);
    match weak.iter().find(|group| group.policy.replication == Replication::Gossip) {
        Some(group) if request.token.is_some() => {
            Err(refuse(group, "uses gossip, which does not support ONCE"))
        }
        Some(group) if needs_locks => Err(refuse(
            group,
            "uses gossip, which has no locks, and this transaction's partitions depend on each other",
        )),
        _ => Ok(needs_locks),
    }
}
