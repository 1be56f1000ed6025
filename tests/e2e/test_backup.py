"""`keypact backup` and `keypact restore`. The S3 test needs SeaweedFS's `weed` on PATH."""

import json
import os
import random
import subprocess
import threading
from http.client import HTTPConnection
from http.server import BaseHTTPRequestHandler, HTTPServer

import pytest
from followed_backup import following, ranges
from harness import BINARY, Error, keypact, wait_for
from joining import FlagNode, address
from ports import free_port
from sample_data import check_other_state, contents, create_keyspaces, fill, is_balanced, policies, run, transfers

FORMAT = "keypact-backup-1"
NO_ROOTS = {"SSL_CERT_FILE": "/dev/null", "SSL_CERT_DIR": "/nonexistent"}


def info(node, field):
    reply = node("BACKUP", "INFO")
    return reply[reply.index(field) + 1]


def stream(backup):
    return b"".join(path.read_bytes() for path in sorted(backup.glob("*.kpb")))


def back_up_strings(node, target, *flags, count=2000):
    with node.connect() as c:
        run(c, *(f"SET key:{n} {n:0200}" for n in range(count)))
    node.cli("backup", target, *flags)


def test_everything_is_restored_into_a_smaller_and_a_larger_cluster(cluster, make_cluster, tmp_path):
    source = cluster.nodes[0]
    fill(source)
    assert source("KEYSPACE", "ALTER", "range", "REPLICAS", 3) == "OK"
    expected = contents(source), policies(source)
    assert json.loads(cluster.nodes[1].cli("backup", tmp_path, "--json").stdout)["keys"] == len(expected[0])
    for size in (1, 4):
        target = make_cluster(size)
        assert ("REPLICAS 3 becomes auto" in target.nodes[0].cli("restore", tmp_path).stderr) == (size == 1)
        assert (contents(target.nodes[-1]), policies(target.nodes[-1])) == expected
        check_other_state(target.nodes[-1])
        assert json.loads(target.nodes[0].cli("verify", "--json").stdout)["catalog"]["result"] == "equal"


def test_an_edge_counts_only_for_the_replicas_of_gossip(make_cluster, tmp_path):
    source = make_cluster(2).nodes[0]
    with source.connect() as c:
        run(c, "KEYSPACE CREATE order REPLICAS 2", "KEYSPACE CREATE cart REPLICATION gossip REPLICAS 2")
        run(c, "KEYSPACE CREATE log REPLICATION leader-follower ACKS 1", "SET order:1 v")
    source.cli("backup", tmp_path / "backup")
    node = make_cluster(1, region="core").nodes[0]
    joining = ["--join", address(node), "--join-token", node.cli("node", "token").stdout.strip()]

    def has_edge():
        return any(row["edge"] for row in json.loads(node.cli("node", "list", "--json").stdout)["nodes"])

    with FlagNode(tmp_path / "edge", free_port(), "--edge", "--region", "ship", *joining):
        wait_for(has_edge, "the edge to join")
        printed = node.cli("restore", tmp_path / "backup").stderr
        assert "'order': REPLICAS 2 becomes auto" in printed and "'log': ACKS 1 becomes 0" in printed
        assert "'cart':" not in printed and node("GET", "order:1") == b"v"


@pytest.mark.long
def test_the_largest_values_are_restored_into_another_partitioning(node, make_cluster, tmp_path):
    large = random.randbytes(16 << 20)
    with node.connect() as c:
        run(c, "KEYSPACE CREATE g REPLICATION gossip", ("SET", "g:large", large), ("SET", "large", large))
        run(c, ("RENAME", "large", "k" * 200_000), ("RPUSH", "list", "a", large), ("RPUSH", "list", large))
    node.cli("backup", tmp_path, "--rate", 0)
    target = make_cluster(1, init=("--partitions", "4")).nodes[0]
    assert "keeps this cluster's" in target.cli("restore", tmp_path).stderr
    is_equal = contents(target) == contents(node)
    assert is_equal


def test_no_transaction_is_cut_in_half(cluster, node, tmp_path):
    create_keyspaces(cluster.nodes[0])
    with transfers(cluster.nodes) as commits:
        for n in range(4):
            cluster.nodes[n % 3].cli("backup", tmp_path / str(n))
            commits.clear()
            wait_for(lambda: len(commits) > 20, "transfers to continue")
    for backup in tmp_path.iterdir():
        node.cli("restore", backup)
        assert is_balanced(node)
        assert node("FLUSHALL") == "OK"


def test_refusals_change_nothing(node, tmp_path):
    back_up_strings(node, tmp_path)
    assert "already holds a backup" in node.cli("backup", tmp_path, check=False).stderr
    assert "not empty" in node.cli("restore", tmp_path, check=False).stderr
    assert "no unfinished restore" in node.cli("restore", "--abort", check=False).stderr
    assert (node("DBSIZE"), node("FLUSHALL")) == (2000, "OK")
    for path in list(tmp_path.iterdir()):
        good = path.read_bytes()
        path.unlink()
        for replacement in (good[:-1], good[:99] + bytes([good[99] ^ 1]) + good[100:], good):
            done = node.cli("restore", tmp_path, check=False)
            assert done.returncode == 1 and path.name in done.stderr
            path.write_bytes(replacement)
    assert node("DBSIZE") == 0 and "restore has started" not in node.log()
    keypact("restore", tmp_path, "--check")


@pytest.mark.parametrize("database", [0, 1])
def test_a_gossip_keyspace_that_would_get_other_keys_is_refused_at_the_start(node, tmp_path, database):
    with node.connect() as c:
        run(c, "SET cart:1 v", "SELECT 2", "SET likes:1 v", f"SWAPDB 0 {database}")
        node.cli("backup", tmp_path)
        run(c, "FLUSHALL", f"SWAPDB 0 {database}")
        run(c, "KEYSPACE CREATE cart REPLICATION gossip", "KEYSPACE CREATE likes REPLICATION gossip")
        before = policies(node)
        done = node.cli("restore", tmp_path, check=False)
        assert (node("DBSIZE"), policies(node)) == (0, before), done.stderr
        assert done.returncode == 2 and "gossip keyspace: cart. Nothing was restored" in done.stderr
        run(c, "KEYSPACE DROP cart")
        node.cli("restore", tmp_path)
        assert run(c, f"SELECT {database}", "GET cart:1") == ["OK", b"v"] and b"likes" in policies(node)


def test_a_restore_without_the_permission_says_that_nothing_was_restored(node, tmp_path):
    back_up_strings(node, tmp_path, count=10)
    assert node("FLUSHALL") == "OK"
    assert node("ACL", "SETUSER", "ada", "on", ">secret", "~*", "&*", "+@all", "-backup|restore") == "OK"
    done = node.cli("restore", tmp_path, "--user", "ada", "--password", "secret", check=False)
    assert done.returncode == 2 and "NOPERM" in done.stderr and "Nothing was restored" in done.stderr, done.stderr
    assert "--abort" not in done.stderr


@pytest.mark.parametrize("lacking", ["swapdb", "keyspace|create", "keyspace|alter", "keyspace|drop"])
def test_a_restore_that_lacks_a_later_command_changes_nothing(node, tmp_path, lacking):
    login = ("--user", "ada", "--password", "secret")
    with node.connect() as c:
        run(c, "KEYSPACE CREATE cart", "SET cart:1 v", "SWAPDB 0 1")
        node.cli("backup", tmp_path)
        run(c, "FLUSHALL", "SWAPDB 0 1", "KEYSPACE ALTER cart MAXMEMORY 1gb")
        run(c, f"ACL SETUSER ada on >secret +backup +keyspace +swapdb -{lacking}")
        before = policies(node)
        done = node.cli("restore", tmp_path, *login, check=False)
        assert done.returncode == 2 and f"'{lacking}'" in done.stderr, done.stderr
        assert (c("DBSIZE"), policies(node)) == (0, before) and "Nothing was restored" in done.stderr
        run(c, f"ACL SETUSER ada +{lacking}")
        node.cli("restore", tmp_path, *login)
        assert run(c, "SELECT 1", "GET cart:1") == ["OK", b"v"]


@pytest.mark.parametrize("limited", ["keyspace|alter", "keyspace|drop"])
def test_a_user_who_may_change_only_one_database_restores_into_a_swapped_cluster(node, tmp_path, limited):
    """The restore first swaps both keyspaces back to database 0."""
    with node.connect() as c:
        run(c, "KEYSPACE CREATE cart", "SET cart:1 v")
        before = policies(node)
        node.cli("backup", tmp_path)
        run(c, "FLUSHALL", "SWAPDB 0 1")
        rules = ("on", ">secret", "+backup", "+keyspace", "+swapdb", f"-{limited}", f"(+{limited} db=0)")
        assert c("ACL", "SETUSER", "ada", *rules) == "OK"
        node.cli("restore", tmp_path, "--user", "ada", "--password", "secret")
        assert (c("GET", "cart:1"), policies(node)) == (b"v", before)


def test_a_restore_that_needs_a_swap_changes_nothing_with_local_scans(node, tmp_path):
    with node.connect() as c:
        run(c, "SET key v", "SWAPDB 0 1")
        node.cli("backup", tmp_path)
        run(c, "FLUSHALL", "SWAPDB 0 1", "CONFIG SET keypact-local-scans yes")
        done = node.cli("restore", tmp_path, check=False)
        assert done.returncode == 2 and "SWAPDB is not allowed" in done.stderr, done.stderr
        assert c("DBSIZE") == 0 and "Nothing was restored" in done.stderr


def test_the_probes_of_permissions_finish_no_restore(node, tmp_path):
    """`keypact restore` sends these before it begins. Their own connection may have begun a restore earlier."""
    back_up_strings(node, tmp_path, count=10)
    probes = [("BACKUP", "RESTORE", ""), ("BACKUP", "FINISH"), ("BACKUP", "LOAD", "")]
    with node.connect() as owner, node.connect() as other:
        run(owner, "FLUSHALL", f"BACKUP RESTORE {FORMAT}")
        assert all(other(*probe).startswith("ERR") for probe in probes)
        run(owner, ("BACKUP", "LOAD", ""))
        assert all(owner(*probe).startswith("ERR") for probe in probes)
    assert node("GET", "key:1").startswith("LOADING")
    node.cli("restore", tmp_path)
    assert node("DBSIZE") == 10


@pytest.mark.parametrize("replication", ["raft", "gossip"])
def test_an_interrupted_restore_serves_nothing_and_can_be_rerun(make_cluster, tmp_path, replication):
    cluster = make_cluster(init=("--replication", replication, "--partitions", "2"))
    first, second, _ = cluster.nodes
    back_up_strings(first, tmp_path, "--no-compress")
    assert first("FLUSHALL") == "OK"
    half = (f"BACKUP RESTORE {FORMAT}", ("BACKUP", "LOAD", stream(tmp_path)[:200_001]))
    with first.connect() as c:
        run(c, *half)
        second.cli("restore", "--abort")
        assert isinstance(c("BACKUP", "FINISH"), Error)
        wait_for(lambda: first("DBSIZE") == 0)
        run(c, *half)
    for node in cluster.nodes:
        wait_for(lambda node=node: info(node, b"restoring"))
        for command in ("GET key:1", "SET new v", "DBSIZE", "MGET key:1 key:2 key:3", "EVAL return 1 key:1"):
            assert node(*command.split()).startswith("LOADING"), command
    done = second.cli("status", "--check", "--json", check=False)
    assert done.returncode == 1 and json.loads(done.stdout)["restoring"]
    assert (
        "restoring" in second.http("/ready/cluster")[1]
        and 'kind="restoring",severity="critical",node_id="",keyspace="",partition=""} 1' in second.http("/metrics")[1]
    )
    assert "a restore is unfinished" in second.cli("status", check=False).stderr
    for node in cluster.nodes:
        node.kill()
    for node in cluster.nodes:
        node.start()
    assert wait_for(lambda: first("GET", "key:1")).startswith("LOADING")
    wait_for(lambda: info(second, b"restoring"))
    second.cli("restore", tmp_path)
    assert second("DBSIZE") == 2000
    second.wait_healthy()


@pytest.mark.long
def test_a_backup_outlives_a_node_and_a_killed_one_holds_nothing(cluster, node, tmp_path):
    leader, follower = cluster.leader(), cluster.followers()[0]
    back_up_strings(leader, tmp_path / "first")
    command = [BINARY, "backup", tmp_path / "second", "--port", str(follower.port), "--rate"]
    with subprocess.Popen([*command, "1kb"], stderr=subprocess.PIPE) as process:
        assert b"backing up" in process.stderr.readline()
        process.kill()
    wait_for(lambda: not any(info(member, b"backing_up") for member in cluster.nodes))
    assert keypact("restore", tmp_path / "second", "--check", check=False).returncode == 1
    with subprocess.Popen([*command, "500kb"], stderr=subprocess.PIPE) as process:
        assert b"backing up" in process.stderr.readline()
        leader.kill()
        assert process.wait(100) == 0, process.stderr.read()
    node.cli("restore", tmp_path / "second")
    assert node("DBSIZE") == 2000


def test_a_node_that_missed_the_start_of_a_restore_gets_no_command_through(cluster, tmp_path):
    leader, late = cluster.leader(), cluster.followers()[0]
    back_up_strings(leader, tmp_path, "--no-compress", count=10)
    with leader.connect() as c, late.connect() as writer, late.connect() as reader:
        assert (writer("FLUSHALL"), reader("GET", "key:1")) == ("OK", None)
        late.pause()
        writer.send("SET", "key:1", "late")
        reader.send("GET", "key:2")
        wait_for(lambda: c("BACKUP", "RESTORE", FORMAT) == "OK")
        run(c, ("BACKUP", "LOAD", stream(tmp_path)))
        late.resume()
        assert isinstance(writer.read(), Error) and isinstance(reader.read(), Error)
        assert run(c, "BACKUP FINISH", "STRLEN key:1") == ["OK", 200]


@pytest.mark.long
def test_a_backup_between_splits_is_restored_through_a_node_failure(node, cluster, tmp_path):
    with node.connect() as c:
        run(c, "KEYSPACE CREATE r PARTITIONING range ORDER integer SPLITSIZE 200kb")
        run(c, *(f"SET r:{n} {n:01500}" for n in range(3000)))
    wait_for(lambda: "(split) is copying keys" in node.log(), "the first split")
    assert json.loads(node.cli("backup", tmp_path, "--json").stdout)["keys"] == 3000
    leader, follower = cluster.leader("catalog"), cluster.followers("catalog")[0]
    with subprocess.Popen(
        [BINARY, "restore", tmp_path, "--port", str(follower.port)], stderr=subprocess.PIPE
    ) as process:
        assert any(b"restoring" in line for line in process.stderr)
        leader.kill()
        assert process.wait(100) == 0, process.stderr.read()
    assert follower("DBSIZE") == 3000


@pytest.fixture
def s3(tmp_path):
    """The environment for a SeaweedFS on loopback that has the bucket `backups`."""
    port = free_port(8)
    keys = {"accessKey": "keypact", "secretKey": "test-secret"}
    config = tmp_path / "s3.json"
    config.write_text(json.dumps({"identities": [{"name": "test", "credentials": [keys], "actions": ["Admin"]}]}))
    flags = "-ip=127.0.0.1 -ip.bind=127.0.0.1 -master.telemetry=false -master.peers=none -s3 -s3.port.iceberg=0".split()
    flags += [f"-dir={tmp_path}", f"-s3.config={config}", "-volume.max=32", "-volume.minFreeSpace=0"]
    for n, part in enumerate(("s3", "filer", "master", "volume")):
        flags += [f"-{part}.port={port + n}", f"-{part}.port.grpc={port + 4 + n}"]
    env = {name: os.environ[name] for name in ("PATH", "HOME")}

    def status(to, method, path, body=None):
        connection = HTTPConnection("127.0.0.1", to, timeout=30)
        try:
            connection.request(method, path, body)
            return connection.getresponse().status
        finally:
            connection.close()

    with subprocess.Popen(["weed", f"-logdir={tmp_path}", "server", *flags], cwd=tmp_path, env=env) as server:
        try:
            wait_for(lambda: status(port + 1, "PUT", "/buckets/backups/ready", b"1") == 201, "the filer", timeout=120)
            wait_for(lambda: status(port, "GET", "/status") == 200, "S3", timeout=120)
            credentials = {"AWS_ACCESS_KEY_ID": keys["accessKey"], "AWS_SECRET_ACCESS_KEY": keys["secretKey"]}
            yield env | credentials | {"AWS_ENDPOINT_URL": f"http://127.0.0.1:{port}"}
        finally:
            server.kill()


def test_s3(node, s3):
    def cli(command, url, **env):
        flags = ("--port", node.port, "--s3-endpoint", s3["AWS_ENDPOINT_URL"])
        return keypact(command, url, *flags, env=s3 | env, check=False)

    value = random.randbytes(9 << 20)
    assert node("SET", "key", value) == "OK"
    denied = cli("backup", "s3://backups/a/monday", AWS_SECRET_ACCESS_KEY="wrong-secret")
    assert denied.returncode == 2 and "403" in denied.stderr and "wrong-secret" not in denied.stderr
    assert "backed up" in cli("backup", "s3://backups/a/monday").stdout
    assert "already holds a backup" in cli("backup", "s3://backups/a/monday/").stderr
    assert "manifest.json is missing" in cli("restore", "s3://backups/a").stderr
    missing = cli("restore", "s3://absent/monday")
    assert missing.returncode == 2 and "the bucket does not exist" in missing.stderr
    assert node("FLUSHALL") == "OK"
    assert "restored" in cli("restore", "s3://backups/a/monday", **NO_ROOTS).stdout
    is_equal = node("GET", "key") == value
    assert is_equal


@pytest.mark.long
def test_a_followed_backup_on_s3(node, s3):
    url = "s3://backups/live/"
    with following(node, url, "--enable-feed", env=s3) as backup:
        assert node("SET", "key", "first") == "OK"
        at = backup.covered()
        second = keypact("backup", url, "--follow", "--port", node.port, env=s3, check=False)
        assert second.returncode == 2 and "another backup is following" in second.stderr
    assert node("SET", "key", "second") == "OK"
    with following(node, url, env=s3) as backup:
        backup.stop()
        assert not backup.events("full")
    for flags, value in ((("--at", at), b"first"), ((), b"second")):
        assert node("FLUSHALL") == "OK"
        keypact("restore", url, "--port", node.port, *flags, env=s3)
        assert node("GET", "key") == value
    with following(node, url, "--keep", "0", env=s3) as backup:
        backup.wait(lambda: "deleting" in backup.log(), "the first full backup to go")
        backup.stop()
    ((start, _),) = ranges(url, env=s3)
    assert start > at


def check_on_s3(endpoint, **env):
    env |= {"AWS_ACCESS_KEY_ID": "id", "AWS_SECRET_ACCESS_KEY": "secret"}
    return keypact("restore", "s3://bucket/monday", "--check", "--s3-endpoint", endpoint, env=env, check=False)


def test_https_without_trusted_certificates_is_explained():
    done = check_on_s3(f"https://127.0.0.1:{free_port()}", **NO_ROOTS)
    assert done.returncode == 2 and "no trusted certificates" in done.stderr


@pytest.mark.long
def test_s3_is_retried_beyond_the_ten_times_of_its_client():
    statuses = [503] * 15

    class Overloaded(BaseHTTPRequestHandler):
        def do_GET(self):
            self.send_response(statuses.pop() if statuses else 403)
            self.send_header("Content-Length", "0")
            self.end_headers()

    with HTTPServer(("127.0.0.1", 0), Overloaded) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        done = check_on_s3(f"http://127.0.0.1:{server.server_port}")
        server.shutdown()
    assert not statuses and "403" in done.stderr
