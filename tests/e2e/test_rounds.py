"""Many clients that each wait for every reply, whose writes a node gathers into rounds."""

import subprocess
from contextlib import ExitStack

import pytest
from harness import wait_for
from observing import metric
from test_region_tools import wait_for_regions

INCREMENT = "return redis.call('INCR', KEYS[1])"


@pytest.fixture
def spread(make_cluster):
    cluster = make_cluster()
    assert cluster.nodes[0]("KEYSPACE", "CREATE", "spread", "PARTITIONS", 24) == "OK"
    for key in range(100):
        wait_for(lambda key=key: cluster.nodes[0]("SET", f"spread:{key:012}", 0) == "OK", "a leader")
    return cluster


@pytest.mark.parametrize("command", [("INCR",), ("EVAL", INCREMENT, 1)], ids=["writes", "scripts"])
def test_a_round_does_not_depend_on_a_client_that_falls_silent_or_leaves(io_threads, spread, command):
    with ExitStack() as stack:
        clients = [stack.enter_context(spread.nodes[0].connect()) for _ in range(30)]
        for number in range(1, 201):
            for key, client in enumerate(clients):
                client.send(*command, f"spread:{key:012}")
            assert [client.read() for client in clients] == [number] * len(clients)
            if number % 10 == 0:
                dropped = clients.pop()
                if number % 20 == 0:
                    dropped.close()


@pytest.mark.parametrize("writes", [15_000, pytest.param(60_000, marks=pytest.mark.long)])
def test_fifty_clients_lose_no_write_when_a_node_hangs(spread, writes):
    front, _, hung = spread.nodes
    keys = [f"spread:{key:012}" for key in range(100)]

    def total():
        return sum(map(int, front("MGET", *keys)))

    options = ["-h", front.host, "-p", str(front.port), "-c", "50", "-n", str(writes), "-r", "100", "-q"]
    command = ["redis-benchmark", *options, "INCR", "spread:__rand_int__"]
    with subprocess.Popen(command, stdout=subprocess.DEVNULL) as load:
        try:
            wait_for(lambda: total() > 3000, "the first rounds")
            hung.pause()
            assert load.wait(120) == 0
        finally:
            load.kill()
    assert total() == writes


def rounds_of_a_load(node, keyspace):
    """The rounds that the node gathers while 20 clients write in turn."""
    before = metric(node, "write_rounds_total")
    options = ["-h", node.host, "-p", str(node.port), "-c", "20", "-n", "600", "-r", "100", "-q"]
    subprocess.run(["redis-benchmark", *options, "INCR", f"{keyspace}:__rand_int__"], check=True, capture_output=True)
    return metric(node, "write_rounds_total") - before


def test_an_operator_turns_gathering_off_and_on(spread):
    node = spread.nodes[0]
    wait_for(lambda: rounds_of_a_load(node, "spread") > 0, "a round")
    assert node("CONFIG", "SET", "keypact-gather-writes", 0) == "OK"
    assert node("CONFIG", "GET", "keypact-gather-writes") == [b"keypact-gather-writes", b"0"]
    assert rounds_of_a_load(node, "spread") == 0
    assert node("CONFIG", "SET", "keypact-gather-writes", 2).startswith("ERR")
    assert node("CONFIG", "SET", "keypact-gather-writes", 1) == "OK"
    wait_for(lambda: rounds_of_a_load(node, "spread") > 0, "a round")


def test_a_node_can_start_without_gathering(make_cluster):
    node = make_cluster(1, parameters="keypact-gather-writes=0").nodes[0]
    assert node("CONFIG", "GET", "keypact-gather-writes") == [b"keypact-gather-writes", b"0"]


def test_a_distant_region_ends_the_gathering_only_of_its_own_keyspaces(make_cluster):
    node, *_ = nodes = make_cluster(4, init=("--regions", "us,us,us,eu"), simulated_rtt_ms=60).nodes
    wait_for_regions(nodes)
    placements = {"near": ("REGIONS", "us", "SURVIVE", "zone"), "far": ("REPLICAS", 4)}
    for name, placement in placements.items():
        assert node("KEYSPACE", "CREATE", name, "PARTITIONS", 3, "HOME", "us", *placement) == "OK"
        for key in range(20):
            wait_for(lambda name=name, key=key: node("SET", f"{name}:{key:012}", 0) == "OK", "a leader")
    # The far keyspace commits as quickly as the near one, so only the recorded distance ends its rounds.
    wait_for(lambda: all(rounds_of_a_load(node, "far") == 0 for _ in range(3)), "the distance to be recorded", 60)
    wait_for(lambda: rounds_of_a_load(node, "near") > 0, "a round")
    assert rounds_of_a_load(node, "far") == 0
