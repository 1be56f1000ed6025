"""TLS on the client, HTTP and peer ports."""

import os
import random
import re
import shutil
import socket
import ssl
import subprocess
import time
from contextlib import closing
from http.client import HTTPSConnection

import pytest
from harness import Connection, encode, keypact, up, wait_for
from ports import HTTP_OFFSET, PEER_OFFSET


def trusting(node):
    context = ssl.create_default_context(cafile=node.directory / "tls/ca.crt")
    context.verify_flags |= ssl.VERIFY_X509_STRICT
    return context


class Secure(Connection):
    def __init__(self, node, context=None, offset=0):
        plain = socket.create_connection((node.host, node.port + offset), timeout=30)
        context = context or trusting(node)
        self.socket = context.wrap_socket(plain, server_hostname=node.host, suppress_ragged_eofs=False)
        self.input = self.socket.makefile("rb")


def call(node, *args, **options):
    with Secure(node, **options) as connection:
        return connection(*args)


def https(node, path):
    with closing(HTTPSConnection(node.host, node.port + HTTP_OFFSET, context=trusting(node), timeout=30)) as connection:
        connection.request("GET", path)
        return connection.getresponse().read().decode()


def metric(node, name):
    return int(re.search(rf"^keypact_{name} (\d+)", https(node, "/metrics"), re.MULTILINE)[1])


def start(nodes):
    for node in nodes:
        node.start()
    wait_for(lambda: all(https(node, "/ready") == "ready\n" for node in nodes), "the nodes to serve")
    return nodes


@pytest.fixture
def make_secure(make_cluster):
    return lambda size=3, **options: make_cluster(size, start=False, init=["--tls"], **options)


@pytest.mark.parametrize("env", [{}, {"KEYPACT_PORTABLE": "1"}])
@pytest.mark.usefixtures("io_threads")
def test_pipelines_and_large_values_arrive_intact(make_secure, env):
    nodes = start(make_secure(env=env, election_timeout_ms=1500).nodes)
    values = [random.Random(size).randbytes(size) for size in (*range(0, 40_000, 997), 16_384, 1 << 18, 6 << 20)]
    older = trusting(nodes[0])
    older.maximum_version = ssl.TLSVersion.TLSv1_2
    with Secure(nodes[0]) as writer:
        writer.socket.sendall(b"".join(encode("SET", key, value) for key, value in enumerate(values)))
        assert {writer.read() for _ in values} == {"OK"}
    for node, context in zip(nodes, (None, older, None), strict=True):
        with Secure(node, context) as reader:
            reader.socket.sendall(b"".join(encode("GET", key) for key in range(len(values))) * 2 + encode("QUIT"))
            assert all(reader.read() == value for value in values * 2)
            assert (reader.read(), reader.input.read()) == ("OK", b""), "the session ends with close_notify"


@pytest.mark.usefixtures("io_threads")
def test_an_evicted_subscriber_reads_whole_messages_and_the_reason(make_secure):
    (node,) = start(make_secure(1, subscriber_output_bytes=1 << 20).nodes)
    message = bytes(300_000)
    with Secure(node) as subscriber, Secure(node) as publisher:
        subscriber("SUBSCRIBE", "c")
        assert any(publisher("PUBLISH", "c", message) == 0 for _ in range(500))
        while (reply := subscriber.read()) == [b"message", b"c", message]:
            pass
        assert "were unread" in reply and subscriber.input.read() == b""


def test_bad_clients_are_refused_and_delay_nobody(make_secure):
    (node,) = start(make_secure(1, tls_client_auth=True).nodes)
    known, foreign = trusting(node), trusting(node)
    for context, owner in ((known, node), (foreign, make_secure(1).nodes[0])):
        context.load_cert_chain(owner.directory / "tls/node.crt", owner.directory / "tls/node.key")
    with Connection(node.host, node.port), Connection(node.host, node.port + HTTP_OFFSET):
        assert "requires TLS" in node("PING")
        assert "--cacert" in node.cli("status", check=False).stderr
        for context in (trusting(node), foreign):
            for offset in (0, PEER_OFFSET):
                with pytest.raises((ssl.SSLError, ConnectionError)):
                    call(node, "PING", context=context, offset=offset)
        wait_for(lambda: metric(node, 'peer_cuts_total{reason="tls"}') == 2)
        with Secure(node, known) as damaged, pytest.raises((ssl.SSLError, ConnectionError)):
            os.write(damaged.socket.fileno(), b"\x17\x03\x03\x00\x20" + bytes(32))
            damaged.read()
        assert call(node, "PING", context=known) == "PONG"
    node.cli("status", "--cacert", "ca.crt", "--cert", "node.crt", "--key", "node.key", cwd=node.directory / "tls")


def test_a_peer_of_another_authority_connects_only_once_renewed(make_secure):
    cluster = make_secure()
    outsider, *others = cluster.nodes
    files = outsider.directory / "tls"
    trusted = (files / "ca.crt").read_text()
    keypact("cert", "--dir", make_secure(1).directory, "--host", "127.0.0.1", "--out", files)
    (files / "ca.crt").write_text(trusted + (files / "ca.crt").read_text())
    outsider.start()
    assert call(start(others)[0], "SET", "k", "v") == "OK"
    wait_for(lambda: "TLS handshake failed" in others[0].log())
    assert metric(outsider, "peers_connected") == 0
    keypact("cert", "--dir", cluster.directory, "--host", "127.0.0.1", "--out", files)
    wait_for(lambda: call(outsider, "GET", "k") == b"v")


def test_own_certificates_are_reloaded_and_bad_ones_ignored(make_secure, tmp_path):
    node, other = start(make_secure(2).nodes)
    request = "openssl req -x509 -newkey rsa:2048 -nodes -days 3"
    authority = "-subj /CN=own -keyout ca.key -out ca.crt -addext keyUsage=keyCertSign"
    leaf = """-subj /CN=node -keyout node.key -out node.crt -CA ca.crt -CAkey ca.key
        -addext subjectAltName=IP:127.0.0.1 -addext basicConstraints=CA:FALSE"""
    for options in (authority, leaf):
        subprocess.run(f"{request} {options}".split(), cwd=tmp_path, check=True, capture_output=True)
    with Secure(node) as earlier:
        shutil.copy(tmp_path / "node.key", node.directory / "tls")
        wait_for(lambda: "not the key of" in node.log())
        assert call(node, "PING") == "PONG"
        other.kill()
        for name, problem in (("node.key", "not the key of"), ("node.crt", "peers would reject")):
            shutil.copy(tmp_path / name, other.directory / "tls")
            assert other.start().process.wait(30) == 2 and problem in other.log()
        for each in (node, other):
            shutil.copytree(tmp_path, each.directory / "tls", dirs_exist_ok=True)
        start([other])
        assert round((metric(node, "tls_certificate_expiry_seconds") - time.time()) / 86_400) == 3
        wait_for(lambda: earlier("SET", "k", "v") == "OK" and "expires soon" in node.log())


def test_the_command_line_manages_a_cluster_over_tls(tmp_path):
    with up(tmp_path, "--tls", "--nodes", 1) as port:
        ca = tmp_path / "keypact-data/tls/ca.crt"
        assert {path.stat().st_mode & 0o777 for path in tmp_path.rglob("*.key")} == {0o600}
        redis_cli = ["redis-cli", "--tls", "--cacert", ca, "-p", str(port)]
        users = b"ACL SETUSER admin on >pw +@admin +keyspace +@connection\nACL SETUSER default off\n"
        assert subprocess.check_output(redis_cli, input=users, timeout=30) == b"OK\nOK\n"
        flags = ["--endpoints", f"rediss://localhost:{port}", "--cacert", ca, "--user", "admin", "--password", "pw"]
        for line in ("backup b", "restore b", "node add", "keyspace create k", "rebalance", "verify"):
            assert "lost its access" not in keypact(*line.split(), *flags, cwd=tmp_path).stderr
        assert " https://127.0.0.1:" in keypact("status", *flags).stdout
        authority = ca.read_text()
        refused = keypact("cert", "--new-authority", "--host", "db1", "--out", "db1", cwd=tmp_path, check=False)
        assert "leave out --new-authority" in refused.stderr and ca.read_text() == authority
        assert "certificate" in keypact("status", "--tls", "--port", port, check=False).stderr
