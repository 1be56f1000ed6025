"""A bug costs a command or its partition, never a node. Only the test binary has the `PANIC.*` commands."""

import json
import re
import tarfile
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from changing import add_ballast, change, keyspace, layout, run, wait_for_equal_replicas
from followed_backup import following
from harness import Error, wait_for
from observing import conditions, metric

POLICIES = ["STORAGE disk", "REPLICATION chain", "REPLICATION leader-follower ACKS 0 DURABILITY none"]
POLICY_NAMES = ["raft", "chain", "leader-follower"]


def is_internal(reply):
    return isinstance(reply, Error) and "ERR internal error" in reply


def condition(node, kind):
    def message():
        found = json.loads(node.cli("status", "--json", check=False).stdout)["health"]["conditions"]
        return next((it["message"] for it in found if it["kind"] == kind), None)

    return wait_for(message, kind)


def entry_in(message):
    return re.search(r"entry (\d+-\d+)", message)[1]


def test_a_panic_that_leaves_nothing_in_doubt_fails_only_its_command(make_cluster, panicking_binary):
    cluster = make_cluster(binary=panicking_binary)
    node = cluster.nodes[0]
    assert keyspace(node, "CREATE other") == keyspace(node, "CREATE gossip REPLICATION gossip") == "OK"
    assert node("SADD", "large", *range(5000)) == 5000
    for each in cluster.nodes:
        assert is_internal(each("PANIC.READ", "k")) and is_internal(each("PANIC.READ", "gossip:k"))
        script = "redis.call('set', 'k', 1); return redis.pcall('panic.write', KEYS[1], 'm')"
        assert is_internal(each("EVAL", script, 1, "large"))
    with node.connect() as client:
        for command in ["MULTI"], ["SET", "other:k", 1], ["PANIC.WRITE", "large", "m"]:
            client(*command)
        assert is_internal(client("EXEC"))
        for command in ["MULTI"], ["PANIC.READ", "n"], ["INCR", "n"]:
            client(*command)
        failed, count = client("EXEC")
        assert is_internal(failed) and count == 1
    assert node("PANIC.WRITE", "gossip:k", "m").startswith("UNCERTAIN")
    assert run(node, "EXISTS k other:k", "SCARD large", ("EVAL", "return 7", 0)) == [0, 5000, 7]
    assert metric(node, "contained_panics_total") > 0
    assert not any("the replica reloads" in each.log() for each in cluster.nodes)
    wait_for_equal_replicas(node)


def test_a_script_that_cannot_be_undone_costs_a_reload_and_no_node(make_cluster, panicking_binary):
    cluster = make_cluster(binary=panicking_binary)
    node = cluster.nodes[0]
    script = "redis.call('incr', 'n'); return redis.call('set', KEYS[1], 'longer')"
    assert node("SET", "keypactpanicsinedit", "old") == "OK"
    for each in cluster.nodes:
        assert is_internal(each("EVAL", script, 1, "keypactpanicsinedit"))
    assert node("EVAL", script, 1, "keypactpanicsinundo") == "OK"
    assert node("MGET", "n", "keypactpanicsinedit", "keypactpanicsinundo") == [b"1", b"old", b"longer"]
    wait_for_equal_replicas(node)
    assert all(each.process.poll() is None for each in cluster.nodes)
    assert any("could not be undone" in each.log() for each in cluster.nodes)


def test_the_status_names_the_way_past_a_key_whose_expiry_panics(make_cluster, panicking_binary):
    [node] = make_cluster(1, binary=panicking_binary).nodes
    assert node("SET", "kept", 1) == "OK"
    with node.connect() as client:
        client("MULTI")
        for key in "a", "b":
            client("SET", f"{key}-keypactpanicsinexpiry", 1, "PX", 50)
        assert client("EXEC") == ["OK", "OK"]
    results = []
    for _ in range(2):
        message = condition(node, "partition_stopped")
        assert "(the expiry of key '" in message
        command = re.search(r"`keypact (keyspace refuse [^`]*)`", message)[1]
        results.append(node.cli(*command.split(), check=False))
        wait_for(lambda message=message: message not in node.cli("status", "--json", check=False).stdout, "a change")
    first, second = results
    assert first.returncode == 1 and "has stopped again" in first.stderr and "resumed" not in first.stdout
    assert second.returncode == 0 and "resumed" in second.stdout
    assert node("KEYS", "*") == [b"kept"]


def test_a_replica_reloads_from_its_checkpoint_and_log_and_tries_again(make_cluster, panicking_binary):
    cluster = make_cluster(binary=panicking_binary, segment_bytes=1 << 20, checkpoint_after_bytes=1 << 20)
    node = cluster.leader()
    for turn in range(8):
        run(node, *(("SET", f"{turn}-{n}", "x" * 10_000) for n in range(120)))
        assert run(node, "INCR n", f"PANIC.ONCE set {turn}", "SCARD set") == [turn + 1, 1, turn + 1]
    wait_for_equal_replicas(node)
    assert "reloaded the state" in node.log() and node("DBSIZE") == 8 * 120 + 2


@pytest.mark.parametrize("policy", POLICIES, ids=POLICY_NAMES)
def test_an_entry_stops_its_partition_until_it_is_refused(make_cluster, panicking_binary, policy):
    cluster = make_cluster(binary=panicking_binary, env={"KEYPACT_RESIDENT_VALUE_BYTES": "0"})
    node = cluster.nodes[0]
    assert keyspace(node, f"CREATE app {policy}") == "OK" and node("SADD", "app:s\n", "kept") == 1
    # A replica that is still joining would never reach the entry, and the refusal would need FORCE.
    wait_for(lambda: not conditions(node), "all replicas")
    wait_for_equal_replicas(node)
    with node.connect() as bystander, node.connect() as culprit:
        culprit.send("PANIC.WRITE", "app:s\n", "lost")
        message = condition(node, "partition_stopped")
        assert r"(PANIC.WRITE 'app:s\n')" in message
        wait_for(lambda: "STOPPED" in str(node("GET", "app:other")), "an error")
        assert bystander("INCR", "n") == 1 and all(each.http("/ready")[0] == 200 for each in cluster.nodes)

        entry = entry_in(message)
        assert node("ACL", "SETUSER", "app", "on", ">secret", "~*", "+@all", "-@dangerous") == "OK"
        assert bystander("AUTH", "app", "secret") == "OK"
        assert bystander("KEYSPACE", "REFUSE", "app", entry).startswith("NOPERM")
        assert "has no entry" in keyspace(node, f"REFUSE default {entry}")
        wait_for(lambda: node.cli("keyspace", "refuse", "app", entry, check=False).returncode == 0, "the refusal")
        reply = culprit.read()
        assert is_internal(reply) or reply.startswith("UNCERTAIN")
        wait_for(lambda: bystander("SMEMBERS", "app:s\n") == [b"kept"], "the partition")
    wait_for_equal_replicas(node)
    node.kill()
    node.start().wait_ready()
    wait_for_equal_replicas(node)
    assert "partition_stopped" not in conditions(node) and metric(node, "contained_panics_total") == 0


def test_a_node_starts_with_a_stopped_partition(make_cluster, panicking_binary, tmp_path):
    [node] = make_cluster(1, binary=panicking_binary).nodes
    assert keyspace(node, "CREATE other") == "OK"
    with node.connect() as culprit:
        culprit.send("PANIC.WRITE", "private-key", "m")
        message = condition(node, "partition_stopped")
    node.kill()
    node.start()
    wait_for(lambda: node.http("/ready")[0] == 200, "readiness")
    assert condition(node, "partition_stopped") == message and node("INCR", "other:n") == 1
    node.cli("debug", "bundle", tmp_path / "bundle.tar.gz")
    with tarfile.open(tmp_path / "bundle.tar.gz") as bundle:
        text = b"".join(bundle.extractfile(member).read() for member in bundle if member.isfile())
    assert b"partition_stopped" in text and b"private-key" not in text
    assert keyspace(node, f"REFUSE default {entry_in(message)}") == "OK"
    wait_for(lambda: node("EXISTS", "private-key") == 0, "the partition")


@pytest.mark.parametrize(
    ("size", "policy"), [*((3, policy) for policy in POLICIES), (5, "REPLICAS 5")], ids=[*POLICY_NAMES, "five replicas"]
)
def test_a_leader_that_alone_fails_gives_way_and_its_entry_cannot_be_refused(
    make_cluster, panicking_binary, size, policy
):
    cluster = make_cluster(size, binary=panicking_binary)
    assert keyspace(cluster.nodes[0], f"CREATE app {policy}") == "OK"
    wait_for(lambda: not conditions(cluster.nodes[0]), "all replicas")
    wait_for_equal_replicas(cluster.nodes[0])
    leader = cluster.node(wait_for(lambda: layout(cluster.nodes[0], "app")[0]["leader"], "a leader"))
    other = next(node for node in cluster.nodes if node is not leader)
    with other.connect() as client:
        client.send("PANIC.AT", "app:k", leader.process.pid)
        entry = entry_in(condition(other, "replica_stopped"))
    wait_for(lambda: leader("SCARD", "app:k") == 1, "another leader")
    wait_for(lambda: leader("SET", "app:later", 1) == "OK", "a write")
    assert "has applied this entry" in keyspace(other, f"REFUSE app {entry} FORCE")
    leader.kill()
    leader.start().wait_ready()
    wait_for_equal_replicas(other)


def test_with_one_of_nine_nodes_down_a_refusal_needs_force(make_cluster, panicking_binary):
    cluster = make_cluster(9, binary=panicking_binary)
    assert keyspace(cluster.nodes[0], "CREATE app") == "OK"
    down = cluster.node(wait_for(lambda: layout(cluster.nodes[0], "app")[0]["leader"], "a leader"))
    node = next(each for each in reversed(cluster.nodes) if each is not down)
    down.kill()
    wait_for(lambda: node("SET", "app:kept", 1) == "OK", "another leader")
    with node.connect() as culprit:
        culprit.send("PANIC.WRITE", "app:k", "m")
        entry = entry_in(condition(node, "partition_stopped"))
    wait_for(lambda: f"node {down.id} has not reported" in keyspace(node, f"REFUSE app {entry}"), "the objection")
    wait_for(lambda: keyspace(node, f"REFUSE app {entry} FORCE") == "OK", "the refusal")
    down.start().wait_ready()
    wait_for_equal_replicas(node)
    assert node("EXISTS", "app:k", "app:kept") == 1


def test_a_change_and_a_followed_backup_survive_panics_with_one_clock_wrong(make_cluster, panicking_binary, tmp_path):
    cluster = make_cluster(binary=panicking_binary, start=False)
    node = cluster.nodes[0]
    [library] = Path("/usr/lib").glob("*/faketime/libfaketimeMT.so.1")
    cluster.nodes[1].env = {"LD_PRELOAD": str(library), "FAKETIME": "-10", "FAKETIME_DONT_FAKE_MONOTONIC": "1"}
    cluster.start()
    assert keyspace(node, "CREATE app") == "OK"
    add_ballast(node, "app", 16)
    wait_for_equal_replicas(node)
    with following(node, tmp_path / "backup", "--enable-feed") as backup, ThreadPoolExecutor() as pool:
        with node.connect() as culprit:
            culprit.send("PANIC.WRITE", "app:set", "refused")
            entry = entry_in(condition(node, "partition_stopped"))
        changed = pool.submit(change, node, "ALTER app PARTITIONS 3")
        wait_for(lambda: keyspace(node, "MOVES"), "the change to begin")
        wait_for(lambda: keyspace(node, f"REFUSE app {entry}") == "OK", "the refusal")
        for member in range(5):
            wait_for(lambda member=member: node("PANIC.ONCE", "app:set", member) in (0, 1), "a reload")
        changed.result()
        backup.covered()
        backup.stop()
    wait_for_equal_replicas(node)
    [restored] = make_cluster(1).nodes
    restored.cli("restore", tmp_path / "backup")
    assert sorted(restored("SMEMBERS", "app:set")) == [b"0", b"1", b"2", b"3", b"4"]
    assert restored("DBSIZE") == node("DBSIZE")
