//! Commands and internal entries of ordered topics: ids 800 to 831.

use super::*;

pub(crate) const APPEND: CommandId = CommandId(816);

const INSPECT: Flags = ALWAYS.and(Flags::NOSCRIPT);
const CHANGE: Flags = Flags::ADMIN.and(Flags::DANGEROUS).and(Flags::NOSCRIPT).and(Flags::NO_MULTI);

#[rustfmt::skip]
pub(crate) const ROWS: &[Spec] = &[
    row!(800 "topic" -2, Flags::CONTAINER, NONE &[], PubSub "0.2.0" "Depends on the subcommand",
        "Manages channels with ordered delivery.", "", &[], Node),
    row!(801 "topic|create" 5, CHANGE, NONE &[], PubSub "0.2.0" "O(nodes)",
        "Orders the channels name and name:*.", "name ORDER fifo|causal|total", &[], Node),
    row!(802 "topic|drop" 3, CHANGE, NONE &[], PubSub "0.2.0" "O(nodes)",
        "Makes a topic's channels plain channels again.", "name", &[], Node),
    row!(803 "topic|list" 2, INSPECT, NONE &[], PubSub "0.2.0" "O(N)",
        "Lists the topics.", "", &[], Node),
    row!(804 "topic|info" 3, INSPECT, NONE &[], PubSub "0.2.0" "O(subscriptions)",
        "Describes a topic and its state on this node.", "name", &[], Node),
    row!(805 "topic|help" 2, ALWAYS, NONE &[], PubSub "0.2.0" "O(1)",
        "Lists the subcommands.", "", &[], Node),
    internal::internal(APPEND, "entry-topic-append", 3, Flags::WRITE, NONE, Mutate(crate::entry::topic::apply_append),
        Cost::Arguments(10.0 * KEY)),
];
