"""Worker threads, and large requests and replies on their way through a cluster."""

import socket
from pathlib import Path

from elections import no_election, with_both_timeouts
from harness import encode, wait_for


def stats(node):
    with node.client() as client:
        return client.info("stats")


def members(count):
    return [b"m%d" % number for number in range(count)]


def test_a_long_command_runs_on_a_worker_and_is_counted(make_cluster):
    node = make_cluster(1, workers=2).nodes[0]
    assert node("CONFIG", "SET", "slowlog-log-slower-than", 1000) == "OK"
    before = stats(node)["jobs_started"]
    assert node("SADD", "s", *members(50_000)) == 50_000
    wait_for(lambda: stats(node)["jobs_running"] == 0, "the jobs to end")
    after = stats(node)
    assert after["jobs_started"] > before and after["jobs_waiting"] == 0
    assert 0 < after["longest_turn_cpu_usec"] <= after["longest_turn_usec"]
    assert [b"SADD", b"s"] in [entry[3][:2] for entry in node("SLOWLOG", "GET", -1)]
    threads = Path(f"/proc/{node.process.pid}/task").iterdir()
    assert "worker\n" in [(thread / "comm").read_text() for thread in threads]
    for name in ["jobs_started_total", "jobs_running", "jobs_waiting", "longest_turn_cpu_seconds"]:
        assert f"\nkeypact_{name} " in node.http("/metrics")[1]


@with_both_timeouts
def test_large_requests_and_replies_keep_their_order_and_the_leaders(make_cluster, timeouts):
    cluster = make_cluster(**timeouts)
    many, value = members(40_000), bytes(range(256)) * (20 << 10)
    commands = [
        (("RPUSH", "list", *many), len(many)),
        (("LRANGE", "list", 0, -1), many),
        (("LLEN", "list"), len(many)),
        (("SET", "value", value), "OK"),
        (("GET", "value"), value),
        (("PING",), "PONG"),
        (("MULTI",), "OK"),
        (("LRANGE", "list", 0, -1), "QUEUED"),
        (("DEL", "list", "value"), "QUEUED"),
        (("EXEC",), [many, 2]),
    ]
    with no_election(cluster):
        for node in [cluster.leader(), cluster.followers()[0]]:
            with node.connect() as client:
                client.socket.sendall(b"".join(encode(*command) for command, _ in commands))
                client.socket.shutdown(socket.SHUT_WR)
                for command, reply in commands:
                    is_expected = client.read() == reply
                    assert is_expected, (node, command[0])


def test_many_keys_are_merged_across_partitions(shared_cluster):
    node = shared_cluster.nodes[0]
    options = ["REPLICATION", "leader-follower", "ACKS", 0, "PARTITIONS", 4, "ATOMICITY", "partition"]
    assert node("KEYSPACE", "CREATE", "wide", *options) == "OK"
    keys = [b"wide:" + member for member in members(30_000)]
    assert node("MSET", *[word for key in keys[::100] for word in (key, key)]) == "OK"
    is_expected = node("MGET", *keys) == [None if at % 100 else key for at, key in enumerate(keys)]
    assert is_expected
    assert node("DEL", *keys) == 300


def test_the_keys_of_a_large_command_are_checked(node):
    assert node("ACL", "SETUSER", "app", "on", ">secret", "~m*", "+@all") == "OK"
    allowed = members(50_000)
    with node.connect() as client:
        assert client("AUTH", "app", "secret") == "OK"
        client.socket.sendall(
            encode("EXISTS", *allowed, "other")
            + encode("EXISTS", *allowed)
            + encode("SELECT", "none")
            + encode("EXISTS", *allowed)
            + encode("SELECT", 0)
            + encode("EXISTS", "other")
        )
        replies = [str(client.read()).split()[0] for _ in range(6)]
    assert replies == ["NOPERM", "0", "ERR", "ERR", "OK", "NOPERM"]


def test_a_client_that_does_not_read_gets_few_large_replies_built(make_cluster):
    node = make_cluster(1, output_bytes="8mb").nodes[0]
    assert node("SADD", "s", "a member of some length") == 1
    with node.connect() as client, node.client() as observer:
        client.socket.sendall(encode("SRANDMEMBER", "s", -200_000) * 12)
        wait_for(lambda: observer.info()["client_recent_max_output_buffer"] >= 8 << 20, "the output limit")
        wait_for(lambda: observer.info()["jobs_running"] == 0, "the jobs to end")
        assert observer.info("commandstats")["cmdstat_srandmember"]["calls"] < 9
        is_expected = client.read() == [b"a member of some length"] * 200_000
        assert is_expected
        client.close()
        wait_for(lambda: observer.info()["connected_clients"] == 1, "the remaining replies to be dropped")
