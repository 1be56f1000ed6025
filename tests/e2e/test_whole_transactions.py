"""A command that runs after the commit is never refused for memory on its own: `EXEC` is served, or it applies nothing."""

import pytest
from changing import pipeline
from harness import Error
from memory_limit import MIB


def library(number, size):
    return f"#!lua name=l{number}\nredis.register_function('f{number}', function() end) --" + "x" * size


def script(number):
    return f"return {number} --" + "x" * 900_000


def execute(node, commands, setup=()):
    """The reply to a transaction of these commands."""
    with node.connect() as connection:
        pipeline(connection, [*setup, "MULTI", *commands])
        return connection("EXEC")


@pytest.fixture
def small(make_cluster):
    return make_cluster(1, maxmemory="64mb").nodes[0]


# Each case has its set-up, a command by its number, a count that fits, and one that does not.
CASES = {
    "listings": ([("FUNCTION", "LOAD", "REPLACE", library(0, 900_000))], lambda _: "FUNCTION LIST WITHCODE", 30, 100),
    "reports": ([], lambda _: "COMMAND", 10, 1000),
    "scripts": ([], lambda n: ("SCRIPT", "LOAD", script(n)), 2, 20),
    "libraries": ([], lambda n: ("FUNCTION", "LOAD", "REPLACE", library(n, 900_000)), 2, 20),
    "subscriptions": ([], lambda n: ("SUBSCRIBE", *(f"{n}.{m}" for m in range(10_000))), 0, 22),
}


@pytest.mark.parametrize("case", CASES)
def test_what_runs_after_the_commit_is_checked_before_it(small, case):
    setup, command, fitting, excessive = CASES[case]
    reply = execute(small, ["SET written 1", *map(command, range(excessive))], setup)
    assert isinstance(reply, Error) and reply.startswith("EXECABORT") and "OOM" in reply
    assert small("EXISTS", "written") == 0

    reply = execute(small, ["SET written 1", *map(command, range(fitting))], setup)
    assert len(reply) == fitting + 1 and not any(isinstance(element, Error) for element in reply)


def test_a_library_is_loaded_if_its_transaction_began_with_free_memory(make_cluster):
    node = make_cluster(1, maxmemory="8mb").nodes[0]
    filling = [("SET", n, "x" * MIB) for n in range(10)]
    reply = execute(node, [*filling, ("FUNCTION", "LOAD", library(0, 0))])
    assert reply == ["OK"] * 10 + [b"l0"]

    assert node("SET", "more", 1).startswith("OOM")
    reply = execute(node, ["DEL 0", ("FUNCTION", "LOAD", library(1, 0))])
    assert reply.startswith("EXECABORT") and node("EXISTS", 0) == 1


def test_a_gossip_transaction_is_served_or_refused_whole(small):
    assert small("KEYSPACE", "CREATE", "g", "REPLICATION", "gossip") == "OK"
    assert small("SET", "g:value", "x" * MIB) == "OK"
    assert execute(small, ["INCR g:count", *(f"COPY g:value g:{n}" for n in range(17))]).startswith("ERR the change")
    assert execute(small, ["INCR g:count", *["GET g:value"] * 200]).startswith("OOM")
    assert small("EXISTS", "g:count", "g:0") == 0
    assert execute(small, ["INCR g:count", *["GET g:value"] * 20]) == [1, *[b"x" * MIB] * 20]
