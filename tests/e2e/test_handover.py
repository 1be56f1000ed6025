"""`CLIENT MAINT_NOTIFICATIONS`: a node that stops sends its clients to another one."""

import json
import os
import subprocess
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path

import pytest
from elections import CALM
from harness import ROOT, Node, keypact, wait_for
from test_gateways import gateway_of, gateways
from test_tracking import Client

ON = ("CLIENT", "MAINT_NOTIFICATIONS", "ON")
# Longer than `Node.stop` waits, so a node that waited without a reason would fail the test.
PATIENT = CALM | {"handover_ms": 600_000}


@pytest.fixture(scope="module")
def node_modules(tmp_path_factory):
    """The node-redis of the editor example, installed before a test enters a network namespace."""
    directory = tmp_path_factory.mktemp("node-redis")
    version = json.loads((ROOT / "examples/editor/package.json").read_text())["dependencies"]["@redis/client"]
    install = ["npm", "install", "--prefer-offline", "--no-audit", "--prefix", directory, f"@redis/client@{version}"]
    subprocess.run(install, check=True, timeout=240)
    return directory / "node_modules"


@pytest.fixture
def hosts(network, tmp_path):
    """Three nodes with the same port on different hosts."""
    addresses = ",".join(f"{network.add(n)}:7001" for n in (1, 2, 3))
    keypact("init", "--nodes", addresses, "--out", tmp_path / "cluster")
    nodes = [Node(tmp_path / f"cluster/node-{n}", prefix=network.enter(n)) for n in (1, 2, 3)]
    with ExitStack() as cleanup:
        for node in nodes:
            node.configure(**PATIENT, handover_node_redis=True)
            cleanup.callback(lambda node=node: print(f"--- {node}\n{node.log()[-2500:]}"))
            cleanup.callback(node.start().kill)
        yield [node.wait_ready() for node in nodes]


def subscriber(node, library="", *commands):
    client = Client((node.host, node.port))
    assert client("CLIENT", "SETINFO", "LIB-NAME", library) == client(*ON) == "OK"
    for command in [*commands, "PING"]:
        client.send(*command.split())
    assert set(iter(client.read, "PONG")) <= {"OK"}
    return client


@pytest.mark.long
def test_a_rolling_restart_gives_redis_py_and_node_redis_no_error(node_modules, hosts):
    first, is_done = hosts[0], threading.Event()
    url = f"redis://:{first.password or ''}@{first.host}:{first.port}"
    command = ["node", Path(__file__).with_name("counter.cjs"), url, "node-redis"]
    environment = os.environ | {"NODE_PATH": str(node_modules)}

    def count(client):
        done = 0
        while not is_done.wait(0.005):
            client.incr("redis-py")
            done += 1
        return done

    def counters():
        assert program.poll() is None and not any(thread.done() and thread.result() for thread in threads)
        return [int(value or 0) for value in first.client(protocol=2).mget("redis-py", "node-redis")]

    def wait_for_progress():
        before = wait_for(counters)
        wait_for(lambda: all(now > then + 20 for now, then in zip(counters(), before, strict=True)), "both clients")

    with ExitStack() as cleanup:
        program = subprocess.Popen(command, env=environment, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
        cleanup.callback(program.kill)
        clients = [cleanup.enter_context(first.client()) for _ in range(2)]
        pool = cleanup.enter_context(ThreadPoolExecutor())
        cleanup.callback(is_done.set)
        threads = [pool.submit(count, client) for client in clients]
        for node in hosts:
            wait_for_progress()
            assert node.stop() == 0
            node.start().wait_ready()
        wait_for_progress()
        is_done.set()
        totals = [sum(thread.result() for thread in threads), int(program.communicate(timeout=60)[0])]
    assert [int(value) for value in first("MGET", "redis-py", "node-redis")] == totals
    # The clients left the first node for one that was restarted later.
    assert sum("sending clients to other nodes" in node.log() for node in hosts) >= 2


def test_a_stopping_node_serves_until_its_clients_have_left(make_cluster):
    node, other = make_cluster(2, **PATIENT).nodes
    with subscriber(node) as early, subscriber(node, "", " ".join(ON) + " moving-endpoint-type none") as balanced:
        node.process.terminate()
        kind, first_id, seconds, address = early.read_any()
        assert (kind, seconds, address.decode()) == (b"MOVING", 30, f"{other.host}:{other.port}")
        assert balanced.read_any() == [b"MOVING", first_id, 1, None]
        assert early("SET", "k", "v") == "OK" and node.http("/ready")[0] == 503
        with subscriber(node) as late:
            wait_for(lambda: late("PING") and late.pushes)
            assert late.pushes[0][1] > first_id
    assert node.process.wait(60) == 0


def test_a_client_inside_a_transaction_is_awaited_and_notified_at_its_end(make_cluster):
    node = make_cluster(2, **PATIENT).nodes[0]
    cases = [
        (["WATCH a"], "UNWATCH", "OK"),
        (["MULTI"], "DISCARD", "OK"),
        (["WATCH a", "MULTI", "SET a 1"], "EXEC", ["OK", "PONG"]),
    ]
    clients = [subscriber(node) for _ in cases]
    for client, (commands, _, _) in zip(clients, cases, strict=True):
        assert {client(*command.split()) for command in commands} <= {"OK", "QUEUED"}
    with subscriber(node) as outside:
        node.process.terminate()
        assert outside.read_any()[0] == b"MOVING"
    for client, (_, end, reply) in zip(clients, cases, strict=True):
        with client:
            assert client("PING") in ("PONG", "QUEUED")
            assert (client(end), client.pushes) == (reply, [])
            assert client.read_any()[0] == b"MOVING"
    assert node.process.wait(60) == 0


def test_a_client_that_is_always_inside_a_transaction_is_notified_after_an_exec(make_cluster):
    node = make_cluster(2, **PATIENT).nodes[0]
    with subscriber(node) as client:
        assert client("MULTI") == "OK"
        node.process.terminate()
        while not client.pushes:
            client.socket.sendall(b"SET a 1\r\nEXEC\r\nMULTI\r\n")
            assert (client.read(), client.read(), client.pushes) == ("QUEUED", ["OK"], [])
            assert client.read() == "OK"
    assert node.process.wait(60) == 0


@pytest.mark.parametrize("settings", [{}, {"handover_node_redis": True}, {"handover_ms": 0}, {"local_scans": True}])
def test_a_node_neither_notifies_nor_awaits_clients_that_cannot_move(make_cluster, settings):
    node = make_cluster(2, **PATIENT | settings).nodes[0]
    # The other node has another port, which redis-py would ignore.
    clients = [subscriber(node, "redis-py(django-redis)"), subscriber(node, "", "CLIENT MAINT_NOTIFICATIONS OFF")]
    clients += [subscriber(node, "node-redis", state) for state in ("SELECT 1", "SUBSCRIBE a", "CLIENT TRACKING ON")]
    if "handover_node_redis" not in settings:
        clients.append(subscriber(node, "" if settings else "node-redis"))
    assert node.stop() == 0
    for client in clients:
        with client:
            assert b"MOVING" not in client.input.read()


def test_no_client_is_sent_to_a_gateway(make_cluster, tmp_path):
    cluster = make_cluster(1, handover_ms=PATIENT["handover_ms"])
    node = cluster.nodes[0]
    with gateway_of(cluster, tmp_path / "gateway") as gateway, subscriber(node) as client:
        gateway.wait_ready()
        wait_for(lambda: gateways(node) == [(2, True)], "the gateway in the node's status")
        assert node.stop() == 0
        assert b"MOVING" not in client.input.read()


def test_a_client_that_ignores_the_notification_does_not_prevent_the_stop(make_cluster):
    node = make_cluster(2, **CALM).nodes[0]
    with subscriber(node) as idle, subscriber(node) as busy:
        node.process.terminate()
        with pytest.raises(ConnectionError):
            while busy("PING"):
                pass
        assert idle.read_any()[0] == b"MOVING"
    assert node.process.wait(60) == 0


def test_bad_arguments_are_refused(node):
    assert "RESP3" in node(*ON)
    with subscriber(node) as client:
        assert "internal-ip" in client(*ON, "moving-endpoint-type", "other")
        for words in ["MAYBE", "ON moving-endpoint-type", "ON other none"]:
            assert client(*ON[:2], *words.split()) == "ERR syntax error"
