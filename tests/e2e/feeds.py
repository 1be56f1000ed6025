"""Readers of change feeds that check what they receive, a mirror in Redis or Valkey, and workloads for both."""

import itertools
import random
import re
import struct
import threading
import time
from collections import namedtuple
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path

from changing import fields, keyspace, pipeline
from harness import Error, encode, wait_for
from reference_servers import reference_server

TEMPORARY = ("CLUSTERDOWN", "TRYAGAIN", "LOADING")
# The operations of docs/build/change-feeds.md.
# In their values, `w` is any word, `n` an integer, `t` a Unix time, `i` an id.
OPERATIONS = {
    "del": "",
    "pexpireat": " t",
    "persist": "",
    "flush": "",
    "set": " w( PXAT t)?",
    "setrange": " n w",
    "hset": "( w w)+",
    "hdel": "( w)+",
    "hpexpireat": " t FIELDS n( w)+",
    "hpersist": " FIELDS n( w)+",
    "lpush": "( w)+",
    "rpush": "( w)+",
    "lpop": " n",
    "rpop": " n",
    "lset": " n w",
    "ltrim": " n n",
    "linsert": " (BEFORE|AFTER) w w",
    "lrem": " n w",
    "sadd": "( w)+",
    "srem": "( w)+",
    "zadd": "( w w)+",
    "zrem": "( w)+",
    "xadd": " i( w w)+",
    "xtrim": " MAXLEN n",
    "xdel": "( i)+",
    "xsetid": " i ENTRIESADDED n MAXDELETEDID i",
    "xcfgset": " IDMP-DURATION n IDMP-MAXSIZE n",
    "xgroup create": " w i MKSTREAM ENTRIESREAD n",
    "xgroup setid": " w i ENTRIESREAD n",
    "xgroup destroy": " w",
    "xgroup createconsumer": " w w",
    "xgroup delconsumer": " w w",
    "xclaim": " w w 0( i)+ TIME n RETRYCOUNT n FORCE JUSTID",
    "xnack": " w FAIL IDS 1 i RETRYCOUNT n FORCE",
    "xack": " w( i)+",
}
# Of the servers at hand, only Keypact can repeat these.
FILTER_OPERATIONS = {"bf.reserve": " w n (EXPANSION n|NONSCALING)", "bf.madd": "( w)+", "bf.loadchunk": " n w"}
JSON_OPERATIONS = {"json.set": " w w", "json.del": " w", "json.strappend": " w w", "json.arrappend": " w( w)+"}
JSON_OPERATIONS |= {"json.arrinsert": " w n( w)+", "json.arrtrim": " w n n"}
SUGGESTION_OPERATIONS = {"ft.sugadd": " w w( PAYLOAD w| INCR)?", "ft.sugdel": " w"}
SYMBOLS = str.maketrans({"w": r"\S+", "n": r"-?\d+", "t": r"\d{13,}", "i": r"\d+-\d+"})
WORD = re.compile(rb"[\w-]{1,41}")

Change = namedtuple("Change", "key operation values time transaction keyspace database cause")


class FeedError(Exception):
    """An error reply that a repeat of the call does not cure."""


def text(value):
    return value.decode() if isinstance(value, bytes) else value


def parse(row):
    """A change, which must have a documented form."""
    key, operation, values, at, transaction, name, database, cause = row[:8]
    change = Change(key, text(operation), values, at, transaction, text(name), database, text(cause))
    shape = b"".join(b" " + (value if WORD.fullmatch(value) else b"?") for value in values).decode()
    pattern = (OPERATIONS | FILTER_OPERATIONS | JSON_OPERATIONS | SUGGESTION_OPERATIONS)[change.operation]
    assert re.fullmatch(pattern.translate(SYMBOLS), shape), change
    assert (key is None) == (change.operation == "flush"), change
    assert change.cause in ("write", "expired", "evicted", "scan"), change
    return change


def lines(changes):
    """The changes as the commands that repeat them."""
    return [b" ".join([c.operation.encode(), c.key or c.keyspace.encode(), *c.values]).decode() for c in changes]


def flatten(transactions):
    return [change for transaction in transactions for change in transaction]


def create(node, **options):
    for name, policy in options.items():
        assert (reply := keyspace(node, f"CREATE {name} {policy}")) == "OK", reply


def sizes(node):
    return {text(row["keyspace"]): row["size"] for row in map(fields, node("FEED", "INFO"))}


def follower_readers(node):
    """The named readers, without those that followers have during a copy."""
    return [row for row in map(fields, node("FEED", "READERS")) if not row["name"].startswith(b"copy-")]


def reset(node):
    """Leaves a shared cluster with an empty `default` that has no feed."""
    for reader in map(fields, node("FEED", "READERS")):
        assert node("FEED", "FORGET", reader["keyspaces"], reader["name"]) == 1
    for name, size in sizes(node).items():
        if name != "default" or size:
            assert keyspace(node, "ALTER default FEED off" if name == "default" else f"DROP {name}") == "OK"
    assert node("FLUSHALL") == "OK"


def call(nodes, *command):
    """Sends a command to a random node on a new connection, and repeats it after a temporary failure."""
    deadline = time.monotonic() + 120
    while True:
        try:
            reply = random.choice(nodes)(*command)
        except ConnectionError as error:  # A timeout is not caught: every call must get an answer.
            reply = Error(f"TRYAGAIN {error}")
        if not isinstance(reply, Error):
            return reply
        if not reply.startswith(TEMPORARY):
            raise FeedError(reply)
        assert time.monotonic() < deadline, (command, reply)
        time.sleep(0.02)


class Reader:
    """Follows a feed. Checks that no transaction comes twice, and that the times of a key never go back."""

    def __init__(self, nodes, keyspaces, cursor="0"):
        self.nodes, self.keyspaces, self.cursor, self.ids, self.times = nodes, keyspaces, cursor, set(), {}

    @classmethod
    def from_now(cls, nodes, keyspaces):
        reader = cls(nodes, keyspaces, "$")
        assert reader.read() == []
        return reader

    def read(self, *options):
        self.cursor, rows = call(self.nodes, "FEED", "READ", self.keyspaces, self.cursor, *options)
        transactions = [list(map(parse, row)) for row in rows]
        for transaction in transactions:
            assert len({(change.time, change.transaction) for change in transaction}) == 1, transaction
            assert transaction[0].transaction not in self.ids, transaction
            self.ids.add(transaction[0].transaction)
            for change in transaction:
                assert change.time >= self.times.get((change.keyspace, change.key), 0), change
                self.times[change.keyspace, change.key] = change.time
        return transactions

    def drain(self, *options):
        """All transactions up to the first empty reply."""
        return flatten(iter(lambda: self.read(*options), []))

    def lines(self, *options):
        return [lines(transaction) for transaction in self.drain(*options)]


def scan(nodes, keyspaces, apply, *options):
    """Passes the changes of each reply to `apply`. Returns a reader that continues the copy."""
    cursor = "0"
    while True:
        cursor, changes, feed_cursor = call(nodes, "FEED", "SCAN", keyspaces, cursor, *options)
        apply(list(map(parse, changes)))
        assert (feed_cursor is not None) == (cursor == b"0")
        if feed_cursor:
            return Reader(nodes, keyspaces, feed_cursor)


def stream_state(reply):
    """XINFO STREAM FULL, without estimates and what a feed does not record."""
    info = {"idmp-duration": 100, "idmp-maxsize": 100} | fields(reply)
    names = "entries last-generated-id max-deleted-entry-id entries-added idmp-duration idmp-maxsize"
    state = {name: info[name] for name in names.split()}
    for group in map(fields, info["groups"]):
        consumers = [(consumer["name"], consumer["pending"]) for consumer in map(fields, group["consumers"])]
        read = group["entries-read"] and min(group["entries-read"], info["entries-added"])
        state[group["name"]] = [group["last-delivered-id"], read, group["pending"], consumers]
    return state


def is_copy(original, copy):
    """No command resets a stream's greatest deleted id to 0-0, so a copy may have another."""
    if original and copy and original[0] == copy[0] == "stream" and original[1]["max-deleted-entry-id"] == b"0-0":
        copy = [copy[0], copy[1] | {"max-deleted-entry-id": b"0-0"}, *copy[2:]]
    return original == copy


READS = {
    "none": ("EXISTS", int),
    "string": ("GET", bytes),
    "hash": ("HGETALL", lambda reply: dict(zip(reply[::2], reply[1::2], strict=True))),
    "list": ("LRANGE 0 -1", list),
    "set": ("SMEMBERS", set),
    "zset": ("ZRANGE 0 -1 WITHSCORES", lambda reply: list(zip(reply[::2], map(float, reply[1::2]), strict=True))),
    "stream": ("XINFO_STREAM FULL COUNT 0", stream_state),
    "ReJSON-RL": ("JSON.GET", bytes),
    "MBbloom--": ("DUMP", bytes),
    "trietype0": ("DUMP", bytes),
}


def read_values(connection, keys, shift_ms=0):
    """The type, value and expiry times of each key. Raises OSError if a key expires or is unavailable meanwhile."""

    def ask(commands):
        connection.socket.sendall(b"".join(encode(*command) for command in commands))
        replies = [connection.read() for _ in commands]
        if failed := [reply for reply in replies if reply is None or isinstance(reply, Error)]:
            raise OSError(failed[0])
        return replies

    def shifted(at):
        return at - shift_ms if at > 0 else at

    kinds, times = (ask([(command, key) for key in keys]) for command in ("TYPE", "PEXPIRETIME"))
    forms = [READS[kind][0].split() for kind in kinds]
    replies = ask([(*name.split("_"), key, *rest) for key, (name, *rest) in zip(keys, forms, strict=True)])
    rows = zip(keys, kinds, replies, times, strict=True)
    found = {key: [kind, READS[kind][1](reply), shifted(at)] for key, kind, reply, at in rows}
    hashes = {key: sorted(value) for key, (kind, value, _) in found.items() if kind == "hash" and value}
    commands = [("HPEXPIRETIME", key, "FIELDS", len(names), *names) for key, names in hashes.items()]
    for key, reply in zip(hashes, ask(commands), strict=True):
        found[key].append(list(map(shifted, reply)))
    return found


class Mirror:
    """Replays changes in a reference server, each keyspace in a database of its own."""

    # Added to every expiry time, so that only the feed removes keys and fields.
    SHIFT_MS = 10**12

    def __init__(self, connection):
        self.connection, self.databases, self.operations = connection, {}, set()

    def database(self, name):
        return self.databases.setdefault(name, len(self.databases))

    def clear(self):
        assert self.connection("FLUSHALL") == "OK"

    def apply(self, changes):
        commands = []
        for change in changes:
            values, at = list(change.values), {"pexpireat": 0, "hpexpireat": 0, "set": 2}.get(change.operation)
            if at is not None and at < len(values):
                values[at] = int(values[at]) + self.SHIFT_MS
            command = ["FLUSHDB"] if change.key is None else [*change.operation.split(), change.key, *values]
            commands += [("SELECT", self.database(change.keyspace)), command]
            self.operations.add(change.operation)
        pipeline(self.connection, commands)

    def differences(self, node, keyspaces):
        """For each key that differs, what the store and the mirror hold."""
        databases = {text(row["keyspace"]): row["database"] for row in map(fields, node("FEED", "INFO"))}
        prefixes = {f"{name}:".encode() for name, database in databases.items() if database == 0} - {b"default:"}
        wrong = {}
        for name in keyspaces.split(","):
            with node.connect() as store:
                pattern = f"{name}:*" if f"{name}:".encode() in prefixes else "*"
                if (store("SELECT", databases[name]), type(keys := store("KEYS", pattern))) != ("OK", list):
                    raise OSError(keys)
                keys = [key for key in keys if name != "default" or not key.startswith(tuple(prefixes))]
                expected = read_values(store, keys)
            keys = pipeline(self.connection, [("SELECT", self.database(name)), "KEYS *"])[1]
            found = read_values(self.connection, keys, self.SHIFT_MS)
            pairs = {key: (expected.get(key), found.get(key)) for key in expected.keys() | found.keys()}
            wrong |= {(name, key): pair for key, pair in pairs.items() if not is_copy(*pair)}
        return wrong

    def catch_up(self, reader, what=""):
        """Follows the reader until the mirror equals the store, which takes a moment if keys are expiring."""

        def is_equal():
            self.apply(flatten(reader.drain()))
            node = random.choice([node for node in reader.nodes if node.running])
            if wrong := self.differences(node, reader.keyspaces):
                raise OSError(f"store and mirror: {str(next(iter(wrong.items())))[:3000]}")
            return True

        wait_for(is_equal, f"an equal mirror {what}")


@contextmanager
def mirror_in(program, directory):
    with reference_server(program, directory, flags=("--save", "", "--databases", "256")) as connection:
        yield Mirror(connection)


class Writes:
    """Random calls of every write command, from the templates in feed_writes.txt."""

    LIBRARY = """#!lua name=feeds
        redis.register_function('rotate', function(keys, args)
            redis.call('RPUSH', keys[1], args[1], args[2]) return redis.call('LPOP', keys[1]) end)"""
    FAILURES = ("ERR", "WRONGTYPE", "NOGROUP", "BUSYGROUP", "BUSYKEY", "CROSSSLOT", "INVALIDOBJ")
    WORDS = [b"a", b"b", b"c", b"d", b"1", b"-7", b"", b"\xff\r\n\0", b"long" * 40]
    CHOICES = {
        "v": WORDS,
        "i": range(-3, 4),
        "c": range(1, 4),
        "f": ["0", "1", "-2.5", "0.1", "1e-7", "3e17"],
        "end": ["LEFT", "RIGHT"],
        "ms": [1, 30, 100_000_000, 200_000_000],
        "group": ["g1", "g2"],
        "consumer": ["c1", "c2", "c3"],
        "id": [f"1-{n}" for n in range(8)],
        "ref": ["KEEPREF", "DELREF", "ACKED"],
        "header": [b"KPbloom1" + struct.pack(">dQQQ", 0.01, 10, 2, 0)],
        "document": ['{"a":[1,"x",true,[2,3]],"b":"s"}', '{"a":{"a":[4,5,6]},"b":null,"c":false}'],
        "path": ["$..a", "$..*", "$.*", "$.a[0:2]", "$.b"],
    }

    def __init__(self, node, prefixes, seed, skip="^$", with_filters=False):
        """`prefixes` begin the keys. Templates that match `skip` are left out, and so are those of module types."""
        skip = skip if with_filters else rf"{skip}|\$[BDJ]"
        rows = Path(__file__).with_name("feed_writes.txt").read_text().splitlines()
        templates = " | ".join(row for row in rows if not row.startswith("#")).split(" | ")
        self.templates = [template for template in templates if not re.search(skip, template)]
        self.prefixes, self.rng, self.succeeded = prefixes, random.Random(seed), set()
        assert node("FUNCTION", "LOAD", "REPLACE", self.LIBRARY) == b"feeds"
        self.dumps = []
        for line in ("SET dump v", "RPUSH dump 1 2", "ZADD dump 1 m", "HSETEX dump EX 90000 FIELDS 1 f v"):
            with node.connect() as connection:
                self.dumps.append(pipeline(connection, [line, "DUMP dump", "DEL dump"])[1])

    def key(self, kind):
        kind = self.rng.choice("SNHLEZXGP") if kind == "K" else kind
        return f"{self.rng.choice(self.prefixes)}{kind}{self.rng.randrange(2)}"

    def commands(self, template):
        keys = []

        def expand(word):
            name = word.removeprefix("$")
            if name in (word, ""):
                return word
            if name.isupper():
                keys.append(self.key(name))
            if name.isupper() or name == "same":
                return keys[-1]
            if name == "twin":
                return self.key(keys[0][-2])
            special = {"dump": self.dumps, "token": [f"t{self.rng.random()}"]}
            return self.rng.choice(special.get(name) or self.CHOICES[name])

        return [[expand(word) for word in line.split()] for line in template.split(";")]

    def run(self, connection, count=None, tolerate=()):
        """Pipelines `count` templates, by default each once. Returns the commands."""
        chosen = self.rng.sample(self.templates, count or len(self.templates))
        batches = [self.commands(template) for template in chosen]
        connection.socket.sendall(b"".join(encode(*command) for command in flatten(batches)))
        for template, batch in zip(chosen, batches, strict=True):
            reply = [connection.read() for _ in batch][-1]
            if not isinstance(reply, Error):
                self.succeeded.add(template)
            else:
                assert reply.startswith(self.FAILURES + tolerate), (batch, reply)
        return flatten(batches)


class Bank:
    """Transfers between accounts. Each write raises its account's version, so a reader can see a gap or a repeat."""

    def __init__(self, nodes, *keyspaces):
        self.nodes, self.numbers = nodes, itertools.count(1)
        self.accounts = [f"{name}:{letter}" for name in keyspaces for letter in "aeimquy"]
        self.acknowledged, self.refused = set(), set()

    def transfer(self):
        """Sends one transfer, or a write of one account. Returns whether it was acknowledged."""
        number, pair = next(self.numbers), random.sample(self.accounts, 2)
        amounts = zip(pair, (number, -number), strict=True) if number % 3 else [(pair[0], 0)]
        commands = ["MULTI"]
        for key, amount in amounts:
            commands += [f"HINCRBY {key} balance {amount}", f"HINCRBY {key} version 1", f"HSET {key} number {number}"]
        try:
            with random.choice(self.nodes).connect() as connection:
                connection.socket.sendall(b"".join(encode(*line.split()) for line in [*commands, "EXEC"]))
                reply = [connection.read() for _ in range(len(commands) + 1)][-1]
        except ConnectionError:
            return False
        if not isinstance(reply, Error):
            self.acknowledged.add(number)
        elif not reply.startswith("UNCERTAIN"):
            assert reply.startswith(TEMPORARY), reply
            self.refused.add(number)
        return not isinstance(reply, Error)

    def run(self, count):
        goal = len(self.acknowledged) + count
        while len(self.acknowledged) < goal:
            wait_for(self.transfer, "a transfer")


class Ledger:
    """The bank as a reader sees it. Unless it `is_partial`, it has seen every account from its beginning."""

    def __init__(self, bank, is_partial=False):
        self.bank, self.is_partial, self.accounts, self.numbers = bank, is_partial, {}, set()
        self.keys = {account.encode() for account in bank.accounts}

    def load(self, changes):
        """Applies the changes of accounts without checks. Returns the accounts."""
        changes = [change for change in changes if change.key in self.keys]
        for change in changes:
            assert change.operation in ("hset", "del"), change
            written = dict(zip(change.values[::2], map(int, change.values[1::2]), strict=True))
            self.accounts[change.key] = self.accounts.get(change.key, {}) | written if written else {}
        return {change.key for change in changes}

    def total(self):
        return sum(account.get(b"balance", 0) for account in self.accounts.values())

    def apply(self, transactions):
        for transaction in transactions:
            before = {key: account[b"version"] for key, account in self.accounts.items()}
            if not (keys := self.load(transaction)):
                continue
            [number] = {self.accounts[key][b"number"] for key in keys}
            assert len(keys) == (2 if number % 3 else 1), f"a part of a transaction: {transaction}"
            assert number not in self.numbers, f"a repeat: {transaction}"
            self.numbers.add(number)
            for key in keys & before.keys() if self.is_partial else keys:
                assert self.accounts[key][b"version"] == before.get(key, 0) + 1, f"after {before}: {transaction}"
            assert self.is_partial or self.total() == 0, transaction

    def assert_current(self):
        """The accounts that it has seen are as in the store, and it has seen no refused transfer."""
        assert self.accounts and not self.numbers & self.bank.refused
        for key, account in self.accounts.items():
            stored = READS["hash"][1](call(self.bank.nodes, "HGETALL", key))
            assert account.items() <= {name: int(value) for name, value in stored.items()}.items(), key

    def assert_complete(self):
        self.assert_current()
        assert self.bank.acknowledged <= self.numbers


@contextmanager
def repeating(*steps, pause=0.002):
    """Repeats each step on a thread. Yields a wait until each has returned a true value `count` more times."""
    stop, counts = threading.Event(), [0] * len(steps)

    def repeat(at):
        while not stop.wait(pause):
            counts[at] += bool(steps[at]())

    def progress(count=5):
        for at, goal in enumerate([done + count for done in counts]):
            wait_for(lambda at=at, goal=goal: counts[at] >= goal or any(t.done() for t in tasks), steps[at], 120)
        for task in tasks:
            assert not task.done(), task.result()

    with ThreadPoolExecutor(len(steps)) as pool:
        tasks = [pool.submit(repeat, at) for at in range(len(steps))]
        try:
            yield progress
        finally:
            stop.set()
    for task in tasks:
        task.result()
