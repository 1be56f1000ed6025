//! The errors with which the node itself answers commands. Each says whether anything was applied.

use keypact_protocol::GroupId;
use keypact_resp::Value;

use crate::env::Shared;

pub fn uncertain(shared: &mut Shared) -> Value {
    shared.counters.uncertain += 1;
    if shared.is_removed() {
        return uncertain_after_removal();
    }
    Value::error(
        "UNCERTAIN",
        "the leader was lost after the command reached it; it may or may not have been applied; read before you try again",
    )
}

/// The group that got a write's first copy was dropped before it could be asked for the outcome.
pub fn unresolved(shared: &mut Shared) -> Value {
    shared.counters.uncertain += 1;
    Value::error(
        "UNCERTAIN",
        "the partition was replaced before it reported on the command; it may or may not have been applied; read before you try again",
    )
}

fn uncertain_after_removal() -> Value {
    Value::error(
        "UNCERTAIN",
        "this node was removed from the cluster, and got no reply to the command; it may or may not have been applied; \
         connect to another node, and read before you try again",
    )
}

/// Takes the place of any other `NOQUORUM`, since trying again here would never help.
pub fn removed() -> Value {
    Value::error(
        "CLUSTERDOWN",
        "NOQUORUM this node was removed from the cluster; nothing was applied; connect to another node",
    )
}

pub fn write_timed_out(shared: &mut Shared) -> Value {
    shared.counters.uncertain += 1;
    if shared.is_removed() {
        return uncertain_after_removal();
    }
    Value::error(
        "UNCERTAIN",
        "the command did not commit in time; it may or may not have been applied; read before you try again",
    )
}

pub fn no_leader(shared: &mut Shared, group: GroupId) -> Value {
    shared.counters.no_quorum += 1;
    if shared.is_removed() {
        return removed();
    }
    let name = shared.keyspace_name(group);
    let kind = if group == keypact_catalog::CATALOG { "the" } else { "keyspace" };
    let partition = match shared.partition_number(group) {
        Some((number, 2..)) => format!(" (partition {number})"),
        _ => String::new(),
    };
    let advice = match shared.options.location.is_edge() {
        true => "; offline, an edge serves only its own copies, so give a scan their prefix as its pattern",
        false => "",
    };
    Value::error(
        "CLUSTERDOWN",
        format!(
            "NOQUORUM no leader for {kind} {name} in time{partition}; nothing was applied; try again{advice}"
        ),
    )
}

/// A stale read that had to go to the leader because of `MAXSTALENESS`, and got no answer.
pub fn too_stale(shared: &mut Shared, group: GroupId, bound_ms: u64) -> Value {
    shared.counters.no_quorum += 1;
    if shared.is_removed() {
        return removed();
    }
    let name = shared.keyspace_name(group);
    Value::error(
        "CLUSTERDOWN",
        format!(
            "NOQUORUM no leader for keyspace {name} in time, and without one a read could be older than its \
             MAXSTALENESS of {bound_ms} ms; nothing was read; try again"
        ),
    )
}

pub fn lost_read(shared: &mut Shared) -> Value {
    shared.counters.no_quorum += 1;
    if shared.is_removed() {
        return removed();
    }
    Value::error(
        "CLUSTERDOWN",
        "NOQUORUM the leader was lost before this read was answered; nothing was read; try again",
    )
}

pub fn overloaded(shared: &mut Shared) -> Value {
    shared.counters.overloaded += 1;
    Value::error(
        "TRYAGAIN",
        "OVERLOADED too many commands are in flight; nothing was applied; try again later",
    )
}

/// Answers the attempt of a blocked client whose registration has ended. Unlike a null reply, it does not say that its keys are empty.
pub fn attempt_withdrawn() -> Value {
    Value::error("TRYAGAIN", "the wait was interrupted; nothing was applied; try again")
}

pub fn repartitioning() -> Value {
    Value::error("TRYAGAIN", "the key is moving to another partition; nothing was applied; try again")
}

/// Internal: makes the router resolve the keys again. It must equal a partition's own error, text included.
pub fn wrong_partition() -> Value {
    Value::error("WRONGPARTITION", "the key has moved to another partition; nothing was executed")
}

pub fn too_large() -> Value {
    Value::error("ERR", "the command is larger than this keyspace takes; nothing was applied")
}

pub fn out_of_memory() -> Value {
    Value::error("OOM", "command not allowed when used memory > 'maxmemory'.")
}

pub fn lost_write() -> Value {
    Value::error("LOST", "this session's last write was lost in a failover; see KEYSPACE LOSSES")
}

pub fn needs_upgrade() -> Value {
    Value::error(
        "UNSUPPORTED",
        "this command needs a later cluster version, which starts once every node is upgraded and connected; nothing was applied",
    )
}

#[inline]
pub fn has_code(value: &Value, code: &str) -> bool {
    matches!(value, Value::Error(error) if error.code == code)
}

pub fn loading() -> Value {
    Value::error(
        "LOADING",
        "a restore is unfinished; if it was interrupted, run `keypact restore` again or with --abort",
    )
}

/// The reply to a follower's connection whose epoch has ended.
pub fn fenced() -> Value {
    Value::error(
        "TRYAGAIN",
        "FENCED this connection's epoch has ended, so connect again; nothing was applied",
    )
}
