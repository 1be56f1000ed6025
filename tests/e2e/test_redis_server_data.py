"""What Keypact keeps, loads and leaves behind in place of redis-server."""

import subprocess
from contextlib import contextmanager

import pytest
from harness import BINARY, Connection, keypact, wait_for
from ports import free_port
from stand_in import Servers

NO_SAVE = ("--save", "", "--appendonly", "no")


@pytest.fixture
def servers(tmp_path):
    with Servers(tmp_path) as servers:
        yield servers


@contextmanager
def running(command, port, directory):
    """Yields a connection to another kind of server, which is stopped by SIGTERM."""

    def serves():
        with Connection("127.0.0.1", port) as connection:
            return isinstance(connection("DBSIZE"), int)

    with subprocess.Popen(list(map(str, command)), cwd=directory, stdout=subprocess.DEVNULL) as process:
        try:
            wait_for(serves, f"{command[0]} to serve", timeout=60)
            with Connection("127.0.0.1", port) as connection:
                yield connection
        finally:
            process.terminate()


def real_redis(servers, *flags):
    port = free_port()
    return running(["redis-server", "--port", port, "--bind", "127.0.0.1", *flags], port, servers.directory)


def test_without_persistence_nothing_is_shared_or_left(servers):
    first, second, killed = (servers.start(*NO_SAVE) for _ in range(3))
    assert [server("INCR", "key") for server in (first, second, killed)] == [1, 1, 1]
    assert "without persistence" in first("CONFIG", "SET", "appendonly", "yes")
    assert first("CONFIG", "SET", "appendonly", "no", "save", "") == "OK"
    killed.kill()
    first.shut_down()
    first = servers.start(*NO_SAVE, port=first.port)
    assert (first("GET", "key"), second("INCR", "key")) == (None, 2)
    first.stop()
    second.shut_down("NOSAVE")
    assert servers.files() == []


@pytest.mark.parametrize("flags", [(), ("--save", "", "--appendonly", "yes")], ids=["save", "appendonly"])
def test_data_survives_a_kill_and_a_change_of_port(servers, flags):
    server = servers.start(*flags)
    assert server("SET", "key", "kept") == "OK"
    server.kill()
    server = servers.start(*flags)
    assert server("GET", "key") == b"kept"
    keypact("status", "--check", "--port", server.port)
    server.shut_down("NOSAVE")
    assert servers.start(*flags)("GET", "key") == b"kept"


def test_data_is_kept_if_redis_would_save_it_at_a_signal(servers):
    flags = (*NO_SAVE, "--shutdown-on-sigterm", "save", "now")
    server = servers.start(*flags)
    assert server("SET", "key", "kept") == "OK"
    server.stop()
    assert servers.start(*flags)("GET", "key") == b"kept"


def test_nosave_discards_only_what_redis_would_not_have_written(servers):
    server = servers.start()
    assert server("SET", "key", "value") == "OK"
    server.shut_down("NOSAVE")
    assert servers.files() == []
    server = servers.start()
    assert server("CONFIG", "SET", "appendonly", "yes") == "OK"
    assert server("SET", "key", "value") == "OK"
    server.shut_down("NOSAVE")
    assert servers.start()("GET", "key") == b"value"


def test_servers_with_save_points_share_a_directory(servers):
    first, second = servers.start(), servers.start()
    assert (first("SET", "key", "first"), second("SET", "key", "second")) == ("OK", "OK")
    assert "another server uses dump.keypact" in servers.refusal("--appendonly", "yes")
    first.stop()
    second.stop()
    assert servers.start(port=second.port)("GET", "key") == b"second"
    assert servers.start(port=first.port)("GET", "key") == b"first"


def test_a_save_writes_a_file_that_both_servers_load(servers):
    server = servers.start(*NO_SAVE, "--dbfilename", "data.rdb")
    assert server("SET", "key", "x" * 1_000_000) == "OK"
    assert server("SAVE") == "OK"
    assert server("SET", "later", "value") == "OK"
    server.kill()
    server = servers.start(*NO_SAVE, "--dbfilename", "data.rdb")
    assert (server("STRLEN", "key"), server("GET", "later")) == (1_000_000, None)
    assert server("SET", "last", "value") == "OK"
    server.shut_down("SAVE")
    assert servers.files() == ["data.rdb"]
    assert servers.start("--dbfilename", "data.rdb")("DBSIZE") == 2


def test_a_save_that_cannot_write_its_file_fails(servers):
    server = servers.start(*NO_SAVE)
    (servers.directory / "dump.rdb/in the way").mkdir(parents=True)
    assert "the save failed" in server("SAVE")
    assert b"rdb_last_bgsave_status:err" in server("INFO", "persistence")


@pytest.mark.parametrize("flags", [(), ("--save", "", "--appendonly", "yes")], ids=["rdb", "aof"])
def test_the_files_of_redis_are_loaded_once(servers, flags):
    with real_redis(servers, *flags) as redis:
        assert [redis("SET", "gone", "1"), redis("SELECT", "3"), redis("RPUSH", "list", "a")] == ["OK", "OK", 1]
    server = servers.start(*flags, "--maxclients", "2")
    assert b"db3:keys=1" in server("INFO", "keyspace")
    assert server("DEL", "gone") == 1
    server.stop()
    server = servers.start(*flags)
    assert server("EXISTS", "gone") == 0
    assert server("SAVE") == "OK"
    server.stop()
    servers.start(*flags).stop()

    for file in servers.directory.glob("*.rdb"):
        file.unlink()
    with real_redis(servers, *flags) as redis:
        assert redis("SET", "new", "1") == "OK"
    assert "has appeared or changed" in servers.refusal(*flags)


def test_a_damaged_file_stops_every_start(servers):
    with real_redis(servers) as redis:
        assert redis("SET", "key", "value") == "OK"
    dump = servers.directory / "dump.rdb"
    dump.write_bytes(dump.read_bytes()[:-12])
    for flags in ((), (), NO_SAVE):
        assert "cannot load dump.rdb" in servers.refusal(*flags)
        assert servers.files() == ["dump.rdb"]


def test_an_empty_append_only_file_of_redis_6_holds_no_keys(servers):
    (servers.directory / "appendonly.aof").touch()
    assert servers.start("--appendonly", "yes")("DBSIZE") == 0


def test_an_unused_append_only_file_is_reported(servers):
    with real_redis(servers, "--save", "", "--appendonly", "yes") as redis:
        assert redis("SET", "key", "value") == "OK"
    assert "not loading appendonlydir" in servers.start(*NO_SAVE).log()


def test_without_persistence_kept_data_is_read_but_not_changed(servers):
    server = servers.start()
    assert server("INCR", "key") == 1
    server.stop()
    for _ in range(2):
        server = servers.start(*NO_SAVE)
        assert server("INCR", "key") == 2
        server.stop()


def test_the_directory_grows_into_a_cluster(servers):
    server = servers.start()
    assert server("SET", "key", "kept") == "OK"
    server.stop()
    port = free_port()
    with running([BINARY, "serve", "--dir", "dump.keypact/node"], server.port, servers.directory):
        token = keypact("node", "token", "--port", server.port).stdout.strip()
        join = ["--join", f"127.0.0.1:{server.port}", "--join-token", token]
        with running([BINARY, "serve", "--dir", "second", "--port", port, *join], port, servers.directory) as second:
            assert second("GET", "key") == b"kept"
    assert "run it with `keypact serve`" in servers.refusal()
