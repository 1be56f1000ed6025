//! Decides which commands are refused because a disk that would log them is full. Deletions pass for as long as possible, since they
//! are how a client frees space.

use keypact_data::Command;
use keypact_node::Node;
use keypact_node::internal::Feature;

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
pub(super) fn lacks_space(node: &Node, refusal: Refusal, command: &Command) -> bool {
    match (refusal, command.spec().name) {
        (Refusal::Nothing, _) | (_, "flushdb" | "flushall") => false,
        // A transaction on one partition is logged even if it only reads.
        (refusal, "del" | "unlink" | "watch" | "once" | "exec") => refusal == Refusal::Appends,
        (_, "backup|restore" | "backup|load") => true,
        (_, "publish") => node.publishes_to_topic(command),
        _ => command.spec().is_write(),
    }
}
