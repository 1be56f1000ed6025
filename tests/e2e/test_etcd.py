"""Clusters whose catalog is in a real etcd."""

import hashlib
import json
import shutil
import subprocess
from concurrent.futures import ThreadPoolExecutor

import pytest
from etcd import Etcd
from harness import Connection, keypact, up, wait_for
from joining import FlagNode, address, wait_for_voters
from ports import free_port


@pytest.fixture
def etcd(tmp_path):
    with Etcd(tmp_path / "etcd") as etcd:
        yield etcd


def create(node, name, *options):
    wait_for(lambda: node("KEYSPACE", "CREATE", name, *options) in ("OK", f"ERR keyspace '{name}' already exists"))
    wait_for(lambda: b"active" in node("KEYSPACE", "INFO", name))


def writes(node, *keys):
    for key in keys:
        wait_for(lambda key=key: node("SET", key, "v") == "OK", f"a write of {key}")


@pytest.mark.long
def test_the_catalog_outlives_its_leader_and_reaches_a_new_node_after_compaction(etcd, make_cluster, tmp_path):
    cluster = make_cluster(init=["--catalog", etcd.url])
    first, second, _ = cluster.nodes
    create(first, "chained", "REPLICATION", "chain")
    first.lead()
    first.kill()
    writes(second, "chained:k")
    wait_for(lambda: len(etcd.keys("/state/nodes/")) == 2, "the lease to expire")
    scripts = [f"return 0 --{'x' * 900_000}", *(f"return {n}" for n in range(1, 520))]
    digests = [hashlib.sha1(script.encode()).hexdigest() for script in scripts]
    with ThreadPoolExecutor(40) as pool:
        list(pool.map(lambda script: wait_for(lambda: isinstance(second("SCRIPT", "LOAD", script), bytes)), scripts))
    wait_for(lambda: len(etcd.keys("/log/")) < 512 and etcd.keys("/parts/"), "a snapshot in parts")
    etcd("compact", json.loads(etcd("get", "x", "-w", "json"))["header"]["revision"])
    first.start()
    flags = ["--join", address(second), "--join-token", second.cli("node", "token").stdout]
    assert f"--catalog {etcd.url}" in FlagNode(tmp_path / "new", free_port(), *flags).refusal()
    with FlagNode(tmp_path / "new", free_port(), *flags, "--catalog", etcd.url) as new:
        for node in first, new:
            wait_for(lambda node=node: node("SCRIPT", "EXISTS", *digests) == [1] * len(digests))
        wait_for_voters(new, 4)
        second.cli("node", "drain", 1)
        second.cli("node", "remove", 1)
        wait_for(lambda: new("GET", "chained:k") == b"v")


def test_watches_and_leases_work_through_the_grpc_proxy(etcd, make_cluster):
    port = free_port()
    flags = [f"--endpoints=127.0.0.1:{etcd.ports[0]}", f"--listen-addr=127.0.0.1:{port}"]
    command = ["etcd", "grpc-proxy", "start", *flags, f"--advertise-client-url=127.0.0.1:{port}"]

    def leases():
        found = etcd("get", "/", "--prefix", "-w", "json")
        return {pair["lease"] for pair in json.loads(found)["kvs"] if "lease" in pair}

    with subprocess.Popen(command, cwd=etcd.directory) as proxy:
        try:
            wait_for(lambda: Connection("127.0.0.1", port), "the proxy").close()
            node = make_cluster(1, init=["--catalog", f"etcd://127.0.0.1:{port}"]).nodes[0]
            create(node, "chained", "REPLICATION", "chain")
            writes(node, "chained:k")
            # The node's lease outlives one that is longer and is never renewed.
            own, idle = leases(), etcd("lease", "grant", 3).split()[1]
            wait_for(lambda: idle not in etcd("lease", "list"), "the idle lease to expire")
            assert leases() == own and len(own) == 1
        finally:
            proxy.kill()


def test_raft_serves_without_etcd_and_an_emptied_etcd_is_refused(etcd, make_cluster):
    node = make_cluster(1, init=["--catalog", etcd.url], hold_ms=300).nodes[0]
    create(node, "followed", "REPLICATION", "leader-follower")
    etcd.kill()
    wait_for(lambda: node("SET", "followed:k", "v").startswith("CLUSTERDOWN"), "the role lease to end")
    node.kill()
    writes(node.start(), "k")
    assert node("KEYSPACE", "CREATE", "other").startswith("CLUSTERDOWN")
    original = etcd.directory.rename(etcd.directory.with_name("original"))
    etcd.directory.mkdir()
    etcd.start()
    wait_for(lambda: "etcd has lost catalog entries" in node.log())
    assert not etcd.keys("/log/")
    etcd.kill()
    shutil.rmtree(etcd.directory)
    original.rename(etcd.directory)
    etcd.start()
    writes(node, "followed:k")
    node.kill()
    node.config.write_text(node.config.read_text().replace("\ncatalog =", "\n# catalog ="))
    assert node.start().process.wait(60) == 2 and "keeps it in etcd" in node.log()


def test_the_write_ahead_log_is_released(etcd, make_cluster):
    sizes = {"segment_bytes": 65536, "log_bytes": 262144, "checkpoint_after_bytes": 65536}
    node = make_cluster(1, init=["--catalog", etcd.url], **sizes).nodes[0]
    oldest = min(node.data.glob("wal-0*"))
    wait_for(lambda: node("SET", "k", "v" * 30_000) == "OK" and not oldest.exists(), "the first log file to go")
    node.kill()
    assert node.start().wait_ready()("STRLEN", "k") == 30_000


def test_tls_and_a_user_limited_to_the_prefix(tmp_path):
    keypact("init", "--tls", "--nodes", "127.0.0.1:7001", "--out", tmp_path / "certificates")
    tls = tmp_path / "certificates/node-1/tls"
    with Etcd(tmp_path / "etcd", tls=tls) as etcd:
        for command in [
            "user add root:root",
            "user add shop:hunter2",
            "role add shop",
            "role grant-permission shop --prefix readwrite /shop/",
            "user grant-role shop shop",
            "auth enable",
        ]:
            etcd(*command.split())
        etcd.login = ["--user=root:root"]
        good = {"": f"{etcd.url}/shop", "-user": "shop", "-password": "hunter2"}
        good |= {"-ca": tls / "ca.crt", "-cert": tls / "node.crt", "-key": tls / "node.key"}

        def flags(changes):
            return [f"--catalog{name}={value}" for name, value in (good | changes).items() if value]

        for changes, reason in [
            ({"-password": "wrong"}, "authentication failed"),
            ({"": etcd.url}, "permission denied"),
            ({"-cert": None, "-key": None}, "cannot use etcd"),
            ({"-ca": tls / "node.crt"}, "certificate"),
        ]:
            assert reason in FlagNode(tmp_path / "refused", free_port(), "--bootstrap", *flags(changes)).refusal()
        with up(tmp_path, "--nodes", 1, *flags({})) as port, Connection("127.0.0.1", port) as node:
            create(node, "chained", "REPLICATION", "chain")
            writes(node, "chained:k")
            assert etcd.keys("/state/leader")[0].startswith("/shop/")
        assert "hunter2" not in (tmp_path / "keypact-data/node-1/node.log").read_text()


@pytest.mark.long
def test_any_one_etcd_member_may_die(make_cluster, tmp_path):
    with Etcd(tmp_path / "etcd", 3) as etcd:
        node = make_cluster(init=["--catalog", etcd.url]).nodes[0]
        for port in etcd.ports:
            etcd.kill(port)
            create(node, f"k{port}", "REPLICATION", "chain")
            writes(node, f"k{port}:k")
            etcd.start()
