//! Limits on the data that lie beyond the memory of the process. The system would kill such a node before it evicts or refuses anything.

use keypact_catalog::{GroupDescriptor, KeyspaceDescriptor};
use keypact_protocol::NodeId;

use super::{Case, Fields, Report};
use crate::Node;

const MIB: u64 = 1 << 20;
/// A service needs this for each of its cores, and 1.5 times its data.
const CORE_BYTES: u64 = 256 * MIB;

/// The figures of a whole service, with all of its cores.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ServiceMemory {
    /// 0 means no limit.
    pub maxmemory_bytes: u64,
    /// That of the cgroup or the machine; 0 means unknown.
    pub available_bytes: u64,
    pub cores: u64,
}

impl ServiceMemory {
    fn needed_bytes(self, data_bytes: u64) -> u64 {
        data_bytes.saturating_add(data_bytes / 2).saturating_add(self.cores.saturating_mul(CORE_BYTES))
    }

    /// Whether a `maxmemory` of this size would fit, as far as is known.
    pub(super) fn allows_mib(self, mib: u64) -> bool {
        self.available_bytes == 0 || self.needed_bytes(mib.saturating_mul(MIB)) <= self.available_bytes
    }
}

/// Reports a service whose data may grow beyond what its memory can hold. The first core reports for its service, and a gateway holds
/// no data. O(partitions of the keyspaces with a limit).
pub fn overcommit(node: &Node, memory: ServiceMemory) -> Option<Report> {
    let is_further_core = node.options().location.core().is_some_and(|core| core.number > 1);
    if is_further_core || node.options().gateway || memory.available_bytes == 0 {
        return None;
    }
    let data_bytes = match memory.maxmemory_bytes {
        0 => keyspace_limits_bytes(node),
        bytes => bytes,
    };
    let for_cores_bytes = memory.cores.saturating_mul(CORE_BYTES);
    let needed_bytes = memory.needed_bytes(data_bytes);
    // Rounded up, because the kernel and the division among the cores round a limit down.
    let available_mib = memory.available_bytes.div_ceil(MIB);
    if data_bytes == 0 || needed_bytes / MIB <= available_mib {
        return None;
    }
    let data_mib = data_bytes.div_ceil(MIB);
    let detail = match memory.maxmemory_bytes {
        0 => format!("the {data_mib} MiB that the MAXMEMORY of its keyspaces allows"),
        _ => format!("its maxmemory of {data_mib} MiB"),
    };
    let fitting_mib = memory.available_bytes.saturating_sub(for_cores_bytes) / 3 * 2 / MIB;
    let fields = Fields {
        detail: Some(detail),
        proposal: (fitting_mib > 0).then(|| format!("{fitting_mib}mb")),
        ..Fields::measured(needed_bytes, available_mib.saturating_mul(MIB))
    };
    Some(Report::of_node(Case::MemoryOvercommitted, fields))
}

/// How much of the data that the keyspaces' own limits allow would lie in this service's memory, if their partitions filled evenly.
fn keyspace_limits_bytes(node: &Node) -> u64 {
    let catalog = &node.shared.catalog;
    let cores: Vec<NodeId> = node.members().siblings().chain([node.id()]).collect();
    let is_here = |group: &&GroupDescriptor| group.copies().any(|copy| cores.contains(&copy.node));
    let local_bytes = |keyspace: &KeyspaceDescriptor| {
        let partition_bytes = keyspace.policy.max_memory / keyspace.groups.len().max(1) as u64;
        let local = keyspace.groups.iter().filter_map(|id| catalog.group(*id)).filter(is_here);
        partition_bytes * local.count() as u64
    };
    let keyspaces = catalog.topology().user_keyspaces();
    let limited =
        keyspaces.filter(|keyspace| keyspace.policy.max_memory > 0 && !keyspace.policy.is_on_disk());
    limited.map(local_bytes).fold(0, u64::saturating_add)
}
