"""Deadlines of hash fields, through real nodes."""

import json
import os
import time

import pytest
from harness import wait_for
from sample_data import create_keyspaces, run
from test_migration import FUTURE_MS, VALKEY, copy, fields, start_redis  # noqa: F401
from test_rdb_file import download, load  # noqa: F401

REDIS_8 = os.environ.get("KEYPACT_REDIS_8", "KEYPACT_REDIS_8 is not set")
KEYS = ["plain:h", "chain:h", "lf:h", "range:x"]


def fill(connection, key):
    """Three hundred fields with deadlines of their own, one without, and one that has expired."""
    run(connection, *(f"HSETEX {key} PXAT {FUTURE_MS + n // 2} FIELDS 1 f{n} {n:0200}" for n in range(300)))
    run(connection, f"HSET {key} kept v", f"HSETEX {key} PX 1 FIELDS 1 gone v", f"PEXPIREAT {key} {FUTURE_MS}")
    wait_for(lambda: connection("HEXISTS", key, "gone") == 0, "the field to expire")


def contents(server, key):
    values = fields(server("HGETALL", key))
    deadlines = server("HPEXPIRETIME", key, "FIELDS", len(values), *values)
    return dict(zip(values, zip(values.values(), deadlines, strict=True), strict=True)), server("PEXPIRETIME", key)


EXPECTED = ({b"f%d" % n: (b"%0200d" % n, FUTURE_MS + n // 2) for n in range(300)} | {b"kept": (b"v", -1)}, FUTURE_MS)


def wait_until_intact(server):
    wait_for(lambda: all(isinstance(server("HLEN", key), int) for key in KEYS), "every partition to serve")
    assert all(contents(server, key) == EXPECTED for key in KEYS)


def test_deadlines_survive_a_split_a_failover_a_restart_and_a_backup(cluster, node, tmp_path):
    leader = cluster.leader()
    create_keyspaces(leader)
    with leader.connect() as c:
        for key in KEYS:
            fill(c, key)
        run(c, "KEYSPACE SPLIT range t")
    wait_until_intact(leader)
    verified = json.loads(leader.cli("verify", "--json").stdout)
    assert {group["result"] for group in verified.values()} == {"equal"}
    leader.cli("backup", tmp_path)
    assert leader("HSETEX", "plain:h", "PX", 300, "FIELDS", 1, "brief", "v") == 1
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
        run(c, "COPY plain:h chain:h", "RENAME chain:h lf:h", "MOVE lf:h 3", "SELECT 3", "RENAME lf:h moved")
        assert contents(c, "moved") == EXPECTED
        run(c, "SELECT 0", ("RESTORE", "restored", FUTURE_MS, node("DUMP", "plain:h"), "ABSTTL"))
        assert contents(c, "restored") == EXPECTED
        both = [f"HSETEX {key} PXAT {FUTURE_MS} FIELDS 1 f 1" for key in ("chain:t", "lf:t")]
        assert run(c, "MULTI", *both, "HINCRBY lf:t f 1", "EXEC")[-1] == [1, 1, 2]
        assert contents(c, "lf:t") == ({b"f": (b"2", FUTURE_MS)}, -1)
        script = "return redis.call('HGETEX', KEYS[1], 'PX', 50, 'FIELDS', 1, 'f')"
        assert c("EVAL", script, 1, "chain:t") == [b"1"]
        wait_for(lambda: c("EXISTS", "chain:t") == 0, "the hash to go with its last field")
        assert run(c, "HSETEX w PX 300 FIELDS 1 f v", "HSET w kept v", "WATCH w", "HLEN w")[-1] == 2
        wait_for(lambda: node("HLEN", "w") == 1, "the watched field to expire")
        assert run(c, "MULTI", "HSET w a b", "EXEC")[-1] is None
        assert run(c, "HSET gossip:h f v", "HSCAN gossip:h 0 NOVALUES")[-1] == [b"0", [b"f"]]
        refusal = c("HEXPIRE", "gossip:h", 9, "FIELDS", 1, "f")
        assert refusal.startswith("UNSUPPORTED") and "Only whole keys expire" in refusal


def test_an_idle_node_removes_announces_and_counts_expired_fields(node):
    with node.connect() as c, node.connect() as subscriber:
        run(c, "CONFIG SET notify-keyspace-events Kgh")
        assert subscriber("SUBSCRIBE", "__keyspace@0__:h")[-1] == 1
        run(c, "HSETEX h EX 900 FIELDS 2 a 1 b 2", "HPERSIST h FIELDS 1 a")
        assert b"subexpiry=1" in c("INFO", "keyspace")
        run(c, "HPEXPIRE h 20 FIELDS 2 a b")
        events = [subscriber.read()[-1] for _ in range(6)]
        assert events == b"hset hexpire hpersist hexpire hexpired del".split()
        assert b"expired_subkeys:2\r\n" in c("INFO", "stats") and b"expired_keys:0\r\n" in c("INFO", "stats")


def test_redis_and_valkey_receive_deadlines_and_an_older_redis_is_named(node, start_redis, load, tmp_path):  # noqa: F811
    with node.connect() as c:
        fill(c, "h")
        run(c, "HSET plain f v")
    for program in (VALKEY, REDIS_8):
        target = start_redis(program, "--sanitize-dump-payload", "yes")
        assert copy(node, "export", target.address)["keys"] == 2
        assert contents(target, "h") == EXPECTED
    assert target("RESTORE", "restored", FUTURE_MS, node("DUMP", "h"), "ABSTTL") == "OK"
    assert contents(target, "restored") == EXPECTED
    assert download(node, tmp_path / "all.rdb").returncode == 0
    assert load(REDIS_8, tmp_path / "all.rdb").client().hpexpiretime("h", "f2", "kept") == [FUTURE_MS + 1, -1]
    old = start_redis()
    (problem,) = copy(node, "export", old.address, code=1)["problems"]
    assert '"h"' in problem["what"] and "Redis 7.4 or Valkey 9" in problem["reason"]
    assert old("KEYS", "*") == [b"plain"]


@pytest.mark.long
@pytest.mark.timeout(900)
@pytest.mark.parametrize("kept", [0, 1])
def test_a_million_fields_that_expire_at_once_do_not_stall_the_node(node, kept):
    def info(name):
        return node.client().info("stats")[name]

    count, chunks = 1_000_000, [[f"f{n}" for n in range(start, start + 10_000)] for start in range(0, 10**6, 10_000)]
    with node.connect(timeout=240) as c:
        started = time.time()
        run(c, *[("HSET", "h", "kept", 1)] * kept)
        for names in chunks:
            run(c, ("HSETEX", "h", "EX", 9000, "FIELDS", len(names), *(word for name in names for word in (name, 1))))
        # Changing the deadlines takes less than twice as long as setting them.
        at_ms = int((3 * time.time() - 2 * started + 1) * 1000)
        for names in chunks:
            assert c("HPEXPIREAT", "h", at_ms, "FIELDS", len(names), *names) == [1] * len(names)
        assert c("CONFIG", "RESETSTAT") == "OK"
        wait_for(lambda: c("HLEN", "h") != count + kept, "the deadline", timeout=400)
        assert c("HLEN", "h") == kept
        assert len(c("HGETALL", "h")) == 2 * kept and c("HRANDFIELD", "h") == (b"kept" if kept else None)
        wait_for(lambda: info("expired_subkeys") == count, "all fields to be removed", timeout=400)
    print(f"removed after {time.time() - at_ms / 1000:.1f} s; longest turn {info('longest_turn_cpu_usec')} µs of CPU")
    assert info("longest_turn_cpu_usec") < 100_000
