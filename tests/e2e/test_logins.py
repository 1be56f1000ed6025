"""A right password never gets WRONGPASS, every login is answered in time, and a node without the users lets nobody in."""

import base64
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from http.client import HTTPConnection

import pytest
from harness import Connection, Node, encode, keypact, wait_for
from joining import FlagNode, address
from network import ip
from ports import HTTP_OFFSET, free_port

OPERATOR = "keypact-operator"
COMMAND_TIMEOUT_SECONDS = 10
LOGINS = [("AUTH", "app", "secret"), ("HELLO", 2, "SETNAME", "auth", "AUTH", "app", "secret"), ("AUTH", "secret")]
# Commands wait for a lease this long.
HOLD_MS = 1_000


def create(node, user, *rules):
    assert node("ACL", "SETUSER", user, "on", ">secret", "~*", "+@all", *rules) == "OK"


def connect(node):
    return wait_for(lambda: Connection(node.host, node.port))


def reply_to(node, *command):
    with connect(node) as connection:
        return connection(*command)


def assert_dismissed(node, commands):
    """Each command gets LOADING on a connection of its own, which closes before the write behind it runs."""
    with ExitStack() as cleanup:
        connections = [cleanup.enter_context(connect(node)) for _ in commands]
        began = time.monotonic()
        for connection, command in zip(connections, commands, strict=True):
            connection.socket.sendall(encode(*command) + encode("SET", "intruder", 1))
        for connection, command in zip(connections, commands, strict=True):
            assert str(connection.read()).startswith("LOADING"), command
            with pytest.raises(ConnectionError):
                connection.read()
        assert time.monotonic() - began < COMMAND_TIMEOUT_SECONDS


def http_status(node, path, credentials=None):
    headers = {"Authorization": b"Basic " + base64.b64encode(credentials.encode())} if credentials else {}
    with closing(HTTPConnection(node.host, node.port + HTTP_OFFSET, timeout=30)) as connection:
        connection.request("GET", path, headers=headers)
        return connection.getresponse().status


def operator_password(node):
    return keypact("operator-password", "--dir", node.directory).stdout.strip()


def assert_judges_logins(node):
    wait_for(lambda: reply_to(node, "AUTH", "app", "guess").startswith("WRONGPASS"), "a final denial")
    wait_for(lambda: http_status(node, "/metrics", "app:guess") == 401, "a final denial over HTTP")
    with connect(node) as connection:
        assert connection("AUTH", "app", "secret") == "OK"
        wait_for(lambda: connection("EXISTS", "intruder") in (0, 1), "a leader")
        assert connection("EXISTS", "intruder") == 0


def test_a_joining_node_neither_denies_nor_admits(make_cluster):
    cluster = make_cluster(1)
    first = cluster.nodes[0]
    create(first, "app")
    create(first, "default")
    first.password = "secret"
    first.cli("node", "add", "--dir", cluster.directory, "--timeout", 0)
    wait_for(lambda: len(first.group("catalog")["members"]) == 2, "the admission to commit")
    first.kill()
    cluster.nodes.append(new := Node(cluster.directory / "node-2"))
    new.configure(hold_ms=HOLD_MS)
    new.start()
    assert_dismissed(new, [*LOGINS, ("AUTH", "default", "guess"), ("PING",), ("INFO",), ("KEYPACT", "STATUS")])
    for path in "/", "/metrics", "/status", "/login", "/console/api/nodes":
        assert [http_status(new, path, given) for given in (None, "app:secret", "default:guess")] == [503] * 3
    password = operator_password(new)
    assert http_status(new, "/metrics", f"{OPERATOR}:{password}") == 200
    with connect(new) as operator, connect(new) as idle:
        assert operator("AUTH", OPERATOR, "guess").startswith("WRONGPASS")
        assert [operator("AUTH", OPERATOR, password), operator("PING")] == ["OK", "PONG"]
        first.start()
        assert_judges_logins(new)
        assert operator("ACL", "WHOAMI") == OPERATOR.encode()
        assert idle("PING").startswith("NOAUTH")


def test_a_founder_that_starts_late_does_not_take_default_for_open(make_cluster):
    cluster = make_cluster(start=False)
    *others, late = cluster.nodes
    for node in others:
        node.start()
    create(others[0].wait_ready(), "app")
    assert others[0]("ACL", "SETUSER", "default", "off") == "OK"
    for node in others:
        node.kill()
    late.configure(hold_ms=HOLD_MS)
    late.start()
    assert_dismissed(late, [*LOGINS, ("AUTH", "default", "guess"), ("WATCH", "k")])
    assert http_status(late, "/login", "app:secret") == 503
    assert http_status(late, "/console/api/keyspaces") == 503
    assert late.status()["node"] == late.id
    with connect(late) as early:
        for command in ("KEYPACT", "NODE", "TOKEN"), ("CONFIG", "SET", "timeout", 1), ("SET", "intruder", 1):
            assert early(*command).startswith("CLUSTERDOWN")
    for node in others:
        node.start()
    assert_judges_logins(late)


def test_a_write_that_waits_for_the_first_catalog_needs_a_login(make_cluster):
    cluster = make_cluster(start=False)
    *others, late = cluster.nodes
    for node in others:
        node.start()
    create(others[0].wait_ready(), "default")
    for node in others:
        node.pause()
    late.configure(hold_ms=30_000)
    with connect(late.start()) as early:
        early.send("SET", "intruder", 1)
        wait_for(lambda: b"connected_clients:2" in late("INFO", "clients"), "the connection to be accepted")
        for node in others:
            node.resume()
        assert early.read().startswith("NOAUTH")


def test_a_node_that_is_cut_off_denies_no_login_and_tools_try_again(make_cluster):
    cluster = make_cluster()
    *others, victim = cluster.nodes
    create(victim, "old")
    victim.kill()
    wait_for(lambda: others[0]("ACL", "SETUSER", "app", "on", ">secret", "~*", "+@all") == "OK", "a leader")
    for node in others:
        node.kill()
    victim.configure(hold_ms=HOLD_MS)
    victim.start()
    assert_dismissed(victim, LOGINS * 100)
    assert reply_to(victim, "AUTH", "old", "secret") == "OK"
    for path in "/metrics", "/login":
        assert http_status(victim, path, "app:secret") == 503
    assert [http_status(victim, "/metrics", given) for given in ("old:secret", None)] == [200, 200]

    def failed_logins():
        return int(victim("INFO", "stats").split(b"acl_access_denied_auth:")[1].split()[0])

    before = failed_logins()
    with ThreadPoolExecutor(1) as pool:
        tool = pool.submit(victim.cli, "node", "token", "--user", "app", "--password", "secret")
        wait_for(lambda: failed_logins() > before + 1, "a second try")
        for node in others:
            node.start()
        assert tool.result().stdout.strip()
    assert_judges_logins(victim)


def test_an_offline_edge_denies_no_login(make_cluster, tmp_path):
    node = make_cluster(1, region="core").nodes[0]
    create(node, "old")
    joining = ["--join", address(node), "--join-token", node.cli("node", "token").stdout.strip()]
    with FlagNode(tmp_path / "edge", free_port(), "--edge", "--region", "ship", *joining) as edge:
        wait_for(lambda: reply_to(edge, "AUTH", "old", "guess").startswith("WRONGPASS"), "the edge to join")
        wait_for(lambda: reply_to(edge, "AUTH", "old", "secret") == "OK", "the user")
        node.kill()
        wait_for(lambda: reply_to(edge, "AUTH", "old", "guess").startswith("LOADING"), "the edge to notice")
        assert_dismissed(edge, LOGINS)
        assert reply_to(edge, "AUTH", "old", "secret") == "OK"
        assert http_status(edge, "/metrics", "app:secret") == 503


@pytest.mark.long
def test_a_node_that_awaits_a_newer_catalog_answers_every_login(network, make_cluster):
    cluster = make_cluster(network=network)
    leader = cluster.leader("catalog")
    victim = cluster.followers("catalog")[0]
    create(leader, "app")
    silence = f"node {victim.id} has stopped sending heartbeats"
    setup = [("HELLO", 3), ("SELECT", 1), ("MULTI",), ("CLIENT", "SETNAME", "x")]
    ip("rule add iif lo ipproto icmp blackhole")
    # If the script blocks its links to both peers, the node is cut off instead, and rightly accepts the users that it has.
    for attempt in range(12):
        leader.wait_healthy(timeout=60)
        silences = leader.log().count(silence)
        # Only small packets reach it from now on, and their senders are not told.
        ip(f"link set n{victim.id} mtu 600")
        with leader.connect() as loader:
            loader.send("SCRIPT", "LOAD", f"return {attempt} -- " + " ".join(map(str, range(130_000))))
            wait_for(lambda: "cannot confirm" in str(reply_to(victim, "PING")), "the end of the lease")
        try:
            return assert_dismissed(victim, LOGINS + setup)
        except AssertionError:
            if leader.log().count(silence) == silences:
                raise
        ip(f"link set n{victim.id} mtu 1500")
    pytest.fail("the node was cut off in every attempt")
