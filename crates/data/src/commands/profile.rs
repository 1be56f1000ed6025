//! Rows of the commands that show traffic: ids 1800 to 1819.

use super::*;

const INSPECT: Flags = Flags::STALE.and(Flags::NOSCRIPT).and(Flags::NO_MULTI);
const ADMINISTER: Flags = Flags::ADMIN.and(Flags::DANGEROUS).and(Flags::NOSCRIPT);
const SPECIAL: &str = "request_policy:special";

#[rustfmt::skip]
pub(crate) const ROWS: &[Spec] = &[
    row!(1800 "keyspace|profile" -2, INSPECT, NONE &[], Cluster "0.1.0" "O(N) in nodes and keyspaces",
        "Shows how clients use a keyspace or a prefix, or lists the busiest ones.", "[name]", &[VARIES], Node),
    row!(1801 "keyspace|resetprofile" -2, INSPECT.and(ADMINISTER), NONE &[], Cluster "0.1.0" "O(N) in nodes and keyspaces",
        "Clears the profile of a keyspace or a prefix, or all profiles.", "[name]", &[], Node),
    row!(1802 "hotkeys" -2, Flags::CONTAINER, NONE &[], Server "8.6.0" "as its subcommands",
        "Finds the keys that this node's clients use most.", "", &[], Node),
    row!(1803 "hotkeys|start" -2, ADMINISTER, NONE &[], Server "8.6.0" "O(1)",
        "Starts to track hot keys.", "METRICS count [CPU] [NET] [COUNT k] [DURATION seconds] [SAMPLE ratio] [SLOTS count <slot ...>]",
        &[SPECIAL], Node),
    row!(1804 "hotkeys|stop" 2, ADMINISTER, NONE &[], Server "8.6.0" "O(1)",
        "Stops tracking hot keys, and keeps the results.", "", &[SPECIAL], Node),
    row!(1805 "hotkeys|get" 2, ADMINISTER, NONE &[], Server "8.6.0" "O(1)",
        "Returns the hottest keys.", "", &[VARIES, SPECIAL, "response_policy:special"], Node)
        .differs("Covers [this node's clients](../operate/monitoring.md#hotkeys). Durations are those of `SLOWLOG`, and the sizes of replies are estimates."),
    row!(1806 "hotkeys|reset" 2, ADMINISTER, NONE &[], Server "8.6.0" "O(1)",
        "Discards the results.", "", &[SPECIAL], Node),
    row!(1807 "hotkeys|help" 2, ALWAYS, NONE &[], Server "8.6.1" "O(1)",
        "Lists the subcommands of HOTKEYS.", "", &[], Node),
];
