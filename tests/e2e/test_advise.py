"""`keypact advise` for a stated use, and for the traffic of a running cluster."""

import json
import re

import pytest
from harness import Error, keypact, wait_for


def advise(node, *args):
    return json.loads(node.cli("advise", *args, "--json", timeout=280).stdout)


def run(node, *commands):
    """Sends commands on one connection, and returns the last reply. None may fail."""
    with node.connect() as connection:
        replies = [connection(*command.split()) for command in commands]
    assert not [reply for reply in replies if isinstance(reply, Error)], (commands, replies)
    return replies[-1]


def apply(node, command, name, **expected):
    """Runs an advised command, and waits until the keyspace has the expected policy."""

    def is_done():
        rows = json.loads(node.cli("keyspace", "list", "--json").stdout)
        return any(row.items() >= (expected | {"name": name, "state": "active"}).items() for row in rows)

    assert run(node, command) == "OK"
    wait_for(is_done, f"the effect of {command}", timeout=60)


@pytest.mark.long
def test_an_advised_cache_evicts_and_takes_pipelines(shared_cluster):
    node = shared_cluster.node(1)
    advice = json.loads(keypact("advise", "--name", "pages", "--use", "cache", "--json", timeout=280).stdout)
    assert "three- to sixfold" in advice["caveat"]
    run(node, advice["command"], "KEYSPACE ALTER pages MAXMEMORY 100kb")
    run(node, "MULTI", *(f"SET pages:{index} x" for index in range(20)), "EXEC")
    run(node, *(f"SET pages:{index} {'x' * 10_000}" for index in range(40)))
    wait_for(lambda: len(node("KEYS", "pages:*")) < 20, "eviction")


def test_a_prefix_is_adopted_as_advised_and_then_left_alone(shared_cluster):
    node = shared_cluster.node(2)
    traffic = ["SADD cart:1 milk", "HINCRBY cart:2 milk 1", "SMEMBERS cart:1", "MGET cart:3 cart:4"]
    run(node, *traffic)
    advice = advise(node, "--prefix", "cart:*", "--writable-when-partitioned")
    assert advice["command"].startswith("KEYSPACE CREATE cart ADOPT REPLICATION gossip")
    assert (advice["requirements"]["read_share"], advice["requirements"]["nodes"]) == (0.5, 3)
    assert "gives up --reads linearizable" in " ".join(advice["notes"])
    apply(node, advice["command"], "cart", replication="gossip", acks=0)
    wait_for(lambda: node("SMEMBERS", "cart:1") == [b"milk"], "the adopted key")
    run(node, *traffic)
    again = advise(node, "--keyspace", "cart", "--writable-when-partitioned")
    assert (again["command"], again["present_is_best"]) == (None, True)

    run(node, "KEYSPACE RESETPROFILE cart")
    assert node("APPEND", "cart:log", "x").startswith("UNSUPPORTED")
    conflict = node.cli("advise", "--prefix", "cart", "--writable-when-partitioned", check=False)
    assert conflict.returncode == 1 and "refuses APPEND" in conflict.stderr


@pytest.mark.long
def test_neither_one_request_nor_a_small_gain_moves_sessions_off_raft(shared_cluster):
    node = shared_cluster.node(1)
    run(node, "SET session:ada online")
    lines = node.cli("advise", "--prefix", "session", timeout=280).stdout.splitlines()
    assert lines[0].startswith("Keep the present policy") and "too little traffic" in lines[1]
    assert sum(len(line) // 80 + 1 for line in lines) <= 24, "it fits a terminal"

    with node.client() as client:
        pipeline = client.pipeline(transaction=False)
        for index in range(1000):
            pipeline.set(f"session:{index}", "online")
        pipeline.execute()
    advice = advise(node, "--prefix", "session", "--rtt-ms", 0.3)
    assert (advice["command"], advice["too_little_traffic"]) == (None, False), advice["ranking"]
    assert "simulation's error" in advice["reason"]


@pytest.mark.long
def test_an_altered_keyspace_serves_the_traffic_that_was_refused(shared_cluster):
    node = shared_cluster.node(1)
    run(node, "KEYSPACE CREATE shop REPLICATION leader-follower ACKS 0 READS stale PARTITIONS 4", "SET shop:a 1")
    script = "EVAL redis.call('COPY',KEYS[1],KEYS[2]) 2 shop:a shop:b"
    assert node(*script.split()).startswith("CROSSSLOT")
    advice = advise(node, "--keyspace", "shop")
    reasons = {entry["policy"]: entry["reason"] for entry in advice["excluded"]}
    assert "refuses EVAL with keys of different tags" in reasons["raft, 4 hash partitions"]
    best = advice["ranking"][0]
    apply(node, advice["command"], "shop", replication=best["replication"], partitions=1, replicas=best["replicas"])
    assert run(node, script, "GET shop:b") == b"1"
    assert "stale" not in json.loads(node.cli("keyspace", "info", "shop", "--json").stdout)["reads"]


def test_on_nodes_that_evict_a_queue_is_protected_and_stays_in_one_partition(make_cluster):
    node = make_cluster(1, maxmemory="200mb", maxmemory_policy="allkeys-lru").nodes[0]
    run(node, *["ZADD jobs:due 1 a", "ZPOPMIN jobs:due"] * 20)
    text = node.cli("advise", "--prefix", "jobs", "--verbose", timeout=280).stdout
    command, reason = text.splitlines()[:2]
    assert "eviction drops waiting jobs" in reason and "Warning" not in text and "One key gets" in text
    assert "too little traffic" in text and "Ruled out:" in text
    scores = [int(score) for score in re.findall(r"^ \d+ .*? partitions? +(\d+) ", text, re.M)]
    assert len(scores) > 1 and scores == sorted(scores, reverse=True), text
    apply(node, command, "jobs", eviction="noeviction", partitions=1)


def test_a_prefix_that_a_script_or_transaction_lists_stays_in_default(node):
    for prefix, named, *commands in [
        ("a", "KEYS", "EVAL return(redis.call('KEYS','a:*')) 0"),
        ("b", "SCAN", "MULTI", "SCAN 0 COUNT 5 MATCH b:*", "EXEC"),
        ("c", "a script", "EVAL return(redis.call('SORT',KEYS[1],'BY','c:*')) 1 ids"),
    ]:
        run(node, f"SET {prefix}:1 1", *commands)
        advice = advise(node, "--prefix", prefix)
        assert advice["present_is_best"]
        assert f"refuses {named} with keys of other prefixes" in str(advice["excluded"])


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ("--keyspace nothing", "no such keyspace"),
        ("--prefix idle", "no traffic"),
        ("--prefix a:b", "first colon"),
        ("--prefix default", "reserved"),
    ],
)
def test_without_traffic_there_is_no_advice(shared_cluster, arguments, message):
    done = shared_cluster.node(1).cli("advise", *arguments.split(), "--json", check=False)
    assert (done.returncode, done.stdout) == (2, "") and message in done.stderr
