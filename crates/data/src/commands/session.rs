//! Rows of what a connection's session or router answers: `SELECT`, transactions, scripting, publish/subscribe and waiting for replicas.

use super::*;

const TRANSACTION: Flags = CONNECTION.and(Flags::FAST).and(Flags::ALLOW_BUSY);
const CACHE: Flags = Flags::NOSCRIPT.and(Flags::STALE);
const CALL: Flags = CACHE.and(Flags::SKIP_MONITOR).and(Flags::NO_MANDATORY_KEYS);
const CALL_RW: Flags = CALL.and(Flags::MAY_REPLICATE);
const CALL_RO: Flags = CALL.and(Flags::READONLY);
const WHILE_BUSY: Flags = Flags::NOSCRIPT.and(Flags::ALLOW_BUSY);
const LIBRARY: Flags = Flags::NOSCRIPT.and(Flags::WRITE);
const CHANNELS: Flags = ALWAYS.and(Flags::PUBSUB);
const SUBSCRIBE: Flags = CHANNELS.and(Flags::NOSCRIPT);
const PUBLISH: Flags = CHANNELS.and(Flags::FAST).and(Flags::MAY_REPLICATE);

const NOT_KEY: &[&str] = &["not_key"];
const NODES: &str = "request_policy:all_nodes";
const LUAU: &str = "Runs on Luau, in one partition, under a time limit.";
const KILLS: &str =
    "Covers all nodes, and also stops a script that has written: none of its writes are applied.";

#[rustfmt::skip]
pub(crate) const ROWS: &[Spec] = &[
    row!(260 "select" 2, ALWAYS_FAST, NONE &[], Connection "1.0.0" "O(1)",
        "Selects one of databases 0 to 15.", "index", &[], Node),
    row!(512 "multi" 1, TRANSACTION, NONE &[], Transactions "1.2.0" "O(1)",
        "Starts a transaction.", "", &[], Node),
    row!(513 "exec" 1, CONNECTION.and(Flags::SKIP_SLOWLOG), NONE &[], Transactions "1.2.0" "That of the queued commands",
        "Runs the queued commands atomically.", "", &[], Node)
        .differs("Across partitions, the keyspaces must support [transactions](../build/transactions.md#keyspaces-that-take-part).")
        .gossip_differs("Atomic, but not isolated from writes at other replicas."),
    row!(514 "discard" 1, TRANSACTION, NONE &[], Transactions "2.0.0" "O(N)",
        "Drops the queued commands.", "", &[], Node),
    row!(515 "watch" -2, TRANSACTION, REST META, Transactions "2.2.0" "O(N)",
        "Makes the next transaction abort if a key changes.", "key [key ...]", &[], Node)
        .differs("Across partitions, the keyspaces must support [transactions](../build/transactions.md#keyspaces-that-take-part).")
        .not_in_gossip(reasons::CONDITIONAL),
    row!(516 "unwatch" 1, TRANSACTION, NONE &[], Transactions "2.2.0" "O(1)",
        "Forgets the watched keys.", "", &[], Node),
    row!(517 "eval" -3, CALL_RW, COUNT_2 STEP, Scripting "2.6.0" "Depends on the script",
        "Runs a Lua script.", "script numkeys [key ...] [arg ...]", &[], Node)
        .differs(LUAU).not_in_gossip(reasons::SCRIPT),
    row!(518 "evalsha" -3, CALL_RW, COUNT_2 STEP, Scripting "2.6.0" "Depends on the script",
        "Runs a cached script.", "sha1 numkeys [key ...] [arg ...]", &[], Node)
        .differs(LUAU).not_in_gossip(reasons::SCRIPT),
    row!(519 "eval_ro" -3, CALL_RO, COUNT_2 LOOK, Scripting "7.0.0" "Depends on the script",
        "Runs a Lua script that may not write.", "script numkeys [key ...] [arg ...]", &[], Node)
        .differs(LUAU).not_in_gossip(reasons::SCRIPT),
    row!(520 "evalsha_ro" -3, CALL_RO, COUNT_2 LOOK, Scripting "7.0.0" "Depends on the script",
        "Runs a cached script that may not write.", "sha1 numkeys [key ...] [arg ...]", &[], Node)
        .differs(LUAU).not_in_gossip(reasons::SCRIPT),
    row!(521 "fcall" -3, CALL_RW, COUNT_2 STEP, Scripting "7.0.0" "Depends on the script",
        "Calls a function.", "function numkeys [key ...] [arg ...]", &[], Node)
        .differs(LUAU).not_in_gossip(reasons::SCRIPT),
    row!(522 "fcall_ro" -3, CALL_RO, COUNT_2 LOOK, Scripting "7.0.0" "Depends on the script",
        "Calls a function that may not write.", "function numkeys [key ...] [arg ...]", &[], Node)
        .differs(LUAU).not_in_gossip(reasons::SCRIPT),
    row!(523 "script" -2, Flags::CONTAINER, NONE &[], Scripting "2.6.0" "Depends on the subcommand",
        "Manages the script cache.", "", &[], Node),
    row!(524 "script|load" 3, CACHE, NONE &[], Scripting "2.6.0" "O(N)",
        "Caches a script on all nodes.", "script", &[NODES, ALL_OK], Node),
    row!(525 "script|exists" -3, Flags::NOSCRIPT, NONE &[], Scripting "2.6.0" "O(N)",
        "Tells which scripts are cached.", "sha1 [sha1 ...]", &[SHARDS, "response_policy:agg_logical_and"], Node),
    row!(526 "script|flush" -2, Flags::NOSCRIPT, NONE &[], Scripting "2.6.0" "O(N)",
        "Empties the script cache on all nodes.", "[ASYNC | SYNC]", &[NODES, ALL_OK], Node),
    row!(527 "script|kill" 2, WHILE_BUSY, NONE &[], Scripting "2.6.0" "O(1)",
        "Stops the running script.", "", &[SHARDS, "response_policy:one_succeeded"], Node)
        .differs(KILLS),
    row!(528 "script|debug" 3, Flags::NOSCRIPT, NONE &[], Scripting "3.2.0" "O(1)",
        "Sets the debugging mode.", "YES | SYNC | NO", &[], Node)
        .differs("There is no debugger: only `NO` is accepted."),
    row!(529 "script|help" 2, ALWAYS, NONE &[], Scripting "5.0.0" "O(1)",
        "Lists the subcommands.", "", &[], Node),
    row!(530 "function" -2, Flags::CONTAINER, NONE &[], Scripting "7.0.0" "Depends on the subcommand",
        "Manages function libraries.", "", &[], Node),
    row!(531 "function|load" -3, LIBRARY.and(Flags::DENYOOM), NONE &[], Scripting "7.0.0" "O(N)",
        "Installs a library on all nodes.", "[REPLACE] function-code", &[SHARDS, ALL_OK], Node),
    row!(532 "function|delete" 3, LIBRARY, NONE &[], Scripting "7.0.0" "O(1)",
        "Removes a library.", "library-name", &[SHARDS, ALL_OK], Node),
    row!(533 "function|flush" -2, LIBRARY, NONE &[], Scripting "7.0.0" "O(N)",
        "Removes all libraries.", "[ASYNC | SYNC]", &[SHARDS, ALL_OK], Node),
    row!(534 "function|list" -2, Flags::NOSCRIPT, NONE &[], Scripting "7.0.0" "O(N)",
        "Describes the libraries.", "[LIBRARYNAME pattern] [WITHCODE]", &[ORDER_VARIES], Node),
    row!(535 "function|stats" 2, WHILE_BUSY, NONE &[], Scripting "7.0.0" "O(1)",
        "Counts libraries and functions.", "", &[VARIES, SHARDS, "response_policy:special"], Node),
    row!(536 "function|dump" 2, Flags::NOSCRIPT, NONE &[], Scripting "7.0.0" "O(N)",
        "Serializes all libraries.", "", &[], Node),
    row!(537 "function|restore" -3, LIBRARY.and(Flags::DENYOOM), NONE &[], Scripting "7.0.0" "O(N)",
        "Installs the libraries of a dump.", "payload [FLUSH | APPEND | REPLACE]", &[SHARDS, ALL_OK], Node),
    row!(538 "function|kill" 2, WHILE_BUSY, NONE &[], Scripting "7.0.0" "O(1)",
        "Stops the running function.", "", &[SHARDS, "response_policy:one_succeeded"], Node)
        .differs(KILLS),
    row!(539 "function|help" 2, ALWAYS, NONE &[], Scripting "7.0.0" "O(1)",
        "Lists the subcommands.", "", &[], Node),
    row!(540 "subscribe" -2, SUBSCRIBE, NONE &[], PubSub "2.0.0" "O(N)",
        "Subscribes to channels.", "channel [channel ...]", &[], Node),
    row!(541 "unsubscribe" -1, SUBSCRIBE, NONE &[], PubSub "2.0.0" "O(N)",
        "Leaves some or all channels.", "[channel ...]", &[], Node),
    row!(542 "psubscribe" -2, SUBSCRIBE, NONE &[], PubSub "2.0.0" "O(N)",
        "Subscribes to channel patterns.", "pattern [pattern ...]", &[], Node),
    row!(543 "punsubscribe" -1, SUBSCRIBE, NONE &[], PubSub "2.0.0" "O(N)",
        "Leaves some or all patterns.", "[pattern ...]", &[], Node),
    row!(544 "ssubscribe" -2, SUBSCRIBE, REST NOT_KEY, PubSub "7.0.0" "O(N)",
        "Subscribes to shard channels.", "channel [channel ...]", &[], Node),
    row!(545 "sunsubscribe" -1, SUBSCRIBE, REST NOT_KEY, PubSub "7.0.0" "O(N)",
        "Leaves some or all shard channels.", "[channel ...]", &[], Node),
    row!(546 "publish" 3, PUBLISH, NONE &[], PubSub "2.0.0" "O(subscribers + patterns)",
        "Sends a message to a channel's subscribers on all nodes.", "channel message", &[], Node),
    row!(547 "spublish" 3, PUBLISH, ONE NOT_KEY, PubSub "7.0.0" "O(subscribers)",
        "Sends a message to a shard channel.", "channel message", &[], Node),
    row!(548 "pubsub" -2, Flags::CONTAINER, NONE &[], PubSub "2.8.0" "Depends on the subcommand",
        "Describes the subscriptions on all nodes.", "", &[], Node),
    row!(549 "pubsub|channels" -2, CHANNELS, NONE &[], PubSub "2.8.0" "O(N)",
        "Lists channels that have subscribers.", "[pattern]", &[], Node),
    row!(550 "pubsub|numsub" -2, CHANNELS, NONE &[], PubSub "2.8.0" "O(N)",
        "Counts the subscribers of channels.", "[channel ...]", &[], Node),
    row!(551 "pubsub|numpat" 2, CHANNELS, NONE &[], PubSub "2.8.0" "O(N)",
        "Counts the distinct patterns.", "", &[], Node),
    row!(552 "pubsub|shardchannels" -2, CHANNELS, NONE &[], PubSub "7.0.0" "O(N)",
        "Lists shard channels that have subscribers.", "[pattern]", &[], Node),
    row!(553 "pubsub|shardnumsub" -2, CHANNELS, NONE &[], PubSub "7.0.0" "O(N)",
        "Counts the subscribers of shard channels.", "[channel ...]", &[], Node),
    row!(554 "pubsub|help" 2, ALWAYS, NONE &[], PubSub "6.2.0" "O(1)",
        "Lists the subcommands.", "", &[], Node),
    row!(555 "readonly" 1, ALWAYS_FAST, NONE &[], Cluster "3.0.0" "O(1)",
        "Lets this connection read from a local follower.", "", &[], Node),
    row!(556 "readwrite" 1, ALWAYS_FAST, NONE &[], Cluster "3.0.0" "O(1)",
        "Ends READONLY.", "", &[], Node),
    row!(557 "wait" 3, Flags::NONE, NONE &[], Generic "3.0.0" "O(1)",
        "Waits until replicas have this connection's writes.", "numreplicas timeout", &[SHARDS, "response_policy:agg_min"], Node)
        .not_in_gossip("Set the keyspace's ACKS instead."),
    row!(558 "session" -2, Flags::CONTAINER, NONE &[], Connection "0.2.0" "O(1)",
        "Carries read-your-writes from one connection to another.", "", &[], Node),
    row!(559 "session|get" 2, CONNECTION, NONE &[], Connection "0.2.0" "O(1)",
        "Returns a token for this connection's writes.", "", &[], Node),
    row!(560 "session|set" 3, CONNECTION, NONE &[], Connection "0.2.0" "O(1)",
        "Makes later reads see the writes of a token, or all acknowledged writes.", "token | LATEST", &[], Node),
    row!(561 "session|help" 2, ALWAYS, NONE &[], Connection "0.2.0" "O(1)",
        "Lists the subcommands.", "", &[], Node),
    row!(562 "once" -2, Flags::NOSCRIPT.and(Flags::MAY_REPLICATE), NONE &[], Transactions "0.2.0" "That of the command",
        "Runs a command or transaction at most once; a repeat returns the first reply.",
        "token [EX seconds | PX milliseconds] [command [arg ...]]", &[], Node)
        .differs("Not in Redis; see [Transactions](../build/transactions.md#idempotent-calls).").not_in_gossip(reasons::CONDITIONAL)
        .growing_strings().changed_in_version_5(),
    row!(1625 "waitaof" 4, Flags::NONE, NONE &[], Generic "7.2.0" "O(1)",
        "Waits until this connection's writes are synced to disks.", "numlocal numreplicas timeout",
        &[SHARDS, "response_policy:agg_min"], Node)
        .differs("The [local disk](../build/clients.md#waiting-for-the-disk) is that of the partition's leader.")
        .gossip_differs("Needs DURABILITY always, and counts at most ACKS replicas."),
    row!(1637 "script|show" 3, Flags::NOSCRIPT.and(Flags::STALE), NONE &[], Scripting "8.0.0" "O(1)",
        "Returns a cached script's source.", "sha1", &[], Node),
    row!(1741 "client|caching" 3, CONNECTION, NONE &[], Connection "6.0.0" "O(1)",
        "Says whether the keys of the next command are tracked.", "YES | NO", &[], Node),
    // A script on its way to the partition's leader. Only its effects are logged.
    row!(639 "script-call" -4, Flags::WRITE, COUNT_1 STEP, Internal "0.2.0" "Depends on the script",
        "Runs a script, or a transaction with scripts.", "", &[],
        Mutate(|_, _| Err(ErrorReply::fixed("UNSUPPORTED", "scripts need a keyspace with a leader"))), CONSTANT),
];
