"""A workload for each family of commands, and for TLS and disk keyspaces. Standard library only.

`training.py` takes the compiler's profile from them, and `builds.py` compares two builds on them. Both fail if the
server's command table has a command that no workload sends, unless it is listed here with a reason.
"""

from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, replace
from functools import partial

import command_cases
import traffic
import workload_search as search
from command_cases import Words
from commands import FAMILIES, Client, Failure, command_families, command_of, pairs, prepared, run_case
from servers import Server, wait_for
from workload_session import Pass, Session

# The options of `keypact up` for each deployment.
ONE_NODE = "--nodes 1"
THREE_NODES = "--nodes 3"
WITH_TLS = "--nodes 3 --tls"

# The commands that no workload sends, by the reason. The name of a container stands for all of its subcommands.
NOT_SENT = {
    "An operator or a tool sends them, a few at a time.": """
        acl backup bgrewriteaof bgsave cluster commandlog config flushdb follower hotkeys keypact keyspace lastsave
        latency memory metrics module monitor replconf role save sentinel shutdown slowlog swapdb sync txn
        feed|forget feed|info feed|readers ft.cursor|del ft.cursor|gc function|delete function|dump function|flush
        function|kill function|list function|restore function|stats script|debug script|flush script|kill script|show
        topic|drop topic|info topic|list
    """,
    "A client sends them when it connects or leaves.": "auth client command quit readonly readwrite reset",
    "It needs an LFU eviction policy, and only reads a counter.": "object|freq",
}

LIBRARY = """#!lua name=shop
redis.register_function('enqueue', function(keys, args)
  local job = cjson.decode(args[1])
  redis.call('HSET', keys[1], 'data', cmsgpack.pack(job), 'name', string.format('%s:%d', job.name, job.tries))
  return redis.call('ZADD', keys[2], job.tries, keys[1])
end)
redis.register_function{function_name='peek', flags={'no-writes'}, callback=function(keys)
  return cjson.encode(redis.call('ZRANGE', keys[1], 0, 9, 'WITHSCORES'))
end}
"""
READING_SCRIPT = "return redis.call('GET', KEYS[1])"
SCRIPTS = """
    EVALSHA <limiter> 1 quota:<n> 1; EVALSHA_RO <reader> 1 quota:<n>; SCRIPT EXISTS <reader>
    EVALSHA <limiter> 1 quota:<n> 2; EVAL <source> 1 quota:<n>; EVAL_RO <source> 1 quota:<n>
    FCALL enqueue 2 job:<n> jobs '{"name":"mail","tries":<n>,"to":["ann","bob"]}'; FCALL_RO peek 1 jobs
"""
TRANSACTIONS = """
    MULTI; DECRBY debit:<n> 1; INCRBY credit:<m> 1; EXEC
    MULTI; INCR debit:<n>; EXPIRE debit:<n> 600; EXEC
    WATCH debit:<n>; GET debit:<n>; MULTI; SET debit:<n> 7; EXEC
    WATCH debit:<n>; UNWATCH; MULTI; INCR debit:<n>; DISCARD
    ONCE token:<n>:<m> PX 100 INCRBY credit:<m> 5
"""
CONNECTION = """
    PING; ECHO <n>; SELECT 0; HELLO 2; TIME; DBSIZE; SESSION GET; SESSION SET LATEST
    SET sorted:<n> 1; WAIT 0 0; WAITAOF 1 0 0; KEYRANGE sorted - + COUNT 20
"""
DISK_STRINGS = "GET archive:<n>; GET archive:<m>; GETRANGE archive:<m> 0 99; SET archive:<n> <value>"
DISK_COLLECTIONS = """
    RPUSH archive:list <value>; LPOP archive:list; LINDEX archive:list <n>
    HSET archive:hash <n> <value>; HGET archive:hash <m>
    ZADD archive:zset <m> <n><padding>; ZRANGE archive:zset <n> <n>
    XADD archive:stream MAXLEN ~ <keys> * body <value>; XRANGE archive:stream - + COUNT 5
"""


@dataclass(frozen=True)
class Workload:
    """`prepare` builds the data in an empty deployment, and returns the work."""

    name: str
    deployment: str
    prepare: Callable[[Session], Pass]


class Recorder(Client):
    """A connection that keeps the data commands that it has sent."""

    def __init__(self, server: Server) -> None:
        super().__init__(server.port)
        self.commands: list[Words] = []

    def run(self, commands: Iterable[Words]) -> object:
        listed = list(commands)
        self.commands += (words for words in listed if words[0] != "COMMAND")
        return super().run(listed)


def data_commands(families: Collection[str], session: Session) -> Pass:
    """The cases of `command_cases.py` for these families. They change their values, so each pass builds those anew."""
    names = [name for name, family in command_families(session.client).items() if family in families]
    cases = [
        replace(case, calls=session.scaled(case.calls))
        for case in command_cases.cases()
        if command_of(case, names) and (session.scale >= 1 or case.size.name == "small")
    ]
    with Recorder(session.server) as recorder:
        recorder.call("FLUSHALL")
        for case, calls in prepared(recorder, cases):
            run_case(recorder, case, calls)
    return lambda: session.client.run(recorder.commands)


def scripts(session: Session) -> Pass:
    limiter = session.client.call("SCRIPT", "LOAD", traffic.SCRIPT)
    reader = session.client.call("SCRIPT", "LOAD", READING_SCRIPT)
    session.client.call("FUNCTION", "LOAD", "REPLACE", LIBRARY)
    values = {
        "n": session.below(1000),
        "limiter": lambda: limiter,
        "reader": lambda: reader,
        "source": lambda: READING_SCRIPT,
    }
    return session.repeating(SCRIPTS, 1000, values)


def connection(session: Session) -> Pass:
    session.run("KEYSPACE CREATE sorted PARTITIONING range")
    return session.repeating(CONNECTION, 300, {"n": session.below(1000)})


def transactions(session: Session) -> Pass:
    session.run("KEYSPACE CREATE debit\nKEYSPACE CREATE credit")
    return session.repeating(TRANSACTIONS, 100, {"n": session.below(1000), "m": session.below(1000)})


def messages(session: Session, subscriptions: Sequence[str], publications: str) -> Pass:
    """Each line of `publications` reaches one of the subscriptions, which are at another node if there is one."""
    subscriber = session.connect([session.server, *session.server.others][-1])
    commands = session.expand(publications, 1000, {"n": session.below(1000), "body": lambda: "v" * 100})

    def run() -> None:
        for subscription in subscriptions:
            subscriber.call(*subscription.split())
        session.client.run(commands)
        for _ in commands:
            subscriber.read()
        for subscription in subscriptions:
            subscriber.call(*subscription.replace("SUBSCRIBE", "UNSUBSCRIBE").split())

    return run


def channels(session: Session) -> Pass:
    session.run("PUBSUB CHANNELS\nPUBSUB NUMSUB a\nPUBSUB NUMPAT\nPUBSUB SHARDCHANNELS\nPUBSUB SHARDNUMSUB a")
    subscriptions = ["SUBSCRIBE prices", "PSUBSCRIBE room:*", "SSUBSCRIBE shard"]
    return messages(session, subscriptions, "PUBLISH prices <body>\nPUBLISH room:<n> <body>\nSPUBLISH shard <body>")


def topics(session: Session) -> Pass:
    orders = ["fifo", "causal", "total"]
    session.client.run(["TOPIC", "CREATE", order, "ORDER", order] for order in orders)
    publications = "\n".join(f"PUBLISH {order} <body>" for order in orders)
    return messages(session, [f"SUBSCRIBE {order}" for order in orders], publications)


def feeds(session: Session) -> Pass:
    """Writes changes, reads them, and copies the keyspace."""
    session.run("KEYSPACE CREATE balance PARTITIONS 4 FEED 16mb")
    writes = "SET balance:<n> <n>; HSET balance:user:<n> visits <n>; ZADD balance:board <n> player:<n>"
    write = session.repeating(writes, 1000, {"n": session.below(1000)})
    call = session.client.call

    def run() -> None:
        cursor, _ = call("FEED", "READ", "balance", "$")
        changes = [write()]
        while changes:
            cursor, changes = call("FEED", "READ", "balance", cursor)
        call("FEED", "SAVE", "balance", "reader", cursor)
        call("FEED", "LAG", "balance", cursor)
        position = call("FEED", "SCAN", "balance", "0")[0]
        while position != "0":
            position = call("FEED", "SCAN", "balance", position)[0]

    return run


def disk(session: Session) -> Pass:
    """Strings and large collections, which take several times the node's memory."""
    keys = session.scaled(8000)
    # An empty node needs some memory too, so a small run has a limit that its values only just exceed.
    session.run(f"KEYSPACE CREATE archive STORAGE disk PARTITIONS 2\nCONFIG SET maxmemory {max(keys << 11, 1 << 20)}")
    session.callback(session.run, "CONFIG SET maxmemory 0")
    values = {
        "n": session.below(keys),
        "m": session.below(keys),
        "keys": lambda: keys,
        "value": lambda: session.random.randbytes(1024).hex(),
        "padding": lambda: "p" * 200,
    }
    writes = "SET archive:<n> <value>; RPUSH archive:list <value>; HSET archive:hash <n> <value>"
    writes += "; ZADD archive:zset <m> <n><padding>; XADD archive:stream * body <value>"
    search.fill(session, writes, 8000, values)

    def has_cold_keys() -> bool:
        return bool(pairs(session.client.call("KEYSPACE", "INFO", "archive"))["cold_keys"] != "0")

    wait_for(has_cold_keys, "values to leave memory")
    return session.repeating(f"{DISK_STRINGS}\n{DISK_COLLECTIONS}", 500, values)


def mixed(session: Session) -> Pass:
    traffic.create_keyspaces(session.client)
    return partial(traffic.run_traffic, session.server, session.scaled(100))


# A deployment's workloads are adjacent. Those that leave keyspaces behind come last, since these cost time when idle.
WORKLOADS = [
    *(Workload(family, ONE_NODE, partial(data_commands, [family])) for family in sorted(FAMILIES)),
    Workload("json", ONE_NODE, search.documents),
    Workload("search-indexing", ONE_NODE, search.indexing),
    Workload("search-text", ONE_NODE, partial(search.shop, search.TEXT_QUERIES, 10)),
    Workload("search-filters", ONE_NODE, partial(search.shop, search.FILTER_QUERIES, 100)),
    Workload("search-aggregates", ONE_NODE, search.aggregates),
    Workload("search-json", ONE_NODE, search.indexed_documents),
    Workload("search-flat", ONE_NODE, partial(search.vectors, "FLAT")),
    Workload("search-hnsw", ONE_NODE, partial(search.vectors, "HNSW")),
    Workload("suggestion", ONE_NODE, search.suggestions),
    Workload("scripting", ONE_NODE, scripts),
    Workload("connection", ONE_NODE, connection),
    Workload("disk", ONE_NODE, disk),
    Workload("pubsub", THREE_NODES, channels),
    Workload("topics", THREE_NODES, topics),
    Workload("transactions", THREE_NODES, transactions),
    Workload("feeds", THREE_NODES, feeds),
    Workload("mixed", THREE_NODES, mixed),
    Workload("tls", WITH_TLS, mixed),
]


@contextmanager
def started(workload: Workload, server: Server, scale: float) -> Iterator[Pass]:
    """Empties the deployment, and prepares the workload in it. An error reply gets the workload's name."""
    try:
        with Session(server, scale) as session:
            session.run("FLUSHALL")
            yield workload.prepare(session)
    except Failure as error:
        raise Failure(f"{workload.name}: {error}") from None


class Coverage:
    """Compares the command table with the commands that the servers have counted."""

    def __init__(self) -> None:
        self.families: dict[str, str] = {}
        self.executed: set[str] = set()

    def add(self, server: Server) -> None:
        for node in (server, *server.others):
            with Client(node.port, authority=node.authority) as client:
                self.families = self.families or command_families(client)
                # The first reply does not count INFO itself yet.
                lines = client.run([["INFO", "commandstats"]] * 2).splitlines()
                self.executed.update(line.partition(":")[0].removeprefix("cmdstat_") for line in lines)

    def check(self) -> None:
        excused = {name for names in NOT_SENT.values() for name in names.split()}
        missing = [
            f"{name} ({family})"
            for name, family in sorted(self.families.items())
            if name not in self.executed and excused.isdisjoint([name, name.split("|")[0]]) and "|help" not in name
        ]
        if missing:
            raise Failure(f"benches/workloads.py has no workload for {', '.join(missing)}")
