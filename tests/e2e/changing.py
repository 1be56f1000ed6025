"""Starts and follows online changes of keyspaces, and provides data and writers that must survive them."""

import itertools
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

from harness import Error, encode, wait_for

COPYING, SWITCHING = "is copying keys", "switches to the new partitions"


def fields(reply):
    assert not isinstance(reply, Error), reply
    return {name.decode(): value for name, value in zip(reply[::2], reply[1::2], strict=True)}


def pipeline(connection, commands):
    """Sends the commands at once. None may fail."""
    commands = [command.split() if isinstance(command, str) else command for command in commands]
    connection.socket.sendall(b"".join(encode(*command) for command in commands))
    replies = [connection.read() for _ in commands]
    for command, reply in zip(commands, replies, strict=True):
        assert not isinstance(reply, Error), (reply, command[:2])
    return replies


def run(node, *commands, database=0):
    with node.connect() as connection:
        return pipeline(connection, [("SELECT", database), *commands])[1:]


def keyspace(node, line):
    return node("KEYSPACE", *line.split())


def policy(node, name):
    """The keyspace's row of KEYSPACE LIST, or None."""
    return next((row for row in map(fields, keyspace(node, "LIST")) if row["name"] == name.encode()), None)


def layout(node, name):
    return [fields(row) for row in fields(keyspace(node, f"INFO {name}"))["layout"]]


def groups(node, name):
    """The ids of the keyspace's partitions; none if it does not exist."""
    reply = keyspace(node, f"INFO {name}")
    return [] if "no such keyspace" in reply else [fields(row)["group"] for row in fields(reply)["layout"]]


def starts(node, name):
    return [row["start"] for row in layout(node, name)]


def has_policy(node, name, options):
    """Whether LIST shows the options, apart from boundaries."""
    row, words = policy(node, name), options.lower().split(" split ")[0].split()
    shown = {
        option: value.decode() if isinstance(value, bytes) else str(value) for option, value in (row or {}).items()
    }
    return shown.get("state") == "active" and all(
        shown.get(o) == v for o, v in zip(words[::2], words[1::2], strict=True)
    )


def wait_for_end(node):
    wait_for(lambda: keyspace(node, "MOVES") == [], "the change to end", timeout=120)


def change(node, line):
    """Runs a KEYSPACE subcommand, and waits until the change that it begins has ended."""
    name = line.split()[1]
    before = groups(node, name)
    assert (reply := keyspace(node, line)) == "OK", (line, reply)
    wait_for(lambda: groups(node, name) != before, f"the switch of {line}", timeout=120)
    wait_for_end(node)


def alter(node, name, options):
    change(node, f"ALTER {name} {options}")
    assert has_policy(node, name, options), policy(node, name)


class Logs:
    """What the nodes log from now on."""

    def __init__(self, nodes):
        self.offsets = {node: len(node.log()) for node in nodes}

    def text(self):
        return "".join(node.log()[offset:] for node, offset in self.offsets.items())

    def wait_for(self, event):
        """Polls often, because a phase may last only milliseconds."""
        deadline = time.monotonic() + 60
        while event not in self.text():
            assert time.monotonic() < deadline, f"no node logged {event!r}"
            time.sleep(0.001)


def fill(node, prefix, *, for_gossip=False, database=0):
    """Values of every type that the target can hold, under names and numbers that spread over any partitioning."""
    many = " ".join(f"{n} {n:040}" for n in range(300))
    commands = [("SET", prefix.encode() + b":\xff\r\n", b""), ("SET", f"{prefix}:long", bytes(range(256)) * 600)]
    commands += [f"SET {prefix}:{n} v{n}" for n in range(0, 100, 3)]
    for p in (f"{prefix}:a", f"{prefix}:n", f"{prefix}:z"):
        commands += [f"SET {p}ttl v EX 5000", f"INCRBY {p}count 7", f"SADD {p}set {many}", f"PEXPIRE {p}set 7000123"]
        commands += [f"HSET {p}hash {many}", f"EXPIRE {p}hash 9000", f"HINCRBY {p}h f 2"]
        commands += [f"ZADD {p}zset {many} -inf low 0.1 tenth", f"RPUSH {p}list {many}", f"EXPIRE {p}list 6000"]
        commands += [f"PFADD {p}hll a b c", f"INCRBYFLOAT {p}float 0.1"]
        if not for_gossip:
            commands += [f"HSET {p}fields a 1 b 2 c 3", f"HPEXPIRE {p}fields 8000123 FIELDS 2 a c"]
            commands += [f"SETBIT {p}bits 999 1", f"GEOADD {p}geo 13.3 38.1 p"]
            commands += [*(f"XADD {p}x {n} f {n}" for n in range(1, 6)), f"XGROUP CREATE {p}x g 0"]
            commands += [f"XREADGROUP GROUP g c COUNT 3 STREAMS {p}x >", f"XACK {p}x g 1", f"XDEL {p}x 5"]
            commands += [f"XGROUP CREATE {p}empty g $ MKSTREAM"]
    run(node, *commands, database=database)


def add_ballast(node, prefix, mib):
    """Makes a copy last long enough to act during it."""
    for start in range(0, 16 * mib, 64):
        run(node, *(("SET", f"{prefix}:ballast{n}", b"b" * 65536) for n in range(start, min(start + 64, 16 * mib))))


def contents(node, prefix="", database=0):
    """The type, value and deadline of each key under the prefix, except those of `writers`."""

    def read(key, kind):
        if kind == "hash":
            pairs = c("HGETALL", key)
            names = sorted(pairs[::2])
            deadlines = c("HPEXPIRETIME", key, "FIELDS", len(names), *names) if key.endswith(b"fields") else None
            return sorted(zip(pairs[::2], pairs[1::2], strict=True)), deadlines
        if kind == "stream":
            return c("XINFO", "STREAM", key, "FULL", "COUNT", 0)
        if kind == "set":
            return sorted(c("SMEMBERS", key))
        command, *rest = {"string": "GET", "list": "LRANGE 0 -1", "zset": "ZRANGE 0 -1 WITHSCORES"}[kind].split()
        return pipeline(c, [(command, key, *rest)])[0]

    with node.connect() as c:
        keys = pipeline(c, [("SELECT", database), ("KEYS", f"{prefix}*")])[1]
        assert len(keys) == len(set(keys)), "KEYS lists a key twice"
        keys = [key for key in keys if b"live" not in key]
        kinds, deadlines = (pipeline(c, [(command, key) for key in keys]) for command in ("TYPE", "PEXPIRETIME"))
        return {key: (kind, read(key, kind), at) for key, kind, at in zip(keys, kinds, deadlines, strict=True)}


def assert_holds(nodes, expected, prefix="", database=0):
    for node in nodes:
        found = contents(node, prefix, database)
        assert found.keys() == expected.keys(), node
        for key, value in expected.items():
            assert found[key] == value, (node, key)


def wait_for_equal_replicas(node):
    wait_for(lambda: node.cli("verify", check=False).returncode == 0, "equal replicas")


class Writer:
    """One connection that expects the exact reply to each command, on keys that only it writes."""

    ids = itertools.count()

    def __init__(self, node, prefix, database, is_pipelined):
        self.node, self.database, self.is_pipelined, self.rounds = node, database, is_pipelined, 0
        self.own = [f"{prefix}:{letter}live{next(self.ids)}:{n}" for letter, n in zip("anz", (5, 50, 95), strict=True)]

    def script(self, n, shared):
        """Round `n`, as commands with their replies. Each counter is written twice, which shows their order."""
        steps = [(f"INCR {key}", 2 * n + again) for again in (1, 2) for key in self.own]
        key = self.own[n % 3]
        steps += [(f"GET {key}", b"%d" % (2 * n + 2)), (f"SET {key}-{n} {n}", "OK"), (f"SADD {self.own[0]}-set {n}", 1)]
        return steps + [(f"DEL {key}-{n - 3}", int(n >= 3)), (f"INCR {shared}", None)]

    def run(self, shared, stop):
        with self.node.connect() as connection:
            pipeline(connection, [("SELECT", self.database)])
            while not stop.wait(0.005):
                commands, expected = zip(*self.script(self.rounds, shared), strict=True)
                batches = [commands] if self.is_pipelined else [[command] for command in commands]
                replies = [reply for batch in batches for reply in pipeline(connection, batch)]
                assert replies[:-1] == list(expected[:-1]), (self.node, commands, replies)
                self.rounds += 1

    def final_state(self):
        """Reads with the replies that they must give once the replicas agree."""
        state = {f"GET {key}": b"%d" % (2 * self.rounds) for key in self.own}
        state |= {f"EXISTS {self.own[n % 3]}-{n}": int(n >= self.rounds - 3) for n in range(self.rounds)}
        return state | {f"SCARD {self.own[0]}-set": self.rounds}


@contextmanager
def writers(nodes, *prefixes, database=0):
    """Two writers for each node and prefix, one pipelined. None may see an error, or lose or repeat a write."""
    stop, shared = threading.Event(), f"{prefixes[0]}:live-shared{next(Writer.ids)}"
    everyone = [Writer(*each) for each in itertools.product(nodes, prefixes, [database], (False, True))]

    def advance():
        goals = [writer.rounds + 2 for writer in everyone]
        for writer, task, goal in zip(everyone, tasks, goals, strict=True):
            wait_for(lambda w=writer, t=task, goal=goal: t.done() or w.rounds >= goal, "the writers")
            assert not task.done(), task.result()

    with ThreadPoolExecutor(len(everyone)) as pool:
        tasks = [pool.submit(writer.run, shared, stop) for writer in everyone]
        try:
            advance()
            yield
            advance()
        finally:
            stop.set()
    state = {f"GET {shared}": b"%d" % sum(writer.rounds for writer in everyone)}
    for writer, task in zip(everyone, tasks, strict=True):
        task.result()
        state |= writer.final_state()

    def differences(node):
        replies = zip(state.items(), run(node, *state, database=database), strict=True)
        return [(line, expected, reply) for (line, expected), reply in replies if reply != expected]

    # Gossip replicas agree only after a while.
    for node in nodes:
        deadline = time.monotonic() + 30
        while wrong := differences(node):
            assert time.monotonic() < deadline, (node, wrong[:5])
            time.sleep(0.05)
