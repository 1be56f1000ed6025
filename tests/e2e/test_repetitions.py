"""A small request that repeats a value is refused before the node exceeds a real limit of its documented memory."""

import json

import pytest
from changing import pipeline, run
from harness import Error, wait_for
from memory_limit import MIB, documented_bytes
from observing import info
from test_resends import PATIENT

VALUE = "x" * (4 * MIB)
PARTITIONED = "KEYSPACE CREATE other PARTITIONS 4"
FEED = "KEYSPACE CREATE fed FEED 16mb"
PENDING = [("XADD", "s", 1, "f", VALUE), "XGROUP CREATE s g 0", "XREADGROUP GROUP g c STREAMS s >"]
LIBRARY = "#!lua name=library\nredis.register_function('f', function() end) --" + "x" * 900_000


def transaction(commands):
    return ["MULTI", *commands, "EXEC"]


# Each case has its set-up, and the commands of which the last must be refused.
CASES = {
    "rotations": ([("RPUSH", "l", VALUE)], transaction(["RPOPLPUSH l l"] * 120)),
    "claims": (PENDING, [("XCLAIM", "s", "g", "c", 0, *[1] * 120)]),
    "consumer names": (
        [*["XADD s * f v"] * 500, "XGROUP CREATE s g 0", ("XREADGROUP", "GROUP", "g", "c" * MIB, "STREAMS", "s", ">")],
        ["XPENDING s g - + 500"],
    ),
    "streams across partitions": ([PARTITIONED, *PENDING], [("XREAD", "STREAMS", "other:s", *["s"] * 120, *[0] * 121)]),
    "histories across partitions": (
        [PARTITIONED, "XGROUP CREATE other:s g 0 MKSTREAM", *PENDING],
        [("XREADGROUP", "GROUP", "g", "c", "STREAMS", "other:s", *["s"] * 120, *(f"0-{n}" for n in range(121)))],
    ),
    "sets across partitions": ([PARTITIONED, ("SADD", "s", VALUE)], transaction(["SINTERCARD 2 s other:s"] * 120)),
    "copies across partitions": (
        [PARTITIONED, ("SET", "k", VALUE)],
        transaction(f"COPY k other:{n}" for n in range(120)),
    ),
    "renames in a feed": (
        [FEED, ("SET", "fed:0", VALUE)],
        [("EVAL", "for n = 1, 120 do redis.call('rename', 'fed:' .. n - 1, 'fed:' .. n) end", 1, "fed:0")],
    ),
    "wildcards in a feed": (
        [FEED, ("JSON.SET", "fed:j", "$", json.dumps([0] * 2000))],
        transaction(("JSON.SET", "fed:j", "$[*]", json.dumps(f"{n:4000}")) for n in range(80)),
    ),
    "functions": ([("FUNCTION", "LOAD", LIBRARY)], transaction(["FUNCTION LIST WITHCODE"] * 500)),
    "reports": ([], transaction(["COMMAND"] * 1000)),
}

# A transaction that changes nothing is not undone, so it keeps its first replies.
ONLY_READ = {"functions", "reports"}


@pytest.fixture
def limited(make_cluster, memory_limit):
    cluster = make_cluster(1, start=False, maxmemory="64mb", **PATIENT)
    memory_limit(cluster.nodes[0], documented_bytes(64 * MIB))
    return cluster.start().nodes[0]


@pytest.mark.parametrize("case", CASES)
def test_repetitions_are_refused(limited, case):
    setup, [*queued, last] = CASES[case]
    with limited.connect() as client:
        pipeline(client, [*setup, *queued])
        reply = client(*(last.split() if isinstance(last, str) else last))
    if case in ONLY_READ:
        assert isinstance(reply, list) and not isinstance(reply[1], Error)
        reply = reply[-1]
    assert isinstance(reply, Error) and reply.startswith("OOM"), str(reply)[:200]


def test_moves_of_different_elements_are_no_repetitions(limited):
    assert run(limited, PARTITIONED, ("RPUSH", "jobs", *["x" * MIB] * 36)) == ["OK", 36]
    moved = run(limited, *transaction(["RPOPLPUSH jobs other:taken"] * 36))[-1]
    assert [len(job) for job in moved] == [MIB] * 36


def test_a_group_read_across_partitions_may_repeat_a_stream(limited):
    run(limited, PARTITIONED, "XGROUP CREATE other:s g 0 MKSTREAM", "XGROUP CREATE s g 0 MKSTREAM", "XADD s 1 f v")
    histories = [f"0-{n}" for n in range(3)]
    reply = limited("XREADGROUP", "GROUP", "g", "c", "STREAMS", "other:s", *["s"] * 4, ">", ">", *histories)
    assert reply == [[b"s", [[b"1-0", [b"f", b"v"]]]], *[[b"s", []]] * 3]
    assert limited("XPENDING", "s", "g", "-", "+", 1)[0][3] == 1, "the entry was delivered once"


def test_descriptions_of_commands_are_limited_by_their_size(limited):
    names = limited("COMMAND", "LIST") * 4 + ["unknown"] * 40_000
    assert len(limited("COMMAND", "INFO", *names)) == len(names)
    assert len(limited("COMMAND", "INFO", *["keyspace"] * 1024)) == 1024
    for name in ("client", "set"):
        assert "would take over 64 MiB" in limited("COMMAND", "DOCS", *[name] * 30_000)


def test_the_tokens_of_all_partitions_share_a_limit(limited):
    assert run(limited, PARTITIONED, *(("SET", f"other:{n}", "x" * MIB) for n in range(16))) == ["OK"] * 17

    def is_stored(n):
        reply = limited("ONCE", n, "GETEX", f"other:{n % 16}", "EX", 1000)
        assert isinstance(reply, bytes) or reply.startswith("ONCEFULL")
        return isinstance(reply, bytes)

    stored = sum(map(is_stored, range(400)))
    assert 185 < stored < 205
    assert is_stored(0), "a repeat gets its reply even from a full table"
    assert limited("ONCE", "token", "INCR", "n") == 1, "a partition with few tokens takes more"
    assert int(info(limited)["memory_used_data"]) > stored * MIB

    # The tokens have taken memory that the data had left unused.
    replies = [limited("SET", f"more:{n}", "x" * MIB) for n in range(46)]
    assert replies[0] == "OK" and replies[-1].startswith("OOM")


def test_tables_that_the_operator_has_sized_keep_their_size(make_cluster):
    node = make_cluster(1, maxmemory="64mb", once_max_bytes=100 * MIB, **PATIENT).nodes[0]
    assert node("SET", "k", "x" * MIB) == "OK"
    stored = sum(isinstance(node("ONCE", n, "GETEX", "k", "EX", 1000), bytes) for n in range(110))
    assert stored == 100


@pytest.mark.parametrize("form", ["*:{}", "*{}*", "[a-z]*:*{}*"])
def test_a_pattern_for_channels_may_be_long(node, form):
    url = "https://example.com/report?signature=" + "0123456789abcdef" * 5000
    pattern, channel = form.format(url), f"page:{url}"
    with node.connect() as subscriber, node.connect() as direct:
        assert subscriber("PSUBSCRIBE", pattern)[2] == 1 and direct("SUBSCRIBE", channel)[2] == 1
        assert node("PUBSUB", "CHANNELS", pattern) == [channel.encode()]
        assert [node("PUBLISH", name, "m") for name in (channel[:-1] + "x", channel)] == [0, 2]
        assert subscriber.read()[2:] == [channel.encode(), b"m"]


def test_a_match_that_would_stall_the_node_is_abandoned(node):
    pattern, channel = "*" + "a?" * 10_000 + "*", ("a" * 19_997 + "bb") * 20
    with node.connect() as costly, node.connect() as other:
        assert costly("PSUBSCRIBE", pattern)[2] == 1 and other("SUBSCRIBE", channel)[2] == 1
        assert "takes too long to match" in node("PUBSUB", "CHANNELS", pattern)
        assert node("PUBLISH", channel, "m") == 1
        assert other.read()[-1] == b"m"
        assert "takes too long to match" in costly.read()
        wait_for(lambda: node("PUBSUB", "NUMPAT") == 0, "the subscriber to be disconnected")


def test_the_garbage_of_earlier_scripts_does_not_count_against_the_next(limited):
    replies = run(limited, *(("EVAL", "return #string.rep(ARGV[1], 4e6)", 0, n) for n in range(10, 60)))
    assert replies == [8_000_000] * 50
