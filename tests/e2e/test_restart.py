"""What a restart has to replay, catalog writes at every node, and long commands in a gossip keyspace."""

import re

from harness import wait_for
from loads import check_values, checked_load, fill
from test_snapshots import SHORT_LOG, checkpoints

MEMBERS = 20_000


def checkpoint_indexes(node):
    return [int(index) for index in re.findall(r"default: wrote a checkpoint at index (\d+)", node.log())]


def unions(node, count):
    with node.connect(timeout=120) as connection:
        for day in ("monday", "tuesday"):
            connection("ZADD", day, *[part for n in range(MEMBERS) for part in (n, f"{day}{n}")])
        for _ in range(count):
            assert connection("ZUNIONSTORE", "week", 2, "monday", "tuesday") == 2 * MEMBERS


def test_a_clean_stop_leaves_no_unions_to_replay(node):
    unions(node, 12)
    applied = node.group()["applied"]
    assert node.stop() == 0
    assert "writing checkpoints to shorten the next start" in node.log()
    assert checkpoint_indexes(node)[-1] >= applied
    assert node.start().wait_ready()("ZCARD", "week") == 2 * MEMBERS


def test_a_large_partition_recovers_from_its_checkpoint_and_marks(make_cluster):
    node = make_cluster(1, value_limit_bytes=65536, checkpoint_after_bytes=65536, tail_limit_bytes=524288).nodes[0]
    with node.connect() as connection:
        for n in range(800):
            assert connection("SET", n % 400, f"{n:08000}") == "OK"
    # One checkpoint for each quarter of `tail_limit_bytes` would make 48.
    assert 0 < len(checkpoint_indexes(node)) < 20
    node.kill()
    assert node.start().wait_ready()("MGET", *range(400)) == [b"%08000d" % n for n in range(400, 800)]


def test_all_nodes_are_killed_and_recover_from_checkpoint_and_log(make_cluster):
    cluster = make_cluster(**SHORT_LOG)
    with checked_load(cluster) as load:
        early = fill(cluster.nodes[0], "early", 1000, 500)
        wait_for(lambda: all(map(checkpoints, cluster.nodes)), "a checkpoint at each node", timeout=60)
        load.advance()
        for node in cluster.nodes:
            node.kill()
        cluster.start()
        load.advance()
    for node in cluster.nodes:
        _, replayed = re.findall(r"recovered node=.*records=(\d+)", node.log())
        assert int(replayed) > 0, "some writes were only in the log"
        check_values(node, early)
    assert [node.stop() for node in cluster.nodes] == [0, 0, 0]


def test_a_loaded_script_is_at_every_node(cluster):
    for n, node in enumerate(cluster.nodes):
        digest = node("SCRIPT", "LOAD", f"return {n}")
        assert [other("EVALSHA", digest, 0) for other in cluster.nodes] == [n] * 3


def test_long_gossip_commands_keep_their_order(cluster):
    first, *others = cluster.nodes
    assert first("KEYSPACE", "CREATE", "cart", "REPLICATION", "gossip") == "OK"
    with first.connect(timeout=120) as connection:
        connection.send("SADD", "cart:s", *range(MEMBERS))
        for line in ("SINTERCARD 1 cart:s", "SET cart:s v", "GET cart:s"):
            connection.send(*line.split())
        assert [connection.read() for _ in range(4)] == [MEMBERS, MEMBERS, "OK", b"v"]
    for node in others:
        wait_for(lambda node=node: node("GET", "cart:s") == b"v", f"the overwrite to reach {node}")
    assert first("KEYSPACE", "DROP", "cart") == "OK"
