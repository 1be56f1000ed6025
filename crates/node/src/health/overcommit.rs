//! Limits on the data that lie beyond the memory of the process. The system would kill such a node before it evicts or refuses anything.

use core::fmt;

use keypact_catalog::{GroupDescriptor, KeyspaceDescriptor};
use keypact_protocol::NodeId;
use serde::{Deserialize, Serialize};

use crate::Node;

const MIB: u64 = 1 << 20;
/// A service needs this for each of its cores, and 1.5 times its data.
const CORE_BYTES: u64 = 256 * MIB;

/// The figures of a whole service, with all of its cores.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ServiceMemory {
    /// 0 means no limit.
    pub maxmemory_bytes: u64,
    /// That of the cgroup or the machine; 0 means unknown.
    pub available_bytes: u64,
    pub cores: u64,
}

/// A service whose data may grow beyond what its memory can hold.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Overcommit {
    memory: ServiceMemory,
    /// Its `maxmemory`, or without one, its part of the keyspaces' own limits.
    data_bytes: u64,
}

impl Overcommit {
    /// The first core reports for its service, and a gateway holds no data. O(partitions of the keyspaces with a limit).
    pub fn of(node: &Node, memory: ServiceMemory) -> Option<Overcommit> {
        let is_further_core = node.options().location.core().is_some_and(|core| core.number > 1);
        if is_further_core || node.options().gateway || memory.available_bytes == 0 {
            return None;
        }
        let data_bytes = match memory.maxmemory_bytes {
            0 => keyspace_limits_bytes(node),
            bytes => bytes,
        };
        Overcommit::judge(memory, data_bytes)
    }

    fn judge(memory: ServiceMemory, data_bytes: u64) -> Option<Overcommit> {
        let overcommit = Overcommit { memory, data_bytes };
        (data_bytes > 0 && overcommit.needed_mib() > overcommit.available_mib()).then_some(overcommit)
    }

    fn needed_mib(&self) -> u64 {
        let overhead_bytes =
            (self.data_bytes / 2).saturating_add(self.memory.cores.saturating_mul(CORE_BYTES));
        self.data_bytes.saturating_add(overhead_bytes) / MIB
    }

    /// Rounded up, because the kernel and the division among the cores round a limit down.
    fn available_mib(&self) -> u64 {
        self.memory.available_bytes.div_ceil(MIB)
    }

    /// The highest `maxmemory` that the memory allows.
    fn fitting_mib(&self) -> u64 {
        let for_cores_bytes = self.memory.cores.saturating_mul(CORE_BYTES);
        self.memory.available_bytes.saturating_sub(for_cores_bytes) / 3 * 2 / MIB
    }
}

/// The rest of a sentence whose subject is the node.
impl fmt::Display for Overcommit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let data_mib = self.data_bytes.div_ceil(MIB);
        write!(f, "has {} MiB of memory, but needs {} MiB for ", self.available_mib(), self.needed_mib())?;
        match self.memory.maxmemory_bytes {
            0 => write!(f, "the {data_mib} MiB that the MAXMEMORY of its keyspaces allows")?,
            _ => write!(f, "its maxmemory of {data_mib} MiB")?,
        }
        write!(f, ", so it may be killed before it reaches that limit; give it more memory")?;
        match self.fitting_mib() {
            0 => Ok(()),
            mib => write!(f, ", or set maxmemory to at most {mib}mb"),
        }
    }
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
