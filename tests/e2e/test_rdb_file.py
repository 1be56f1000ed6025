"""`redis-cli --rdb`: one consistent RDB file of the whole cluster, which Redis and Valkey load."""

import os
import subprocess
from contextlib import ExitStack

import pytest
import redis
from harness import Connection, encode, wait_for
from ports import free_port
from sample_data import contents, create_keyspaces, fill, is_balanced, run, transfers

REDIS_8 = os.environ.get("KEYPACT_REDIS_8", "KEYPACT_REDIS_8 is not set")


class Control:
    """A Redis or Valkey that has loaded a file."""

    def __init__(self, port):
        self.port = port

    def client(self, **options):
        return redis.Redis("127.0.0.1", self.port, **options)


@pytest.fixture
def load():
    with ExitStack() as cleanup:

        def start(program, file):
            port = free_port()
            files = ["--dir", file.parent, "--dbfilename", file.name, "--save", "", "--logfile", "log"]
            server = subprocess.Popen([program, "--bind", "127.0.0.1", "--port", str(port), *files])
            cleanup.callback(cleanup.enter_context(server).kill)
            with wait_for(lambda: Connection("127.0.0.1", port), program) as connection:
                wait_for(lambda: connection("PING") == "PONG", "the file to be loaded")
            return Control(port)

        yield start


def download(node, file, *options, flag="--rdb"):
    command = ["redis-cli", "-h", node.host, "-p", str(node.port), *options, flag, file]
    return subprocess.run(command, capture_output=True, text=True, timeout=60)


def test_redis_and_valkey_load_every_keyspace_with_a_node_down(cluster, load, tmp_path):
    node = cluster.leader()
    fill(node)
    with node.connect() as connection:
        run(connection, ("RPUSH", "large", *(f"{n:0100}" for n in range(20_000))), ("SET", "wide", "w" * 3_000_000))
    expected = contents(node)
    cluster.followers()[0].kill()
    wait_for(lambda: download(node, tmp_path / "all.rdb").returncode == 0, "every partition to have a leader")
    for program in (REDIS_8, "valkey-server"):
        control = load(program, tmp_path / "all.rdb")
        assert contents(control) == expected
        assert control.client().fcall("answer", 0) == 42
    assert download(node, tmp_path / "functions.rdb", flag="--functions-rdb").returncode == 0
    control = load(REDIS_8, tmp_path / "functions.rdb").client()
    assert (control.dbsize(), control.fcall("answer", 0)) == (0, 42)


def test_each_format_carries_field_deadlines_to_its_server(node, load, tmp_path):
    fill(node)
    at_ms, names = 4_000_000_000_000, [f"f{n}" for n in range(3000)]
    with node.connect() as c:
        run(c, *(f"HSETEX fields PXAT {at_ms + n // 2} FIELDS 1 {name} {n}" for n, name in enumerate(names)))
        run(c, "HSET fields kept v", f"PEXPIREAT fields {at_ms}", f"HSETEX one PXAT {at_ms} FIELDS 1 f v")
        run(c, "HSETEX fields PX 1 FIELDS 1 gone v", "HSETEX emptied PX 1 FIELDS 1 gone v")
        wait_for(lambda: c("EXISTS", "emptied") == 0, "the fields to expire")
    expected = contents(node)
    assert node("CONFIG", "GET", "keypact-rdb-format")[1] == b"redis"
    assert "redis, valkey" in node("CONFIG", "SET", "keypact-rdb-format", "json")
    for name, program in (("redis", REDIS_8), ("valkey", "valkey-server")):
        assert node("CONFIG", "SET", "keypact-rdb-format", name) == "OK"
        assert download(node, tmp_path / f"{name}.rdb").returncode == 0
        control = load(program, tmp_path / f"{name}.rdb")
        assert contents(control) == expected
        deadlines = control.client().hpexpiretime("fields", *names, "kept", "gone")
        assert deadlines == [*(at_ms + n // 2 for n in range(3000)), -1, -2]
        assert (control.client().hpexpiretime("one", "f"), control.client().fcall("answer", 0)) == ([at_ms], 42)


def test_the_file_holds_no_half_transaction(cluster, load, tmp_path):
    create_keyspaces(cluster.leader())
    with transfers(cluster.nodes):
        for node in cluster.nodes:
            assert download(node, tmp_path / f"{node.port}.rdb").returncode == 0
    assert all(is_balanced(load(REDIS_8, tmp_path / f"{node.port}.rdb")) for node in cluster.nodes)


def test_replicas_and_users_without_sync_are_refused(node, tmp_path):
    assert "no replication stream" in node("SYNC")
    assert "no replication stream" in node("REPLCONF", "listening-port", 6380)
    assert node("ACL", "SETUSER", "reader", "on", ">p", "~*", "+@read", "+replconf") == "OK"
    assert node("ACL", "SETUSER", "copier", "on", ">p", "+sync", "+replconf") == "OK"
    refused = download(node, tmp_path / "a.rdb", "--user", "reader", "--pass", "p")
    assert refused.returncode == 1 and "NOPERM" in refused.stderr
    assert download(node, tmp_path / "a.rdb", "--user", "copier", "--pass", "p").returncode == 0


def test_a_client_that_leaves_releases_its_snapshot(node, tmp_path):
    with node.connect() as connection:
        run(connection, *(("SET", key, "v" * 1_000_000) for key in range(30)))
    # More than the four backups that may run at a time.
    for _ in range(6):

        def begins():
            with node.connect() as connection:
                assert connection("REPLCONF", "capa", "eof", "rdb-only", 1) == "OK"
                connection.socket.sendall(encode("SYNC"))
                return connection.socket.recv(1) == b"$"

        wait_for(begins, "a transfer to begin")
    wait_for(lambda: download(node, tmp_path / "a.rdb").returncode == 0)
    assert (tmp_path / "a.rdb").stat().st_size > 30_000_000


def test_a_pause_spares_a_transfer_that_has_begun(node):
    with node.connect() as connection:
        # More than the buffers between the node and the client take.
        run(connection, *(("SET", key, os.urandom(1_000_000)) for key in range(30)))
        assert connection("REPLCONF", "capa", "eof", "rdb-only", 1) == "OK"
        connection.send("SYNC")
        delimiter = connection.input.readline().removeprefix(b"$EOF:").strip()
        assert node("CLIENT", "PAUSE", 600_000, "ALL") == "OK"
        file = connection.input.read()
    assert len(file) > 30_000_000 and file[-40:] == delimiter
