"""A partition that answers nobody is unavailable, and the status names the request that holds it."""

import hashlib
import json
from contextlib import ExitStack

import pytest
from harness import Error, wait_for
from rehearsal import Operator, rehearses
from test_gateways import gateway_of

pytestmark = pytest.mark.long

ENDLESS = "redis.call('SET', KEYS[1], 1) while true do end"
DIGEST = hashlib.sha1(ENDLESS.encode()).hexdigest()
LIBRARY = "#!lua name=reports\nredis.register_function('spin', function() while true do end end)"
# Only a kill may end the scripts of these tests.
NO_TIME_LIMIT = {"script_time_limit_ms": 3_600_000}


def create(node, name, options=""):
    assert node("KEYSPACE", "CREATE", name, *options.split()) == "OK"


def connect(stack, node, name):
    connection = stack.enter_context(node.connect(timeout=300))
    assert connection("CLIENT", "SETNAME", name) == "OK"
    return connection


def described(connection, node_id, name):
    host, port = connection.socket.getsockname()
    return f"id={connection('CLIENT', 'ID')} addr={host}:{port} name={name} node={node_id}"


def health(node):
    return json.loads(node.cli("status", "--json", check=False).stdout)["health"]


def stalls(node):
    return [row for row in health(node)["conditions"] if row["kind"] == "partition_stalled"]


@rehearses("partition_stalled")
def test_an_endless_script_from_another_node_is_named_and_stopped(make_cluster, tmp_path):
    cluster = make_cluster(**NO_TIME_LIMIT)
    operator = Operator(cluster.nodes, tmp_path)
    follower = cluster.followers()[0]
    with ExitStack() as stack:
        culprit = connect(stack, follower, "nightly-report")
        client = described(culprit, follower.id, "nightly-report")
        culprit.send("EVAL", ENDLESS, 1, "sum\n\x1bmary")
        incident = operator.notice("partition_stalled", keyspace="default", client=client)
        assert incident.condition["command"] == f"EVALSHA {DIGEST}"
        assert incident.condition["key"] == r"sum\n\x1bmary"
        assert incident.condition["value"] >= incident.condition["limit"] == 10_000
        assert health(follower)["unavailable_partitions"] == 1
        assert follower.cli("status", "--check", check=False).returncode == 1

        assert incident.condition["next_command"].endswith(" SCRIPT KILL")
        incident.follow(skip=["Stop a function"], CLIENT_ID=client.split()[0].removeprefix("id="))
        assert "Script killed" in culprit.read()
        incident.wait_until_over()
    assert follower("EXISTS", "sum\n\x1bmary") == 0


def test_each_way_to_run_a_script_is_noticed_and_a_blocked_client_is_not(make_cluster, tmp_path):
    cluster = make_cluster(**NO_TIME_LIMIT)
    operator = Operator(cluster.nodes, tmp_path)
    node = cluster.nodes[0]
    create(node, "chain", "REPLICATION chain")
    create(node, "async", "REPLICATION leader-follower")
    for name in ("across", "locked", "queue"):
        create(node, name)
    assert node("FUNCTION", "LOAD", LIBRARY) == b"reports"
    with ExitStack() as stack:
        connect(stack, node, "worker").send("BLPOP", "queue:jobs", 0)
        function = connect(stack, node, "function")
        function.send("FCALL", "spin", 1, "chain:k")
        reader = connect(stack, node, "reader")
        reader.send("EVAL_RO", "while true do end", 1, "async:k")
        across = connect(stack, node, "across")
        for command in (["MULTI"], ["SET", "locked:k", 1], ["EVAL", ENDLESS, 1, "across:k"]):
            assert across(*command) in ("OK", "QUEUED")
        across.send("EXEC")

        by_transaction = operator.wait_for_condition("partition_stalled", keyspace="across")
        assert by_transaction["command"] == f"EXEC of EVALSHA {DIGEST}" and "name=across " in by_transaction["client"]
        connect(stack, node, "waiter").send("SET", "locked:k", 2)
        by_locks = operator.wait_for_condition("partition_stalled", keyspace="locked")
        assert by_locks["next_command"].endswith(" TXN LIST")
        by_reader = operator.wait_for_condition("partition_stalled", keyspace="async", key="async:k")
        by_function = operator.wait_for_condition("partition_stalled", keyspace="chain", command="FCALL spin")
        assert {row["keyspace"] for row in stalls(node)} == {"across", "locked", "async", "chain"}

        operator.type(by_locks["next_command"])
        operator.type(by_reader["next_command"])
        operator.type(by_function["next_command"])
        assert isinstance(reader.read(), Error) and isinstance(function.read(), Error)
        wait_for(lambda: not stalls(node), "the end of all stalls")


def test_a_partition_that_waits_for_a_worker_names_the_script_that_has_it(make_cluster):
    [node] = make_cluster(1, workers=1, **NO_TIME_LIMIT).nodes
    create(node, "orders", "PARTITIONS 2")
    keys = (f"orders:{number}" for number in range(100))
    by_half = {node("CLUSTER", "KEYSLOT", key) // 8192: key for key in keys}
    with ExitStack() as stack:
        connect(stack, node, "culprit").send("EVAL", ENDLESS, 1, by_half[0])
        wait_for(lambda: stalls(node), "the first stall", 60)
        connect(stack, node, "innocent").send("EVAL", "for i = 1, 1e7 do end", 1, by_half[1])
        [_, waiting] = wait_for(lambda: len(rows := stalls(node)) == 2 and rows, "the second stall", 60)
        assert "no worker thread is free" in waiting["message"]
        assert waiting["key"] == by_half[0] and "name=culprit " in waiting["client"]
        assert node("SCRIPT", "KILL") == "OK"
        wait_for(lambda: not stalls(node), "the end of both")


def test_the_client_of_a_gateway_is_still_named_after_it_is_disconnected(make_cluster, tmp_path):
    cluster = make_cluster(1, **NO_TIME_LIMIT)
    [node] = cluster.nodes
    with gateway_of(cluster, tmp_path / "gateway") as gateway:
        with gateway.wait_ready().connect() as culprit:
            assert culprit("CLIENT", "SETNAME", "report") == "OK"
            client = described(culprit, gateway.status()["node"], "report")
            culprit.send("EVAL", ENDLESS, 1, "k")
            wait_for(lambda: [row.get("client") for row in stalls(node)] == [client], "its client", 60)
            assert gateway("CLIENT", "KILL", "ID", client.split()[0].removeprefix("id=")) == 1
        assert [row["client"] for row in stalls(node)] == [client]
        assert gateway("SCRIPT", "KILL") == "OK"
        wait_for(lambda: not stalls(node), "the end of the stall")
