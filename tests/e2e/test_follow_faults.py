"""`keypact import --follow` beside evictions, gaps in the source's events, failovers, large keys and moves."""

import json
import re
import signal
import subprocess

import pytest
import test_follow
from harness import wait_for
from ports import free_port
from test_follow import NO_PSYNC, assert_equal, compare, settle
from test_migration import FUTURE_MS, run_all

cleanup, start_source, follow = test_follow.cleanup, test_follow.start_source, test_follow.follow


def calls(source, command):
    line = next((it for it in source("INFO", "commandstats").split() if it.startswith(b"cmdstat_%s:" % command)), None)
    return int(line.split(b"=")[1].split(b",")[0]) if line else 0


def test_a_target_that_evicts_holds_only_whole_values(node, start_source, follow):
    source, keys = start_source(), [f"cache:{n}" for n in range(600)]
    assert node("KEYSPACE", "CREATE", "cache", "MAXMEMORY", "200kb", "EVICTION", "allkeys-lru") == "OK"
    source.run(*[("HSET", key, "name", "x" * 1000, "seen", 5) for key in keys])
    follower = follow(source, node).following()
    wait_for(lambda: node("EXISTS", *keys) < 300, "evictions")
    source.run(*[("HINCRBY", key, "seen", 1) for key in keys])
    follower.finish(code=1)
    assert "has evicted at least" in follower.errors.read_text()
    with node.connect() as ours:
        values = {tuple(ours("HMGET", key, "name", "seen")) for key in keys}
    assert values == {(b"x" * 1000, b"6"), (None, None)}


def test_an_eviction_policy_that_evicts_nothing_costs_one_new_copy(node, start_source, follow):
    source = start_source()
    follower = follow(source, node).following()
    assert node("CONFIG", "SET", "maxmemory-policy", "allkeys-lru") == "OK"
    follower.wait(lambda: follower.status()["full_copies"] == 2, "a new copy")
    source.run("INCR counter", "RPUSH list a b", "LMOVE list other LEFT LEFT")
    settle(source, node, follower)
    assert follower.finish()["full_copies"] == 2
    assert_equal(source, node)


def test_a_flush_of_a_target_that_may_evict_is_not_taken_for_an_eviction(node, start_source, follow):
    source = start_source()
    source.run("SET kept 1")
    assert node("CONFIG", "SET", "maxmemory-policy", "allkeys-lru") == "OK"
    follower = follow(source, node).following()
    assert node("FLUSHALL") == "OK"
    assert follower.process.wait(60) == 2 and "was changed or evicted" in follower.errors.read_text()


def test_gaps_in_the_events_lead_to_a_new_copy(node, start_source, follow):
    source, other = start_source(), start_source()
    source.run("SET balance 0")
    other.run("SET balance 3")
    follower = follow(source, node, "--scan").following()
    off, on = ("CONFIG", "SET", "notify-keyspace-events", ""), "CONFIG SET notify-keyspace-events EA"
    for balance, commands in [
        (b"1", ["CONFIG SET notify-keyspace-events Ex", "SET balance 1"]),
        (b"2", ["MULTI", off, "SET balance 2", on, "EXEC"]),
        (None, ["MULTI", "FLUSHALL", "CONFIG RESETSTAT", "EXEC"]),
        (b"3", [f"REPLICAOF 127.0.0.1 {other.port}"]),
    ]:
        source.run(*commands)
        follower.wait(lambda balance=balance: node("GET", "balance") == balance, commands)
    source.run("REPLICAOF NO ONE", "CONFIG SET notify-keyspace-events Kx", "SET balance 4")
    follower.finish()
    assert_equal(source, node)
    assert source("CONFIG", "GET", "notify-keyspace-events")[1] == b"xK"


def test_events_that_stop_behind_a_hidden_setting_are_noticed(node, start_source, follow):
    source = start_source(*NO_PSYNC, "--rename-command", "CONFIG", "SETUP", "--notify-keyspace-events", "EA")
    follower = follow(source, node).following()
    source.run("SETUP SET notify-keyspace-events Ex", "SET balance 1")
    assert follower.process.wait(60) == 2
    assert "notify-keyspace-events to EA" in follower.errors.read_text()


@pytest.mark.parametrize("program", ["redis8", pytest.param("valkey", marks=pytest.mark.long)])
def test_a_source_neither_fails_over_to_the_import_nor_waits_for_it(node, start_source, follow, program):
    primary = start_source("--shutdown-timeout", 3600, program=program)
    follower = follow(primary, node).following()
    replica = start_source("--replicaof", "127.0.0.1", primary.port, program=program)
    wait_for(lambda: replica.info("master_link_status") == "up")
    with primary.connect() as connection:
        assert (connection("SET", "a", 1), connection("WAIT", 2, 60_000)) == ("OK", 2)
    # The import is first in the list of replicas, and has everything.
    wait_for(lambda: int(primary.info("master_repl_offset")) - int(primary("ROLE")[2][0][2]) <= 1)
    assert primary("FAILOVER") == "OK"
    wait_for(lambda: replica("INCR", "a") == 2, "the replica to take over")
    follower.wait(lambda: node("GET", "a") == b"2", "the new primary's write")
    replica.kill()
    primary.run("REPLICAOF NO ONE")
    settle(primary, node, follower)
    with primary.connect() as connection:
        connection.socket.sendall(b"SHUTDOWN NOSAVE\r\n")
        assert primary.process.wait(60) == 0


@pytest.mark.parametrize(
    "program", ["redis", *[pytest.param(it, marks=pytest.mark.long) for it in ("redis8", "valkey")]]
)
def test_the_sentinels_of_a_source_do_not_list_the_import(node, start_source, follow, cleanup, tmp_path, program):
    source, port, config = start_source(program=program), free_port(), tmp_path / "sentinel.conf"
    config.write_text(f"bind 127.0.0.1\nport {port}\nsentinel monitor m 127.0.0.1 {source.port} 1\n")
    process = subprocess.Popen([test_follow.PROGRAMS[program], config, "--sentinel"], stdout=subprocess.DEVNULL)
    cleanup.callback(process.wait)
    cleanup.callback(process.kill)
    wait_for(lambda: source("PUBSUB", "NUMSUB", "__sentinel__:hello")[1] == 1, "the Sentinel")
    follow(source, node).following()
    replica = start_source("--replicaof", "127.0.0.1", source.port, program=program)
    wait_for(lambda: source.info("connected_slaves") == "2")
    with test_follow.Connection("127.0.0.1", port) as sentinel:
        assert sentinel("SENTINEL", "DEBUG", "info-period", 100) == "OK"
        listed = wait_for(lambda: sentinel("SENTINEL", "REPLICAS", "m"), "the list of replicas")
    assert [fields[1].decode() for fields in listed] == [replica.address]


def test_large_collections_are_copied_without_dump(node, start_source, follow):
    source, names = start_source(program="redis8"), [f"{n:0500}" for n in range(3000)]
    pairs = [part for name in names for part in (1, name)]
    source.run(("ZADD", "z", *pairs), ("HSET", "h", *reversed(pairs)), ("SADD", "s", *names), ("RPUSH", "l", *names))
    source.run(("HPEXPIREAT", "h", FUTURE_MS, "FIELDS", 2, *names[:2]), f"PEXPIREAT s {FUTURE_MS}")
    follower = follow(source, node, "--scan").following()
    changes = [("ZINCRBY", "z", 0.5, names[0]), ("ZREM", "z", names[1]), "HSET h a b", "PERSIST s", "LPOP l"]
    changes += [("HPERSIST", "h", "FIELDS", 1, names[0]), ("SREM", "s", names[2]), f"PEXPIREAT z {FUTURE_MS}"]
    # One round copies them all, and "z" last.
    source.run("MULTI", *changes, "EXEC")
    follower.wait(lambda: node("ZSCORE", "z", names[0]) == b"1.5" and node("LLEN", "l") == 2999, "the changes")
    # As if it had been evicted; and another key changes its type.
    assert node("DEL", "z") == 1
    source.run("ZADD z 2 a", "COPY h s REPLACE")
    follower.finish()
    assert calls(source, b"dump") == 0
    assert compare(source, node)["keys"] == 4


def test_queues_in_several_partitions_are_replayed_without_copies(node, start_source, follow):
    source = start_source()
    assert node("KEYSPACE", "CREATE", "q", "PARTITIONS", 4) == "OK"
    source.run(("RPUSH", "q:0", *range(500)), ("SADD", "q:set", *range(600)))
    follower = follow(source, node).following()
    with source.connect() as connection:
        # More moves than a transaction can have if each takes a round.
        jobs = [
            [f"LPUSH q:{n % 3} j{n}", f"RPOPLPUSH q:{n % 3} q:w{n % 5}", f"LMOVE q:w{n % 5} q:done LEFT RIGHT"]
            for n in range(600)
        ]
        moves = [f"SMOVE q:set q:set{n % 4} {n}" for n in range(600)]
        run_all(connection, ["MULTI", *[command for job in jobs for command in job], *moves, "INCR end", "EXEC"])
    seen = set()
    follower.wait(lambda: seen.add(node("LLEN", "q:done")) or node("GET", "end") == b"1", "the transaction")
    assert seen <= {0, 600}
    assert follower.finish()["recopied_keys"] == 0
    assert_equal(source, node)


@pytest.mark.parametrize("policy", ["raft", pytest.param("gossip", marks=pytest.mark.long)])
def test_a_stopped_import_is_a_condition_until_it_has_finished(make_cluster, start_source, follow, policy):
    node, source = make_cluster(1, init=("--replication", policy)).nodes[0], start_source()

    def kinds():
        return [it["kind"] for it in json.loads(node.cli("status", "--json").stdout)["health"]["conditions"]]

    source.run(f"SET session ada PXAT {FUTURE_MS}")
    follower = follow(source, node).following()
    follower.kill()
    misses = node("INFO", "stats").split(b"keyspace_misses:")[1].split()[0]
    wait_for(lambda: kinds() == ["expiry_suspended"], "the condition")
    assert node("INFO", "stats").split(b"keyspace_misses:")[1].split()[0] == misses
    follower.start()
    follower.wait(lambda: kinds() == [], "the running import to clear it")
    follower.following().finish()
    assert (kinds(), node("PEXPIRETIME", "session")) == ([], FUTURE_MS)


def test_a_new_run_without_an_epoch_waits_for_the_writes_of_a_killed_one(make_cluster, start_source, follow):
    cluster, source = make_cluster(command_timeout_ms=120_000, hold_ms=60_000), start_source(*NO_PSYNC)
    first, stalled, _ = cluster.nodes
    assert first("ACL", "SETUSER", "default", "-follower") == "OK"
    first.lead()
    source("SET", "key", "new")
    killed = follow(source, first).following()
    [name] = set(re.findall(rb" name=(keypact-import\S+)", first("CLIENT", "LIST")))
    killed.kill()
    # This stands for a copy that the killed run has sent, and that its node has not executed yet.
    with stalled.connect() as connection:
        assert connection("CLIENT", "SETNAME", name) == "OK"
        follower = follow(source, first)
        follower.wait(lambda: "an earlier run" in follower.errors.read_text(), "the wait")
        assert connection("MSET", "key", "old", "deleted", "old") == "OK"
    follower.following().finish()
    assert_equal(source, first)


def test_a_new_run_without_an_epoch_takes_over_from_one_that_stays_connected(make_cluster, start_source, follow):
    [node], source = make_cluster(1, command_timeout_ms=1_000).nodes, start_source(*NO_PSYNC)
    assert node("ACL", "SETUSER", "default", "-follower") == "OK"
    follow(source, node).following().process.send_signal(signal.SIGSTOP)
    second = follow(source, node).following()
    assert "lacks +follower" in second.errors.read_text()
    assert "another import is still connected" in second.errors.read_text()
    source("SET", "key", "value")
    second.finish()
    assert_equal(source, node)


@pytest.mark.parametrize("command", ["CLIENT LIST", "CLUSTER NODES"])
def test_a_new_run_that_may_not_ask_the_nodes_waits_for_their_timeout(make_cluster, start_source, follow, command):
    [node], source = make_cluster(1, command_timeout_ms=2_000).nodes, start_source(*NO_PSYNC)
    assert node("ACL", "SETUSER", "default", "-follower", "-" + command.replace(" ", "|")) == "OK"
    follow(source, node).following().kill()
    source("SET", "key", "value")
    second = follow(source, node).following()
    assert re.search(f"waiting 2s .* refuses {command}", second.errors.read_text())
    second.finish()
    assert_equal(source, node)


def test_a_closed_connection_is_listed_until_its_write_has_ended(make_cluster):
    """An import without an epoch relies on this to find the writes of a killed run."""
    cluster = make_cluster(command_timeout_ms=120_000, hold_ms=60_000)
    node, *others = cluster.nodes
    with node.connect() as connection:
        assert connection("CLIENT", "SETNAME", "gone") == "OK"
        for other in others:
            other.pause()
        connection.send("SET", "key", "late")
    wait_for(lambda: re.search(rb" name=gone .* cmd=set ", node("CLIENT", "LIST")), "the waiting write")
    assert b" name=gone " in node("CLIENT", "LIST")
    for other in others:
        other.resume()
    wait_for(lambda: b" name=gone " not in node("CLIENT", "LIST"), "the end of the write")
    assert node("GET", "key") == b"late"
