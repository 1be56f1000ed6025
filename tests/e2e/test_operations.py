"""What an operator relies on: peer connections, health checks, fencing, the log, and configuration files."""

import json
import os
import shutil
import subprocess
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import pytest
from harness import Node, keypact, wait_for
from ports import PEER_OFFSET, free_port


@pytest.mark.parametrize("portable", ["0", "1"])
def test_either_silent_peer_connection_is_replaced(network, make_cluster, portable):
    one, two = make_cluster(2, network=network, env={"KEYPACT_PORTABLE": portable}, peer_silence_ms=1000).nodes

    def ports():
        """Local ports of the control and the bulk connection, which are opened in this order."""
        command = [*one.prefix, "ss", "-Htne", "state", "established", "dport", f"{two.port + PEER_OFFSET}"]
        lines = subprocess.check_output(command, text=True).splitlines()
        lines.sort(key=lambda line: int(line.split("ino:")[1].split()[0]))
        return [line.split()[2].split(":")[1] for line in lines] if len(lines) == 2 else []

    for which in (0, 1):
        before = wait_for(ports, "two connections")
        network.drop(f"ipproto tcp sport {before[which]}")
        wait_for(lambda before=before: len({*before, *ports()}) == 4, "two new connections")
        wait_for(lambda: one("SET", "k", 1) == two("SET", "k", 2) == "OK", "writes")


SLOW_DNS = """
#include <dlfcn.h>
#include <unistd.h>
int getaddrinfo(const char *name, const char *service, const void *hints, void *result) {
    sleep(5);
    return ((typeof(&getaddrinfo))dlsym(RTLD_NEXT, "getaddrinfo"))(name, service, hints, result);
}
"""


def test_slow_dns_keeps_no_peer_out(make_cluster, tmp_path):
    shim, port = tmp_path / "dns.so", free_port(2)
    command = ["cc", "-D_GNU_SOURCE", "-shared", "-fPIC", "-xc", "-", "-o", shim]
    subprocess.run(command, input=SLOW_DNS, text=True, check=True)
    keypact("init", "--nodes", f"localhost:{port},localhost:{port + 1}", "--out", tmp_path / "named")
    cluster = make_cluster(1, start=False)
    cluster.nodes = [Node(tmp_path / f"named/node-{n}", env={"LD_PRELOAD": str(shim)}) for n in (1, 2)]
    for node in cluster.nodes:
        node.config.write_text(node.config.read_text().replace("localhost", "127.0.0.1"))
    assert cluster.start().nodes[0]("SET", "k", 1) == "OK"


@pytest.mark.long
def test_large_values_and_replies_cause_no_election(cluster):
    value = os.urandom(16 << 20)
    term = cluster.leader().group()["term"]

    def write_and_read(node):
        for _ in range(6):
            assert node("SET", "k", value) == "OK"
            reply = node("MGET", *"kkkk")
            is_whole = reply == [value] * 4
            assert is_whole, reply if isinstance(reply, str) else "other values"

    with ThreadPoolExecutor(6) as pool:
        list(pool.map(write_and_read, cluster.nodes * 2))
    assert cluster.leader().group()["term"] == term


def test_a_node_serves_and_stops_while_its_log_is_blocked(make_cluster):
    node = make_cluster(1, start=False).nodes[0]
    reader, writer = os.pipe2(os.O_NONBLOCK)
    with open(reader), open(writer, "w"):
        with suppress(BlockingIOError):
            while True:
                os.write(writer, b"x" * 4096)
        os.set_blocking(writer, True)
        assert node.start(stderr=writer).wait_ready()("SET", "k", 1) == "OK"
        assert node.stop() == 0


def test_status_verify_and_ready_follow_the_health_of_the_cluster(cluster):
    leader, (first, second) = cluster.leader(), cluster.followers()
    assert leader("KEYSPACE", "CREATE", "parts", "PARTITIONS", 4) == "OK"
    assert all(leader("SET", f"parts:{key}", key) == "OK" for key in range(20))
    leader.wait_healthy()
    groups = json.loads(leader.cli("verify", "--json").stdout)["groups"]
    assert [(group["result"], len(group["hashes"])) for group in groups] == [("equal", 3)] * 5
    assert "election" in leader.log()
    assert len(json.loads(leader.cli("status", "--json").stdout)["groups"]) == 6
    series = [line.split()[0] for line in leader.http("/metrics")[1].splitlines() if not line.startswith("#")]
    assert len(series) == len(set(series))

    first.kill()
    wait_for(lambda: all(leader("INCR", "n") in range(1000) for _ in range(10)), "writes")
    done = leader.cli("status", "--check", "--json", check=False)
    assert done.returncode == 1 and f"node {first.id} does not answer" in done.stderr
    assert next(group["lag"] for group in json.loads(done.stdout)["groups"] if group["name"] == "default") >= 10
    assert leader.cli("verify", check=False).returncode == 2
    second.kill()
    wait_for(lambda: leader.http("/ready")[0] == 503, "the last node to be unready")


def test_a_directory_deployed_twice_is_fenced(make_cluster, tmp_path):
    cluster = make_cluster(start=False)
    one, _, three = cluster.nodes
    shutil.copytree(three.data, tmp_path / "fresh")
    cluster.start()
    assert three("SET", "k", 1) == "OK"
    three.kill()
    shutil.rmtree(three.data)
    shutil.copytree(tmp_path / "fresh", three.data)
    assert three.start().process.wait(60) == 3
    assert "fenced" in three.log()
    wait_for(lambda: one("GET", "k") == b"1", "the others to serve")


def test_the_portable_path_survives_a_crash(make_cluster):
    cluster = make_cluster(env={"KEYPACT_PORTABLE": "1"})
    for node in cluster.nodes:
        assert node("APPEND", "k", "x" * 500_000) == node.id * 500_000
        descriptors = subprocess.run(["ls", "-l", f"/proc/{node.process.pid}/fd"], capture_output=True).stdout
        assert b"socket" in descriptors and b"io_uring" not in descriptors
    for node in cluster.nodes:
        node.kill()
    assert all(len(node("GET", "k")) == 1_500_000 and "portable" in node.log() for node in cluster.start().nodes)


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16"])
def test_files_saved_by_windows_editors_are_read(make_cluster, encoding):
    node = make_cluster(1, start=False, password_file="my secret.txt").nodes[0]
    node.password = "p\u00e4ss word"
    (node.directory / "my secret.txt").write_text(node.password + "\n", encoding, newline="\r\n")
    node.config.write_text(node.config.read_text(), encoding, newline="\r\n")
    node.start()
    wait_for(lambda: node("SET", "k", 1) == "OK", "the node to accept the password")
    keypact("status", "--port", node.port, env=os.environ | {"KEYPACT_PASSWORD": node.password + "\r\n"})
