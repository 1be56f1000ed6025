"""`keypact recover`."""

import json
import shutil
import subprocess

import pytest
from etcd import Etcd
from harness import BINARY, keypact, wait_for
from sample_data import check_other_state, contents, create_keyspaces, fill, is_balanced, policies, run, transfers


def recover(*args):
    return json.loads(keypact("recover", "--yes", "--json", *args).stdout)


def refusal(*args, answer=""):
    done = keypact("recover", *args, input=answer, check=False)
    assert done.returncode == 2, done.stderr
    return done.stderr


def test_one_survivor_keeps_everything_and_refuses_old_members(cluster):
    first, second, survivor = cluster.nodes
    fill(first)
    expected = contents(first), policies(first)
    first.cli("verify")
    assert "stop its node first" in refusal("--config", survivor.config, "--yes")
    first.kill()
    survivor.stop()
    assert "node 2 seems to be running" in refusal("--config", survivor.config, "--yes")
    second.kill()
    assert "still hold every majority" in refusal("--dir", cluster.directory, "--yes")
    assert "not confirmed" in refusal("--config", survivor.config, answer="no\n")
    identity = (survivor.data / "identity").read_bytes()
    with subprocess.Popen([BINARY, "recover", "--yes", "--config", survivor.config], stderr=subprocess.PIPE) as killed:
        assert any(b"creating keyspace" in line for line in killed.stderr)
        killed.kill()
    assert "may be lost" in keypact("recover", "--config", survivor.config, "--force", input="yes\n").stdout
    assert identity in [path.read_bytes() for path in survivor.data.glob("before-recovery-*/identity")]
    survivor.start().wait_ready()
    assert wait_for(lambda: (contents(survivor), policies(survivor))) == expected
    check_other_state(survivor)
    first.start()
    wait_for(lambda: "belongs to another cluster" in first.log() + survivor.log())
    assert first("SET", "stray", 1).startswith("CLUSTERDOWN")
    assert [node["id"] for node in survivor.status()["nodes"]] == [3]


@pytest.mark.long
def test_two_of_five_survive_and_partitions_without_a_copy_are_listed(make_cluster):
    cluster = make_cluster(5)
    first = cluster.nodes[0]
    with first.connect() as c:
        run(c, "KEYSPACE CREATE solo REPLICAS 1 PARTITIONS 5", *(f"SET solo:{n} v" for n in range(200)))
    for node in cluster.nodes:
        node.kill()
    shutil.rmtree(cluster.node(5).directory)
    report = recover("--dir", cluster.directory, "--survivors", "1,4")
    assert (report["survivors"], report["missing"]) == ([1, 4], [2, 3, 5])
    assert report["cluster_id"] != report["old_cluster_id"]
    solo = [partition for partition in report["partitions"] if partition["keyspace"] == "solo"]
    assert sorted(partition["loss"] for partition in solo) == ["everything"] * 3 + ["nothing"] * 2
    cluster.nodes = [first, cluster.node(4)]
    cluster.start()
    assert 0 < first("DBSIZE") == sum(partition["keys"] for partition in solo) < 200
    with first.connect() as c:
        run(c, *(f"SET solo:{n} again" for n in range(200)))


def test_a_copy_from_another_host_supplies_newer_data(cluster):
    stale, current, lost = cluster.nodes
    assert stale("KEYSPACE", "CREATE", "g", "REPLICATION", "gossip") == "OK"
    stale.stop()
    for key in ("g:new", "new"):
        wait_for(lambda key=key: current("SET", key, 1) == "OK")
    current.kill()
    lost.kill()
    recover("--dir", stale.data, "--from", current.data, "--force")
    stale.start().wait_ready()
    assert [stale("GET", "g:new"), stale("GET", "new")] == [b"1", b"1"]


def test_a_copy_of_a_removed_node_does_not_bring_back_deleted_gossip_keys(cluster):
    survivor, lost, removed = cluster.nodes
    assert survivor("KEYSPACE", "CREATE", "g", "REPLICATION", "gossip", "PARTITIONS", 1) == "OK"
    assert removed("SET", "g:deleted", 1) == "OK"
    wait_for(lambda: survivor("GET", "g:deleted") == b"1")
    removed.stop()
    wait_for(lambda: survivor("SET", "elected", 1) == "OK")
    wait_for(lambda: survivor.cli("node", "remove", "3", check=False).returncode == 0)
    assert [survivor("DEL", "g:deleted"), survivor("SET", "g:kept", 1)] == [1, "OK"]
    # The second view lacks the node, and the third forgets its write.
    wait_for(lambda: "gossip view 3" in survivor.log() + lost.log())
    wait_for(lambda: survivor.cli("verify", check=False).returncode == 0)
    survivor.stop()
    lost.kill()
    recover("--dir", survivor.data, "--from", removed.data, "--force")
    survivor.start().wait_ready()
    assert [survivor("GET", "g:deleted"), survivor("GET", "g:kept")] == [None, b"1"]


def with_an_edge(make_cluster):
    """Two nodes and an edge that no longer votes."""
    cluster = make_cluster(3, init=("--regions", "us,us,ship"), start=False)
    first, _, edge = cluster.nodes
    edge.configure(edge=True)
    cluster.start()
    wait_for(lambda: len(first.group("catalog")["members"]) == len(first.group()["members"]) == 2, "two voters")
    return cluster


def test_an_edge_supplies_its_offline_writes_to_partitions_that_it_has_missed(make_cluster):
    cluster = with_an_edge(make_cluster)
    survivor, lost, edge = cluster.nodes
    assert survivor("KEYSPACE", "CREATE", "g", "REPLICATION", "gossip") == "OK"
    wait_for(lambda: any(group["name"] == "g" for group in edge.status()["groups"]), "the edge's replica")
    with edge.connect() as c:
        run(c, "SET g:deleted-offline 1", "SET g:deleted-later 1", "INCRBY g:count 1")
    wait_for(lambda: survivor("KEYSPACE", "MOVES") == [] and survivor.cli("verify", check=False).returncode == 0)
    for node in (survivor, lost):
        node.stop()
    with edge.connect() as c:
        run(c, "DEL g:deleted-offline", "INCRBY g:count 10", *(f"SET g:{n} offline" for n in range(20)))
    edge.stop()
    for node in (survivor.start(), lost.start()):
        node.wait_ready()
    for partitions in (2, 3):
        survivor.cli("keyspace", "alter", "g", "--partitions", partitions)
    assert [survivor("DEL", "g:deleted-later"), survivor("INCRBY", "g:count", 100)] == [1, 101]
    survivor.stop()
    lost.kill()
    report = recover("--config", survivor.config, "--from", edge.data, "--force")
    survivor.start().wait_ready()
    assert [survivor("GET", "g:count"), survivor("EXISTS", "g:deleted-offline", "g:deleted-later")] == [b"111", 0]
    assert survivor("DBSIZE") == sum(partition["keys"] for partition in report["partitions"]) == 21


@pytest.mark.parametrize("count", [1, 2], ids=["alone", "beside-a-voter"])
def test_an_edge_becomes_a_member_of_the_new_cluster(make_cluster, count):
    cluster = with_an_edge(make_cluster)
    first, _, edge = cluster.nodes
    with first.connect() as c:
        run(c, "KEYSPACE CREATE r REPLICAS 2 READERS ship READS stale", "SET r:k v")
    wait_for(lambda: any(group["name"] == "r" for group in edge.status()["groups"]), "the edge's reader")
    wait_for(lambda: first("GET", "r:k") == b"v" and edge.group("r")["applied"] == first.group("r")["applied"])
    for node in reversed(cluster.nodes):
        node.stop()
    cluster.nodes = [edge, first][:count]
    recover(*(word for node in cluster.nodes for word in ("--config", node.config)))
    cluster.start()
    assert wait_for(lambda: edge("GET", "r:k")) == b"v"
    wait_for(lambda: edge("SET", "r:k", "new") == "OK")


def test_a_partition_with_too_few_replicas_for_its_acks_is_reported_as_lost(make_cluster):
    lost, removed, survivor = make_cluster(3, init=("--regions", "us,us,eu")).nodes
    create = "KEYSPACE CREATE lf REPLICATION leader-follower ACKS 1 REGIONS us"
    wait_for(lambda: lost(*create.split()) == "OK", "the regions")
    assert lost("SET", "lf:k", "v") == "OK"
    removed.stop()
    wait_for(lambda: lost.cli("node", "remove", removed.id, check=False).returncode == 0)
    wait_for(lambda: all(move[1] != b"lf" for move in survivor("KEYSPACE", "MOVES")), "the replica to leave")
    wait_for(lambda: len(survivor.status()["nodes"]) == 2, "the survivor to learn of the removal")
    survivor.stop()
    lost.kill()
    [found] = [it for it in recover("--config", survivor.config, "--dry-run")["partitions"] if it["keyspace"] == "lf"]
    assert (found["replicas"], found["survivors"], found["loss"]) == (1, [], "everything")


def test_a_survivor_that_has_missed_a_rise_of_acks_is_reported_to_lack_writes(make_cluster):
    lost, stale, informed = make_cluster(3, init=("--regions", "us,us,eu")).nodes
    for name, policy in {"lf": "leader-follower ACKS 0", "g": "gossip ACKS 0", "same": "gossip ACKS 1"}.items():
        create = f"KEYSPACE CREATE {name} REPLICATION {policy} REGIONS us"
        wait_for(lambda create=create: lost(*create.split()) == "OK", "the regions")
        wait_for(lambda name=name: stale("SET", f"{name}:early", 1) == "OK", "the replicas")
    stale.stop()
    for name in ("lf", "g"):
        wait_for(lambda name=name: lost("SET", f"{name}:missed", 1) == "OK", "a leader")
        wait_for(lambda name=name: informed("KEYSPACE", "ALTER", name, "ACKS", 1) == "OK", "the catalog")
    informed.stop()
    lost.kill()
    report = recover("--config", informed.config, "--from", stale.data, "--dry-run")
    losses = {it["keyspace"]: it["loss"] for it in report["partitions"]}
    assert [losses["lf"], losses["g"], losses["same"]] == ["recent_writes", "recent_writes", "nothing"]


@pytest.mark.parametrize(("saved", "loss"), [(0, "everything"), (1, "recent_writes")])
def test_the_writes_that_a_killed_survivor_had_only_in_memory_are_reported(node, saved, loss):
    assert node("KEYSPACE", "CREATE", "lf", "REPLICATION", "leader-follower", "DURABILITY", "none") == "OK"
    if saved:
        assert node("SET", "lf:saved", 1) == "OK"
        node.stop()
        node.start().wait_ready()
    wait_for(lambda: node("SET", "lf:unsaved", 1) == "OK")
    node.kill()
    report = recover("--config", node.config, "--dry-run")
    assert [(it["keys"], it["loss"]) for it in report["partitions"] if it["keyspace"] == "lf"] == [(saved, loss)]
    assert any("'lf' has DURABILITY none" in warning for warning in report["warnings"])


def test_the_partial_data_of_an_unfinished_restore_is_refused(node):
    assert node("BACKUP", "RESTORE", "keypact-backup-1") == "OK"
    node.stop()
    assert "a restore was unfinished" in refusal("--config", node.config, "--yes")


def test_transactions_in_doubt_stay_whole(cluster):
    survivor = cluster.nodes[0]
    create_keyspaces(survivor)
    with transfers(cluster.nodes):
        assert survivor("KEYSPACE", "DROP", "gossip") == "OK"
        survivor.cli("verify")
        for node in cluster.nodes:
            node.kill()
    report = recover("--config", survivor.config)
    print(report["transactions"])
    survivor.start().wait_ready()
    # Only a survivor that lagged by over a second has partial transactions, and they must be listed.
    assert is_balanced(survivor) == all(found["outcome"] != "partial" for found in report["transactions"])
    assert survivor("TXN", "LIST") == []


@pytest.mark.long
@pytest.mark.parametrize("keeps_etcd", [True, False])
def test_a_cluster_whose_catalog_was_in_etcd(make_cluster, tmp_path, keeps_etcd):
    with Etcd(tmp_path / "etcd") as etcd:
        node = make_cluster(1, init=["--catalog", etcd.url]).nodes[0]
        with node.connect() as c:
            run(c, "KEYSPACE CREATE chain REPLICATION chain", "SET chain:k v", "ACL SETUSER ada on")
        node.kill()
        if not keeps_etcd:
            etcd.kill()
            node.config.write_text(node.config.read_text().replace("\ncatalog =", "\n# catalog ="))
        recover("--config", node.config)
        node.start()
        wait_for(lambda: node("GET", "chain:k") == b"v")
        assert b"ada" in node("ACL", "USERS")
