"""The groups of a stream in a disk keyspace read only the entries that they need, and stay within the node's memory."""

import pytest
from backlogs import Backlog, ask, assert_within_figure, leader_of, wait_until_on_disk
from changing import pipeline
from feeds import call, create
from harness import Error, wait_for
from memory_limit import MIB
from observing import info
from test_resends import PATIENT

pytestmark = pytest.mark.timeout(600)

# The script takes the deliveries, so that the test need not parse them.
DELIVER = "return #redis.call('XREADGROUP', 'GROUP', ARGV[1], 'one', 'COUNT', ARGV[2], 'STREAMS', KEYS[1], '>')[1][2]"


def is_out_of_memory(reply):
    return isinstance(reply, Error) and "OOM command not allowed" in str(reply)


def cached_bytes(node):
    """The runs that commands have read. Checkpoints and compactions read past the cache."""
    return int(info(node)["storage_cache_bytes"])


@pytest.mark.parametrize("nodes", [1, pytest.param(3, marks=pytest.mark.long(separately=True))])
def test_sweeps_and_safe_trimming_read_no_pending_entry(make_cluster, nodes):
    cluster = make_cluster(nodes, maxmemory="8mb", **PATIENT)
    first = cluster.nodes[0]
    create(first, q="STORAGE disk")
    backlog = Backlog("stream", "q:events", item_bytes=16000).fill(first, 16)
    key, count = backlog.key, len(backlog.numbers)
    wait_until_on_disk(first, "q", 8)
    with first.connect(timeout=120) as connection:
        assert ask(connection, "XGROUP", "CREATE", key, "workers", "$") == "OK"
        # Unlike a delivery, this makes the entries pending without reading them.
        assert len(ask(connection, "XCLAIM", key, "workers", "one", 0, *backlog.numbers, "FORCE", "JUSTID")) == count
        assert ask(connection, "XDEL", key, count) == 1
        sweep = ("XAUTOCLAIM", key, "workers", "two", 3_600_000, 0, "COUNT", 1000)
        assert ask(connection, *sweep) == [b"0-0", [], [b"%d-0" % count]]
        script = "return redis.call('XTRIM', KEYS[1], 'MINID', ARGV[1], 'ACKED')"
        assert ask(connection, "EVAL", script, 1, key, count) == 0
        add = ("XADD", key, "MAXLEN", "~", 10, "ACKED", count + 1, "body", "new")
        assert pipeline(connection, ["MULTI", add, ("XLEN", key), "EXEC"])[-1] == [b"%d-0" % (count + 1), count]
        assert ask(connection, "XACK", key, "workers", *range(1, 401)) == 400
        assert ask(connection, "XTRIM", key, "MAXLEN", 10, "ACKED") == 400
        assert ask(connection, "XTRIM", key, "MINID", 801, "DELREF") == 400
    assert [node for node in cluster.nodes if cached_bytes(node) > MIB // 2] == []
    if nodes > 1:
        leader_of(cluster, "q").kill()
    survivors = [node for node in cluster.nodes if node.running]
    assert call(survivors, "XPENDING", key, "workers")[:2] == [count - 801, b"801-0"]


def test_a_group_that_never_acknowledges_is_refused_while_the_others_go_on(make_cluster):
    node = make_cluster(1, maxmemory="2mb", **PATIENT).nodes[0]
    create(node, q="STORAGE disk PARTITIONS 16")
    key, entries = "q:events", 4000
    groups = [f"slow{n}" for n in range(12)]
    with node.connect(timeout=120) as connection:
        pipeline(connection, [("XADD", key, n, "n", n) for n in range(1, entries + 1)])
        pipeline(connection, [("XGROUP", "CREATE", key, name, 0) for name in [*groups, "quick", "crowded"]])
        others = [f"q:other{n}" for n in range(4)]
        pipeline(connection, [("XGROUP", "CREATE", other, "slow0", 0, "MKSTREAM") for other in others])
        for name in groups:
            assert ask(connection, "EVAL", DELIVER, 1, key, name, 2500) == 2500
            if is_out_of_memory(connection("SET", "probe", 1)):
                break

        read = ("XREADGROUP", "GROUP", "slow0", "one", "COUNT", 100)
        assert is_out_of_memory(connection("SET", "probe", 1))
        assert len(ask(connection, *read, "STREAMS", key, ">")[0][1]) == 100, "the node is within its allowance"

        # Consumers with long names use up the allowance faster than pending entries do.
        joins = (("XREADGROUP", "GROUP", "crowded", f"{n:060000}", "STREAMS", key, 0) for n in range(200))
        assert any(is_out_of_memory(connection(*join)) for join in joins)
        assert is_out_of_memory(connection(*read, "STREAMS", key, ">"))
        assert is_out_of_memory(connection(*read, "BLOCK", 0, "STREAMS", key, ">"))
        assert is_out_of_memory(connection(*read, "STREAMS", key, *others, *">>>>>"))
        assert is_out_of_memory(connection("EVAL", DELIVER, 1, key, "slow0", 100))
        for command in ("XLEN", key), ("EVAL", "return 1", 1, key):
            pipeline(connection, ["MULTI", command, (*read, "STREAMS", key, ">")])
            assert is_out_of_memory(connection("EXEC"))
        assert ask(connection, "XPENDING", key, "slow0")[0] == 2600

        assert ask(connection, "EVAL", DELIVER, 1, key, "quick", 1000) == 1000
        assert ask(connection, "XACK", key, "quick", *range(1, 1001)) == 1000
        assert len(ask(connection, *read, "STREAMS", key, 0)[0][1]) == 100
        _, claimed, _ = ask(connection, "XAUTOCLAIM", key, "slow0", "janitor", 0, 0, "COUNT", 1000, "JUSTID")
        assert ask(connection, "XACK", key, "slow0", *claimed) == 1000
        assert len(ask(connection, *read, "STREAMS", key, ">")[0][1]) == 100

        pipeline(connection, [("XGROUP", "DESTROY", key, name) for name in [*groups, "crowded"]])
        wait_for(lambda: connection("SET", "probe", 1) == "OK", "writes to be accepted again")
    assert_within_figure([node], 2)
