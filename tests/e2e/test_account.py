"""Every command is served or refused whole, within the memory figure. The cases are in account_cases.py.

Each case runs alone, between two writes of a transaction, and sixteen times at once in several keyspaces. A test goes
on after a fault, and lists all faults at its end. KEYPACT_ACCOUNT_MATCH selects cases by a regular expression.
"""

import os
import re
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass

import long_commands
import pytest
from account_cases import (
    FAMILIES,
    LIBRARY,
    PADDED,
    SCATTERED,
    SPILLED,
    WITHOUT_VALUES,
    Excessive,
    Sizes,
    Standalone,
    cases,
    needs_no_case,
    spans_partitions,
    values_of,
)
from changing import fields, pipeline
from harness import Connection, Error, encode, wait_for
from long_commands import command_table, read_size, row_of, send_all
from memory_limit import MIB, documented_bytes
from observing import info
from test_disk_storage import NO_MEMORY
from test_long_commands import ONE_RANGE
from test_resends import PATIENT

CLIENTS = 16
TIMEOUT_SECONDS = 120
# It allows for this process, which reads sixteen large replies meanwhile.
BYSTANDER_SECONDS_MAX = 2
# A reply of this size exceeds the account of a small node, but not the fixed limit of a reply.
EXCESS_BYTES = 400 * MIB
ELEMENT_OVERHEAD_BYTES = 150
# This process would take minutes to read sixteen longer replies.
EXCESS_ELEMENTS_MAX = 400_000
# The errors of a write whose twin has just run on the same keys.
REPEATED = re.compile(
    "no such key|BUSYKEY|BUSYGROUP|NOGROUP|(item|already) exists|Unknown Index|Duplicate field|ID specified|overflow"
)
# A case for each way in which large values travel between nodes.
SAMPLE = (
    *(
        "GET ",
        "MGET ",
        "LRANGE ",
        "SMEMBERS ",
        "SETEX ",
        "APPEND ",
        "RPOP ",
        "MSET ",
        "MOVE ",
        "RENAME ",
        "SUNIONSTORE ",
    ),
    *("EVALSHA ", "FT.SEARCH "),
)


@dataclass(frozen=True)
class Scale:
    """Warm values leave no memory for copies and results, so the writes have smaller ones than the reads."""

    storage: str
    maxmemory_mib: int
    keyspaces: int
    reads: Sizes
    writes: Sizes
    # Each value exceeds the account, so any request may be refused. Sixteen such refusals would take too long.
    is_oversized: bool = False
    # With more than one, only the cases with several keys run.
    partitions: int = 1
    # With more than one, only the cases in SAMPLE run. The clients use all nodes.
    nodes: int = 1

    def has(self, case):
        names = values_of(case)
        if self.nodes > 1:
            return case.line.startswith(SAMPLE)
        if self.is_oversized:
            return bool(names) and PADDED.issuperset(names)
        return self.partitions == 1 or spans_partitions(case)


SMALL = Sizes(elements=100, element_bytes=3000, string_bytes=300_000, other_elements=200)
COLD = Sizes(elements=2000, element_bytes=8000, string_bytes=16 * MIB, other_elements=20_000)
OVERSIZED = Sizes(elements=32_000, element_bytes=8000, string_bytes=8, other_elements=2)
SMALL_SCALES = {"warm": Scale("memory", 64, 2, SMALL, SMALL), "cold": Scale("disk", 64, 2, SMALL, SMALL)}
FULL_SCALES = {
    "warm": Scale("memory", 256, 4, Sizes(2500, 8000, 24 * MIB, 20_000), Sizes(600, 8000, 6 * MIB, 10_000)),
    "short-elements": Scale("memory", 128, 4, Sizes(60_000, 8, MIB, 50_000), Sizes(20_000, 8, MIB, 20_000)),
    "cold": Scale("disk", 64, 7, COLD, COLD),
    "partitioned": Scale("disk", 64, 7, COLD, COLD, partitions=5),
    "replicated": Scale("disk", 64, 7, COLD, COLD, partitions=2, nodes=3),
    "oversized": Scale("disk", 64, 1, OVERSIZED, OVERSIZED, is_oversized=True),
}
# By type, the reads that show whether a value has changed. They need little memory, even if the value is oversized.
PROBES = {
    "none": [],
    "string": ["DIGEST {}"],
    "list": ["LLEN {}", "LRANGE {} 0 9", "LRANGE {} -10 -1"],
    "set": ["SCARD {}", "SMISMEMBER {} m0 m1"],
    "hash": ["HLEN {}", "HMGET {} m0 m1", "HPEXPIRETIME {} FIELDS 1 m0"],
    "zset": ["ZCARD {}", "ZRANGE {} 0 9 WITHSCORES", "ZRANGE {} -10 -1 WITHSCORES"],
    "stream": ["XLEN {}", "XRANGE {} - + COUNT 10", "XREVRANGE {} + - COUNT 10", "XINFO GROUPS {}"],
    "ReJSON-RL": ["JSON.ARRLEN {}", "JSON.GET {} $[0] $[-1]"],
}
FIRST_KEYS = {"keys": "key:0", "documents": "doc:0"}


def is_refusal(reply):
    return isinstance(reply, Error) and bool(re.search(r"\bOOM |Script exceeded the memory", reply))


def describe_peak(limit):
    if limit.kills():
        return f"killed at {limit.limit_bytes // MIB} MiB"
    return f"{limit.peak_bytes() // MIB} MiB" if limit.node.running else "exited"


class Client(Connection):
    """A connection to the database that one keyspace owns. Another keyspace owns its spare database."""

    def __init__(self, node, database):
        super().__init__(node.host, node.port, TIMEOUT_SECONDS)
        self.database = database
        self.spare = 16 - database
        self.keyspace = f"k{database}"
        assert self("SELECT", database) == "OK"

    def complete(self, words):
        """Replaces the placeholders."""
        return [self.complete_word(word) if isinstance(word, str) and "@" in word else word for word in words]

    def complete_word(self, word):
        return re.sub("@(database|spare|keyspace)", lambda found: str(getattr(self, found[1])), word)

    def read_transaction(self):
        """The reply to the second of three queued commands, and whether the transaction was refused as a whole."""
        queued = [self.read() for _ in range(4)]
        if self.input.peek(1)[:1] != b"*":
            reply = self.read()
            return next((error for error in queued if isinstance(error, Error)), reply), True
        assert self.input.readline() == b"*3\r\n"
        first, reply, last = (read_size(self) for _ in range(3))
        assert first == last == "OK", f"the writes around the command got {first} and {last}"
        return reply, False


class Bench:
    """Nodes with the values of the current case in each keyspace. It notes each fault in `faults`."""

    def __init__(self, limits, scale, family, cleanup):
        self.limits = limits
        self.node = node = limits[0].node
        self.scale = scale
        self.faults = []
        self.mode = "loading"
        self.loaded = None
        # A feed would have to describe the whole copy.
        self.may_copy = not (scale.is_oversized and family == "feeds")
        for database in range(1, scale.keyspaces + 1):
            self.create(database, "FEED 1gb" if family == "feeds" else "")
            self.create(16 - database, "")
        assert node("FUNCTION", "LOAD", LIBRARY) == b"cases"
        self.owners = [cleanup.enter_context(Client(node, n + 1)) for n in range(scale.keyspaces)]

    def create(self, database, options):
        layout = ONE_RANGE if self.scale.partitions == 1 else f"PARTITIONING hash PARTITIONS {self.scale.partitions}"
        policy = f"DATABASE {database} STORAGE {self.scale.storage} {layout} {options}"
        assert self.node("KEYSPACE", "CREATE", f"k{database}", *policy.split()) == "OK"

    def note(self, text):
        self.faults.append(f"{self.mode}: {text} (peak: {', '.join(map(describe_peak, self.limits))})")

    def connect(self, number):
        """The first clients differ in their nodes and in their keyspaces."""
        return Client(self.limits[number % len(self.limits)].node, number % len(self.owners) + 1)

    def load(self, owner):
        """Replaces the keyspace's data with the case's values, and a copy of each from which to restore it."""
        for index in (owner.keyspace, f"second-{owner.keyspace}"):
            owner("FT.DROPINDEX", index)
        pipeline(owner, ["FLUSHDB"])
        for name in self.names:
            send_all(owner, name, map(owner.complete, self.sizes.commands(name)))
            if name == "documents":
                wait_for(lambda: fields(owner("FT.INFO", owner.keyspace))["indexing"] == 0, "the index")
            if self.is_write and self.may_copy and name not in SCATTERED:
                pipeline(owner, [f"COPY {name} saved-{name}"])

    def restore(self, owner):
        if SCATTERED.intersection(self.names) or not self.may_copy:
            self.load(owner)
            return
        copies = [f"COPY saved-{name} {name} REPLACE" for name in self.names]
        spare = [f"SELECT {owner.spare}", "DEL list", f"SELECT {owner.database}"]
        pipeline(owner, ["DEL new", *copies, *spare])

    def fingerprint(self, owner):
        """A sample of the data that the request could change."""
        commands = ["DBSIZE"]
        for key in ["new", "before", "after", *(FIRST_KEYS.get(name, name) for name in self.names)]:
            probes = ["EXISTS {}", "PEXPIRETIME {}", *PROBES.get(owner("TYPE", key), ["DUMP {}"])]
            commands += [self.sizes.pad(probe.format(key).split(), self.names) for probe in probes]
        return pipeline(owner, commands)

    def wait_until_cold(self):
        def is_cold():
            figures = info(self.node)
            return 2 * int(figures["storage_resident_bytes"]) < int(figures["storage_stored_bytes"])

        if self.scale.storage == "disk" and SPILLED.intersection(self.names):
            wait_for(is_cold, "the values to leave memory")

    def request(self, client):
        """The case's command, or None if a command that provides its arguments was refused."""
        excess = min(EXCESS_BYTES // (self.sizes.element_bytes + ELEMENT_OVERHEAD_BYTES), EXCESS_ELEMENTS_MAX)
        words = [f"-{excess}" if word == "-@excess" else word for word in self.case.words(client)]
        if any(map(is_refusal, words)):
            return None
        return encode(*self.sizes.pad(client.complete(words), self.names))

    @contextmanager
    def measuring(self, mode):
        self.wait_until_cold()
        self.mode = mode
        for limit in self.limits:
            limit.reset_peak()
        with bystander(self.node) as latencies:
            yield
        if any(limit.peak_bytes() > limit.limit_bytes for limit in self.limits):
            self.note(f"a node exceeded its figure of {self.limits[0].limit_bytes // MIB} MiB")
        longest_wait = max(latencies)
        # A short test shares the machine, and FLUSHALL is a command of the other keyspace too.
        if self.scale in FULL_SCALES.values() and self.case.line != "FLUSHALL":
            if longest_wait > BYSTANDER_SECONDS_MAX:
                self.note(f"another keyspace waited for {longest_wait:.1f} s")

    def execute(self, client, request):
        pipeline(client, self.case.before)
        client.socket.sendall(request)
        return read_size(client)

    def judge(self, owner, reply, fingerprint):
        """Checks the reply to a lone request, and puts the data back."""
        if is_refusal(reply):
            if not self.scale.is_oversized and not isinstance(self.case, Excessive):
                self.note(f"a request that fits got {reply}")
            if self.fingerprint(owner) == fingerprint:
                return
            self.note(f"the data changed despite {reply}")
        elif self.case.expected != reply:
            self.note(f"expected {self.case.expected}, got {reply}")
        self.undo(owner, [reply])

    def undo(self, owner, replies):
        served = sum(not isinstance(reply, Error) for reply in replies)
        pipeline(owner, [owner.complete(line.split()) for line in self.case.after] * served)
        if self.case.line == "FLUSHALL":
            for each in self.owners:
                self.load(each)
        elif self.is_write:
            self.restore(owner)

    def run_alone(self):
        """Returns the reply in a list, which is empty if there is no request."""
        owner = self.owners[0]
        with Client(self.node, owner.database) as client:
            if not (request := self.request(client)):
                return []
            fingerprint = self.fingerprint(owner)
            with self.measuring("alone"):
                reply = self.execute(client, request)
        self.judge(owner, reply, fingerprint)
        return [reply]

    def run_in_transaction(self):
        owner = self.owners[0]
        with Client(self.node, owner.database) as client:
            commands = [encode("MULTI"), encode("SET", "before", 1), self.request(client), encode("SET", "after", 1)]
            fingerprint = self.fingerprint(owner)
            with self.measuring("in a transaction"):
                client.socket.sendall(b"".join([*commands, encode("EXEC")]))
                reply, is_whole = client.read_transaction()
        if is_refusal(reply) and not is_whole:
            self.note(f"the other commands were served despite {reply}")
            pipeline(owner, ["DEL before after"])
        self.judge(owner, reply, fingerprint)
        pipeline(owner, ["DEL before after"])

    def run_at_once(self, is_served_alone):
        with ExitStack() as stack:
            clients = [stack.enter_context(self.connect(number)) for number in range(CLIENTS)]
            requests = [self.request(client) for client in clients]
            fingerprints = [None if is_served_alone else self.fingerprint(owner) for owner in self.owners]
            with self.measuring("sixteen at once"), ThreadPoolExecutor(CLIENTS) as pool:
                replies = list(pool.map(self.execute, clients, requests))
        wrong = []
        for at, owner in enumerate(self.owners):
            own = replies[at :: len(self.owners)]
            if not is_served_alone and all(map(is_refusal, own)):
                if self.fingerprint(owner) == fingerprints[at]:
                    continue
                self.note(f"the data changed despite {own[0]}")
            else:
                wrong += self.wrong_replies(own, is_served_alone)
            self.undo(owner, own)
        if wrong:
            self.note(f"{len(wrong)} wrong replies, such as {wrong[0]}; expected {self.case.expected}")

    def wrong_replies(self, replies, is_served_alone):
        """Among the replies in one keyspace. Only the first write finds the values that the case expects."""
        others = [reply for reply in replies if self.case.expected != reply]
        if not self.is_write or len(others) == len(replies):
            return others
        errors = [reply for reply in others if isinstance(reply, Error) and not REPEATED.search(reply)]
        if self.case.line.startswith("FT.DROPINDEX"):
            # Its twin may drop the index after it has deleted the documents of some partitions.
            errors = [error for error in errors if "applied in some partitions" not in error]
        return [error for error in errors if is_served_alone or not is_refusal(error)]

    def run(self, case, is_write):
        self.case = case
        self.is_write = is_write
        self.names = values_of(case)
        self.sizes = self.scale.writes if is_write else self.scale.reads
        self.mode = "loading"
        if self.loaded != (self.names, is_write):
            self.loaded = (self.names, is_write)
            for owner in self.owners:
                self.load(owner)
        if not (replies := self.run_alone()):
            return
        if not isinstance(case, Standalone) and not case.line.startswith(("EXEC", "ONCE")):
            self.run_in_transaction()
        if not self.scale.is_oversized:
            self.run_at_once(is_served_alone=not is_refusal(replies[0]))


@contextmanager
def bystander(node):
    """Writes and reads a small key of `default` until the block has ended. Yields the seconds of each pair."""
    stop = threading.Event()
    latencies = []

    def run(connection):
        while not latencies or not stop.wait(0.01):
            start = time.monotonic()
            pipeline(connection, ["SET bystander 1", "GET bystander"])
            latencies.append(time.monotonic() - start)

    with node.connect(TIMEOUT_SECONDS) as connection, ThreadPoolExecutor(1) as pool:
        task = pool.submit(run, connection)
        try:
            yield latencies
        finally:
            stop.set()
        task.result()


def select_cases(scale, family):
    """Pairs of a case and whether it writes, with the reads first."""
    table = command_table()

    def is_write(case):
        row = row_of(table, case)
        return row["write"] or row["name"] in ("eval", "evalsha", "fcall", "exec", "once")

    reads = [(case, False) for case in cases(family, scale.reads) if not is_write(case)]
    writes = [(case, True) for case in cases(family, scale.writes) if is_write(case)]
    wanted = re.compile(os.environ.get("KEYPACT_ACCOUNT_MATCH", ""))
    return [(case, is_write) for case, is_write in reads + writes if scale.has(case) and wanted.search(case.line)]


@pytest.fixture
def assert_family_holds(make_cluster, memory_limit, monkeypatch):
    def start(scale):
        # With more workers than cores, the requests of one keyspace overlap too.
        settings = {"maxmemory": f"{scale.maxmemory_mib}mb", "workers": CLIENTS, **PATIENT}
        cluster = make_cluster(scale.nodes, start=False, env=NO_MEMORY, **settings)
        limits = [memory_limit(node, documented_bytes(scale.maxmemory_mib * MIB)) for node in cluster.nodes]
        cluster.start()
        return limits

    def run(scale, family):
        # The commands that load a value stay small enough to need no reservation.
        monkeypatch.setattr(long_commands, "CHUNK", min(long_commands.CHUNK, MIB // scale.reads.element_bytes))
        remaining = select_cases(scale, family)
        if not remaining:
            assert "KEYPACT_ACCOUNT_MATCH" in os.environ
            pytest.skip("no case matches")
        faults = []
        while remaining:
            limits = start(scale)
            with ExitStack() as cleanup:
                faults += run_until_broken(Bench(limits, scale, family, cleanup), remaining)
            for limit in limits:
                limit.node.kill()
        if faults:
            pytest.fail("\n".join([str(scale), *faults]), pytrace=False)

    return run


def run_until_broken(bench, remaining):
    """Takes cases from `remaining` until one leaves the node in an unknown state, and returns their faults."""
    faults = []
    is_broken = False
    while remaining and not is_broken:
        case, is_write = remaining.pop(0)
        start = time.monotonic()
        try:
            bench.run(case, is_write)
        except (OSError, AssertionError) as error:
            is_broken = True
            bench.note(repr(error)[:300])
        print(f"{time.monotonic() - start:6.2f} s  {case.line}", *bench.faults, sep="\n\t", flush=True)
        faults += [f"{case.line}, {fault}" for fault in bench.faults]
        bench.faults.clear()
    return faults


def test_every_command_has_a_case_or_a_reason_to_have_none():
    table = command_table()
    covered = {row_of(table, case)["name"] for family in FAMILIES for case in cases(family, SMALL)}
    missing = sorted(name for name in table.keys() - covered if not needs_no_case(table, name))
    assert not missing, f"add cases for {missing} to account_cases.py"
    listed = {name for names in WITHOUT_VALUES.values() for name in names.split()}
    assert not listed - table.keys(), "these commands no longer exist"
    assert not any(needs_no_case(table, name) for name in ["get", "memory|usage", "evalsha", "ft.search", "feed|scan"])


@pytest.mark.parametrize("family", FAMILIES)
@pytest.mark.parametrize("scale", SMALL_SCALES)
def test_the_cases_hold_on_small_values(assert_family_holds, scale, family):
    assert_family_holds(SMALL_SCALES[scale], family)


@pytest.mark.long(separately=True)
@pytest.mark.timeout(1800)
@pytest.mark.parametrize(
    ("scale", "family"),
    [
        (scale, family)
        for scale in FULL_SCALES
        for family in FAMILIES
        if any(map(FULL_SCALES[scale].has, cases(family, SMALL)))
    ],
)
def test_every_command_is_served_or_refused_whole_within_the_figure(assert_family_holds, scale, family):
    assert_family_holds(FULL_SCALES[scale], family)
