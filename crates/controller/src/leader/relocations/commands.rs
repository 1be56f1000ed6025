//! The `KEYSPACE` subcommands that begin or cancel a relocation.

use keypact_catalog::{
    Blueprint, Catalog, Change, DEFAULT_KEYSPACE, Feature, GroupDescriptor, KeyspaceDescriptor, Partitioning,
    Phase, Policy, Purpose, RelocationStep, Span, index_coverage, quoted,
};
use keypact_partitioning::range::RangeKey;
use keypact_resp::Value;
use keypact_router::Services;

use super::assessment::Assessment;
use super::blueprints;
use crate::commands::info::stored_policy;
use crate::controller::MILLISECOND_NS;
use crate::leader::Shared;
use crate::leader::admin::{Decision, Goal};
use crate::relocation::headroom::must_fit;

/// A request that waits for its relocation.
#[derive(Clone, Debug)]
pub(in crate::leader) struct Awaited {
    subject: String,
    /// The lowest id that the relocation can get.
    first_id: u64,
    /// Otherwise it waits only for the checks.
    awaits_end: bool,
    /// From then on the reply only says that the relocation has begun.
    until_ns: u64,
}

impl Awaited {
    /// `None` while the reply must wait.
    pub(in crate::leader) fn progress(
        &self,
        cx: &Services<'_>,
        tasks: &super::Relocations,
    ) -> Option<Result<(), String>> {
        let relocations = cx.catalog().topology().relocations();
        let is_own = |id: u64, subject: &str| id >= self.first_id && subject == self.subject;
        if let Some(cancelled) = relocations.cancellations().find(|each| is_own(each.id, &each.subject)) {
            return Some(Err(format!("keyspace '{}' was not changed: {}", self.subject, cancelled.reason)));
        }
        let running =
            relocations.iter().find(|each| is_own(each.id, &each.subject) && !each.purpose.is_automatic());
        let is_reached = running.is_none_or(|relocation| match self.awaits_end {
            true => relocation.is_switched() && !relocation.is_trimming(),
            false => relocation.phase != Phase::Preparing || tasks.is_checked(relocation.id),
        });
        (is_reached || cx.now_ns() >= self.until_ns).then_some(Ok(()))
    }
}

pub(in crate::leader) fn require_support(catalog: &Catalog, what: &str) -> Result<(), String> {
    let refusal = || format!("{what} needs cluster version 3: upgrade all nodes first");
    catalog.supports(Feature::Relocations).then_some(()).ok_or_else(refusal)
}

/// Refuses to give the keys of `subject` a policy that breaks an index.
pub(in crate::leader) fn check_indexes(
    cx: &Services<'_>,
    subject: &str,
    policy: &Policy,
) -> Result<(), String> {
    let catalog = cx.catalog();
    cx.known_indexes().check_policy(catalog, policy, |database, index| {
        index_coverage::covers(catalog, database, index, subject.as_bytes())
    })
}

/// Begins a relocation, or describes it.
pub(in crate::leader) fn begin(
    cx: &Services<'_>,
    shared: &Shared,
    mut blueprint: Blueprint,
    is_dry_run: bool,
) -> Result<Decision, String> {
    let catalog = cx.catalog();
    let sources = catalog.topology().check_relocation(&blueprint)?;
    if sources.iter().any(|source| cx.catalog().restores(*source)) {
        return Err("a restore is in progress".to_owned());
    }
    if let Some(reason) = super::edges::refusal(catalog, shared, &blueprint, &sources) {
        return Err(format!("copying from gossip needs every replica: {reason}"));
    }
    // Another primary would make Sentinel clients reconnect.
    if shared.keeps_default_leader
        && !blueprint.purpose.keeps_sources()
        && let Some(first) = catalog.keyspace(DEFAULT_KEYSPACE).and_then(|default| default.groups.first())
        && sources.contains(first)
        && let Some(primary) = cx.leader_of(*first)
    {
        blueprints::prefer_first_leader(&mut blueprint.layout, primary);
    }
    let subject = match blueprint.purpose {
        Purpose::Return(from) => {
            catalog.keyspace(from).map_or(String::new(), |keyspace| keyspace.name.clone())
        }
        _ => blueprint.keyspace.clone(),
    };
    if !is_dry_run {
        check_indexes(cx, &subject, &blueprint.layout.policy)?;
    }
    let assessment = must_fit(&blueprint.purpose)
        .then(|| Box::new(Assessment::new(cx, (blueprint.clone(), sources), subject.clone(), is_dry_run)));
    assert!(assessment.is_some() || !is_dry_run, "a dry run ends with its assessment");
    let awaited = Awaited {
        subject,
        first_id: catalog.topology().next_relocation(),
        awaits_end: blueprint.purpose != Purpose::Alter,
        until_ns: cx.now_ns() + cx.options().command_timeout_ms / 2 * MILLISECOND_NS,
    };
    let change = Change::Relocate(RelocationStep::Begin(Box::new(blueprint)));
    Ok(Decision { changes: vec![change], goal: Goal::Relocated(awaited), reply: Value::ok(), assessment })
}

/// `KEYSPACE ALTER name CANCEL`.
pub(in crate::leader) fn cancel(
    catalog: &Catalog,
    keyspace: &KeyspaceDescriptor,
) -> Result<Decision, String> {
    let own = catalog.topology().relocations().iter().filter(|each| each.subject == keyspace.name);
    let cancel =
        |id| Change::Relocate(RelocationStep::Cancel { id, reason: "an operator cancelled it".to_owned() });
    let changes: Vec<Change> = own.filter(|each| !each.is_switched()).map(|each| cancel(each.id)).collect();
    if changes.is_empty() {
        return Err(format!("no change of keyspace '{}' is in progress", keyspace.name));
    }
    Ok(Decision { changes, ..Decision::reply(Value::ok()) })
}

/// `KEYSPACE CREATE name ADOPT`.
pub(in crate::leader) fn adopt(
    cx: &Services<'_>,
    shared: &Shared,
    (name, policy): (&str, Policy),
    is_dry_run: bool,
) -> Result<Decision, String> {
    require_support(cx.catalog(), "ADOPT")?;
    cx.catalog().cluster_version().check_options(&policy)?;
    begin(cx, shared, blueprints::adopt(cx.catalog(), shared, name, policy)?, is_dry_run)
}

/// `KEYSPACE DROP name KEEP`.
pub(in crate::leader) fn keep(
    cx: &Services<'_>,
    shared: &Shared,
    keyspace: &KeyspaceDescriptor,
    is_dry_run: bool,
) -> Result<Decision, String> {
    let catalog = cx.catalog();
    require_support(catalog, "KEEP")?;
    let default = catalog.keyspace(DEFAULT_KEYSPACE).filter(|_| keyspace.prefix().is_some());
    let default =
        default.ok_or("KEEP returns a prefix to 'default', and this keyspace is a whole database")?;
    begin(
        cx,
        shared,
        blueprints::give_back(catalog, shared, keyspace, stored_policy(cx, default))?,
        is_dry_run,
    )
}

/// `KEYSPACE MERGE name [point]`.
pub(in crate::leader) fn merge(
    cx: &Services<'_>,
    shared: &Shared,
    keyspace: &KeyspaceDescriptor,
    point: Option<&[u8]>,
) -> Result<Decision, String> {
    let catalog = cx.catalog();
    require_support(catalog, "MERGE")?;
    if keyspace.policy.partitioning != Partitioning::Range {
        return Err("only range partitions merge; use KEYSPACE ALTER name PARTITIONS n".to_owned());
    }
    let groups: Vec<&GroupDescriptor> = keyspace.groups.iter().filter_map(|id| catalog.group(*id)).collect();
    let mut pairs = groups.windows(2).map(|pair| [pair[0], pair[1]]);
    let pair = match point {
        Some(point) => {
            let prefix = keyspace.prefix().unwrap_or_default();
            let at: RangeKey = Span::split_point(keyspace.policy.order, prefix.as_bytes(), point)?;
            let pair =
                pairs.find(|[_, second]| matches!(&second.span, Span::Range { start, .. } if *start == at));
            pair.ok_or_else(|| format!("no partition begins at {}; see KEYSPACE INFO", quoted(point)))?
        }
        None => pairs
            .min_by_key(|pair| pair.iter().map(|group| shared.nodes.bytes(group.id)).sum::<u64>())
            .ok_or("the keyspace has only one partition")?,
    };
    begin(cx, shared, blueprints::merge(catalog, shared, pair, false)?, false)
}
