"""Many clients that each wait for every reply, whose writes a node gathers into rounds."""

import subprocess
from contextlib import ExitStack

import pytest
from harness import wait_for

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
