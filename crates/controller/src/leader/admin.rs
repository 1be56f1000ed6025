//! Turns the `KEYSPACE` subcommands that need the catalog's leader into catalog changes.

use keypact_catalog::{
    Catalog, Change, DEFAULT_KEYSPACE, Destination, Feature, GroupDescriptor, KeyspaceDescriptor, KeyspaceId,
    KeyspaceState, NAME_BYTES_MAX, Options, PlacementState, Policy, RegionalCoordinator, Replication,
    SYSTEM_DATABASE, Span, Swap, SwapStep, System, Table, host_name, number, quoted,
};
use keypact_protocol::{GroupId, NodeId};
use keypact_resp::Value;
use keypact_router::Services;
use keypact_support::sorted::{SortedMap, SortedSet};
use keypact_support::unknown_variant;
use keypact_support::wording::{agreeing, counted};

use super::fencing::Fencing;
use super::relocations::assessment::Assessment;
use super::relocations::{blueprints, commands, dry_run};
use super::transfers::{current_leader, displaced_leader, unreported_leader};
use super::{Shared, consumers, coordinators, keyspaces, moves};
use crate::commands::info::{find_keyspace, stored_policy};
use crate::commands::reply::{integer, map, node_ids, optional, text};
use crate::membership::members::removal_obstacle;
use crate::message::Message;
use crate::placement::{Moves, has_movable_leader, target_nodes};

/// What must hold before a request is answered.
#[derive(Clone, Debug)]
pub(super) enum Goal {
    Committed,
    Active {
        name: String,
        failure: Option<String>,
    },
    Dropped(KeyspaceId),
    Altered(KeyspaceId),
    Relocated(commands::Awaited),
    /// The split of this group, at cluster version 2, has ended.
    Split(GroupId),
    Failover(Vec<(GroupId, Option<NodeId>)>),
    Swapped(Swap),
    /// The wait begins once the new epoch is committed.
    Fenced(Destination, Option<Fencing>),
}

pub(super) struct Decision {
    pub(super) changes: Vec<Change>,
    pub(super) goal: Goal,
    /// The reply if all goes well.
    pub(super) reply: Value,
    /// Must pass first. The request is then decided again.
    pub(super) assessment: Option<Box<Assessment>>,
}

impl Decision {
    pub(super) fn reply(reply: Value) -> Decision {
        Decision { changes: Vec::new(), goal: Goal::Committed, reply, assessment: None }
    }

    fn change(change: Change, goal: Goal) -> Decision {
        Decision { changes: vec![change], goal, ..Decision::reply(Value::ok()) }
    }
}

/// `words` begin with the subcommand. An error means that nothing changed.
pub(super) fn decide(
    cx: &mut Services<'_>,
    shared: &mut Shared,
    words: &[&[u8]],
) -> Result<Decision, String> {
    let (subcommand, arguments) = words.split_first().ok_or("syntax error")?;
    let catalog = cx.catalog();
    match (subcommand.to_ascii_lowercase().as_slice(), arguments) {
        (b"create", [name, options @ ..]) => create_or_adopt(cx, shared, name, options),
        (b"alter", [name, word]) if word.eq_ignore_ascii_case(b"CANCEL") => {
            commands::cancel(catalog, find_keyspace(catalog, name)?)
        }
        (b"alter", [name, options @ ..]) => {
            alter(cx, shared, active(catalog, name)?, &Options::parse(options)?)
        }
        (b"drop", [name, word, mode @ ..]) if word.eq_ignore_ascii_case(b"KEEP") && *name != b"default" => {
            match Mode::parse(mode) {
                Ok(mode @ (Mode::Run | Mode::DryRun)) => {
                    commands::keep(cx, shared, active(catalog, name)?, mode == Mode::DryRun)
                }
                _ => Err("syntax error: only DRYRUN may follow KEEP".to_owned()),
            }
        }
        (b"merge", [name, point @ ..]) if point.len() <= 1 => {
            commands::merge(cx, shared, active(catalog, name)?, point.first().copied())
        }
        (b"drop", [name]) if let Some(keyspace) = RegionalCoordinator::find(catalog, name) => {
            coordinators::check_drop(catalog, shared, keyspace)?;
            Ok(Decision::change(Change::Drop(keyspace.id), Goal::Dropped(keyspace.id)))
        }
        (b"drop", [name] | [name @ b"default", ..]) => drop_keyspace(cx, find_keyspace(catalog, name)?),
        (b"losses", [name]) => Ok(Decision::reply(losses(shared, active(catalog, name)?))),
        (b"failover", [name, options @ ..]) => {
            let keyspace = active(catalog, name)?.clone();
            failover(cx, shared, &keyspace, options)
        }
        (b"split", [name, point]) => split(cx, shared, active(catalog, name)?, point),
        (b"move", [name, index, from, to]) => {
            let group = partition(catalog, active(catalog, name)?, index)?;
            move_replica(catalog, group, member(catalog, from)?, member(catalog, to)?)
        }
        (b"rebalance", mode) => Ok(rebalance(cx, shared, Mode::parse(mode)?)),
        (b"drain", [_, others @ ..]) => {
            let count =
                1 + others.iter().take_while(|word| word.first().is_some_and(u8::is_ascii_digit)).count();
            let (nodes, mode) = arguments.split_at(count);
            let nodes: SortedSet<NodeId> =
                nodes.iter().map(|node| member(catalog, node)).collect::<Result<_, _>>()?;
            drain(cx, shared, Vec::from_iter(nodes), Mode::parse(mode)?)
        }
        (b"moves", []) => {
            let moves = describe_moves(cx, shared, shared.planner(catalog).repair(), false);
            Ok(Decision::reply(Value::Array([moves, super::relocations::rows(cx, shared)].concat())))
        }
        (b"nodes", []) => Ok(Decision::reply(describe_nodes(cx, shared))),
        _ => Err("syntax error".to_owned()),
    }
}

fn new_policy(catalog: &Catalog, options: &Options<'_>) -> Result<Policy, String> {
    let mut policy = options.create()?;
    if !options.has("FEED") {
        consumers::add_feed(catalog, &mut policy);
    }
    Ok(policy)
}

fn create_or_adopt(
    cx: &Services<'_>,
    shared: &mut Shared,
    name: &[u8],
    options: &[&[u8]],
) -> Result<Decision, String> {
    let catalog = cx.catalog();
    let name = valid_name(catalog, name)?;
    let options = Options::parse(options)?;
    let home = free_home(catalog, options.database()?)?;
    let policy = new_policy(catalog, &options)?;
    match (options.has("ADOPT"), options.has("DRYRUN")) {
        (true, _) if options.has("DATABASE") => {
            Err("ADOPT takes over a prefix; a database that has keys is a keyspace already".to_owned())
        }
        (true, is_dry_run) => commands::adopt(cx, shared, (&name, policy), is_dry_run),
        (false, true) => Err("DRYRUN needs ADOPT".to_owned()),
        (false, false) => {
            cx.known_indexes().check_policy(catalog, &policy, |database, index| {
                catalog.databases().home_of(database) == home
                    && (home != 0 || index.overlaps(format!("{name}:").as_bytes()))
            })?;
            create(catalog, shared, name, home, policy)
        }
    }
}

fn drop_keyspace(cx: &Services<'_>, keyspace: &KeyspaceDescriptor) -> Result<Decision, String> {
    let catalog = cx.catalog();
    // Its prefix returns to `default`.
    if let Some(default) = catalog.keyspace(DEFAULT_KEYSPACE).filter(|_| keyspace.prefix().is_some()) {
        commands::check_indexes(cx, &keyspace.name, &default.policy)?;
    }
    let id = keyspace.id;
    let goal = Goal::Dropped(keyspace.id);
    match id {
        DEFAULT_KEYSPACE => Err("keyspace 'default' cannot be dropped".to_owned()),
        // A repeated request must not end the wait for the readers.
        _ if keyspace.is_closed() => Ok(Decision { goal, ..Decision::reply(Value::ok()) }),
        _ if consumers::must_close(catalog, keyspace) => Ok(Decision::change(Change::Close(id), goal)),
        _ => Ok(Decision::change(Change::Drop(id), goal)),
    }
}

fn valid_name(catalog: &Catalog, name: &[u8]) -> Result<String, String> {
    let is_allowed = |byte: &u8| byte.is_ascii_alphanumeric() || b"_-.".contains(byte);
    if !(1..=NAME_BYTES_MAX).contains(&name.len()) || !name.iter().all(is_allowed) {
        return Err(format!(
            "a keyspace name has 1 to {NAME_BYTES_MAX} ASCII letters, digits, '_', '-' or '.', unlike {}",
            quoted(name)
        ));
    }
    // These are no names in a URL or a path. Releases allowed them, so a restore may still create them.
    let is_restoring = catalog.tables().rows(Table::Backup).next().is_some();
    if matches!(name, b"." | b"..") && !is_restoring {
        return Err(format!("a keyspace cannot be named {}", quoted(name)));
    }
    // Status and metrics name groups after their keyspaces.
    if name == b"catalog" {
        return Err("the name 'catalog' is reserved".to_owned());
    }
    Ok(String::from_utf8_lossy(name).into_owned())
}

fn active<'a>(catalog: &'a Catalog, name: &[u8]) -> Result<&'a KeyspaceDescriptor, String> {
    let keyspace =
        Some(find_keyspace(catalog, name)?).filter(|keyspace| keyspace.state == KeyspaceState::Active);
    keyspace.ok_or_else(|| format!("keyspace {} is being created, adopted or dropped", quoted(name)))
}

fn member(catalog: &Catalog, word: &[u8]) -> Result<NodeId, String> {
    let node = str::from_utf8(word).ok().and_then(|word| word.parse().ok()).map(NodeId);
    node.filter(|node| catalog.roster().node(*node).is_some())
        .ok_or_else(|| format!("no node has the id {}", quoted(word)))
}

fn partition<'a>(
    catalog: &'a Catalog,
    keyspace: &KeyspaceDescriptor,
    index: &[u8],
) -> Result<&'a GroupDescriptor, String> {
    let index = number("the partition", index, 0, keyspace.groups.len() as u64 - 1)?;
    Ok(catalog.group(keyspace.groups[index as usize]).expect("an active keyspace has all its groups"))
}

/// The home of a new keyspace that is to be this database, or with 0, to own a prefix.
fn free_home(catalog: &Catalog, database: u8) -> Result<u8, String> {
    let default = catalog.databases().default_number();
    match catalog.database(database) {
        _ if database == 0 && default != 0 => Err(format!(
            "only the database of 'default' has prefixes, and SWAPDB has made that database {default}; swap it back first"
        )),
        Some(owner) if database > 0 => {
            Err(format!("database {database} is already keyspace '{}'", owner.name))
        }
        _ => Ok(catalog.databases().home_of(database)),
    }
}

pub(super) fn swap(catalog: &Catalog, databases: [u8; 2]) -> Decision {
    let swap = Swap { id: catalog.revision(), databases };
    Decision::change(Change::Swap(SwapStep::Begin(swap)), Goal::Swapped(swap))
}

fn create(
    catalog: &Catalog,
    shared: &Shared,
    name: String,
    database: u8,
    policy: Policy,
) -> Result<Decision, String> {
    catalog.topology().check_create(&name, database, policy.partitions)?;
    catalog.cluster_version().check_gossip_eviction(&policy)?;
    catalog.cluster_version().check_options(&policy)?;
    let planner = shared.planner(catalog);
    // The cluster's own keyspaces make do with the nodes that exist.
    let policy = if database == SYSTEM_DATABASE { policy } else { planner.fit(policy)? };
    let layout = planner.layout(&name, policy);
    shared.check_layout(&layout)?;
    if database == 0 {
        keyspaces::check_default(catalog, shared)?;
    }
    let goal = Goal::Active { name: name.clone(), failure: None };
    Ok(Decision::change(Change::Create { name, database, layout }, goal))
}

/// `None` unless the catalog has the keyspace that these words of `KEYSPACE CREATE` describe.
pub(super) fn resume_create(catalog: &Catalog, words: &[Vec<u8>]) -> Option<Decision> {
    let words: Vec<&[u8]> = words.iter().map(Vec::as_slice).collect();
    let keyspace = catalog.topology().user_keyspace(words.get(1)?)?;
    let options = Options::parse(&words[2..]).ok()?;
    let mut policy = new_policy(catalog, &options).ok()?;
    policy.split_points.clear();
    let goal = Goal::Active { name: keyspace.name.clone(), failure: None };
    (policy == keyspace.policy && options.database() == Ok(catalog.databases().number_of(keyspace)))
        .then(|| Decision { goal, ..Decision::reply(Value::ok()) })
}

/// Creates the keyspace of a database on its first write.
pub(super) fn create_database(cx: &Services<'_>, shared: &Shared, database: u8) -> Result<Decision, String> {
    let catalog = cx.catalog();
    let home = cx.catalog().databases().home_of(database);
    if let Some(existing) = catalog.topology().keyspaces().find(|keyspace| keyspace.database == home) {
        let goal = Goal::Active { name: existing.name.clone(), failure: None };
        return Ok(Decision { goal, ..Decision::reply(Value::ok()) });
    }
    let mut name = format!("db{database}");
    while catalog.topology().user_keyspace(name.as_bytes()).is_some() {
        name.push('_');
    }
    let mut policy = Policy::default();
    policy.reads = cx.options().config.reads.into();
    if let Some(default) = catalog.keyspace(DEFAULT_KEYSPACE).filter(|it| !it.policy.geography().is_empty()) {
        // No operator chose where this database is, so it must not leave the regions of `default`.
        (policy.replicas, *policy.geography_mut()) =
            (default.policy.replicas, default.policy.geography().clone());
        if shared.planner(catalog).fit(policy.clone()).is_err() {
            (policy.replicas, *policy.geography_mut()) = Default::default();
            policy.geography_mut().regions = default.policy.regions().to_vec();
        }
    }
    // A reader of all feeds expects the keys of every database.
    policy
        .set_feed_bytes(catalog.keyspace(DEFAULT_KEYSPACE).map_or(0, |default| default.policy.feed_bytes()));
    consumers::add_feed(catalog, &mut policy);
    create(catalog, shared, name, home, policy)
}

pub(super) fn create_system(catalog: &Catalog, shared: &Shared, system: System) -> Result<Decision, String> {
    let name = system.name().to_owned();
    if catalog.topology().keyspace_named(&name).is_some() {
        return Ok(Decision { goal: Goal::Active { name, failure: None }, ..Decision::reply(Value::ok()) });
    }
    create(catalog, shared, name, SYSTEM_DATABASE, Policy::default())
}

fn alter(
    cx: &Services<'_>,
    shared: &Shared,
    keyspace: &KeyspaceDescriptor,
    options: &Options<'_>,
) -> Result<Decision, String> {
    let catalog = cx.catalog();
    let current = stored_policy(cx, keyspace);
    let changed = options.alter(&current)?;
    if changed.needs_copy_from(&current) {
        commands::require_support(
            catalog,
            "a change of REPLICATION, PARTITIONING, PARTITIONS, ORDER, SPLIT or DURABILITY",
        )?;
        catalog.cluster_version().check_options(&changed)?;
        return commands::begin(
            cx,
            shared,
            blueprints::alter(catalog, shared, keyspace, changed)?,
            options.has("DRYRUN"),
        );
    }
    let mut policy = options.alter(&keyspace.policy)?;
    catalog.cluster_version().check_gossip_eviction(&policy)?;
    catalog.cluster_version().check_options(&policy)?;
    if options.has("REPLICAS") || options.has("ACKS") || policy.geography() != keyspace.policy.geography() {
        policy = shared.planner(catalog).fit(policy)?;
    }
    if options.has("DRYRUN") {
        policy.reads = changed.reads;
        let nodes = shared.planner(catalog).capacity(&policy);
        return Ok(Decision::reply(dry_run::in_place(cx, keyspace, &policy, nodes)));
    }
    Ok(Decision::change(
        Change::Alter { keyspace: keyspace.id, policy, sets_reads: options.has("READS") },
        Goal::Altered(keyspace.id),
    ))
}

fn losses(shared: &Shared, keyspace: &KeyspaceDescriptor) -> Value {
    let mut all = Vec::new();
    for (index, group) in keyspace.groups.iter().enumerate() {
        for mut loss in shared.roles.losses(*group) {
            if let Value::Map(fields) = &mut loss {
                fields.insert(0, (text("partition"), integer(index)));
            }
            all.push(loss);
        }
    }
    Value::Array(all)
}

#[warn(clippy::wildcard_enum_match_arm)]
fn failover(
    cx: &mut Services<'_>,
    shared: &mut Shared,
    keyspace: &KeyspaceDescriptor,
    options: &[&[u8]],
) -> Result<Decision, String> {
    let catalog = cx.catalog();
    let mut groups: Vec<&GroupDescriptor> =
        keyspace.groups.iter().filter_map(|group| catalog.group(*group)).collect();
    let mut to = None;
    let mut force = false;
    let mut words = options.iter();
    while let Some(word) = words.next() {
        match word.to_ascii_uppercase().as_slice() {
            b"PARTITION" => {
                groups = vec![partition(catalog, keyspace, words.next().ok_or("PARTITION needs a value")?)?]
            }
            b"TO" => to = Some(member(catalog, words.next().ok_or("TO needs a value")?)?),
            b"FORCE" => force = true,
            _ => return Err(format!("unknown option {}; see KEYSPACE HELP", quoted(word))),
        }
    }
    let is_raft = match keyspace.policy.replication {
        Replication::Raft if force => {
            return Err("FORCE applies to leader-follower keyspaces only".to_owned());
        }
        Replication::Raft => true,
        Replication::LeaderFollower | Replication::Chain => false,
        Replication::Gossip => return Err("gossip keyspaces have no leader".to_owned()),
        _ => unknown_variant(),
    };
    to.filter(|_| !force).map_or(Ok(()), |to| check_home(catalog, &keyspace.policy, to))?;
    groups.retain(|group| to.is_none() || current_leader(&shared.nodes, group) != to);
    let mut goals = Vec::new();
    for group in groups {
        let unreported = unreported_leader(cx, &shared.nodes, group.id);
        if let Some(to) = to.filter(|_| to == unreported) {
            // Replaces a transfer that waits for the report.
            shared.transfers.begin(cx, group.id, to);
            continue;
        }
        let leader = current_leader(&shared.nodes, group).or(unreported).filter(|_| !force);
        goals.push((group.id, choose_successor(cx, shared, group, leader, to)?));
    }
    for (begun, &(group, successor)) in goals.iter().enumerate() {
        if let Some(successor) = successor.filter(|_| is_raft) {
            shared.transfers.begin(cx, group, successor);
            if let Some(leader) = unreported_leader(cx, &shared.nodes, group) {
                Message::Transfer(group, successor).send(cx, leader);
            }
        } else if let Some(Err(reason)) =
            shared.roles.with(cx, group, |controller, cx| controller.failover(successor, force, cx))
        {
            return Err(if begun == 0 {
                reason
            } else {
                let are = agreeing(begun, "is", "are");
                format!("{reason}; {} {are} failing over", counted(begun, "earlier partition"))
            });
        }
    }
    let goals = goals.into_iter().map(|(group, successor)| (group, successor.filter(|_| is_raft))).collect();
    Ok(Decision { goal: Goal::Failover(goals), ..Decision::reply(Value::ok()) })
}

/// Returns `None` if the choice is left to the group's controller, which knows the replicas that have caught up.
fn choose_successor(
    cx: &Services<'_>,
    shared: &Shared,
    group: &GroupDescriptor,
    leader: Option<NodeId>,
    to: Option<NodeId>,
) -> Result<Option<NodeId>, String> {
    let running = group.staying().map(|placement| placement.node).filter(|node| shared.nodes.is_alive(*node));
    let (unbuilt, eligible): (Vec<NodeId>, Vec<NodeId>) =
        running.filter(|node| to.map_or(Some(*node) != leader, |to| *node == to)).partition(|node| {
            leader.is_some_and(|leader| cx.peers().builds.refuses_transfer(group, *node, leader))
        });
    match (eligible.first(), unbuilt.first(), to) {
        (Some(_), None, None) if group.policy.replication != Replication::Raft => Ok(None),
        (Some(node), ..) => Ok(Some(*node)),
        (None, Some(node), _) => Err(format!("node {} has not built its search indexes yet", node.0)),
        (None, None, Some(to)) => {
            Err(format!("node {} is down or lacks a replica of a chosen partition", to.0))
        }
        (None, None, None) => Err("no other replica is running".to_owned()),
    }
}

fn check_home(catalog: &Catalog, policy: &Policy, leader: NodeId) -> Result<(), String> {
    match policy.home().filter(|home| catalog.locations().region_of(leader) != *home) {
        Some(home) => {
            Err(format!("node {} is outside HOME {home}, where leaders return; alter HOME instead", leader.0))
        }
        None => Ok(()),
    }
}

fn split(
    cx: &Services<'_>,
    shared: &Shared,
    keyspace: &KeyspaceDescriptor,
    point: &[u8],
) -> Result<Decision, String> {
    let catalog = cx.catalog();
    let at =
        Span::split_point(keyspace.policy.order, keyspace.prefix().unwrap_or_default().as_bytes(), point)?;
    for group in keyspace.groups.iter().rev().filter_map(|group| catalog.group(*group)) {
        match &group.span {
            Span::Range { start, .. } if *start == at => {
                return Err(format!("a partition already begins at {}", quoted(point)));
            }
            Span::Range { start, .. } if *start < at && catalog.supports(Feature::Relocations) => {
                return commands::begin(
                    cx,
                    shared,
                    blueprints::split(catalog, shared, group, at, false)?,
                    false,
                );
            }
            Span::Range { start, .. } if *start < at => {
                catalog.topology().check_split(group.id)?;
                if let Some(down) =
                    group.replicas.iter().find(|placement| !shared.nodes.is_alive(placement.node))
                {
                    return Err(format!("a split needs all replicas, and node {} is down", down.node.0));
                }
                return Ok(Decision::change(Change::BeginSplit(group.id, at), Goal::Split(group.id)));
            }
            _ => {}
        }
    }
    Err("only keyspaces with PARTITIONING range can be split".to_owned())
}

fn move_replica(
    catalog: &Catalog,
    group: &GroupDescriptor,
    from: NodeId,
    to: NodeId,
) -> Result<Decision, String> {
    let mut nodes = target_nodes(catalog, group);
    if nodes.contains(&to) || group.placement(to).is_some() {
        return Err(format!("node {} already has a replica of this partition", to.0));
    }
    if catalog.topology().is_gateway(to) {
        return Err(format!("node {} is a gateway, which holds no data", to.0));
    }
    if catalog.topology().is_draining(to) {
        return Err(format!("node {} is drained", to.0));
    }
    if !group.policy.admits_member(&catalog.locations().get(to).cloned().unwrap_or_default()) {
        return Err(format!("node {} is an edge node, or is in a region that the policy excludes", to.0));
    }
    if group.policy.geography().places_replicas()
        && catalog.locations().region_of(from) != catalog.locations().region_of(to)
    {
        return Err(
            "the policy chooses the regions of this keyspace; move within one, or use KEYSPACE ALTER"
                .to_owned(),
        );
    }
    let hosts = catalog.hosts();
    let excess_before = hosts.excess(&group.policy, &nodes);
    *nodes
        .iter_mut()
        .find(|node| **node == from)
        .ok_or(format!("node {} has no replica of this partition", from.0))? = to;
    // The cluster would move the replica away again.
    if hosts.excess(&group.policy, &nodes) > excess_before {
        return Err(format!("the partition would not survive the loss of the host of node {}", to.0));
    }
    Ok(Decision::change(Change::Plan(vec![(group.id, nodes)]), Goal::Committed))
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Mode {
    Run,
    DryRun,
    Cancel,
}

impl Mode {
    fn parse(words: &[&[u8]]) -> Result<Mode, String> {
        match words {
            [] => Ok(Mode::Run),
            [word] if word.eq_ignore_ascii_case(b"DRYRUN") => Ok(Mode::DryRun),
            [word] if word.eq_ignore_ascii_case(b"CANCEL") => Ok(Mode::Cancel),
            _ => Err("syntax error: expected DRYRUN, CANCEL or nothing".to_owned()),
        }
    }
}

fn rebalance(cx: &Services<'_>, shared: &mut Shared, mode: Mode) -> Decision {
    if mode == Mode::Cancel {
        return Decision::change(Change::CancelPlan, Goal::Committed);
    }
    let catalog = cx.catalog();
    let planned = shared.planner(catalog).rebalance();
    let mut decision = Decision::reply(Value::Array(describe_moves(cx, shared, planned.clone(), true)));
    if mode == Mode::Run {
        decision.changes = moves::queue(&planned);
        let queued = queued_with(catalog, planned);
        for group in catalog.groups().filter(|group| !group.is_moving() && !queued.contains_key(&group.id)) {
            shared.transfers.restore(cx, &shared.nodes, group.id);
        }
    }
    decision
}

/// The nodes are drained together, so that none of them gets the replicas of another.
fn drain(cx: &Services<'_>, shared: &Shared, mut nodes: Vec<NodeId>, mode: Mode) -> Result<Decision, String> {
    let catalog = cx.catalog();
    if mode == Mode::Cancel {
        let changes = nodes.into_iter().map(|node| Change::Drain(node, false)).collect();
        return Ok(Decision { changes, ..Decision::reply(Value::ok()) });
    }
    nodes.retain(|node| !catalog.topology().is_gateway(*node));
    if nodes.is_empty() {
        return Ok(Decision::reply(Value::Array(Vec::new())));
    }
    let mut planner = shared.planner_without(catalog, &nodes);
    let before = shared.planner(catalog);
    for keyspace in catalog.topology().user_keyspaces() {
        if let (Ok(()), Err(reason)) =
            (before.check_regions(&keyspace.policy), planner.check_regions(&keyspace.policy))
        {
            let drained = agreeing(nodes.len(), "node", "nodes");
            return Err(format!("keyspace '{}' cannot do without the {drained}: {reason}", keyspace.name));
        }
        let remaining = planner.capacity(&keyspace.policy);
        let needed = usize::from(keyspace.policy.replicas.unwrap_or(keyspace.policy.acks + 1));
        if needed > remaining {
            let name = &keyspace.name;
            let needed = counted(needed, "node");
            return Err(format!(
                "keyspace '{name}' needs {needed} and {remaining} would remain; add a node, or lower its REPLICAS and ACKS"
            ));
        }
    }
    let planned = planner.repair();
    let mut decision = Decision::reply(Value::Array(describe_moves(cx, shared, planned.clone(), false)));
    if mode == Mode::Run {
        let drains = nodes.into_iter().map(|node| Change::Drain(node, true));
        decision.changes = drains.chain(moves::queue(&planned)).collect();
    }
    Ok(decision)
}

/// The queue of moves after `planned` is added to it.
fn queued_with(catalog: &Catalog, planned: Moves) -> SortedMap<GroupId, Vec<NodeId>> {
    catalog.topology().plan().clone().into_iter().chain(planned).collect()
}

/// One row for each partition that is moving, queued or `planned` to, or changing its leader.
fn describe_moves(cx: &Services<'_>, shared: &Shared, planned: Moves, restores_leaders: bool) -> Vec<Value> {
    let catalog = cx.catalog();
    let queued = queued_with(catalog, planned);
    let progress = &shared.move_progress;
    let mut rows = Vec::new();
    let mut is_any_blocked = false;
    for keyspace in catalog.topology().keyspaces() {
        for (index, group) in keyspace.groups.iter().filter_map(|group| catalog.group(*group)).enumerate() {
            let transfer = shared.transfers.target(group.id);
            let is_running = group.is_moving() || transfer.is_some();
            let is_displaced = restores_leaders && displaced_leader(&shared.nodes, group).is_some();
            if !is_running && !is_displaced && !queued.contains_key(&group.id) {
                continue;
            }
            let nodes = queued.get(&group.id).cloned().unwrap_or_else(|| target_nodes(catalog, group));
            let has_data = |node: &NodeId| {
                group.placement(*node).is_some_and(|placement| placement.state != PlacementState::Joining)
            };
            let added: Vec<NodeId> = nodes.iter().copied().filter(|node| !has_data(node)).collect();
            let removed =
                group.replicas.iter().map(|placement| placement.node).filter(|node| !nodes.contains(node));
            let leader = transfer.or(nodes.first().copied().filter(|_| has_movable_leader(group)));
            // A gossip replica leaves only once it has handed over the writes that it alone holds.
            let givers = removed.clone().filter(|_| group.policy.replication == Replication::Gossip);
            let down = givers.chain(added.iter().copied()).find(|node| !shared.nodes.is_alive(*node));
            let obstacle = down.map(|NodeId(node)| format!("node {node} is down"));
            let obstacle = obstacle.or_else(|| moves::obstacle(cx, shared, group));
            let state = match obstacle {
                Some(_) => "blocked",
                None if is_running => "running",
                None => "queued",
            };
            is_any_blocked |= obstacle.is_some();
            let remaining_seconds =
                progress.remaining_seconds(group, &shared.nodes, cx.now_ns()).filter(|_| obstacle.is_none());
            rows.push(vec![
                ("keyspace", text(&keyspace.name)),
                ("partition", integer(index)),
                ("add", node_ids(added.iter().copied())),
                ("remove", node_ids(removed)),
                ("leader", optional(leader.map(|node| node.0))),
                ("bytes", integer(shared.nodes.bytes(group.id).saturating_mul(added.len() as u64))),
                ("state", text(state)),
                ("kind", text("move")),
                ("obstacle", obstacle.map_or(Value::Null, text)),
                ("bytes_copied", optional(progress.copied_bytes(group, &shared.nodes))),
                ("remaining_seconds", optional(remaining_seconds)),
            ]);
        }
    }
    // The estimate does not cover moves that are only being planned.
    let is_covered = !is_any_blocked && queued == *catalog.topology().plan();
    let overall_seconds = progress.overall_remaining_seconds(cx.now_ns()).filter(|_| is_covered);
    for fields in &mut rows {
        fields.push(("total_remaining_seconds", optional(overall_seconds)));
    }
    rows.into_iter().map(map).collect()
}

fn describe_nodes(cx: &Services<'_>, shared: &Shared) -> Value {
    let catalog = cx.catalog();
    let mut replicas = SortedMap::<NodeId, u64>::new();
    let mut leaders = SortedMap::<Option<NodeId>, u64>::new();
    for group in catalog.groups() {
        group.copies().for_each(|placement| *replicas.entry(placement.node).or_default() += 1);
        *leaders.entry(current_leader(&shared.nodes, group)).or_default() += 1;
    }
    let rows = catalog.data_nodes().map(|member| {
        let node = member.node_id();
        let location = catalog.locations().get(node);
        map(vec![
            ("node", integer(member.id)),
            ("address", text(catalog.locations().own_address(member))),
            ("zone", text(location.map_or("", |location| location.zone()))),
            ("host", text(host_name(member, location))),
            ("alive", Value::Boolean(shared.nodes.is_alive(node))),
            (
                "catalog",
                text(if catalog.is_voter(node) && !cx.options().external_catalog {
                    "voter"
                } else {
                    "subscriber"
                }),
            ),
            ("drained", Value::Boolean(catalog.topology().is_draining(node))),
            ("replicas", integer(replicas.get(&node).copied().unwrap_or(0))),
            ("leaders", integer(leaders.get(&Some(node)).copied().unwrap_or(0))),
            ("removal_obstacle", removal_obstacle(cx, node).map_or(Value::Null, text)),
            ("region", text(catalog.locations().region_of(node))),
            ("edge", Value::Boolean(catalog.locations().is_edge(node))),
            ("core", optional(catalog.locations().core_of(node).map(|core| u64::from(core.number)))),
        ])
    });
    Value::Array(rows.collect())
}
