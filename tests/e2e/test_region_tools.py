"""Regions in the server and the command line: settings, compression, Sentinel, `up`, `demo` and `advise`."""

import json
import os
import re
import shutil

import pytest
import test_tls as tls
from harness import Connection, keypact, up, wait_for


def metric(node, name):
    found = re.search(rf"^keypact_{name} (\S+)", node.http("/metrics")[1], re.MULTILINE)
    return found and float(found[1])


def as_json(node, *args):
    return json.loads(node.cli(*args, "--json").stdout)


def wait_for_regions(nodes):
    wait_for(lambda: all(len(node.status()["locations"]) == len(nodes) for node in nodes), "all regions")


def primary(node):
    named = node("SENTINEL", "GET-MASTER-ADDR-BY-NAME", "mymaster")
    return named and int(named[1])


@pytest.mark.parametrize(
    ("command", "error"),
    [
        ("serve --dir d --region a,b", "a region's name"),
        ("serve --dir d --edge", "edge needs a region"),
        ("up --regions us,none", "a region's name"),
        ("up --regions us,eu,ap --nodes 2", "3 names for 2 nodes"),
        ("up --rtt-ms 50", "--regions"),
        ("init --nodes 127.0.0.1:7001 --regions us,eu --out d", "one for each"),
        ("demo --regions us,eu", "a majority must remain"),
        ("advise --clients us,eu", "--region-rtt-ms us:eu=MS"),
        ("advise --clients us=nan", "not a number"),
        ("advise --clients sa --regions us,eu --rtt-ms 80", "region sa has no nodes"),
        ("advise --survive region", "--clients"),
    ],
)
def test_bad_input_is_refused_and_creates_nothing(tmp_path, command, error):
    done = keypact(*command.split(), check=False, cwd=tmp_path)
    assert done.returncode == 2 and error in done.stderr, done.stderr
    assert not list(tmp_path.iterdir())


def test_up_keeps_its_regions_through_a_restart_and_a_lost_directory(tmp_path):
    def regions(port):
        def region(offset):
            with Connection("127.0.0.1", port + offset) as client:
                return client("CONFIG", "GET", "keypact-region")[1]

        return [region(offset) for offset in range(4)]

    def status(port):
        return json.loads(keypact("status", "--port", port, "--json", check=False).stdout)

    with up(tmp_path, "--regions", "us,eu,ap", "--nodes", 4, "--rtt-ms", 30) as port:
        wait_for(lambda: [node["region"] for node in status(port)["nodes"]] == ["us", "eu", "ap", "us"], "regions")
    shutil.rmtree(tmp_path / "keypact-data/node-2")
    with up(tmp_path, port=port):
        wait_for(lambda: regions(port) == [b"us", b"eu", b"ap", b"us"], "node 2 to return in its region")
        wait_for(lambda: [trip["ms"] >= 25 for trip in status(port)["region_round_trips"]] == 3 * [True], "delays")


def test_up_restarts_with_nodes_that_have_left_the_catalog(tmp_path):
    def voters(port):
        groups = json.loads(keypact("status", "--port", port, "--json", check=False).stdout)["groups"]
        return len(groups[0]["members"])

    flags = ("--regions", "us,us,us,eu,ap", "--rtt-ms", 10)
    with up(tmp_path, *flags) as port:
        keypact("keyspace", "create", "orders", "--home", "us", "--survive", "region", "--port", port)
        wait_for(lambda: voters(port) == 3, "one voter in each region")
    with up(tmp_path, *flags, port=port), Connection("127.0.0.1", port + 2) as client:
        assert client("SET", "orders:1", 1) == "OK"


def test_the_regions_that_survive_are_ready_and_name_a_primary(make_cluster):
    *lost, eu, ap = nodes = make_cluster(5, init=("--regions", "us,us,us,eu,ap")).nodes
    wait_for_regions(nodes)
    assert eu("KEYSPACE", "CREATE", "orders", "HOME", "us", "SURVIVE", "region") == "OK"
    wait_for(lambda: [member["seat"] for member in eu.group("catalog")["members"]] == 3 * ["voter"], "three voters")
    for node in lost:
        node.kill()
    wait_for(lambda: eu("SET", "orders:1", 1) == "OK", "a failover")
    for node in (eu, ap):
        wait_for(lambda node=node: not any(row["alive"] for row in node.status()["nodes"][:3]), "us to be missed")
        wait_for(lambda node=node: node.http("/ready")[0] == 200 and primary(node) == node.port, "a local primary")
        assert node("SENTINEL", "CKQUORUM", "mymaster").startswith("OK")


@pytest.mark.parametrize(
    "replication",
    ["raft", *(pytest.param(name, marks=pytest.mark.long) for name in ("chain", "leader-follower", "gossip"))],
)
def test_the_demo_loses_a_region_and_no_write(replication):
    seen = json.loads(keypact("demo", "--regions", "--replication", replication, "--seconds", 3, "--json").stdout)
    assert seen["lost_region"] in ("us", "eu", "ap") and seen["lost"] == 0 and seen["acknowledged"] > 0
    assert seen["converged"] if replication == "gossip" else seen["verdict"] == "linearizable"


def test_values_cross_regions_compressed_and_whole_under_tls(make_cluster):
    us, eu, ap = nodes = make_cluster(init=("--regions", "us,eu,ap", "--tls"), start=False).nodes
    ap.configure(region_compression=False)
    tls.start(nodes)
    wait_for(lambda: len(json.loads(tls.call(us, "KEYPACT", "STATUS"))["locations"]) == 3, "all regions")
    wait_for(lambda: tls.metric(us, "peer_compression_input_bytes_total"), "compression to begin")
    value = os.urandom(100_000) + b"compressible " * 100_000

    def write():
        reply = tls.call(us, "SET", "k", value)
        return reply == "OK" and tls.metric(us, "peer_compression_input_bytes_total") > len(value)

    wait_for(write, "a compressed write")
    assert tls.call(eu, "GET", "k") == tls.call(ap, "GET", "k") == value
    before, after = (tls.metric(us, f"peer_compression_{side}_bytes_total") for side in ("input", "output"))
    assert 100_000 < after < before / 4
    assert tls.metric(ap, "peer_compression_input_bytes_total") == 0


def test_sentinel_stays_in_its_region_and_an_absent_edge_is_no_fault(make_cluster):
    cluster = make_cluster(4, init=("--regions", "us,eu,eu,shop"), start=False, cluster_clients=True)
    us, eu, other_eu, edge = cluster.nodes
    edge.configure(edge=True)
    wait_for_regions(cluster.start().nodes)
    wait_for(lambda: [primary(us), primary(edge)] == [us.port, edge.port], "local primaries")
    wait_for(lambda: primary(eu) == primary(other_eu) in (eu.port, other_eu.port), "one primary in eu")
    assert [len(node("SENTINEL", "REPLICAS", "mymaster")) for node in cluster.nodes] == [0, 1, 1, 0]
    assert b"region:shop\r\nedge:1\r\n" in edge("INFO", "keypact")

    wait_for(lambda: len(us.group("catalog")["members"]) == len(us.group()["members"]) == 3, "the edge to have no vote")
    assert us("KEYSPACE", "CREATE", "cart", "REPLICATION", "gossip") == "OK"
    edge.kill()
    wait_for(lambda: not us.status()["nodes"][3]["alive"], "the edge to be missed")
    us.wait_healthy()
    assert re.search(r"absent .* shop \(edge\)", us.cli("status").stdout)
    assert [row["edge"] for row in as_json(us, "node", "list")["nodes"]] == [False, False, False, True]
    assert as_json(us, "verify")["absent"] == [edge.id]
    assert as_json(us, "node", "can-stop", eu.id, "--wait", 30)["can_stop"]
    assert b"cmd=client|list" in us("CLIENT", "LIST")

    for node in (us, eu, other_eu):
        node.kill()
    edge.start()
    wait_for(lambda: primary(edge) == edge.port, "a lone edge to name itself")
    said = edge.cli("status", check=False).stderr
    assert "is offline" in said and "reads and writes of cart" in said, said
    assert "quorum" not in said and "recover" not in said and "majority" not in said, said


def test_flags_and_advice_place_a_keyspace(make_cluster):
    us, _, _, eu = nodes = make_cluster(4, init=("--regions", "us,us,us,eu"), simulated_rtt_ms=30).nodes
    wait_for_regions(nodes)
    flags = ["--home", "us", "--regions", "us,eu", "--survive", "zone", "--readers", "eu", "--max-staleness", 5000]
    us.cli("keyspace", "create", "shop", *flags)
    assert re.search(r"us +us, ?eu +zone +eu +5000", us.cli("keyspace", "info", "shop").stdout)
    wait_for(lambda: metric(eu, r"reader_staleness_seconds\S*") not in (None, float("inf")), "a reader's staleness")
    us.cli("keyspace", "alter", "shop", "--readers", "none")
    assert not as_json(us, "keyspace", "info", "shop")["readers"]

    assert [us("SET", "shop:1", 1), eu("GET", "shop:1")] == ["OK", b"1"]
    wait_for(lambda: metric(us, r'peer_round_trip_seconds\{peer="4",peer_region="eu"\}'), "a round trip")
    question = ("advise", "--keyspace", "shop", "--reads", "eventual")
    advice = as_json(us, *question, "--survive", "zone")
    [remote] = [row for row in advice["latencies"] if row["region"] == "eu"]
    assert remote["read_ms"] == 0 < remote["write_ms"]
    assert advice["command"] == "KEYSPACE ALTER shop READS stale READERS eu"
    assert us(*advice["command"].split()) == "OK"
    assert as_json(us, *question, "--survive", "zone")["command"] is None
    refused = us.cli(*question, "--survive", "region", check=False)
    assert refused.returncode == 1 and "three regions" in refused.stderr

    eu.stop()
    eu.configure(region="ue")
    eu.start()
    wait_for(lambda: "node 4 was in region eu" in us.cli("status", check=False).stderr, "a report of the wrong region")
    assert metric(us, r'health_conditions\{kind="placement_unmet"[^}]*keyspace="shop"[^}]*\}') == 1


def test_an_added_edge_joins_without_a_vote(tmp_path):
    with up(tmp_path, "--regions", "us,eu,ap", "--rtt-ms", 10) as port:

        def added():
            return json.loads(keypact("node", "list", "--json", "--port", port).stdout)["nodes"][3]

        keypact("node", "add", "--region", "shop", "--edge", "--port", port, cwd=tmp_path)
        wait_for(lambda: [group["seat"] for group in added()["groups"].values()] == [None, None], "no seat")
        assert (added()["region"], added()["edge"]) == ("shop", True)
