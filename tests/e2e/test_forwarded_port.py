"""The operator's commands through one forwarded client port, while the advertised addresses are refused, silent or another server's."""

import json
import os
import selectors
import socket
import subprocess
import threading
from contextlib import ExitStack, contextmanager, suppress

import pytest
from changing import run
from harness import BINARY, Error, keypact, wait_for
from ports import HTTP_OFFSET, free_port
from test_debug_bundle import OF_CLUSTER, bundle, paths, protected
from test_gateways import gateway_of
from test_tls import start as start_with_tls


def hide(*nodes):
    """Makes each node listen on other client and HTTP ports than it advertises. Its real port then stands for a forwarded one."""
    for node in nodes:
        node.advertised, node.port = node.port, free_port()
        node.configure(resp=f"{node.host}:{node.port}", http=f"{node.host}:{node.port + HTTP_OFFSET}")


@pytest.fixture
def make_hidden(make_cluster):
    def make(size=3, password=None, **options):
        cluster = make_cluster(size, start=False, **options)
        hide(*cluster.nodes)
        return (protected(cluster, password) if password else cluster).start()

    return make


def silent_server(port):
    """Completes handshakes, and never answers."""
    return socket.create_server(("127.0.0.1", port), backlog=1024)


def report(node, *args):
    return json.loads(node.cli(*args, "--json", check=False).stdout)


def kinds(status):
    return {(row["kind"], row["node"]) for row in status["health"]["conditions"]}


def relayed(status):
    return [row["node"] for row in status["indirect"] if row["relay_error"] is None]


def wait_healthy(node, *flags):
    node.wait_healthy(*flags, timeout=60)


def test_status_tells_unreachable_nodes_from_dead_ones(make_hidden):
    first, second, third = make_hidden().nodes
    wait_healthy(first)
    status = wait_for(lambda: relayed(found := report(first, "status")) == [2, 3] and found, "both answers")
    assert all(row["alive"] and row["role"] and row["error"] is None for row in status["nodes"])
    assert f"127.0.0.1:{second.advertised}" in status["indirect"][0]["error"]
    wait_for(lambda: "nodes 2, 3 cannot be reached from here" in first.cli("status", check=False).stderr, "the note")
    first.cli("node", "can-stop", 2, "--wait", 60)

    third.kill()
    status = wait_for(lambda: ("node_down", 3) in kinds(found := report(first, "status")) and found, "the dead node")
    assert [row["alive"] for row in status["nodes"]] == [True, True, False]
    assert [row["node"] for row in status["indirect"]] == [2]
    assert first.cli("status", "--check", check=False).returncode == 1
    assert "the replica on node 3 is down" in first.cli("node", "can-stop", 2, check=False).stdout


def test_a_relayed_command_has_the_permissions_of_its_user(make_hidden):
    first, second = make_hidden(2).nodes
    run(first, "ACL SETUSER watcher on >pass +metrics +info", "ACL SETUSER app on >pass ~* +@read")
    with first.connect() as watcher, first.connect() as app:
        assert (watcher("AUTH", "watcher", "pass"), app("AUTH", "app", "pass")) == ("OK", "OK")
        assert json.loads(watcher("KEYPACT", "RELAY", 2, "KEYPACT", "STATUS"))["node"] == 2
        assert f"tcp_port:{second.advertised}".encode() in watcher("KEYPACT", "RELAY", 2, "INFO", "server")
        for words in ["KEYPACT NODE TOKEN", "CONFIG SET timeout 9", "KEYPACT RELAY 1 KEYPACT STATUS"]:
            assert watcher("KEYPACT", "RELAY", 2, *words.split()).startswith("NOPERM"), words
        assert app("KEYPACT", "RELAY", 2, "KEYPACT", "STATUS").startswith("NOPERM")
        assert app("KEYPACT", "HISTORY").startswith("NOPERM")
    assert second("CONFIG", "GET", "timeout") == [b"timeout", b"0"]
    assert first("KEYPACT", "RELAY", 2, "CONFIG", "SET", "timeout", 900) == "OK"
    assert [node("CONFIG", "GET", "timeout")[1] for node in (first, second)] == [b"0", b"900"]
    assert json.loads(first("KEYPACT", "RELAY", 1, "KEYPACT", "STATUS"))["node"] == 1

    refusals = {
        "2 SET k v": "can be relayed",
        "2 SHUTDOWN": "can be relayed",
        "2 KEYPACT JOIN x": "can be relayed",
        "2 KEYPACT RELAY 1 INFO": "can be relayed",
        "2 CONFIG SET requirepass x": "can be relayed",
        "2 NOSUCH": "unknown command",
        "2": "try KEYPACT RELAY",
        f"127.0.0.1:{second.port} INFO": "try KEYPACT RELAY",
        "9 INFO": "node 9 is not a member",
        "2 INFO " + "x" * 70_000: "at most 65536 bytes",
    }
    for words, reason in refusals.items():
        reply = first("KEYPACT", "RELAY", *words.split())
        assert isinstance(reply, Error) and reason in reply, (words[:40], reply)
    with first.connect() as connection:
        assert connection("MULTI") == "OK"
        assert "not allowed inside a transaction" in connection("KEYPACT", "RELAY", 2, "INFO")

    # The catalog has no quorum now.
    second.kill()
    wait_for(lambda: str(first("KEYPACT", "RELAY", 2, "INFO")).startswith("NODEDOWN"), "the node to count as down")


@pytest.mark.long
@pytest.mark.timeout(900)
def test_every_command_works_beside_silent_and_foreign_servers(make_hidden, make_cluster, tmp_path):
    cluster = make_hidden()
    foreign_node, node, silent_node = cluster.nodes
    # It has the same name, and the same id at the same address.
    [foreign] = make_cluster(1, port=foreign_node.advertised, start=False).nodes
    foreign.configure(peer=f"127.0.0.1:{free_port()}")
    foreign.start().wait_ready()
    [other] = make_cluster(1).nodes
    with silent_server(silent_node.advertised), silent_server(node.advertised):
        wait_healthy(node)
        wait_for(lambda: relayed(report(node, "status")) == [1, 3], "the answers of the right nodes")
        assert [row["alive"] for row in report(node, "node", "list")["nodes"]] == [True] * 3
        assert node.cli("node", "token").stdout.strip() == node("KEYPACT", "NODE", "TOKEN").decode()
        for leader in (foreign_node, silent_node, node):
            node.cli("node", "transfer", leader.id)
            assert cluster.leader() is leader

        node.cli("keyspace", "create", "cart", "--replicas", 2, "--feed", "8mb")
        run(node, "SET cart:a 1", "SET b 2")
        for line in ["keyspace alter cart --partitions 2", "keyspace failover cart", "keyspace nodes", "rebalance"]:
            node.cli(*line.split())
        for line in ["keyspace list", "keyspace info cart", "keyspace profile", "feed --readers", "verify"]:
            node.cli(*line.split())
        assert "cart:a" in node.cli("feed", "cart", "--copy", "--until-caught-up").stdout
        files, missing = bundle(node, tmp_path / "bundle.tar.gz")
        assert (set(files), missing) == (paths(cluster.nodes) | OF_CLUSTER, {})
        assert {json.loads(files[f"node-{n}/status.json"])["cluster_id"] for n in (1, 2, 3)} == {
            node.status()["cluster_id"]
        }

        (tmp_path / "redis.conf").write_text("timeout 900\n")
        node.cli("import", "--config", tmp_path / "redis.conf")
        assert [each("CONFIG", "GET", "timeout")[1] for each in cluster.nodes] == [b"900"] * 3
        node.cli("export", f"redis://127.0.0.1:{other.port}")
        node.cli("backup", tmp_path / "backup")
        node.cli("keyspace", "drop", "cart", "--yes")
        assert node("FLUSHALL") == "OK"
        node.cli("restore", tmp_path / "backup")
        assert (node("GET", "cart:a"), node("DEL", "b")) == (b"1", 1)
        node.cli("import", f"redis://127.0.0.1:{other.port}", "--replace")
        assert node("GET", "b") == b"2"

        keypact("context", "set", "forwarded", "--port", node.port)
        keypact("node", "can-stop", 1, "--wait", 60, "--allow-unreplicated", "--context", "forwarded")
        node.cli("node", "transfer", 1)
        node.cli("node", "add", "--dir", cluster.directory, "--at", f"127.0.0.1:{free_port()}", "--timeout", 0)
        cluster.nodes.append(cluster.node_type(cluster.directory / "node-4"))
        hide(cluster.node(4))
        cluster.start()
        node.cli("node", "drain", 3)
        node.cli("node", "remove", 3)
        assert [row["id"] for row in report(node, "node", "list")["nodes"]] == [1, 2, 4]
    assert (foreign("DBSIZE"), foreign("CONFIG", "GET", "timeout")[1]) == (0, b"0")
    assert len(foreign.status()["nodes"]) == 1 and "operator command" not in foreign.log()


@pytest.mark.long
def test_one_unreachable_port_is_no_outage_and_a_paused_node_is_one(make_cluster):
    cluster = make_cluster(start=False)
    first, second, third = cluster.nodes
    hide(third)
    cluster.start()
    wait_healthy(first)
    wait_for(lambda: relayed(report(first, "status")) == [3], "the relayed answer")
    second.pause()
    wait_for(lambda: ("node_down", 2) in kinds(report(first, "status")), "the paused node")
    assert first.cli("node", "can-stop", 3, check=False).returncode == 1


@pytest.mark.long
def test_a_restricted_user_sees_a_catalog_without_a_quorum(make_hidden):
    first, second, *lost = make_hidden(4, password="secret").nodes
    run(first, "ACL SETUSER watcher on >pass +metrics")
    login = ["--user", "watcher", "--password", "pass"]
    wait_healthy(first, *login)
    for node in lost:
        node.kill()

    def shows_outage():
        status = report(first, "status", *login)
        down = {node for kind, node in kinds(status) if kind == "node_down"}
        return down == {3, 4} and ("no_quorum", None) in kinds(status) and relayed(status) == [second.id]

    wait_for(shows_outage, "the lost quorum")


@pytest.mark.long
def test_a_node_with_another_password_runs_no_relayed_command(make_cluster):
    cluster = protected(make_cluster(2, start=False), "right")
    first, second = cluster.nodes
    hide(first, second)
    second.configure(password="other")
    second.password = "other"
    cluster.start()
    assert first("KEYPACT", "RELAY", 2, "INFO").startswith("WRONGPASS")
    assert "does not accept the password" in first.cli("status", check=False).stderr


@pytest.mark.long
def test_tls_with_the_authority_or_a_pinned_certificate(make_cluster):
    nodes = make_cluster(2, start=False, init=["--tls"]).nodes
    hide(*nodes)
    first, _ = start_with_tls(nodes)
    for name in ("ca.crt", "node.crt"):
        trust = ["--cacert", first.directory / "tls" / name]
        wait_healthy(first, *trust)
        first.cli("verify", *trust)


@pytest.mark.long
def test_below_version_6_status_uses_what_the_node_knows(make_hidden):
    cluster = make_hidden(binary=os.environ["KEYPACT_RELEASE_5076ae5"])
    node, lost = cluster.followers()
    wait_healthy(node)
    status = report(node, "status")
    assert [row["alive"] for row in status["nodes"]] == [True] * 3
    assert ["version 6" in row["relay_error"] for row in status["indirect"]] == [True, True]
    assert f"only what node {node.id} knows" in node.cli("status").stderr
    done = node.cli("node", "can-stop", node.id, check=False)
    assert done.returncode == 1 and "fresh observation" in done.stdout and "is down" not in done.stdout
    lost.kill()
    wait_for(lambda: ("node_down", lost.id) in kinds(report(node, "status")), "the dead node")
    assert node.cli("status", "--check", check=False).returncode == 1


@contextmanager
def forwarding(host, target):
    """Forwards a port of `host`, which it yields, to the address `target`."""
    is_done, selector = threading.Event(), selectors.DefaultSelector()

    def copy(source, sink):
        with suppress(OSError):
            if data := source.recv(1 << 16):
                return sink.sendall(data)
        for end in (source, sink):
            selector.unregister(end)
            end.close()

    def serve(listener):
        while not is_done.is_set():
            for key, _ in selector.select(0.1)[:1]:
                if key.fileobj is listener:
                    near, far = listener.accept()[0], socket.create_connection(target)
                    selector.register(near, selectors.EVENT_READ, far)
                    selector.register(far, selectors.EVENT_READ, near)
                else:
                    copy(key.fileobj, key.data)

    with socket.create_server((host, 0)) as listener, ExitStack() as cleanup:
        selector.register(listener, selectors.EVENT_READ)
        thread = threading.Thread(target=serve, args=[listener])
        thread.start()
        cleanup.callback(thread.join)
        cleanup.callback(is_done.set)
        yield listener.getsockname()[1]


@pytest.mark.long
def test_a_shared_port_of_cores_while_packets_are_dropped(network, make_cluster, tmp_path):
    cluster = make_cluster(2, network=network, port=7001, init=["--cores", 2])
    service, operator = cluster.nodes[0], network.add(9)
    for node in cluster.nodes:
        network.drop(f"from {operator} to {node.host}")
    router = operator.rsplit(".", 1)[0] + f".{4 * 9 + 1}"
    with forwarding(router, (service.host, service.port)) as port:

        def cli(*args):
            command = [*network.enter(9), BINARY, *map(str, args), "--json", "--endpoints", f"{router}:{port}"]
            env = os.environ | {"KEYPACT_PASSWORD": service.password}
            done = subprocess.run(command, capture_output=True, text=True, env=env, timeout=120)
            print(done.stderr)
            return done.returncode == 0 and json.loads(done.stdout)

        wait_for(lambda: len(relayed(cli("status", "--check") or {"indirect": []})) == 3, "all four cores", 120)
        assert cli("verify")["ok"]
        for node in cluster.nodes:
            assert cli("node", "transfer", node.id)
        assert cli("debug", "bundle", tmp_path / "bundle.tar.gz")["index"]["missing"] == []


@pytest.mark.long
def test_the_port_of_a_gateway(make_hidden, tmp_path):
    cluster = make_hidden()
    with gateway_of(cluster, tmp_path / "gateway") as gateway:
        gateway.wait_ready()
        wait_for(lambda: relayed(report(gateway, "status")) == [1, 2, 3], "the answers of all nodes")
        wait_healthy(gateway)
        for line in ["verify", "node can-stop 1 --wait 60", "node transfer 2", "node transfer 3"]:
            gateway.cli(*line.split())
        assert bundle(gateway, tmp_path / "bundle.tar.gz")[1] == {}


@pytest.mark.long
def test_a_node_that_refuses_all_clients_is_not_healthy_through_another(cluster):
    first, _, full = cluster.nodes
    wait_healthy(first)
    with full.connect() as only_client:
        assert only_client("CONFIG", "SET", "maxclients", 1) == "OK"
        assert ("node_down", full.id) in kinds(report(first, "status"))
        assert only_client("CONFIG", "SET", "maxclients", 100) == "OK"
    wait_healthy(first)
