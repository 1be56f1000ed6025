"""The settings `unixsocket` and `unixsocketperm`."""

import socket
import stat
import tempfile
from contextlib import ExitStack
from pathlib import Path

import pytest
import redis
from harness import Connection, keypact, wait_for
from ports import free_port
from test_cores import info, make_services  # noqa: F401
from test_gateways import gateway_of
from test_tls import start


class Local(Connection):
    def __init__(self, path):
        self.socket = socket.socket(socket.AF_UNIX)
        self.input = self.socket.makefile("rb")
        self.socket.settimeout(30)
        try:
            self.socket.connect(str(path))
        except OSError:
            self.close()
            raise


@pytest.fixture
def path():
    """A short one. Those of pytest can exceed the limit of a socket's address."""
    with tempfile.TemporaryDirectory(dir="/tmp") as directory:
        yield Path(directory) / "s"


def serve(directory, *flags):
    return keypact("serve", "--dir", directory, "--bootstrap", "--port", free_port(), *flags, check=False)


@pytest.mark.usefixtures("io_threads")
def test_a_local_client_is_served_and_shown_as_in_valkey(make_cluster, path):
    [node] = make_cluster(1, start=False, unixsocket=str(path), unixsocketperm=660, password="secret").nodes
    node.password = "secret"
    node.start().wait_ready()
    assert stat.S_IMODE(path.stat().st_mode) == 0o660
    with redis.Redis(unix_socket_path=str(path), password="secret") as client:
        value = bytes(range(256)) * 20_000
        assert client.set("large", value) and client.get("large") == value
        shown = client.client_info()
        assert (shown["addr"], shown["laddr"], shown["flags"]) == (f"{path}:0", f"{path}:0", "U")
        assert client.config_get("unixsocket*") == {"unixsocket": str(path), "unixsocketperm": "660"}
        assert client.info()["tcp_port"] == node.port

    assert node("ACL", "SETUSER", "app", "on", ">word", "~app:*", "+@all") == "OK"
    with Local(path) as connection, node.connect() as monitor:
        assert connection("GET", "app:n").startswith("NOAUTH")
        assert connection("AUTH", "app", "word") == "OK"
        assert connection("GET", "large").startswith("NOPERM")
        assert monitor("MONITOR") == "OK"
        assert connection("INCR", "app:n") == 1
        assert f"[0 unix:{path}]" in monitor.read()
        assert node("CLIENT", "KILL", "LADDR", f"{path}:0", "USER", "app") == 1


def test_local_clients_count_towards_maxclients(make_cluster, path):
    make_cluster(1, unixsocket=str(path))
    with Local(path) as first:
        assert first("CONFIG", "SET", "maxclients", 1) == "OK"
        with Local(path) as second:
            assert second.read() == "ERR max number of clients reached"


def test_only_a_stale_socket_is_replaced(make_cluster, path, tmp_path):
    [node] = make_cluster(1, unixsocket=str(path)).nodes
    refused = serve(tmp_path / "other", "--unixsocket", path)
    assert refused.returncode == 2 and "in use by another server" in refused.stderr, refused.stderr
    node.kill()
    assert path.is_socket()
    node.start().wait_ready()
    with Local(path) as connection:
        assert connection("PING") == "PONG"
    assert node.stop() == 0
    assert not path.exists()

    path.write_text("kept")
    assert node.start().process.wait(60) == 2
    assert "is not a socket" in node.log() and path.read_text() == "kept"


@pytest.mark.parametrize(
    ("flags", "error"),
    [
        (["--unixsocket", "/tmp/" + "s" * 120], "the path is too long"),
        (["--unixsocketperm", "778"], "octal digits"),
        (["--unixsocketperm", "1777"], "octal digits"),
        (["--unixsocketperm", "rwx"], "octal digits"),
    ],
)
def test_wrong_settings_are_refused_before_a_cluster_is_created(tmp_path, flags, error):
    done = serve(tmp_path / "data", *flags)
    assert done.returncode == 2 and error in done.stderr, done.stderr
    assert not (tmp_path / "data").exists()


def test_permissions_with_a_prefix_are_not_misread(tmp_path):
    (tmp_path / "keypact.toml").write_text("unixsocketperm = 0o660\n")
    done = serve(tmp_path / "data", "--config", tmp_path)
    assert done.returncode == 2 and "octal digits" in done.stderr, done.stderr


def test_the_socket_has_no_tls(make_cluster, path):
    start(make_cluster(1, start=False, init=["--tls"], unixsocket=str(path)).nodes)
    with Local(path) as connection:
        assert connection("SET", "k", "v") == "OK"


def test_a_gateway_has_a_socket(make_cluster, path, tmp_path):
    cluster = make_cluster(1)
    with gateway_of(cluster, tmp_path / "gateway", "--unixsocket", path) as gateway:
        gateway.wait_ready()
        with Local(path) as connection:
            assert connection("SET", "k", "v") == "OK"
    assert cluster.nodes[0]("GET", "k") == b"v"


def test_the_socket_leads_to_all_cores(make_services, path):  # noqa: F811
    [service] = make_services(1, init=["--cores", 2, "--partitions", 4], unixsocket=str(path)).nodes
    with ExitStack() as stack:
        connections = {}

        def reaches_both_cores():
            connection = stack.enter_context(Local(path))
            assert connection("AUTH", service.password) == "OK"
            connections[info(connection)["keypact_core"]] = connection
            return len(connections) == 2

        wait_for(reaches_both_cores, "the socket to reach each core")
        assert [connections["1"]("SET", key, 1) for key in range(20)] == ["OK"] * 20
        for connection in connections.values():
            assert len(connection("KEYS", "*")) == 20
            assert f"addr={path}:0".encode() in connection("CLIENT", "INFO")
            assert connection("CONFIG", "GET", "port")[1] == str(service.port).encode()
    assert service.stop() == 0
    assert not path.exists()
