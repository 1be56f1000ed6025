"""An empty node is small, its log grows with use, and nothing is lost at its start or stop."""

import subprocess
from pathlib import Path

import pytest
from harness import BINARY, Connection, encode, wait_for
from ports import free_port

MIB = 1 << 20


def disk_bytes(node):
    return int(subprocess.check_output(["du", "-sk", node.data]).split()[0]) << 10


@pytest.fixture
def node(make_cluster):
    """With segments of the default size."""
    return make_cluster(1, segment_bytes=64 * MIB).nodes[0]


def test_an_empty_node_stays_under_2_mib_across_restarts(node):
    for value in range(3):
        assert node("SET", "k", value) == "OK"
        node.stop()
        assert disk_bytes(node) <= 2 * MIB
        node.start()
        node.wait_ready()


def await_length(path, length):
    wait_for(lambda: path.stat().st_size >= length, "the log to grow ahead of the writes")


def test_the_log_grows_with_use_and_survives_a_kill(node):
    value = b"v" * (MIB // 4)
    for written_mib in range(1, 9):
        for quarter in range(4):
            assert node("SET", f"k{written_mib}:{quarter}", value) == "OK"
        [log] = node.data.glob("*.log")
        await_length(log, 2 * written_mib * MIB)
        assert log.stat().st_size <= 6 * written_mib * MIB
    node.kill()
    node.start()
    assert node.wait_ready()("DBSIZE") == 32


def test_a_log_that_is_cut_back_to_its_first_length_is_refused(node):
    [log] = node.data.glob("wal-*")
    first_bytes = log.stat().st_size
    assert node("SET", "k", b"v" * (2 * MIB)) == "OK"
    node.kill()
    with log.open("r+b") as file:
        file.truncate(first_bytes)
    node.start()
    wait_for(lambda: not node.running, "the node to refuse its directory")
    assert "the file was truncated" in node.log()


def test_replies_that_are_unread_at_a_stop_can_be_read_afterwards(node):
    with node.connect() as client:
        client.socket.sendall(encode("INCR", "n") * 100)
        wait_for(lambda: node("GET", "n") == b"100")
        node.stop()
        assert [client.read() for _ in range(100)] == list(range(1, 101))


def test_the_first_connection_to_a_new_node_is_served(tmp_path):
    port = free_port()
    command = [BINARY, "serve", "--bootstrap", "--dir", tmp_path / "data", "--port", str(port)]
    with subprocess.Popen(command) as child:
        try:
            while (client := try_connect(port)) is None:
                assert child.poll() is None
            with client:
                assert (client("PING"), client("SET", "k", "v")) == ("PONG", "OK")
        finally:
            child.kill()


def try_connect(port):
    try:
        return Connection("127.0.0.1", port)
    except ConnectionRefusedError:
        return None


def small_page_bytes(node):
    """The size of the mappings for which the node has asked for no huge pages, without the threads' stacks."""
    total = 0
    for line in Path(f"/proc/{node.process.pid}/smaps").read_text().splitlines():
        name, *values = line.split()
        if name == "Size:":
            size = int(values[0]) << 10
        elif name == "VmFlags:" and "nh" in values and size > 16 * MIB:
            total += size
    return total


def allows_huge_pages(pid):
    return "THP_enabled:\t1" in Path(f"/proc/{pid}/status").read_text()


@pytest.mark.skipif(not Path("/sys/kernel/mm/transparent_hugepage").exists(), reason="the system has no huge pages")
def test_only_the_start_of_the_heap_has_small_pages(node):
    assert node("SET", "k", b"v" * (5 * MIB)) == "OK"
    assert allows_huge_pages(node.process.pid) == allows_huge_pages("self")
    assert 0 < small_page_bytes(node) <= 32 * MIB
