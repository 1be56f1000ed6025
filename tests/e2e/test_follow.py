"""`keypact import --follow` and `--compare`, against Redis 7.0, Redis 8 and Valkey."""

import json
import math
import os
import signal
import subprocess
import threading
import time
from contextlib import ExitStack, contextmanager

import pytest
from harness import BINARY, Connection, Error, wait_for
from ports import free_port
from test_migration import FUTURE_MS, LIBRARY, VALKEY, contents, populate, run_all

PROGRAMS = {"redis": "redis-server", "redis8": os.environ.get("KEYPACT_REDIS_8"), "valkey": VALKEY}
NO_PSYNC = ("--rename-command", "PSYNC", "")


class Redis:
    """A source server. Calling it runs one command on a new connection."""

    def __init__(self, directory, program, options):
        self.port = free_port(2)
        self.address = f"127.0.0.1:{self.port}"
        (directory := directory / str(self.port)).mkdir()
        self.command = [PROGRAMS[program], "--bind", "127.0.0.1", "--port", self.port, "--cluster-port", self.port + 1]
        self.command += ["--dir", directory, "--save", "", "--logfile", "log", "--repl-diskless-sync-delay", 0]
        self.command += ["--repl-backlog-size", "64mb", *options]
        self.start()

    def start(self):
        self.process = subprocess.Popen([str(word) for word in self.command])
        wait_for(lambda: self("PING") == "PONG", "the source")

    def kill(self):
        self.process.kill()
        self.process.wait()

    def connect(self):
        return Connection("127.0.0.1", self.port)

    def __call__(self, *args):
        with self.connect() as connection:
            return connection(*args)

    def run(self, *commands):
        with self.connect() as connection:
            run_all(connection, commands)

    def info(self, name):
        return dict(line.split(":", 1) for line in self("INFO").decode().splitlines() if ":" in line)[name]


class Follower:
    def __init__(self, directory, url, node, flags):
        self.command = [BINARY, "import", "--follow", "--json", url, "--port", str(node.port), *flags]
        self.output, self.errors = (directory / f"{name}-{id(self)}" for name in ("out", "err"))
        self.start()

    def start(self):
        with self.output.open("w") as output, self.errors.open("a") as errors:
            self.process = subprocess.Popen(self.command, stdout=output, stderr=errors)

    def kill(self):
        self.process.kill()
        self.process.wait()

    def status(self):
        lines = self.output.read_text().split("\n")[:-1]
        return json.loads(lines[-1]) if lines else {}

    def wait(self, condition, what):
        def holds():
            assert self.process.poll() is None, self.errors.read_text()
            return condition()

        wait_for(holds, what, timeout=60)

    def following(self):
        self.wait(lambda: self.status().get("phase") == "following", "the end of the first copy")
        return self

    def finish(self, code=0):
        self.process.send_signal(signal.SIGINT)
        assert self.process.wait(90) == code, self.errors.read_text()
        return self.status()


@pytest.fixture
def cleanup():
    with ExitStack() as stack:
        yield stack


@pytest.fixture
def start_source(tmp_path, cleanup):
    def start(*options, program="redis"):
        cleanup.callback((server := Redis(tmp_path, program, options)).kill)
        return server

    return start


@pytest.fixture
def follow(tmp_path, cleanup):
    def start(source, node, *flags, path=""):
        follower = Follower(tmp_path, f"redis://{source.address}{path}", node, flags)
        cleanup.callback(lambda: print(follower.errors.read_text()))
        cleanup.callback(follower.kill)
        return follower

    return start


def compare(source, node, code=0, path=""):
    done = node.cli("import", "--compare", "--json", f"redis://{source.address}{path}", check=False)
    assert done.returncode == code, done.stderr
    return json.loads(done.stdout)


def replicated_contents(server):
    """Without each consumer's `seen-time` and a HyperLogLog's cached estimate, which are not followed."""
    with server.connect() as connection:
        found = contents(connection)
    for key, (value, deadline_ms) in found.items():
        if isinstance(value, bytes) and value.startswith(b"HYLL"):
            found[key] = value[:8] + value[16:], deadline_ms
        groups = [part for part in value if isinstance(part, tuple)] if isinstance(value, list) else []
        for *_, consumers in groups:
            consumers[:] = [consumer[1] for consumer in consumers]
    return found


def assert_equal(source, node):
    expected = replicated_contents(source)
    assert replicated_contents(node) == expected
    assert compare(source, node)["keys"] == len(expected)


def settle(source, node, follower):
    """Waits until the target has all earlier writes."""
    value = source("INCR", "marker")
    follower.wait(lambda: node("GET", "marker") == b"%d" % value, "the latest write")


WRITES = [
    *["INCR counter", "SET volatile 1 EX 1000", "EXPIRE volatile 2000 GT", "RENAME list:small hash:renamed"],
    *["LMOVE list:large moved LEFT RIGHT", "SPOP set:large 3", "ZUNIONSTORE union 2 zset:small zset:large"],
    *["RPUSH numbers 3 1 2", "SORT numbers STORE sorted", "PFADD visitors d", "PFCOUNT visitors", "PERSIST 007"],
    *["XADD log MAXLEN ~ 100 LIMIT 1000 * LIMIT 1", "XTRIM log MINID ~ 5 LIMIT 10", "XACK log g 1-1"],
    *["XADD jobs * a b", "XADD jobs * a b", "XGROUP CREATE jobs g 0", "XREADGROUP GROUP g ann COUNT 1 STREAMS jobs >"],
    *["MSET gossip:a 1 hash:a 2 a 3", "INCR gossip:n", "SUNIONSTORE members gossip:set set:small", "DEL gossip:hash"],
    *["SELECT 3", "SET gone 1", "MULTI", "FLUSHDB", "SET kept 1", "SELECT 4", "SET other 1", "EXEC", "MOVE other 5"],
    *["SELECT 3", "INCR kept", "COPY kept copied DB 0", "PUBLISH channel message", "SELECT 0"],
    ("EVAL", "redis.call('INCR', 'x') redis.call('LPUSH', 'hash:y', math.random(9)) return 1", 0),
    "FUNCTION DELETE greetings",
    ("FUNCTION", "LOAD", LIBRARY.replace("greetings", "renamed").replace("hi", "hey")),
]
SWAPS = ["SORT numbers DESC STORE sorted", "SWAPDB 0 3", "INCR kept", "SWAPDB 4 5", "SWAPDB 3 0", "INCR counter"]
FIELD_WRITES = [
    *["HSET f a 1 b 2 c 3 d 4 e 5", "HEXPIRE f 1000 NX FIELDS 3 a b none", "HEXPIRE f 2000 GT FIELDS 2 a c"],
    *["HINCRBYFLOAT f a 1.5", "HINCRBY f b 1", "HGETEX f EX 3000 FIELDS 2 c d", "HPERSIST f FIELDS 1 d"],
    *["HGETDEL f FIELDS 1 e", "HSETEX f FNX EX 1000 FIELDS 1 g 1", "HSETEX f KEEPTTL FIELDS 1 g 2", "COPY f hash:f"],
    *["SET s 1", "SET s 2 IFEQ 1 EX 1000", "MSETEX 2 m 1 hash:m 2 EX 1000", "MSETEX 1 m 3 KEEPTTL"],
]
NEWER_WRITES = {
    "redis": [],
    "valkey": [*FIELD_WRITES, "DELIFEQ s 2", "HSETEX f XX EXAT 4000000000 FIELDS 1 a 1"],
    "redis8": [
        *FIELD_WRITES,
        *["SET s 3 IFNE 9", "DELEX m IFEQ 3", "INCREX n BYINT 2 EX 1000", "HSETEX f FIELDS 1 PXAT 5 EX 1000"],
        *[f"XADD t {n}-1 a b" for n in range(1, 6)],
        *["XGROUP CREATE t g 0", "XREADGROUP GROUP g ann STREAMS t >", "XNACK t g FAIL IDS 1 1-1", "BITOP DIFF d s n"],
        *["XACKDEL t g ACKED IDS 1 2-1", "XDELEX t DELREF IDS 1 3-1", "XTRIM t MAXLEN ~ 0 LIMIT 1000 DELREF"],
        *["XCFGSET t IDMP-DURATION 1000", "XADD t IDMP p-1 m-1 MAXLEN ~ 9 LIMIT 1000 * a b", "XADD t IDMPAUTO p * a b"],
        *["XADD t IDMP p-1 m-1 * a b", "XADD t IDMPAUTO p * a b"],
    ],
}


@pytest.mark.parametrize(
    ("program", "options", "keyspaces"),
    [
        ("redis", ("--repl-diskless-sync", "no"), []),
        ("redis8", (), ["hash PARTITIONS 3"]),
        ("valkey", (), ["hash PARTITIONS 3", "gossip REPLICATION gossip"]),
        ("redis", NO_PSYNC, ["hash PARTITIONS 3", "gossip REPLICATION gossip"]),
    ],
    ids=["redis-disk", "redis8-partitions", "valkey-gossip", "events"],
)
def test_every_kind_of_write_is_followed(node, start_source, follow, program, options, keyspaces):
    source = start_source(*options, program=program)
    with source.connect() as connection:
        populate(connection)
    assert all(node("KEYSPACE", "CREATE", *words.split()) == "OK" for words in keyspaces)
    follower = follow(source, node).following()
    has_gossip = any("gossip" in words for words in keyspaces)
    # A swap would move the gossip keyspace, so it leads to a new copy, which would hide mistakes in replaying the rest.
    source.run(*WRITES, *NEWER_WRITES[program], *([] if has_gossip else SWAPS))
    status = follower.finish()
    assert (status["phase"], status["method"]) == ("done", "scan" if options == NO_PSYNC else "psync")
    assert status["full_copies"] == 1 or options == NO_PSYNC
    assert "refused" not in follower.errors.read_text()
    assert_equal(source, node)
    if program == "redis8":
        repeat = "XADD t IDMP p-1 m-1 * a b".split()
        assert node(*repeat) == source(*repeat)
    assert node("FCALL", "hello", 0) == b"hey"
    assert source("CONFIG", "GET", "notify-keyspace-events")[1] == b""


@contextmanager
def job_queue(source, jobs=math.inf):
    """Moves jobs through a queue and counts them, until the block ends. Pauses at `source.jobs` jobs."""
    source.jobs = jobs
    step = [
        *["INCR produced", "LPUSH queue:waiting job", "LPUSH queue:waiting job", "XADD queue:log MAXLEN ~ 50 * a b"],
        *["MULTI", "LMOVE queue:waiting queue:active RIGHT LEFT", "DECR queue:left", "INCR right", "EXEC"],
        ("EVAL", "redis.call('RPOP', 'queue:active') redis.call('HINCRBY', 'done', math.random(9), 1)", 0),
        *["INCR limit", "PEXPIRE limit 100000"],
    ]
    stop = threading.Event()

    def work():
        while not stop.wait(0.005):
            try:
                if int(source("GET", "right") or 0) < source.jobs:
                    source.run(*step)
            except (OSError, AssertionError, ValueError):
                continue

    thread = threading.Thread(target=work)
    thread.start()
    try:
        yield
    finally:
        stop.set()
        thread.join()


def advance(source, node, follower):
    """Waits for further jobs to arrive, and checks that the target shows only whole transactions."""
    goal = wait_for(lambda: int(source("GET", "right") or 0)) + 10
    # More follow, so that the next fault meets writes in flight, but a slow machine can still catch up.
    source.jobs = goal + 30

    def has_arrived():
        if isinstance(pair := node("MGET", "queue:left", "right"), Error):
            return False
        left, right = (int(value or 0) for value in pair)
        assert left + right == 0
        return right >= goal

    follower.wait(has_arrived, "further jobs")


@pytest.mark.parametrize("partitions", [0, pytest.param(4, marks=pytest.mark.long)])
def test_a_job_queue_moves_whole_through_kills_of_each_side(cluster, start_source, follow, partitions):
    source = start_source("--appendonly", "yes")
    assert not partitions or cluster.nodes[0]("KEYSPACE", "CREATE", "queue", "PARTITIONS", partitions) == "OK"
    leader, witness = cluster.leader(), cluster.followers()[0]
    with job_queue(source, jobs=30):
        follower = follow(source, leader).following()
        for _ in range(3):
            advance(source, witness, follower)
            follower.kill()
            follower.start()
        advance(source, witness, follower)
        leader.kill()
        advance(source, witness, follower)
        source("CLIENT", "KILL", "TYPE", "replica")
        advance(source, witness, follower)
        assert source.info("sync_full") == "1"
        source.kill()
        source.start()
        follower.wait(lambda: follower.status().get("full_copies") == 1, "a new copy")
        advance(source, witness, follower)
    follower.finish()
    assert_equal(source, witness)


def test_a_failover_of_the_source_needs_no_new_copy(node, start_source, follow):
    primary = start_source("--repl-ping-replica-period", 3600)
    replica = start_source("--replicaof", "127.0.0.1", primary.port)
    wait_for(lambda: replica.info("master_link_status") == "up")
    primary.run("SELECT 2", "INCR counter", "WAIT 1 0")
    # A replica's stream continues in the selected database.
    follower = follow(replica, node).following()
    primary.run("SELECT 2", "INCR counter", "WAIT 1 0")
    replica.run("REPLICAOF NO ONE", "INCR counter")
    assert follower.finish()["full_copies"] == 1
    assert_equal(replica, node)


@pytest.mark.parametrize("options", [("--repl-backlog-size", "16kb"), NO_PSYNC], ids=["psync", "events"])
def test_a_new_copy_removes_deleted_keys(node, start_source, follow, options):
    source = start_source(*options)
    source.run("SET deleted 1", "SET kept 1 EX 1000", ("FUNCTION", "LOAD", LIBRARY))
    assert node("SET", "foreign", 1) == "OK"
    refused = node.cli("import", "--follow", source.address, check=False)
    assert (refused.returncode, "--replace" in refused.stderr, node("DBSIZE")) == (2, True, 1)
    follower = follow(source, node, "--replace").following()
    follower.process.terminate()
    assert follower.process.wait(30) == 130
    assert "holds a copy of" in node.cli("import", "--follow", start_source().address, check=False).stderr
    source.run("DEL deleted", "FUNCTION FLUSH", *[("SET", "large", "x" * 20_000)] * 20)
    source.run(("FUNCTION", "LOAD", LIBRARY.replace("greetings", "renamed")))
    follower = follow(source, node).following()
    settle(source, node, follower)
    assert node("EXISTS", "deleted") == 0
    source.run("FLUSHALL", "SET after 1")
    follower.finish()
    assert_equal(source, node)


def test_keys_and_fields_outlive_their_deadlines_until_the_source_deletes_them(node, start_source, follow):
    source = start_source("--enable-debug-command", "yes", program="redis8")
    # However slow the test is, the source keeps what nothing reads.
    source.run("DEBUG SET-ACTIVE-EXPIRE 0", "SET copied 5 PX 1", "HSETEX hash PX 1 FIELDS 1 copied 5")
    follower = follow(source, node).following()
    source.run("SET replayed 5 PX 1", "HSETEX other FIELDS 1 replayed 5 PX 1")
    settle(source, node, follower)
    follower.kill()
    assert (node("MGET", "copied", "replayed"), node("HGET", "other", "replayed")) == ([b"5", b"5"], b"5")
    extend = ["INCR kept", f"PEXPIREAT kept {FUTURE_MS}", "HPERSIST fields FIELDS 1 kept"]
    # Redis stops its clock during a transaction, so nothing expires before it is extended.
    source.run("MULTI", "SET kept 5 PX 50", "HSETEX fields PX 50 FIELDS 2 kept 1 gone 1", *extend, "EXEC")
    soon_ms = time.time() * 1000 + 50
    wait_for(lambda: time.time() * 1000 > soon_ms)
    follower.start()
    assert follower.following().finish()["full_copies"] == 0
    assert sorted(node("KEYS", "*")) == [b"fields", b"kept", b"marker"]
    source.run("DEBUG SET-ACTIVE-EXPIRE 1")
    wait_for(lambda: source("DBSIZE") == 3 and source("HLEN", "fields") == 1)
    assert_equal(source, node)


def test_orderly_restarts_of_both_sides_need_no_new_copy(node, start_source, follow):
    source = start_source()
    follower = follow(source, node).following()
    source.run("SELECT 2", "INCR counter")
    settle(source, node, follower)
    node.kill()
    source.run("INCR counter")
    node.start()
    settle(source, node, follower)
    with source.connect() as connection:
        connection.socket.sendall(b"SHUTDOWN SAVE\r\n")
        source.process.wait(60)
    source.start()
    source.run("INCR counter")
    assert follower.finish()["full_copies"] == 1
    assert_equal(source, node)


@pytest.mark.parametrize("flags", [(), pytest.param(("--scan",), marks=pytest.mark.long)], ids=["psync", "events"])
def test_a_url_can_name_one_database(node, start_source, follow, flags):
    source = start_source()
    source.run("SET other 1", "SET moved 1", "SELECT 3", "SET flushed 1")
    assert node("SET", "own", 1) == "OK"
    follower = follow(source, node, *flags, path="/3").following()
    source.run(
        "FLUSHALL", "SET other 2", "SET moved 2", "MOVE moved 3", "SELECT 3", "INCR moved", "SET left 1", "MOVE left 4"
    )
    follower.finish()
    assert replicated_contents(node) == {(0, b"own"): (b"1", -1), (3, b"moved"): (b"3", -1)}
    assert compare(source, node, path="/3")["keys"] == 1


@pytest.mark.parametrize("flag", ["--follow", "--compare"])
def test_following_and_comparing_take_only_a_server(flag):
    for other in ("--config", "--acl"):
        done = subprocess.run([BINARY, "import", flag, other, "file"], capture_output=True, text=True)
        assert (done.returncode, "cannot be used with" in done.stderr) == (2, True)


def test_a_refused_write_is_copied_or_left_out(make_cluster, start_source, follow):
    node = make_cluster(1, value_limit_bytes=16 << 20).nodes[0]
    source = start_source()
    follower = follow(source, node).following()
    # The target's list is a string, so it refuses the push, and the move spreads the difference.
    assert node("SET", "list", "wrong") == "OK"
    source.run("RPUSH list a b", "LMOVE list other LEFT LEFT")
    follower.wait(lambda: node("LRANGE", "other", 0, -1) == [b"a"], "the copy")
    assert node("LRANGE", "list", 0, -1) == [b"b"]
    source.run("INCR counter", f"SETRANGE huge {17 << 20} x")
    follower.wait(lambda: 'not copied: key "huge"' in follower.errors.read_text(), "the key's name")
    follower.kill()
    source.run("DEL huge")
    follower.start()
    assert follower.following().finish()["full_copies"] == 0
    assert_equal(source, node)


def test_a_source_without_config_must_publish_events(node, start_source, follow):
    hidden = (*NO_PSYNC, "--rename-command", "CONFIG", "")
    silent = node.cli("import", "--follow", start_source(*hidden).address, check=False)
    assert (silent.returncode, "notify-keyspace-events to EA" in silent.stderr) == (2, True)
    source = start_source(*hidden, "--notify-keyspace-events", "EA")
    follower = follow(source, node, "--replace").following()
    with job_queue(source):
        follower.wait(lambda: int(node("GET", "right") or 0) > 20, "jobs")
    follower.finish()
    assert_equal(source, node)


@pytest.mark.parametrize("flags", [(), pytest.param(("--scan",), marks=pytest.mark.long)], ids=["psync", "events"])
def test_a_redis_cluster_is_followed_from_one_address(node, start_source, follow, flags):
    first, second = shards = [start_source("--cluster-enabled", "yes") for _ in range(2)]
    first.run("CLUSTER ADDSLOTSRANGE 0 8191", f"CLUSTER MEET 127.0.0.1 {second.port} {second.port + 1}")
    second.run("CLUSTER ADDSLOTSRANGE 8192 16383")
    wait_for(lambda: all(b"cluster_state:ok" in shard("CLUSTER", "INFO") for shard in shards))
    # Slot 3300 holds "b", 7365 "c" and 15495 "a".
    first.run("SET b 1", "SET c 1")
    second.run("SET a 1 EX 1000")
    follower = follow(first, node, *flags).following()
    first.run("FLUSHALL", "INCRBY b 7")
    second.run("INCR a")
    follower.wait(lambda: node("MGET", "a", "b", "c") == [b"2", b"7", None], "both shards")
    ids = [shard("CLUSTER", "MYID").decode() for shard in shards]
    second.run(f"CLUSTER SETSLOT 3300 IMPORTING {ids[0]}")
    first.run(f"CLUSTER SETSLOT 3300 MIGRATING {ids[1]}", f"MIGRATE 127.0.0.1 {second.port} b 0 5000")
    for shard in (second, first):
        shard.run(f"CLUSTER SETSLOT 3300 NODE {ids[1]}")
    second.run("INCR b")
    assert follower.finish()["shards"] == 2
    assert (sorted(node("KEYS", "*")), node("MGET", "a", "b")) == ([b"a", b"b"], [b"2", b"8"])
    assert compare(second, node)["keys"] == 2


def test_compare_names_each_difference(node, start_source):
    source = start_source()
    with source.connect() as connection:
        populate(connection)
    node.cli("import", source.address)
    changes = {
        "extra": ("SET extra 1", "only in Keypact"),
        "ints:7": ("DEL ints:7", "only in the source"),
        "ints:20": ("SET ints:20 1", "type"),
        "300": ("INCR 300", "value"),
        "list:large": ("LSET list:large 555 other", "value"),
        "set:large": ("SREM set:large 1500", "value"),
        "hash:large": ("HSET hash:large 1500 other", "value"),
        "zset:large": ("ZINCRBY zset:large 0.5 1500", "value"),
        "visitors": ("PFADD visitors other", "value"),
        "trimmed": ("XSETID trimmed 6-6", "value"),
        "007": (f"PEXPIREAT 007 {FUTURE_MS + 1}", "expiry time"),
        "log": ("XACK log g 1-1", "consumer groups"),
    }
    with node.connect() as ours:
        run_all(ours, [*(command for command, _ in changes.values()), "FUNCTION FLUSH"])
    expected = {f'key "{key}" of database 0': reason for key, (_, reason) in changes.items()}
    found = {problem["what"]: problem["reason"] for problem in compare(source, node, code=1)["problems"]}
    assert found == expected | {'function library "greetings"': "only in the source"}


@pytest.mark.long
def test_compare_tells_changing_keys_from_different_ones(node, start_source):
    source = start_source()
    with job_queue(source):
        wait_for(lambda: source("EXISTS", "limit"))
        result = compare(source, node, code=3)
    assert (result["different"], result["changing"]) == (0, result["keys"])


@pytest.mark.long
def test_a_stalled_target_does_not_overflow_the_source(node, start_source, follow):
    source = start_source("--client-output-buffer-limit", "replica 32mb 0 0", "--repl-backlog-size", "1mb")
    follower = follow(source, node).following()
    node.pause()
    for n in range(150):
        source.run(("SET", f"large:{n % 5}", "x" * (1 << 20)), "INCR counter")
        wait_for(lambda: int(source.info("mem_clients_slaves")) < 8 << 20, "the follower to read")
    follower.wait(lambda: (follower.status()["lag_bytes"] or 0) > 100 << 20, "the lag to show")
    assert follower.status()["lag_ms"] > 0
    node.resume()
    assert follower.finish()["full_copies"] == 1
    assert_equal(source, node)


@pytest.mark.long
def test_finishing_without_the_source_restores_the_deadlines(node, start_source, follow):
    source = start_source()
    source.run(f"SET key 1 PXAT {FUTURE_MS}")
    follower = follow(source, node).following()
    source.kill()
    follower.finish(code=1)
    assert (node("KEYS", "*"), node("PEXPIRETIME", "key")) == ([b"key"], FUTURE_MS)


@pytest.mark.long
@pytest.mark.parametrize("program", ["redis8", "valkey"])
def test_a_failover_in_a_redis_cluster_needs_no_new_copy(node, start_source, follow, program):
    primary, replica = [start_source("--cluster-enabled", "yes", program=program) for _ in range(2)]
    primary.run("CLUSTER ADDSLOTSRANGE 0 16383", f"CLUSTER MEET 127.0.0.1 {replica.port} {replica.port + 1}")
    wait_for(lambda: replica("CLUSTER", "REPLICATE", primary("CLUSTER", "MYID")) == "OK")
    wait_for(lambda: primary("INCR", "counter") == 1)
    wait_for(lambda: len(primary("CLUSTER", "SLOTS")[0]) == 4 and replica.info("master_link_status") == "up")
    follower = follow(primary, node).following()
    primary.run("INCR counter", "CLIENT PAUSE 60000 WRITE")
    wait_for(lambda: replica.info("master_repl_offset") == primary.info("master_repl_offset"))
    primary.kill()
    replica.run("CLUSTER FAILOVER TAKEOVER")
    wait_for(lambda: replica("INCR", "counter") == 3)
    follower.wait(lambda: node("GET", "counter") == b"3", "the new primary's write")
    assert follower.finish()["full_copies"] == 1


@pytest.mark.long
@pytest.mark.parametrize("policy", ["raft --partitions 4 --reads stale", "gossip", "leader-follower --acks 0"])
def test_large_transactions_reach_any_default_keyspace(make_cluster, start_source, follow, policy):
    node, source = make_cluster(1, init=("--replication", *policy.split())).nodes[0], start_source()
    follower = follow(source, node).following()
    script = "for n = 1, 20000 do redis.call('INCR', n % 500) redis.call('PEXPIREAT', n % 500, ARGV[1]) end"
    source.run("SET gone 1", "FLUSHALL", ("EVAL", script, 0, FUTURE_MS), *[f"RENAME {n} to:{n}" for n in range(50)])
    assert follower.finish()["full_copies"] == 1
    assert_equal(source, node)
