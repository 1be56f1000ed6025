"""Deadlines of hash fields, through real nodes."""

import os
import time
from concurrent.futures import ThreadPoolExecutor

import pytest
from harness import BINARY, Error, encode, wait_for
from sample_data import create_keyspaces, run
from test_migration import FUTURE_MS, VALKEY, copy, fields, start_redis  # noqa: F401
from test_tracking import Client
from test_upgrade import release, restart, wait_for_newest

REDIS_8 = os.environ.get("KEYPACT_REDIS_8", "KEYPACT_REDIS_8 is not set")
KEYS = ["plain:h", "chain:h", "lf:h", "range:x"]


def fill(connection, key):
    """Three hundred fields with deadlines of their own, one without, and one that has expired."""
    run(connection, *(f"HSETEX {key} PXAT {FUTURE_MS + n // 2} FIELDS 1 f{n} {n:0200}" for n in range(300)))
    run(connection, f"HSET {key} kept v", f"HSETEX {key} PX 1 FIELDS 1 gone v", f"PEXPIREAT {key} {FUTURE_MS}")
    wait_for(lambda: connection("HEXISTS", key, "gone") == 0, "the field to expire")


def contents(server, key):
    """The value and deadline of each field, and the key's deadline; `None` after an error."""
    if isinstance(reply := server("HGETALL", key), Error):
        return None
    values = fields(reply)
    deadlines, own = server("HPEXPIRETIME", key, "FIELDS", len(values), *values), server("PEXPIRETIME", key)
    if isinstance(deadlines, Error) or isinstance(own, Error):
        return None
    return dict(zip(values, zip(values.values(), deadlines, strict=True), strict=True)), own


EXPECTED = ({b"f%d" % n: (b"%0200d" % n, FUTURE_MS + n // 2) for n in range(300)} | {b"kept": (b"v", -1)}, FUTURE_MS)


def wait_until_intact(server):
    for key in KEYS:
        assert wait_for(lambda key=key: contents(server, key), f"the partition of {key} to serve") == EXPECTED


def test_deadlines_survive_a_split_a_failover_a_restart_and_a_backup(cluster, node, tmp_path):
    leader = cluster.leader()
    create_keyspaces(leader)
    with leader.connect() as c:
        for key in KEYS:
            fill(c, key)
        run(c, "KEYSPACE SPLIT range t")
    wait_until_intact(leader)
    wait_for(lambda: leader.cli("verify", check=False).returncode == 0, "equal replicas")
    leader.cli("backup", tmp_path)
    wait_for(lambda: leader("HSETEX", "plain:h", "PX", 300, "FIELDS", 1, "brief", "v") == 1)
    leader.kill()
    survivor = cluster.leader()
    wait_for(lambda: survivor("HEXISTS", "plain:h", "brief") == 0, "the field to expire under the new leader")
    wait_until_intact(survivor)
    for member in cluster.nodes:
        if member is not leader:
            member.stop()
    cluster.start()
    wait_until_intact(leader)
    node.cli("restore", tmp_path)
    wait_until_intact(node)


def test_deadlines_follow_a_hash_through_copies_transactions_and_scripts(node):
    create_keyspaces(node)
    with node.connect() as c:
        fill(c, "plain:h")
        run(c, "COPY plain:h chain:h", "RENAME chain:h range:h", "MOVE range:h 3", "SELECT 3", "RENAME range:h moved")
        assert contents(c, "moved") == EXPECTED
        run(c, "SELECT 0", ("RESTORE", "restored", FUTURE_MS, node("DUMP", "plain:h"), "ABSTTL"))
        assert contents(c, "restored") == EXPECTED
        both = [f"HSETEX {key} PXAT {FUTURE_MS} FIELDS 1 f 1" for key in ("chain:t", "range:t")]
        assert run(c, "MULTI", *both, "HINCRBY range:t f 1", "EXEC")[-1] == [1, 1, 2]
        assert contents(c, "range:t") == ({b"f": (b"2", FUTURE_MS)}, -1)
        script = "return redis.call('HGETEX', KEYS[1], 'PX', 50, 'FIELDS', 1, 'f')"
        assert c("EVAL", script, 1, "chain:t") == [b"1"]
        wait_for(lambda: c("EXISTS", "chain:t") == 0, "the hash to go with its last field")
        watch = ["UNWATCH", "HSET w kept v", "HSETEX w PX 300 FIELDS 1 f v", "WATCH w", "HLEN w"]
        wait_for(lambda: run(c, *watch)[-1] == 2, "a watch that precedes the deadline")
        wait_for(lambda: node("HLEN", "w") == 1, "the watched field to expire")
        assert run(c, "MULTI", "HSET w a b", "EXEC")[-1] is None
        assert run(c, "HSET gossip:h f v", "HSCAN gossip:h 0 NOVALUES")[-1] == [b"0", [b"f"]]
        refusal = c("HEXPIRE", "gossip:h", 9, "FIELDS", 1, "f")
        assert refusal.startswith("UNSUPPORTED") and "Only whole keys expire" in refusal


def test_transactions_across_partitions_commit_while_their_hashes_lose_fields(node):
    create_keyspaces(node)
    keys = ["chain:h", "range:h"]

    def transact(name):
        with node.connect() as c:
            for n in range(1, 16):
                steps = [f"HSETEX {key} PX {10 * m} FIELDS 1 {name}{n}.{m} v" for key in keys for m in range(1, 9)]
                counts = run(c, "MULTI", *steps, *(f"HINCRBY {key} {name} 1" for key in keys), "EXEC")[-1][-2:]
                assert counts == [n, n]

    with ThreadPoolExecutor() as pool:
        list(pool.map(transact, "ab"))
    for key in keys:
        wait_for(lambda key=key: fields(node("HGETALL", key)) == {b"a": b"15", b"b": b"15"}, "the others to expire")


def test_an_expired_field_leaves_the_cache_of_a_client_at_another_node(cluster):
    writer, follower = cluster.leader(), cluster.followers()[0]
    with Client((follower.host, follower.port), "ON") as client:

        def is_cached():
            assert writer("HSET", "h", "kept", 1) in (0, 1) and writer("HSETEX", "h", "PX", 500, "FIELDS", 1, "f", "v")
            client.invalidated()
            return client("HGET", "h", "f") == b"v" and not client.invalidated()

        wait_for(is_cached, "the field to be cached")

        def is_gone():
            client.wait_for_invalidation("h")
            return client("HGET", "h", "f") is None

        wait_for(is_gone, "an invalidation that follows the deadline")


@pytest.mark.long
def test_no_deadline_is_stored_until_every_node_is_upgraded(make_cluster, node, tmp_path):
    assert node("HSETEX", "h", "PXAT", FUTURE_MS, "FIELDS", 1, "f", "v") == 1
    node.cli("backup", tmp_path)
    new, old = make_cluster(2, binary=release("9c97376")).nodes
    restart(new, BINARY)
    new.lead()
    refused = new.cli("restore", tmp_path, check=False)
    assert refused.returncode != 0 and "upgrade all nodes" in refused.stderr
    new.cli("restore", "--abort")
    expire = ("HEXPIRE", "plain", 900, "FIELDS", 1, "f")
    with new.connect() as c:
        run(c, "HSET plain f v")
        script = ("EVAL", "return redis.call(unpack(ARGV))", 1, "plain", *expire)
        for command in (expire, ("ONCE", "t", *expire), script, ("HSCAN", "plain", 0, "NOVALUES")):
            assert "version" in c(*command), command
        assert isinstance(c("RESTORE", "copy", 0, node("DUMP", "h")), Error)
        replies = [c("MULTI"), c(*expire), c("EXEC")]
        assert isinstance(replies[-1], Error) and "version" in str(replies)
    wait_for(lambda: new.cli("verify", check=False).returncode == 0, "equal replicas")
    restart(old, BINARY)
    wait_for_newest([new, old])
    assert wait_for(lambda: not isinstance(reply := old("HTTL", "plain", "FIELDS", 1, "f"), Error) and reply) == [-1]
    wait_for(lambda: old(*expire) == [1])


def test_an_idle_node_removes_announces_and_counts_expired_fields(node):
    with node.connect() as c, node.connect() as subscriber:
        run(c, "CONFIG SET notify-keyspace-events Kgh")
        empty = node.client().info("memory")["used_memory_dataset"]
        assert subscriber("SUBSCRIBE", "__keyspace@0__:h")[-1] == 1
        run(c, "HSETEX h EX 900 FIELDS 2 a 1 b 2", "HPERSIST h FIELDS 1 a")
        assert b"subexpiry=1" in c("INFO", "keyspace")
        run(c, "HPEXPIRE h 20 FIELDS 2 a b")
        events = [subscriber.read()[-1] for _ in range(6)]
        assert events == b"hset hexpire hpersist hexpire hexpired del".split()
        assert b"expired_subkeys:2\r\n" in c("INFO", "stats") and b"expired_keys:0\r\n" in c("INFO", "stats")
        assert node.client().info("memory")["used_memory_dataset"] == empty


@pytest.mark.parametrize("program", [REDIS_8, VALKEY], ids=["redis", "valkey"])
def test_deadlines_are_imported_and_restored(node, start_redis, program):  # noqa: F811
    source = start_redis(program)
    fill(source, "h")
    run(source, f"HSETEX small PXAT {FUTURE_MS} FIELDS 1 f 1", "HSET small kept v", "SAVE")
    expected = [EXPECTED, ({b"f": (b"1", FUTURE_MS), b"kept": (b"v", -1)}, -1)]
    for origin in (source.address, source.rdb):
        assert node("FLUSHALL") == "OK" and copy(node, "import", origin)["keys"] == 2
        assert [contents(node, key) for key in ("h", "small")] == expected
    for key, at_ms in (("h", FUTURE_MS), ("small", 0)):
        assert node("RESTORE", key, at_ms, source("DUMP", key), "ABSTTL", "REPLACE") == "OK"
    assert [contents(node, key) for key in ("h", "small")] == expected


def test_redis_and_valkey_receive_deadlines_and_an_older_redis_is_named(node, start_redis):  # noqa: F811
    with node.connect() as c:
        fill(c, "h")
        run(c, "HSET plain f v")
    for program in (VALKEY, REDIS_8):
        target = start_redis(program, "--sanitize-dump-payload", "yes")
        assert copy(node, "export", target.address)["keys"] == 2
        assert contents(target, "h") == EXPECTED
    assert target("RESTORE", "restored", FUTURE_MS, node("DUMP", "h"), "ABSTTL") == "OK"
    assert contents(target, "restored") == EXPECTED
    old = start_redis()
    (problem,) = copy(node, "export", old.address, code=1)["problems"]
    assert '"h"' in problem["what"] and "Redis 7.4 or Valkey 9" in problem["reason"]
    assert old("KEYS", "*") == [b"plain"]


def set_common_deadline(connection, set_all, seconds):
    """Repeats `set_all` with ever later deadlines, until it ends and resets the statistics before one. Returns that."""
    while True:
        started = time.time()
        at_ms = int((started + 2 * seconds + 1) * 1000)
        set_all(f"PXAT {at_ms}")
        run(connection, "CONFIG RESETSTAT")
        if time.time() + 1 < at_ms / 1000:
            return at_ms
        seconds = time.time() - started


@pytest.mark.long
@pytest.mark.timeout(900)
@pytest.mark.parametrize("kept", [0, 1])
def test_a_million_fields_that_expire_at_once_do_not_stall_the_node(node, kept):
    def info(name):
        return node.client().info("stats")[name]

    def set_all(time_option):
        for names in chunks:
            pairs = (word for name in names for word in (name, 1))
            assert c("HSETEX", "h", *time_option.split(), "FIELDS", len(names), *pairs) == 1

    count, chunks = 1_000_000, [[f"f{n}" for n in range(start, start + 10_000)] for start in range(0, 10**6, 10_000)]
    with node.connect(timeout=240) as c:
        started = time.time()
        run(c, *[("HSET", "h", "kept", 1)] * kept)
        set_all("EX 9000")
        at_ms = set_common_deadline(c, set_all, time.time() - started)
        wait_for(lambda: c("HLEN", "h") != count + kept, "the deadline", timeout=400)
        assert c("HLEN", "h") == kept
        # Every entry removes some of the fields, and these arrive together.
        c.socket.sendall(encode("SET", "other", 1) * 3000)
        assert {c.read() for _ in range(3000)} == {"OK"}
        assert len(c("HGETALL", "h")) == 2 * kept and c("HRANDFIELD", "h") == (b"kept" if kept else None)
        wait_for(lambda: info("expired_subkeys") == count, "all fields to be removed", timeout=400)
    print(f"removed after {time.time() - at_ms / 1000:.1f} s; longest turn {info('longest_turn_cpu_usec')} µs of CPU")
    assert info("longest_turn_cpu_usec") < 100_000


@pytest.mark.long
@pytest.mark.timeout(900)
def test_a_hundred_thousand_hashes_that_expire_at_once_do_not_stall_the_node(node):
    def info(name):
        return node.client().info("all")[name]

    def set_all(time_option):
        for start in range(0, count, 1000):
            run(c, *(f"HSETEX h{n} {time_option} FIELDS 1 field v" for n in range(start, start + 1000)))

    count = 100_000
    with node.connect(timeout=240) as c:
        started, resident = time.time(), info("used_memory_rss")
        set_all("EX 9000")
        counted, grown = info("used_memory_dataset") // count, (info("used_memory_rss") - resident) // count
        at_ms = set_common_deadline(c, set_all, time.time() - started)
        assert c("DBSIZE") == count
        wait_for(lambda: c("EXISTS", "h0") == 0, "the deadline", timeout=400)
        assert run(c, "KEYS *", "RANDOMKEY", f"HLEN h{count - 1}") == [[], None, 0]
        wait_for(lambda: info("expired_subkeys") == count, "all hashes to be removed", timeout=400)
        assert (c("DBSIZE"), info("used_memory_dataset")) == (0, 0)
    print(f"{counted} bytes counted and {grown} resident for each hash")
    print(f"removed after {time.time() - at_ms / 1000:.1f} s; longest turn {info('longest_turn_cpu_usec')} µs of CPU")
    assert info("longest_turn_cpu_usec") < 100_000
