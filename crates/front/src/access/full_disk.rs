//! Decides which commands are refused because a disk that would log them is full. Writes that add no data pass for as long as they can
//! be logged, since they are how a client frees space.

use keypact_data::Command;
use keypact_data::acl::{Caller, Origin, Permissions};
use keypact_node::Node;
use keypact_node::internal::{Feature, NodeBug};

use crate::disk::Refusal;
use crate::host::Host;

/// Whether commands may be refused for lack of disk space.
#[inline]
pub(crate) fn knows_of_full_disk(host: &Host) -> bool {
    host.world.driver.refusal() != Refusal::Nothing || host.node.members().knows_of_full_disk()
}

/// What the disks that the command would be logged on make the cluster refuse.
pub(super) fn refusal_for(host: &Host, database: u8, command: &Command) -> Refusal {
    if !host.node.supports(Feature::CapacityReports) {
        host.world.driver.refusal()
    } else if host.node.members().knows_of_full_disk() {
        host.node.members().disk_space_for(database, command).into()
    } else {
        Refusal::Nothing
    }
}

/// Whether the refusal covers this command.
pub(super) fn lacks_space(node: &Node, refusal: Refusal, database: u8, command: &Command) -> bool {
    match (refusal, command.spec().name) {
        (Refusal::Nothing, _) | (_, "flushdb" | "flushall") => false,
        // A transaction on one partition is logged even if it only reads.
        (refusal, "watch" | "once" | "exec") => refusal == Refusal::Appends,
        (_, "backup|restore" | "backup|load") => true,
        (_, "publish") => node.publishes_to_topic(command),
        (Refusal::Writes, _) => command.spec().is_write() && !may_use_reserve(node, database, command),
        (Refusal::Appends, _) => command.spec().is_write(),
    }
}

fn may_use_reserve(node: &Node, database: u8, write: &Command) -> bool {
    node.members().may_use_reserve(database, write) && !NodeBug::FullDiskRefusesRemoval.is_planted()
}

/// Tells a script's partition what it may write. Only its evaluation there shows whether it frees space.
pub(super) fn restricted_caller(origin: Origin, permissions: &Permissions, refusal: Refusal) -> Caller {
    let caller = Caller::new(origin, permissions, refusal != Refusal::Nothing);
    let may_drain = refusal == Refusal::Writes && !NodeBug::FullDiskRefusesWorker.is_planted();
    if may_drain { caller.draining() } else { caller }
}
