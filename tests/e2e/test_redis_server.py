"""Keypact takes the arguments of redis-server, and behaves as the programs that start one expect."""

import os
import re
import signal
import socket
import subprocess
import urllib.request

import pytest
import redis
from harness import BINARY, Connection, is_running, keypact, wait_for
from ports import free_port
from stand_in import READY, Servers

NO_SAVE = ("--save", "")


@pytest.fixture
def servers(tmp_path_factory):
    # The path of a Unix socket must be short.
    with Servers(tmp_path_factory.mktemp("r")) as servers:
        yield servers


def listening_ports(pid):
    lines = subprocess.check_output(["ss", "-Hltnp"], text=True).splitlines()
    return {int(line.split()[3].rpartition(":")[2]) for line in lines if f"pid={pid}," in line}


def test_the_version_has_the_form_of_redis(servers):
    (valkey := servers.base / "valkey-server").symlink_to(servers.program)
    for command in ([servers.program, "--version"], [valkey, "-v"], [BINARY, "redis-server", "--version"]):
        assert re.fullmatch(
            r"Redis server v=7\.4\.0 sha=\S+ .*keypact.*\n", subprocess.check_output(command, text=True)
        )


def test_it_is_a_standalone_server_on_one_port(servers):
    server = servers.start(*NO_SAVE, "--hz", "20", "--databases", "8")
    assert b"keyspace_misses:0" in server("INFO", "stats")
    assert server("SET", "key", "value") == "OK"
    assert b"redis_mode:standalone" in server("INFO")
    assert "cluster support disabled" in server("CLUSTER", "SLOTS")
    wait_for(lambda: listening_ports(server.process.pid) == {server.port}, "the private port to close")
    assert re.search(r"^\d+:M \d\d \w+ \d+ [\d:.]+ # ignoring hz: ", server.log(), re.MULTILINE)
    assert "ignoring databases" in server.log()
    server.process.send_signal(signal.SIGHUP)
    assert server("PING") == "PONG"
    server.stop()


def test_the_highest_port_and_ports_100_apart_work(servers, network):
    for server in [servers.start(*NO_SAVE, port=port) for port in (65535, 65435, 65335)]:
        assert server("INCR", "key") == 1


def test_flags_override_standard_input_which_overrides_the_file(servers, network):
    port = free_port()
    (servers.directory / "more.conf").write_text("maxmemory-policy ALLKEYS-LRU\nmaxmemory 1gb\ntimeout 1\n")
    (servers.directory / "redis.conf").write_text("port 1\ninclude more.conf\nsave 900 1\nsave 60 5\nmaxclients 7\n")
    flags = [f"--port {port}", "--maxmemory", "100mb", "--logfile", "", "--requirepass", "--dashes"]
    flags += ["--bind", "127.0.0.1", "-::1", "-192.0.2.99"]
    server = servers.spawn("redis.conf", *flags, "-", port=port, text="timeout 300\nmaxmemory 2gb\n").wait_ready()
    with redis.Redis(port=port, password="--dashes", decode_responses=True) as client:
        expected = {
            "maxmemory": str(100 << 20),
            "maxmemory-policy": "allkeys-lru",
            "timeout": "300",
            "maxclients": "7",
            "save": "900 1 60 5",
            "appendonly": "no",
            "dir": str(servers.directory),
        }
        assert client.config_get(*expected) == expected
    assert "NOAUTH" in server("PING")
    assert "--dashes" not in server.log()


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ("--appendonyl yes", "Bad directive or wrong number of arguments"),
        ("--appendonly maybe", "argument must be one of"),
        ("--requirepass", "wrong number of arguments"),
        ("--requirepass hidden words", "wrong number of arguments"),
        ("--port 65536", "between 0 and 65535"),
        ("--port 0", "not listen anywhere"),
        ("--save 60", "Invalid save parameters"),
        ("--maxmemory much", "not a number"),
        ("--dir absent", "No such file"),
        ("--dbfilename a/b.rdb", "not a path"),
        ("--logfile absent/log", "Can't open the log file"),
        ("--aclfile absent.acl", "cannot read"),
        ("--user ada on >hidden +nosuchcommand", "+nosuchcommand"),
        ("--rename-command flushall hidden", "would stay available"),
        ("--replicaof localhost 1", "no replica"),
        ("--min-replicas-to-write 1", "no second copy"),
        ("--cluster-enabled yes", "standalone"),
        ("--sentinel", "no Sentinel"),
        ("--loadmodule /lib/timeseries.so", "no modules"),
        ("--tls-port 1", "tls-cert-file"),
        ("--keypact-cores 2", "only `keypact serve`"),
        ("--keypact-nothing 2", "no such setting"),
    ],
)
def test_a_bad_or_unsafe_directive_is_refused(servers, arguments, message):
    output = servers.refusal(*arguments.split())
    assert message in output and "hidden" not in output
    assert servers.files() == []


def test_a_port_in_use_is_reported_in_the_words_of_redis(servers):
    with socket.create_server(("127.0.0.1", free_port())) as taken:
        port = taken.getsockname()[1]
        done = servers.run("--port", port)
        assert done.returncode == 1
        assert "bind: Address already in use" in done.stdout and f"Failed listening on port {port}" in done.stdout
        assert "Address already in use" in servers.refusal("--port", port, "--daemonize", "yes")
    assert servers.files() == []


def test_port_0_leaves_only_the_unix_socket(servers):
    path = servers.directory / "s"
    server = servers.spawn("-", text='port 0\nunixsocket s\nunixsocketperm 700\nsave ""\n').wait_ready()
    assert f"The server is now ready to accept connections at {path}" in server.log()
    with redis.Redis(unix_socket_path=str(path)) as client:
        assert client.incr("key") == 1
    assert path.stat().st_mode & 0o777 == 0o700
    wait_for(lambda: not listening_ports(server.process.pid), "the private port to close")
    server.stop()
    assert servers.files() == []


def test_a_daemon_serves_once_its_parent_has_ended(servers):
    port, pid_file = free_port(), servers.directory / "pid"
    done = servers.run("--port", port, *NO_SAVE, "--daemonize", "yes", "--pidfile", "pid", "--logfile", "log")
    assert (done.returncode, done.stdout, done.stderr) == (0, "", "")
    pid = int(pid_file.read_text())
    try:
        with Connection("127.0.0.1", port) as connection:
            assert f"process_id:{pid}\r".encode() in connection("INFO", "server")
        assert os.getsid(pid) == pid
    finally:
        os.kill(pid, signal.SIGTERM)
    wait_for(lambda: not is_running(pid), "the daemon to stop")
    assert READY in (servers.directory / "log").read_text()
    assert servers.files() == ["log"]


def test_systemd_is_notified(servers):
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as systemd:
        systemd.bind(path := str(servers.base / "notify"))
        systemd.settimeout(60)
        servers.start(*NO_SAVE, "--supervised", "systemd", "--daemonize", "yes", env={"NOTIFY_SOCKET": path})
        assert systemd.recv(100) == b"READY=1\n"


def test_protected_mode_refuses_other_hosts_until_there_is_a_password(servers, network):
    network.add(1)

    def ping(server, *flags):
        command = [*network.enter(1), "redis-cli", "-h", "192.0.2.5", "-p", str(server.port), *flags, "PING"]
        return subprocess.run(command, capture_output=True, text=True, timeout=60).stdout

    server = servers.start(*NO_SAVE)
    assert re.match("DENIED .*--requirepass.*--protected-mode no", ping(server))
    assert server("CONFIG", "SET", "protected-mode", "no") == "OK"
    assert ping(server) == "PONG\n"
    assert server("CONFIG", "SET", "protected-mode", "yes") == "OK"
    assert server("CONFIG", "SET", "requirepass", "secret") == "OK"
    assert "NOAUTH" in ping(server)
    assert ping(server, "-a", "secret") == "PONG\n"

    assert ping(servers.start(*NO_SAVE, env={"KEYPACT_PROTECTED_MODE": "no"})) == "PONG\n"
    assert "NOAUTH" in ping(servers.start(*NO_SAVE, "--requirepass", "", env={"KEYPACT_PASSWORD": "secret"}))
    assert ping(servers.start(*NO_SAVE, "--protected-mode", "no", "--bind", "127.0.0.1")) == ""


def test_an_open_server_is_refused_if_a_variable_shows_that_a_password_was_meant(servers, network):
    env = {"REDIS_PASSWORD": "hidden"}
    output = servers.refusal(*NO_SAVE, "--protected-mode", "no", env=env)
    assert "REDIS_PASSWORD is set" in output and "hidden" not in output
    assert servers.files() == []
    assert servers.start(*NO_SAVE, env=env)("PING") == "PONG"
    assert "NOAUTH" in servers.start(*NO_SAVE, "--protected-mode", "no", "--requirepass", "hidden", env=env)("PING")


def test_a_restart_applies_the_configuration_again(servers):
    ada = ["--user", "ada", "on", ">lovelace", "~*", "+get"]
    server = servers.start("--requirepass", "old", *ada, "--notify-keyspace-events", "KEA")
    assert "NOPERM" in server("SET", "key", "value", login=["ada", "lovelace"])
    assert server("CONFIG", "GET", "notify-keyspace-events", login=["old"])[1] == b"AKE"
    assert server("CONFIG", "SET", "maxmemory-policy", "allkeys-lfu", login=["old"]) == "OK"
    server.stop()

    server = servers.start("--requirepass", "new")
    assert "WRONGPASS" in server("AUTH", "old") and "WRONGPASS" in server("AUTH", "ada", "lovelace")
    assert server("CONFIG", "GET", "notify-keyspace-events", login=["new"])[1] == b""
    assert server("CONFIG", "GET", "maxmemory-policy", login=["new"])[1] == b"noeviction"
    server.stop()
    assert servers.start()("PING") == "PONG"


def test_saved_users_last_until_the_acl_file_changes(servers):
    (file := servers.directory / "users.acl").write_text("user default off\nuser root on >r ~* +@all\n")
    server = servers.start("--aclfile", file)
    assert "NOAUTH" in server("PING")
    assert server("ACL", "SETUSER", "ada", "on", ">a", "+ping", login=["root", "r"]) == "OK"
    assert server("ACL", "SAVE", login=["root", "r"]) == "OK"
    server.stop()
    server = servers.start("--aclfile", file)
    assert server("PING", login=["ada", "a"]) == "PONG"
    server.stop()
    file.write_text("user default off\nuser root on >other ~* +@all\n")
    assert servers.start("--aclfile", file)("ACL", "USERS", login=["root", "other"]) == [b"default", b"root"]


def test_the_tls_port_requires_certificates_beside_a_plain_port(servers):
    keypact("init", "--out", servers.base / "c", "--nodes", f"127.0.0.1:{free_port()}", "--tls")
    files, port = servers.base / "c/node-1/tls", free_port()
    flags = ["--tls-cert-file", files / "node.crt", "--tls-key-file", files / "node.key"]
    server = servers.start(*NO_SAVE, "--tls-port", port, *flags, "--tls-ca-cert-file", files / "ca.crt")
    assert server("SET", "key", "value") == "OK"
    tls = {"host": "127.0.0.1", "port": port, "ssl": True, "ssl_ca_certs": files / "ca.crt", "retry": None}
    with redis.Redis(**tls, ssl_certfile=files / "node.crt", ssl_keyfile=files / "node.key") as client:
        assert client.get("key") == b"value"
    with redis.Redis(**tls) as client, pytest.raises(redis.ConnectionError):
        client.ping()
    server.stop()
    servers.spawn(*NO_SAVE, "--port", 0, "--tls-port", port, *flags, "--tls-auth-clients", "no").wait_ready()
    with redis.Redis(**tls) as client:
        assert client.ping()


def test_keypact_has_its_own_settings_and_commands(servers):
    http = f"127.0.0.1:{free_port()}"
    server = servers.start(*NO_SAVE, "--keypact-http", http, env={"KEYPACT_ZONE": "rack-1"})
    assert server("CONFIG", "GET", "keypact-zone")[1] == b"rack-1"
    with urllib.request.urlopen(f"http://{http}/ready", timeout=30) as response:
        assert response.status == 200
    keypact("status", "--check", "--port", server.port)
