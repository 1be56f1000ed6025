"""Commands that a node answers about itself and its clients."""

import time

import pytest
from harness import Error, encode, wait_for


@pytest.fixture
def server(shared_cluster):
    return shared_cluster.leader()


def test_time_and_role(server):
    before = int(time.time())
    assert before <= int(server("TIME")[0]) <= time.time()
    assert server("ROLE")[::2] == [b"master", []]
    assert b"redis_git_sha1:00000000" in server("INFO", "server")


def test_client_list_unblock_and_kill(server):
    with server.connect() as worker, server.client() as admin:
        number = worker("CLIENT", "ID")
        assert [worker("CLIENT", "SETNAME", "worker"), worker("SELECT", 3)] == ["OK", "OK"]

        def block():
            worker.send("BLPOP", "jobs", 0)
            return wait_for(lambda: [row for row in admin.client_list(client_id=[str(number)]) if row["flags"] == "b"])

        assert [(row["name"], row["db"], row["cmd"]) for row in block()] == [("worker", "3", "blpop")]
        assert admin.client_unblock(number) and worker.read() is None
        assert not admin.client_unblock(number)
        block()
        assert admin.client_unblock(number, error=True) and worker.read().startswith("UNBLOCKED")
        assert admin.client_kill_filter(_id=number, _type="pubsub") == 0
        assert admin.client_kill_filter(_id=number) == 1
        assert worker.input.read() == b""
    assert server("CLIENT", "KILL", "127.0.0.1:1") == "ERR No such client"


def test_client_pause_holds_writes(server):
    with server.connect() as writer:
        assert server("CLIENT", "PAUSE", 600_000, "WRITE") == "OK"
        writer.send("SET", "paused", 1)
        wait_for(lambda: b"blocked_clients:1" in server("INFO", "clients"), "the write to be held")
        assert server("GET", "paused") is None
        assert (server("CLIENT", "UNPAUSE"), writer.read()) == ("OK", "OK")
        assert (writer("CLIENT", "PAUSE", 50), writer("GET", "paused")) == ("OK", b"1")


def test_client_reply(server):
    with server.connect() as client:
        client.socket.sendall(b"CLIENT REPLY OFF\nINCR r\nNOSUCH\nCLIENT REPLY ON\nCLIENT REPLY SKIP\nINCR r\nINCR r\n")
        assert (client.read(), client.read()) == ("OK", 3)
        client.send("CLIENT", "REPLY", "OFF")
        assert client("SUBSCRIBE", "c") == [b"subscribe", b"c", 1]


def test_server_commands_keep_their_position_in_a_transaction(server):
    with server.connect() as client:
        client.socket.sendall(b"MULTI\nPING\nINCR t\nECHO x\nINCR t\nCLIENT SETNAME t\nEXEC\nCLIENT GETNAME\n")
        assert [client.read() for _ in range(8)] == ["OK", *["QUEUED"] * 5, ["PONG", 1, b"x", 2, "OK"], b"t"]


def test_subscribed_mode_ends_with_reset(server):
    with server.connect() as client:
        client.socket.sendall(b"SUBSCRIBE a b\nPING\nGET k\nRESET\nPING\n")
        assert [client.read() for _ in range(3)] == [[b"subscribe", b"a", 1], [b"subscribe", b"b", 2], [b"pong", b""]]
        assert client.read().startswith("ERR Can't execute 'get'")
        assert (client.read(), client.read()) == ("RESET", "PONG")


def test_config_set(node):
    client = node.client()
    assert client.info()["used_memory"] > 0
    for wrong in [("maxclients", "x"), ("nosuch", 1), ("dir", "x"), ("maxmemory", 1), ("maxmemory-policy", "x")]:
        assert isinstance(node("CONFIG", "SET", "maxmemory", "1gb", *wrong), Error)
    assert client.config_get("maxmemory", "tcp-keepalive") == {"maxmemory": "0", "tcp-keepalive": "300"}
    client.config_set("hash-max-ziplist-entries", 7, "notify-keyspace-events", "KEA", "maxmemory", "1mb")
    assert set(client.config_get("hash-max-listpack-entries", "notify-*", "maxmemory").values()) == {
        "7",
        "AKE",
        "1048576",
    }
    assert [node("SET", key, "v" * 200_000) for key in range(10)][-1].startswith("OOM")
    client.config_set("maxmemory-policy", "allkeys-lru")
    wait_for(lambda: node("SET", "more", 1) == "OK" and client.info()["evicted_keys"] > 0, "eviction")
    assert client.info()["maxmemory_policy"] == "allkeys-lru"


def test_statistics_count_what_happened(server):
    with server.client(db=5) as client:
        client.set("a", "x", ex=1000)
        wait_for(lambda: client.info("keyspace").get("db5", {}).get("expires") == 1, "the key to be counted")
    with server.client() as client:
        client.config_resetstat()
        client.pipeline(transaction=False).set("s", "x").get("s").get("absent").incr("s").execute(raise_on_error=False)
        info = client.info("all")
    assert 900_000 < info["db5"]["avg_ttl"] <= 1_000_000
    assert (info["keyspace_hits"], info["keyspace_misses"], info["cmdstat_get"]["calls"]) == (1, 1, 2)
    assert info["cmdstat_incrby"]["failed_calls"] == info["errorstat_ERR"]["count"] == 1
    assert 100 < info["total_net_input_bytes"] < 200
    assert 'keypact_commands_total{command="get"} 2\n' in server.http("/metrics")[1]


def test_slow_log_latency_and_monitor_show_commands_without_secrets(make_cluster):
    node = make_cluster(1, start=False, password="hunter2").nodes[0]
    node.password = "hunter2"
    with node.start().wait_ready().connect() as monitor, node.connect() as client:
        assert monitor("MONITOR") == "OK"
        client("CONFIG", "SET", "slowlog-log-slower-than", 0, "latency-monitor-threshold", 1)
        client("HELLO", 2, "AUTH", "default", "hunter2")
        client("SET", 'a"\r\n', "v" * 130)
        client("DEL", *range(40))
        deleted, stored, hello = (entry[3] for entry in client("SLOWLOG", "GET", 3))
        assert (len(deleted), deleted[-1]) == (32, b"... (10 more arguments)")
        assert (stored[2], hello[4]) == (b"v" * 128 + b"... (2 more bytes)", b"(redacted)")
        assert monitor.read().endswith('] "HELLO" "2" "AUTH" "(redacted)" "(redacted)"')
        assert r'] "SET" "a\"\r\n" "vvv' in monitor.read()
        client.socket.sendall(encode("SET", "large", b"x" * (16 << 20)))
        assert client.read() == "OK"
        assert client("LATENCY", "LATEST")[0][0] == b"command" and client("LATENCY", "HISTORY", "command")
        assert client("LATENCY", "HISTOGRAM", "set")[1][:2] == [b"calls", 2]
    assert "hunter2" not in node.log()
