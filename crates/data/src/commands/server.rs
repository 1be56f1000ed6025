//! Rows of the connection and server commands: ids 256 to 511.

use super::*;

const SLOWLOG: Flags = ALWAYS.and(Flags::ADMIN).and(Flags::DANGEROUS);
const NODES: &str = "request_policy:all_nodes";
const SPECIAL: &str = "response_policy:special";
const SCOPE: &str =
    "Covers this node, or [all nodes](../operate/monitoring.md#clients-of-all-nodes) with `cluster_clients`.";
const FILTERS: &str = "[ID client-id ...] [TYPE type] [USER username] [ADDR address] [LADDR address] [SKIPME yes-or-no] \
    [MAXAGE seconds] [IDLE seconds] [NAME name] [FLAGS flags] [LIB-NAME name] [LIB-VER version] [DB index] [CAPA capabilities] [IP ip] \
    [NOT-ID client-id ...] [NOT-TYPE type] [NOT-USER username] [NOT-ADDR address] [NOT-LADDR address] [NOT-NAME name] \
    [NOT-FLAGS flags] [NOT-LIB-NAME name] [NOT-LIB-VER version] [NOT-DB index] [NOT-CAPA capabilities] [NOT-IP ip]";

#[rustfmt::skip]
pub(crate) const ROWS: &[Spec] = &[
    row!(256 "ping" -1, Flags::FAST, NONE &[], Connection "1.0.0" "O(1)",
        "Returns PONG, or the message.", "[message]", &[SHARDS, ALL_OK], Node),
    row!(257 "echo" 2, ALWAYS_FAST, NONE &[], Connection "1.0.0" "O(1)",
        "Returns the message.", "message", &[], Node),
    row!(258 "quit" -1, LOGIN, NONE &[], Connection "1.0.0" "O(1)",
        "Closes the connection.", "", &[], Node),
    row!(259 "reset" 1, LOGIN, NONE &[], Connection "6.2.0" "O(1)",
        "Resets the connection.", "", &[], Node),
    row!(261 "hello" -1, LOGIN, NONE &[], Connection "6.0.0" "O(1)",
        "Selects the protocol version and describes the server.",
        "[protover [AUTH username password] [SETNAME clientname]]", &[], Node),
    row!(262 "auth" -2, LOGIN, NONE &[], Connection "1.0.0" "O(1)",
        "Authenticates the connection.", "[username] password", &[], Node),
    row!(263 "info" -1, ALWAYS.and(Flags::DANGEROUS), NONE &[], Server "1.0.0" "O(1)",
        "Describes the server.", "[section ...]", &[VARIES, SHARDS, "response_policy:special"], Node),
    row!(264 "time" 1, ALWAYS_FAST, NONE &[], Server "2.6.0" "O(1)",
        "Returns the cluster's time.", "", &[VARIES], Node),
    row!(265 "role" 1, CONNECTION.and(Flags::FAST).and(Flags::DANGEROUS), NONE &[], Server "2.8.12" "O(N) in local replicas",
        "Returns the replication role.", "", &[], Node)
        .differs("`master` without replicas, because every node accepts writes, unless `replica_roles` is set."),
    row!(266 "monitor" 1, OPERATOR, NONE &[], Server "1.0.0" "O(1)",
        "Streams the commands that this node receives.", "", &[], Node)
        .differs("Shows commands when they arrive, also inside `MULTI`, and a script's commands at its leader after the commit."),
    row!(500 "sync" 1, OPERATOR.and(Flags::NO_MULTI), NONE &[], Server "1.0.0" "O(N) in keys",
        "Sends one consistent RDB file of the whole cluster, for `redis-cli --rdb`.", "", &[], Node)
        .differs("Needs `REPLCONF capa eof rdb-only 1`: there is no replication stream."),
    row!(501 "replconf" -1, OPERATOR, NONE &[], Server "3.0.0" "O(1)",
        "Sets this connection's options for `SYNC`.", "[option value ...]", &[], Node)
        .differs("Takes only the options that `redis-cli --rdb` and `--functions-rdb` send."),
    row!(270 "client" -2, Flags::CONTAINER, NONE &[], Connection "2.4.0" "as its subcommands",
        "Inspects and manages connections.", "", &[], Node),
    row!(271 "client|setname" 3, CONNECTION, NONE &[], Connection "2.6.9" "O(1)",
        "Names the connection.", "connection-name", &[], Node),
    row!(272 "client|getname" 2, CONNECTION, NONE &[], Connection "2.6.9" "O(1)",
        "Returns the connection's name.", "", &[], Node),
    row!(273 "client|setinfo" 4, CONNECTION, NONE &[], Connection "7.2.0" "O(1)",
        "Tells the server which library the client uses.", "LIB-NAME libname | LIB-VER libver", &[], Node),
    row!(274 "client|id" 2, CONNECTION, NONE &[], Connection "5.0.0" "O(1)",
        "Returns the connection's id.", "", &[], Node),
    row!(275 "client|info" 2, CONNECTION, NONE &[], Connection "6.2.0" "O(1)",
        "Describes the connection.", "", &[VARIES], Node),
    row!(310 "client|list" -2, OPERATOR, NONE &[], Connection "2.4.0" "O(N) in clients",
        "Lists clients.", FILTERS, &[VARIES], Node).differs(SCOPE),
    row!(311 "client|kill" -3, OPERATOR, NONE &[], Connection "2.4.0" "O(N) in clients",
        "Closes connections.", FILTERS, &[], Node).differs(SCOPE),
    row!(312 "client|unblock" -3, OPERATOR, NONE &[], Connection "5.0.0" "O(N) in clients",
        "Ends a blocked client's wait.", "client-id [TIMEOUT | ERROR]", &[], Node).differs(SCOPE),
    row!(313 "client|pause" -3, OPERATOR, NONE &[], Connection "3.0.0" "O(1)",
        "Delays the commands of this node's clients.", "timeout [WRITE | ALL]", &[], Node)
        .differs("Expiry and clients of other nodes continue; `CLIENT UNPAUSE` is never delayed."),
    row!(314 "client|unpause" 2, OPERATOR, NONE &[], Connection "6.2.0" "O(N) in clients",
        "Ends a pause.", "", &[], Node),
    row!(315 "client|reply" 3, CONNECTION, NONE &[], Connection "3.2.0" "O(1)",
        "Turns replies on or off.", "ON | OFF | SKIP", &[], Node),
    row!(316 "client|no-evict" 3, OPERATOR, NONE &[], Connection "7.0.0" "O(1)",
        "Exempts the connection from client eviction.", "ON | OFF", &[], Node)
        .differs("Clients are evicted by the node's [memory budget](../operate/capacity.md#clients), not by `maxmemory-clients`."),
    row!(276 "client|help" 2, ALWAYS, NONE &[], Connection "5.0.0" "O(1)",
        "Lists the subcommands of CLIENT.", "", &[], Node),
    row!(280 "command" -1, ALWAYS.and(Flags::CONTAINER), NONE &[], Server "2.8.13" "O(N) in commands",
        "Describes all commands.", "", &[ORDER_VARIES], Node),
    row!(281 "command|count" 2, ALWAYS, NONE &[], Server "2.8.13" "O(1)",
        "Counts the commands.", "", &[], Node),
    row!(282 "command|info" -2, ALWAYS, NONE &[], Server "2.8.13" "O(N) in names",
        "Describes some commands.", "[command-name ...]", &[ORDER_VARIES], Node),
    row!(283 "command|docs" -2, ALWAYS, NONE &[], Server "7.0.0" "O(N) in names",
        "Explains some commands, or all.", "[command-name ...]", &[ORDER_VARIES], Node),
    row!(284 "command|list" -2, ALWAYS, NONE &[], Server "7.0.0" "O(N) in commands",
        "Lists the names of commands.", "[FILTERBY MODULE module-name | ACLCAT category | PATTERN pattern]",
        &[ORDER_VARIES], Node),
    row!(285 "command|getkeys" -4, ALWAYS, NONE &[], Server "2.8.13" "O(N) in arguments",
        "Picks the keys out of a whole command.", "command [arg ...]", &[], Node),
    row!(287 "command|getkeysandflags" -4, ALWAYS, NONE &[], Server "7.0.0" "O(N) in arguments",
        "Returns a command's keys and how it uses them.", "command [arg ...]", &[], Node),
    row!(286 "command|help" 2, ALWAYS, NONE &[], Server "5.0.0" "O(1)",
        "Lists the subcommands of COMMAND.", "", &[], Node),
    row!(290 "config" -2, Flags::CONTAINER, NONE &[], Server "2.0.0" "as its subcommands",
        "Reads and changes the node's settings.", "", &[], Node),
    row!(291 "config|get" -3, OPERATOR, NONE &[], Server "2.0.0" "O(N) in settings",
        "Returns settings by pattern.", "parameter ...", &[], Node),
    row!(293 "config|set" -4, OPERATOR, NONE &[], Server "2.0.0" "O(N) in parameters",
        "Changes parameters.", "parameter value [parameter value ...]", &[NODES, ALL_OK], Node)
        .differs("Takes the parameters listed in [Settings](settings.md#config-set); encoding thresholds have no effect."),
    row!(294 "config|resetstat" 2, OPERATOR, NONE &[], Server "2.0.0" "O(1)",
        "Resets this node's statistics.", "", &[], Node),
    row!(292 "config|help" 2, ALWAYS, NONE &[], Server "5.0.0" "O(1)",
        "Lists the subcommands of CONFIG.", "", &[], Node),
    row!(320 "slowlog" -2, Flags::CONTAINER, NONE &[], Server "2.2.12" "as its subcommands",
        "This node's log of slow commands.", "", &[], Node),
    row!(321 "slowlog|get" -2, SLOWLOG, NONE &[], Server "2.2.12" "O(N) in entries",
        "Returns the newest entries.", "[count]", &[NODES, VARIES], Node)
        .differs("Durations include forwarding, replication and the disk."),
    row!(322 "slowlog|len" 2, SLOWLOG, NONE &[], Server "2.2.12" "O(1)",
        "Counts the entries.", "", &[NODES, SUM, VARIES], Node),
    row!(323 "slowlog|reset" 2, SLOWLOG, NONE &[], Server "2.2.12" "O(N) in entries",
        "Removes all entries.", "", &[NODES, ALL_OK], Node),
    row!(324 "slowlog|help" 2, ALWAYS, NONE &[], Server "6.2.0" "O(1)",
        "Lists the subcommands of SLOWLOG.", "", &[], Node),
    row!(330 "latency" -2, Flags::CONTAINER, NONE &[], Server "2.8.13" "as its subcommands",
        "This node's latency monitor.", "", &[], Node),
    row!(331 "latency|latest" 2, OPERATOR, NONE &[], Server "2.8.13" "O(1)",
        "Returns the last spike of each event.", "", &[VARIES, NODES, SPECIAL], Node)
        .differs("The events are `command` and `event-loop`."),
    row!(332 "latency|history" 3, OPERATOR, NONE &[], Server "2.8.13" "O(1)",
        "Returns an event's spikes.", "event", &[VARIES, NODES, SPECIAL], Node),
    row!(333 "latency|reset" -2, OPERATOR, NONE &[], Server "2.8.13" "O(1)",
        "Forgets the spikes of some or all events.", "[event ...]", &[NODES, ALL_OK], Node),
    row!(334 "latency|graph" 3, OPERATOR, NONE &[], Server "2.8.13" "O(1)",
        "Draws an event's spikes.", "event", &[VARIES, NODES, SPECIAL], Node)
        .differs("The bars are horizontal."),
    row!(335 "latency|doctor" 2, OPERATOR, NONE &[], Server "2.8.13" "O(1)",
        "Summarizes the spikes.", "", &[VARIES, NODES, SPECIAL], Node)
        .differs("Gives no advice."),
    row!(336 "latency|histogram" -2, OPERATOR, NONE &[], Server "7.0.0" "O(N) in commands",
        "Returns latency distributions by command.", "[command ...]", &[VARIES, NODES, SPECIAL], Node),
    row!(337 "latency|help" 2, ALWAYS, NONE &[], Server "2.8.13" "O(1)",
        "Lists the subcommands of LATENCY.", "", &[], Node),
    row!(301 "metrics" 1, CONNECTION.and(Flags::DANGEROUS), NONE &[], Server "0.2.0" "O(N) in local replicas",
        "Returns this node's metrics. Permission to run it also opens the HTTP routes and the console.", "", &[VARIES], Node),
    row!(300 "keypact" -2, OPERATOR, NONE &[], Server "0.1.0" "as its subcommand",
        "Reports the status and changes the members of the cluster.", "subcommand [argument ...]", &[], Node),
];
