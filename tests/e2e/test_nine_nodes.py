"""Clusters of nine, in which nodes 6 to 9 have no vote in the catalog and no replica of `default`."""

import json
import os
import shutil
import signal

import pytest
import redis
from conftest import cluster_factory
from harness import Connection, keypact, up, wait_for
from nine_nodes import CASES, OTHERS, VOTERS, Situation, commands
from sample_data import check_other_state, contents, fill, policies, run

long = pytest.mark.long
GROUPS = "catalog", "default"

# The node that is asked, and the one that is down.
SITUATIONS = {"no vote": (9, None), "voter": (2, None), "no vote, voter down": (9, 1), "voter, other down": (2, 8)}
# The gate runs these cases, in the first situation.
QUICK = ["status", "verify", "node_lists", "can_stop", "transfer", "keyspaces", "feed", "backup"]
# These commands create a cluster or need it stopped, so each has a test of its own below.
OWN_CLUSTER = {
    "up": "test_up_keeps_a_removed_node_running_while_a_partition_needs_it",
    "init": "test_a_node_without_a_vote_gets_a_certificate",
    "cert": "test_a_node_without_a_vote_gets_a_certificate",
    "recover": "test_recovery_from_nodes_without_a_vote",
    "demo": "test_the_demo_refuses_more_regions_than_default_can_have_replicas",
}
# These commands neither use a cluster nor let the user choose the size of one, apart from simulated ones.
NO_CLUSTER = ["runbook", "sim", "lab compare", "lab claims", "lab cap", "lab calibrate", "check", "completions", "man"]
NO_CLUSTER += ["bench", "changes", "context set", "context use", "context list", "context delete", "redis-server"]


@pytest.fixture(scope="module")
def nine(tmp_path_factory):
    with cluster_factory(tmp_path_factory) as make:
        yield make(9)


def is_healthy(node):
    return node.cli("status", "--check", check=False).returncode == 0


@pytest.fixture
def situation(request, nine, tmp_path):
    asked, down = SITUATIONS[request.param]
    s = Situation(nine, nine.node(asked), down and nine.node(down), tmp_path)
    wait_for(lambda: is_healthy(s.asked), "a healthy cluster", timeout=60)
    if s.down:
        if down in VOTERS:
            s.down.lead()
        s.down.kill()

        def has_failed_over():
            alive = {row["node"]: row["alive"] for row in s.json("keyspace", "nodes")}
            return not alive[down] and s.json("status")["health"]["unavailable_partitions"] == 0

        wait_for(lambda: s.asked.cli("status", check=False).returncode == 0, "a new leader of default")
        wait_for(lambda: isinstance(s.asked("KEYSPACE", "NODES"), list) and has_failed_over(), "the failover")
    yield s
    nine.start()
    for name in set(policies(s.asked)) - {b"default"}:
        assert s.asked("KEYSPACE", "DROP", name) == "OK"
    # A rebalance may have moved a replica of `default` to a node that the next case expects to have none.
    if any(replica["node"] in OTHERS for replica in s.layout("default")[0]["replicas"]):
        for flags in (), ("--cancel",):
            for node in OTHERS:
                s.asked.cli("node", "drain", node, *flags)


def test_every_command_is_covered():
    covered = [name for names, _ in CASES.values() for name in names]
    assert sorted(commands()) == sorted([*covered, *OWN_CLUSTER, *NO_CLUSTER])
    assert set(OWN_CLUSTER.values()) <= set(globals()) and set(QUICK) <= set(CASES)


@pytest.mark.parametrize(
    ("situation", "case"),
    [
        pytest.param(situation, case, marks=[] if situation == "no vote" and case in QUICK else long)
        for situation in SITUATIONS
        for case in CASES
    ],
    indirect=["situation"],
)
def test_command(situation, case):
    CASES[case][1](situation)


def test_a_node_without_a_vote_reports_the_leaders(nine):
    node = nine.node(9)
    for voter in nine.node(4), nine.node(3):
        voter.lead()

        def leaders():
            status = node.status()
            named = [row["id"] for row in status["nodes"] if row["role"] == "leader"]
            return named, [(group["name"], group["leader"]) for group in status["groups"] if group["name"] in GROUPS]

        wait_for(lambda voter=voter: leaders() == ([voter.id], [("catalog", voter.id)]), f"{voter} to be named")
        assert f"group_catalog:term={voter.group('catalog')['term']},leader={voter.id}," in node("INFO").decode()
        assert f'keypact_group_leader{{group="catalog"}} {voter.id}\n' in node.http("/metrics")[1]
        assert node("SENTINEL", "GET-MASTER-ADDR-BY-NAME", "mymaster")[1] == str(voter.port).encode()
        assert node("CLUSTER", "SLOTS")[0][2][1] == voter.port
        assert node("KEYPACT", "NODE", "REMOVE", 8).startswith(f"NOTLEADER {voter.id} ")
    assert [member["node"] for member in node.group("catalog")["members"]] == VOTERS
    assert 'group="default"' not in node.http("/metrics")[1]
    assert len(json.loads(node.http("/console/api/cluster")[1])["nodes"]) == 9
    for view in "health", "nodes", "keyspaces", "info/default":
        assert node.http(f"/console/api/{view}")[0] == 200, view


@long
def test_a_node_without_a_replica_is_not_ready_while_default_has_no_quorum(make_cluster):
    cluster = make_cluster(9)
    node = cluster.node(9)
    for voter in cluster.nodes[:3]:
        voter.kill()
    wait_for(lambda: node.http("/ready") == (503, "keyspace default has no reachable leader\n"), "/ready to fail")
    assert node("SENTINEL", "CKQUORUM", "mymaster").startswith("NOQUORUM")
    wait_for(lambda: node("SENTINEL", "GET-MASTER-ADDR-BY-NAME", "mymaster") is None, "no primary to be named")
    cluster.node(1).start()
    node.wait_ready()


@long
def test_up_keeps_a_removed_node_running_while_a_partition_needs_it(tmp_path):
    with up(tmp_path, "--nodes", 9) as port, Connection("127.0.0.1", port) as client:
        run(client, "KEYSPACE CREATE pair REPLICAS 2", "SET pair:k 1")
        (partition,) = json.loads(keypact("keyspace", "info", "pair", "--json", "--port", port).stdout)["layout"]
        removed, partner = (replica["node"] for replica in partition["replicas"])
        assert {removed, partner} <= set(OTHERS)
        with redis.Redis("127.0.0.1", port + partner - 1) as other:
            process = other.info()["process_id"]
        # The replica cannot be replaced while the other one is paused.
        os.kill(process, signal.SIGSTOP)
        try:
            waited = keypact("node", "remove", removed, "--timeout", 3, "--port", port, check=False)
        finally:
            os.kill(process, signal.SIGCONT)
        assert waited.returncode == 2 and "keyspace pair still needs it" in waited.stderr
        keypact("node", "remove", removed, "--port", port)
        wait_for(lambda: list(tmp_path.glob(f"keypact-data/removed-node-{removed}-*")), "the node to be stopped")
        wait_for(lambda: client("GET", "pair:k") == b"1", "the partition to serve")


@long
def test_a_node_without_a_vote_gets_a_certificate(make_cluster):
    cluster = make_cluster(9, start=False, init=["--tls"])
    last, tls = cluster.node(9), cluster.node(9).directory / "tls"
    before = (tls / "node.crt").read_bytes()
    keypact("cert", "--dir", cluster.directory, "--host", last.host, "--out", tls)
    assert (tls / "node.crt").read_bytes() != before
    for node in cluster.nodes:
        node.start()
    flags = "--check", "--cacert", tls / "ca.crt"
    wait_for(lambda: last.cli("status", *flags, check=False).returncode == 0, "a healthy cluster", timeout=60)


def test_the_demo_refuses_more_regions_than_default_can_have_replicas():
    refused = keypact("demo", "--regions=a,b,c,d,e,f,g,h,i", check=False)
    assert refused.returncode == 2 and "3 to 7" in refused.stderr


@long
def test_a_removed_node_without_a_vote_gives_up_the_partitions_that_it_leads(make_cluster):
    cluster = make_cluster(9)
    first = cluster.node(1)
    with first.connect() as c:
        run(c, "KEYSPACE CREATE k", "SET k:a 1")

    def partition():
        return json.loads(first.cli("keyspace", "info", "k", "--json").stdout)["layout"][0]

    removed = next(replica["node"] for replica in partition()["replicas"] if replica["node"] in OTHERS)
    first.cli("keyspace", "failover", "k", "--to", removed)
    first.cli("node", "remove", removed)
    wait_for(lambda: first("SET", "k:b", 2) == "OK", "another leader")
    wait_for(lambda: removed not in [replica["node"] for replica in partition()["replicas"]], "a new replica")
    assert first("GET", "k:a") == b"1" and cluster.node(removed).running


@long
def test_a_backup_is_restored_through_a_node_without_a_vote(make_cluster, tmp_path):
    source = make_cluster(9)
    fill(source.node(9))
    source.node(9).cli("verify")
    expected = contents(source.node(9)), policies(source.node(9))
    source.node(9).cli("backup", tmp_path / "backup")
    for node in source.nodes:
        node.kill()
    target = make_cluster(9).node(8)
    target.cli("restore", tmp_path / "backup")
    target.cli("verify")
    assert (contents(target), policies(target)) == expected
    check_other_state(target)


@long
@pytest.mark.parametrize("survivors", [OTHERS, [5, *OTHERS]], ids=["no voter", "one voter"])
def test_recovery_from_nodes_without_a_vote(make_cluster, survivors):
    cluster = make_cluster(9)
    last = cluster.node(9)
    with last.connect() as c:
        run(c, "KEYSPACE CREATE wide REPLICAS 7", "SET wide:k 1", "SET plain 1", "ACL SETUSER ada on >secret")
    last.cli("verify")
    for node in cluster.nodes:
        node.kill()
    flags = "--dir", cluster.directory, "--survivors", ",".join(map(str, survivors))
    report = json.loads(keypact("recover", "--yes", "--json", *flags).stdout)
    (default,) = [row for row in report["partitions"] if row["keyspace"] == "default"]
    assert default["survivors"] == [n for n in survivors if n in VOTERS]
    cluster.nodes = [cluster.node(n) for n in survivors]
    cluster.start()
    assert [last("GET", "wide:k"), last("GET", "plain")] == [b"1", b"1" if 5 in survivors else None]
    assert last("AUTH", "ada", "secret") == "OK"


@long
def test_a_node_without_a_vote_replaces_a_voter_that_is_drained_or_removed(make_cluster):
    cluster = make_cluster(9)
    last = cluster.node(9)
    assert last("SET", "k", 1) == "OK"

    def voters(group):
        rows = json.loads(last.cli("node", "list", "--json").stdout)["nodes"]
        return {row["id"] for row in rows if row["groups"][group]["seat"] == "voter"}

    last.cli("node", "drain", 1)
    cluster.node(2).kill()
    shutil.rmtree(cluster.node(2).directory)
    last.cli("node", "remove", 2)
    for group in GROUPS:
        wait_for(lambda g=group: len(found := voters(g)) == 5 and not found & {1, 2}, f"five voters in {group}", 60)
    successor = cluster.node(max(voters("catalog") & voters("default") | {3}))
    successor.lead()
    wait_for(lambda: cluster.node(1).group("catalog")["leader"] == successor.id, "the former voter to follow")
    wait_for(lambda: is_healthy(cluster.node(1)), "a healthy cluster", timeout=60)
    cluster.node(1).cli("verify")
    assert cluster.node(1)("GET", "k") == b"1"
