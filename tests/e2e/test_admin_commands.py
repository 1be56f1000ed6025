"""What scripts and tools call: saves, WAITAOF, SHUTDOWN, MEMORY, COMMANDLOG, and CLIENT across nodes. Valkey is the control."""

import shlex
import socket
import subprocess
import time

import pytest
from harness import Connection, Error, wait_for
from ports import free_port


@pytest.fixture
def valkey(tmp_path):
    port = free_port()
    command = ["valkey-server", "--bind", "127.0.0.1", "--port", str(port), "--save", "", "--dir", tmp_path]
    with subprocess.Popen([*command, "--logfile", "log"]) as process:
        try:
            with wait_for(lambda: Connection("127.0.0.1", port), "valkey-server") as connection:
                yield connection
        finally:
            process.kill()


def run(connection, line):
    return connection(*shlex.split(line))


def info(node, section):
    return dict(line.split(":", 1) for line in node("INFO", section).decode().splitlines() if ":" in line)


def rows(text):
    return [dict(field.split("=", 1) for field in line.split()) for line in text.decode().splitlines()]


SAME_AS_VALKEY = """BGSAVE x; BGSAVE CANCEL; BGSAVE SCHEDULE x; SAVE; MULTI; SAVE; EXEC; MULTI; SHUTDOWN; EXEC
; WAITAOF 2 0 0; WAITAOF 0 -1 0; WAITAOF x 0 0; WAITAOF 0 x 0; WAITAOF 0 0 -1; WAITAOF 0 0 x
; SHUTDOWN ABORT; SHUTDOWN ABORT NOW; SHUTDOWN SAVE NOSAVE; SHUTDOWN x; MEMORY PURGE
; SWAPDB a 1; SWAPDB 1 a; SWAPDB 1 16; SWAPDB -1 1; SWAPDB 1 99999999999; SWAPDB 01 1; SWAPDB 3 3
; COMMANDLOG GET 1 x; COMMANDLOG GET x slow; COMMANDLOG GET -2 slow; COMMANDLOG LEN x; COMMANDLOG LEN LARGE-REPLY
; CONFIG SET slowlog-max-len 7; CONFIG GET commandlog-slow-execution-max-len; CONFIG GET commandlog-reply-larger-than
; CONFIG SET commandlog-execution-slower-than -1; CONFIG GET slowlog-log-slower-than; CONFIG GET commandlog-request*
; SCRIPT SHOW a; SCRIPT LOAD "return 1"; SCRIPT SHOW e0e1f9fabfc9d4800c877a703b823ac0578ff8db
; CLIENT CAPA x; CLIENT NO-TOUCH x; CLIENT NO-TOUCH OFF; CLIENT SETINFO lib-x a; MODULE LIST x
; CLIENT KILL MAXAGE x; CLIENT KILL MAXAGE 0; CLIENT KILL IDLE -1; CLIENT KILL FLAGS Q; CLIENT KILL DB 99
; CLIENT KILL DB x; CLIENT KILL CAPA z; CLIENT KILL ID 0; CLIENT KILL MAXAGE 1000; CLIENT KILL NOT-IDLE 1
; CONFIG GET set-max-listpack-value; CLIENT LIST ID; CLIENT LIST ID 1 x; CLIENT LIST USER zz; CLIENT LIST IP x
; CLIENT LIST foo; CLIENT LIST foo bar; CLIENT LIST SKIPME x; CLIENT LIST NOT-TYPE x; CLIENT LIST TYPE primary"""
FILTERS = """NAME me; NAME you; NAME me NOT-DB 0; NAME me DB 0; NAME me SKIPME yes; LIB-NAME l LIB-VER 1; LIB-VER 2
; NAME me NOT-LIB-NAME l; FLAGS T; FLAGS Te; NAME me NOT-FLAGS e; CAPA r; NAME me NOT-CAPA r; NAME me IP 127.0.0.1
; NAME me NOT-IP 127.0.0.1; NAME me MAXAGE 1000; NAME me IDLE 1000; ID 987654 {id}; NAME me NOT-ID {id}
; ID {id} TYPE normal; ID {id} NOT-TYPE normal; ID {id} USER default; ID {id} NOT-USER default; NAME you NAME me"""
DENIALS = ("auth", "cmd", "key", "channel")


def test_replies_match_valkey(node, valkey):
    with node.connect() as ours:
        replies = [(line, run(ours, line), run(valkey, line)) for line in SAME_AS_VALKEY.split(";")]
        for _, _, theirs in replies:
            assert not (isinstance(theirs, Error) and "unknown command" in theirs)
        # Only Valkey names the command that a transaction refuses.
        assert [row for row in replies if row[1] != row[2] and "inside a transaction" not in str(row[2])] == []
        found = []
        for side in (ours, valkey):
            for line in ("SETNAME me", "SETINFO lib-name l", "SETINFO lib-ver 1", "NO-TOUCH on", "CAPA redirect"):
                assert run(side, f"CLIENT {line}") == "OK"
            assert run(side, "WATCH a b a") == "OK"
            (own,) = rows(side("CLIENT", "INFO"))
            assert (own["watch"], own["flags"], own["capa"]) == ("2", "T", "r")
            assert int(own["tot-net-in"]) > 100 and int(own["tot-net-out"]) > 100 and int(own["tot-cmds"]) > 50
            lists = {text: run(side, "CLIENT LIST " + text.format(id=own["id"])) for text in FILTERS.split(";")}
            found.append({text: [row["name"] for row in rows(reply)] for text, reply in lists.items()})
            side("AUTH", "nobody", "x")
            found[-1]["log"] = side("ACL", "LOG")[0][::2]
            for (
                line
            ) in "ACL SETUSER few on nopass +get +publish +info;AUTH few x;SET k v;GET k;GET k;PUBLISH c m".split(";"):
                run(side, line)
            found[-1]["denied"] = [info(side, "stats")[f"acl_access_denied_{it}"] for it in DENIALS]
        assert found[0] == found[1] and found[0]["denied"] == ["1", "1", "2", "1"]
    # Here Redis differs from Valkey.
    assert [node("CLIENT", "LIST", "ID", id) for id in ("x", 0)] == ["ERR Invalid client ID", b""]
    assert node("CLIENT", "KILL", "ID", "x") == "ERR client-id should be greater than 0"


def test_the_version_is_the_same_everywhere(shared_cluster):
    node = shared_cluster.nodes[0]
    script = "return {redis.REDIS_VERSION, redis.REDIS_VERSION_NUM, redis.call('INFO', 'server')}"
    assert node("EVAL", script, 0) == [b"7.4.0", 0x070400, b"# Server\r\nredis_version:7.4.0\r\n"]
    assert (info(node, "server")["redis_version"], node("HELLO")[3]) == ("7.4.0", b"7.4.0")


def test_memory_stats_counts_no_keys_of_topics(node):
    assert node("TOPIC", "CREATE", "news", "ORDER", "total") == "OK"
    assert (node("PUBLISH", "news", "hello"), node("SET", "k", "v")) == (0, "OK")
    stats = node("MEMORY", "STATS")
    assert stats[stats.index(b"keys.count") + 1] == 1


def test_large_requests_and_replies_are_logged(node):
    with node.connect() as client:
        assert run(client, "CONFIG SET commandlog-request-larger-than 1000 commandlog-reply-larger-than 1000") == "OK"
        assert (client("SET", "k", "v" * 2000), len(client("GET", "k")), client("STRLEN", "k")) == ("OK", 2000, 2000)
        (request,), (reply,) = (client("COMMANDLOG", "GET", -1, log) for log in ("large-request", "large-reply"))
        assert request[2:4] == [2029, [b"SET", b"k", b"v" * 128 + b"... (1872 more bytes)"]]
        assert 2000 < reply[2] < 2050 and reply[3] == [b"GET", b"k"]
        assert (run(client, "COMMANDLOG RESET large-reply"), run(client, "COMMANDLOG LEN large-reply")) == ("OK", 0)
        assert run(client, "CONFIG SET slowlog-log-slower-than 0") == "OK"
        client("ECHO", "slow")
        assert run(client, "SLOWLOG GET 1")[0] == run(client, "COMMANDLOG GET 2 slow")[1]
        stats = client("MEMORY", "STATS")
        stats = dict(zip(stats[::2], stats[1::2], strict=True))
        assert stats[b"keys.count"] == 1 and 2000 < stats[b"dataset.bytes"] <= stats[b"total.allocated"]
        assert b"maxmemory is" not in client("MEMORY", "DOCTOR")
        client("CONFIG", "SET", "maxmemory", 1000)
        assert b"maxmemory is 1000" in client("MEMORY", "DOCTOR")


def test_no_touch_reads_do_not_count_as_uses(shared_cluster):
    leader, follower = shared_cluster.leader(), shared_cluster.followers()[0]
    assert run(leader, "KEYSPACE CREATE lfu EVICTION allkeys-lfu MAXMEMORY 100mb") == "OK"
    with follower.connect() as client:
        assert (run(client, "SET lfu:k v"), run(client, "CLIENT NO-TOUCH ON")) == ("OK", "OK")
        before = run(client, "OBJECT FREQ lfu:k")
        assert [run(client, "GET lfu:k") for _ in range(20)] == [b"v"] * 20
        assert run(client, "OBJECT FREQ lfu:k") <= before
        assert run(client, "TOUCH lfu:k lfu:k") == 2 and run(client, "OBJECT FREQ lfu:k") > before


POLICIES = {
    "chain": "REPLICATION chain",
    "async": "REPLICATION leader-follower ACKS 0 DURABILITY everysec",
    "synced": "REPLICATION leader-follower",
    "volatile": "REPLICATION leader-follower DURABILITY none",
    "gossip": "REPLICATION gossip ACKS 2",
}


def test_saves_and_waitaof_with_every_replication_and_a_node_down(cluster):
    node, _, victim = cluster.nodes
    for name, policy in POLICIES.items():
        assert run(node, f"KEYSPACE CREATE {name} {policy}") == "OK"

    def wait(name, arguments):
        with node.connect() as client:
            assert client("SET", f"{name}:k", "v") == "OK"
            return run(client, f"WAITAOF {arguments}")

    for name in ("raft", "chain", "async", "synced", "gossip"):
        assert wait(name, "1 2 0") == [1, 2], name
    assert wait("volatile", "1 0 0").endswith("appendonly is disabled.") and wait("volatile", "0 1 20") == [0, 0]
    assert wait("gossip", "1 3 0").startswith("UNSUPPORTED")

    def checkpoints():
        return int(info(node, "persistence")["checkpoints"])

    # A follower learns of a commit later, and until then it has no change to save.
    with node.connect() as local:
        assert local("READONLY") == "OK"
        keys = [f"{name}:k" for name in ("raft", "chain", "async", "synced", "gossip")]
        wait_for(lambda: all(local("GET", key) == b"v" for key in keys), "the local replicas to apply the writes")
    started, before = node("LASTSAVE"), checkpoints()
    with node.connect() as other:
        other.send("SAVE")
        assert (node("SAVE"), other.read()) == ("OK", "OK") and checkpoints() >= before + 5
    saves = int(info(node, "persistence")["rdb_saves"])
    victim.kill()
    for name in ("raft", "async"):
        wait_for(lambda name=name: node("SET", f"{name}:k", "w") == "OK", "a failover")
        assert wait(name, "1 1 0") == [1, 1] and wait(name, "0 2 100")[1] <= 1
    wait_for(lambda: time.time() >= started + 1)
    before = checkpoints()
    with node.connect() as client:
        client.socket.sendall(b"BGSAVE\nBGSAVE\nINFO persistence\n")
        assert (client.read(), client.read()) == (
            "Background saving started",
            "ERR Background save already in progress",
        )
        assert b"rdb_bgsave_in_progress:1" in client.read()
    wait_for(lambda: info(node, "persistence")["rdb_bgsave_in_progress"] == "0", "the save")
    figures = info(node, "persistence")
    assert (figures["rdb_last_bgsave_status"], figures["rdb_saves"]) == ("ok", str(saves + 1))
    assert checkpoints() >= before + 2
    assert int(figures["rdb_last_save_time"]) == node("LASTSAVE") > started
    assert node("BGREWRITEAOF") == "Background append only file rewriting started"
    wait_for(lambda: info(node, "persistence")["aof_rewrite_in_progress"] == "0", "the rewrite")


def test_shutdown_stops_one_node_cleanly(cluster):
    leader, (first, second) = cluster.leader(), cluster.followers()
    with leader.connect() as client:
        client.socket.sendall(b"SET k v\nSHUTDOWN SAVE\nSET k later\n")
        assert client.input.read() == b"+OK\r\n"
    assert leader.process.wait(30) == 0 and "the requested save is complete" in leader.log()
    assert first("GET", "k") == b"v"
    assert first("SHUTDOWN", "SAFE") == "ERR Errors trying to SHUTDOWN. Check logs."
    wait_for(lambda: "SHUTDOWN SAFE is refused" in first.log(), "the refusal to be logged")
    with second.connect() as client:
        client.send("SHUTDOWN", "NOSAVE", "NOW")
        assert client.input.read() == b""
    # The connection has ended, so the directory and the ports are free.
    stopped, second.process = second.process, None
    second.start()
    assert stopped.wait(30) == 0
    second.wait_ready()
    assert cluster.start().nodes[0]("GET", "k") == b"v"


def test_client_commands_cover_the_cluster_by_a_setting(make_cluster):
    cluster = make_cluster(cluster_clients=True)
    admin = cluster.nodes[0]
    workers = [node.connect() for node in cluster.nodes for _ in range(70)]
    ids = [worker("CLIENT", "ID") for worker in workers]
    assert len(set(ids)) == len(ids) and {worker("CLIENT", "SETNAME", "worker") for worker in workers} == {"OK"}

    def listed():
        return [int(row["id"]) for row in rows(admin("CLIENT", "LIST", "NAME", "worker"))]

    assert listed() == ids
    assert (run(admin, "CONFIG SET keypact-cluster-clients no"), listed()) == ("OK", ids[:70])
    assert run(admin, "CONFIG SET keypact-cluster-clients yes") == "OK"
    workers[70].send("BLPOP", "jobs", 0)
    wait_for(lambda: admin("CLIENT", "UNBLOCK", ids[70]) == 1)
    assert workers[70].read() is None
    assert admin("CLIENT", "KILL", "ID", ids[70], ids[-1]) == 2 and workers[70].input.read() == b""
    # Connections to different nodes can have the same local port, and that address would close all of them.
    ports = [worker.socket.getsockname()[1] for worker in workers]
    alone = next(at for at in range(71, 140) if ports.count(ports[at]) == 1)
    assert admin("CLIENT", "KILL", f"127.0.0.1:{ports[alone]}") == "OK"
    cluster.nodes[2].pause()
    assert listed() == ids[:70] + ids[71:alone] + ids[alone + 1 : 140]
    cluster.nodes[2].kill()
    assert admin("CLIENT", "KILL", "NAME", "worker") == 138 and listed() == []
    with admin.connect() as client:
        assert client("CLIENT", "KILL", "ID", client("CLIENT", "ID"), "SKIPME", "no") == 1
        assert client.input.read() == b""
    for worker in workers:
        worker.close()


def test_module_list_names_the_built_in_modules(node):
    assert {row[1] for row in node("MODULE", "LIST")} == {b"ReJSON", b"search", b"bf"}
    assert node("MODULE", "LOAD", "any.so").startswith("ERR unknown subcommand")


@pytest.mark.parametrize("replication", ["raft", "chain", "leader-follower", "gossip"])
def test_info_counts_the_connections_own_writes_at_every_node(cluster, replication):
    assert cluster.nodes[0]("KEYSPACE", "CREATE", "counted", "REPLICATION", replication, "DATABASE", 1) == "OK"
    keys = 0
    for node in cluster.nodes:
        with node.connect() as client:
            assert client("SELECT", 1) == "OK"
            wait_for(lambda client=client, keys=keys: client("DBSIZE") == keys)
            for _ in range(5):
                keys += 1
                client.send("SET", keys, 1)
                client.send("INFO", "keyspace")
                assert client.read() == "OK" and b"db1:keys=%d," % keys in client.read()


def test_info_does_not_reuse_the_counts_of_a_refused_info(cluster):
    leader, follower = cluster.leader(), cluster.followers()[0]
    with follower.connect() as client, follower.connect() as observer:
        for keys in range(1, 4):
            assert client("SUBSCRIBE", "news") == [b"subscribe", b"news", 1]
            assert client("INFO", "keyspace").startswith("ERR Can't execute 'info'")
            # Any count that the refused command has begun is over before this one.
            observer("INFO", "keyspace")
            assert client("UNSUBSCRIBE") == [b"unsubscribe", b"news", 0]
            assert leader("SET", keys, 1) == "OK"
            assert b"db0:keys=%d," % keys in client("INFO", "keyspace")


def test_the_info_of_a_half_closed_connection_waits_without_spinning(cluster):
    leader, follower = cluster.leader(), cluster.followers()[0]
    with follower.connect() as client, follower.client() as observer:
        before = observer.info("stats")["eventloop_cycles"]
        # The follower waits for the leader's counts in vain.
        leader.pause()
        client.send("INFO", "keyspace")
        client.socket.shutdown(socket.SHUT_WR)
        assert client.read().startswith(b"# Keyspace") and client.input.read() == b""
        assert observer.info("stats")["eventloop_cycles"] - before < 2000
