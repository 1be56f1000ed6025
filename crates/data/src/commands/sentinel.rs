//! Rows of the `SENTINEL` command: ids 1700 to 1719.

use super::*;

const ANY_NODE: &str = "The primary is the leader of keyspace `default`. Every other node counts as a replica and as a Sentinel.";

#[rustfmt::skip]
pub(crate) const ROWS: &[Spec] = &[
    row!(1700 "sentinel" -2, Flags::CONTAINER, NONE &[], Server "2.8.4" "as its subcommands",
        "Tells Sentinel clients which node to use.", "", &[], Node),
    row!(1701 "sentinel|masters" 2, CONNECTION, NONE &[], Server "2.8.4" "O(N) in names and nodes",
        "Describes the primary under each service name.", "", &[VARIES], Node).differs(ANY_NODE),
    row!(1702 "sentinel|primaries" 2, CONNECTION, NONE &[], Server "8.0.0" "O(N) in names and nodes",
        "The same as SENTINEL MASTERS.", "", &[VARIES], Node),
    row!(1703 "sentinel|master" 3, CONNECTION, NONE &[], Server "2.8.4" "O(N) in nodes",
        "Describes the primary.", "name", &[VARIES], Node).differs(ANY_NODE),
    row!(1704 "sentinel|primary" 3, CONNECTION, NONE &[], Server "8.0.0" "O(N) in nodes",
        "The same as SENTINEL MASTER.", "name", &[VARIES], Node),
    row!(1705 "sentinel|get-master-addr-by-name" 3, CONNECTION, NONE &[], Server "2.8.4" "O(N) in nodes",
        "Returns the primary's host and port.", "name", &[VARIES], Node)
        .differs("Waits for an election to end. Null if this node cannot serve keyspace `default` or any other."),
    row!(1706 "sentinel|get-primary-addr-by-name" 3, CONNECTION, NONE &[], Server "8.0.0" "O(N) in nodes",
        "The same as SENTINEL GET-MASTER-ADDR-BY-NAME.", "name", &[VARIES], Node),
    row!(1707 "sentinel|replicas" 3, CONNECTION, NONE &[], Server "5.0.0" "O(N) in nodes",
        "Describes the nodes other than the primary.", "name", &[VARIES], Node)
        .differs("They accept writes too. Their offsets are 0."),
    row!(1708 "sentinel|slaves" 3, CONNECTION, NONE &[], Server "2.8.0" "O(N) in nodes",
        "The same as SENTINEL REPLICAS.", "name", &[VARIES], Node),
    row!(1709 "sentinel|sentinels" 3, CONNECTION, NONE &[], Server "2.8.4" "O(N) in nodes",
        "Lists where the other nodes answer SENTINEL.", "name", &[VARIES], Node),
    row!(1710 "sentinel|ckquorum" 3, CONNECTION, NONE &[], Server "2.8.4" "O(N) in nodes",
        "Checks that a majority of the nodes is reachable.", "name", &[VARIES], Node),
    row!(1711 "sentinel|myid" 2, CONNECTION, NONE &[], Server "6.2.0" "O(1)",
        "Returns this node's id.", "", &[], Node),
    row!(1712 "sentinel|failover" 3, OPERATOR.and(Flags::NO_MULTI), NONE &[], Server "2.8.4" "O(1)",
        "Makes another node the primary.", "name", &[], Node)
        .differs("Transfers leadership without losing writes, and replies afterwards. Only on the client port."),
    row!(1713 "sentinel|reset" 3, CONNECTION, NONE &[], Server "2.8.4" "O(N) in names",
        "Counts the service names that match a pattern.", "pattern", &[], Node)
        .differs("There is no state to reset."),
    row!(1714 "sentinel|help" 2, ALWAYS, NONE &[], Server "6.2.0" "O(1)",
        "Lists the subcommands of SENTINEL.", "", &[], Node),
];
