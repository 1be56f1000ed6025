"""The steps of FT.AGGREGATE, and its cursors."""

import os

import pytest
from changing import run
from harness import BINARY, Error, wait_for
from test_query_limits import query_bytes

ORDERS = [
    "KEYSPACE CREATE d PARTITIONS 4",
    "FT.CREATE i PREFIX 1 d: SCHEMA buyer TAG SORTABLE at NUMERIC",
    *(f"HSET d:{n} buyer {['Ann', 'ann', 'Bob'][n % 3]} at {n * 86400}" for n in range(30)),
]


def rows(call, steps, index="i"):
    return [row[1::2] for row in call("FT.AGGREGATE", index, "*", *steps.split())[1:]]


def test_steps_are_those_of_redis(node):
    run(node, *ORDERS, "FT.CREATE j ON JSON SCHEMA $[*] AS n NUMERIC", "JSON.SET a $ [10,2]", "JSON.SET b $ [9,3]")
    assert rows(node, "GROUPBY 1 @buyer REDUCE COUNT 0 AS n LIMIT 0 1 SORTBY 1 @n") == [[b"bob", b"10"]]
    assert rows(node, "SORTBY 2 @at DESC MAX 1 APPLY timefmt(@at,'%F') AS at") == [[b"1970-01-30"]]
    assert rows(node, "LOAD 1 @n SORTBY 1 @n DIALECT 3", "j") == [[b"[9,3]"], [b"[10,2]"]]


def test_a_cursor_holds_no_fields(node):
    run(node, *ORDERS, *(f"HSET d:{n} body {'x' * 100_000}" for n in range(30)))
    page, cursor = node(*"FT.AGGREGATE i * LOAD 2 __key body SORTBY 1 @at MAX 99 WITHCURSOR COUNT 4".split())
    wait_for(lambda: 0 < query_bytes(node) < 10_000, "only the keys to be held")
    pages = [page[1:]]
    while cursor:
        page, cursor = node("FT.CURSOR", "READ", "i", cursor)
        pages.append(page[1:])
    assert [len(page) for page in pages] == [4] * 7 + [2]
    assert [row[1] for page in pages for row in page] == [b"d:%d" % n for n in range(30)]
    assert node(*"FT.AGGREGATE i * WITHCURSOR COUNT 1 MAXIDLE 20".split())[1] > 0
    wait_for(lambda: query_bytes(node) == 0, "the idle cursor to expire")


def test_idle_cursors_leave_memory_for_queries(make_cluster):
    [node] = make_cluster(1, maxmemory="16mb").nodes
    run(node, *ORDERS, *(f"HSET d:{n} body {n}{'x' * 30_000}" for n in range(30)))
    grouped = "FT.AGGREGATE i * LOAD 1 body GROUPBY 1 @body WITHCURSOR COUNT 1".split()
    cursors = []
    while not isinstance(reply := node(*grouped), Error) and len(cursors) < 100:
        cursors.append(reply[1])
    assert reply.startswith("OOM the node has no capacity for this cursor")
    assert node("FT.CURSOR", "READ", "i", cursors[0])[1] == cursors[0]
    assert node("FT.CURSOR", "DEL", "i", cursors[0]) == "OK" and node(*grouped)[1] > 0


@pytest.mark.long
def test_aggregates_keep_their_answers_during_an_upgrade(make_cluster):
    old, new = make_cluster(2, binary=os.environ["KEYPACT_RELEASE_cb0a1e9"]).nodes
    run(old, "KEYSPACE CREATE d PARTITIONS 4 REPLICAS 1", *ORDERS[1:])
    steps = [
        "SORTBY 2 @buyer DESC LOAD 2 @buyer @__key",
        "SORTBY 1 @at FILTER @at>900000 LIMIT 0 2",
        "GROUPBY 1 @buyer REDUCE COUNT_DISTINCTISH 1 @at REDUCE FIRST_VALUE 1 @at REDUCE AVG 1 @at",
        "LOAD * LOAD 1 @none WITHCURSOR COUNT 2",
    ]
    commands = [f"FT.AGGREGATE i * {each}" for each in steps]
    before = run(old, *commands)
    assert new.stop() == 0
    new.binary = BINARY
    new.start().wait_ready()
    assert run(old, *commands) == run(new, *commands) == before
