"""The async Rust client and redis-rs against real nodes. KEYPACT_EXAMPLES names the directory of Cargo's examples."""

import os
import re
import subprocess
from pathlib import Path

from harness import ROOT, wait_for

EXAMPLES = Path(os.environ.get("KEYPACT_EXAMPLES", ROOT / "target/debug/examples"))


def workload(mode, node, *more):
    return [EXAMPLES / "client_workload", mode, f"{node.host}:{node.port}", *more]


def test_typed_commands_pipelines_transactions_and_subscriptions(node):
    assert node("KEYSPACE", "CREATE", "gossip", "REPLICATION", "gossip") == "OK"
    subprocess.run(workload("commands", node), check=True, timeout=120)


def test_the_blocking_connection_of_redis_rs_works_at_every_node(cluster):
    for node in cluster.nodes:
        assert subprocess.check_output(workload("redis-rs", node), text=True, timeout=120) == f"{2 * node.id}\n"


def test_a_feed_stream_from_each_kind_of_start(node):
    assert node("KEYSPACE", "ALTER", "default", "FEED", "1mb") == "OK"
    subprocess.run(workload("feed", node), check=True, timeout=120)


def test_the_built_in_command_table_matches_the_server(node):
    source = (ROOT / "crates/client/src/aio/commands.rs").read_text()
    rows = re.findall(r'Kind::(\w+),\s+Keys::(\w+),\s+"([^"]+)"', source)
    table = {name: (kind, keys) for kind, keys, names in rows for name in re.findall(r"[\w.]+", names)}
    for command in node("COMMAND"):
        kind, keys = table.get(command[0].decode(), (None, None))
        for name, _, flags, first, last, *_ in command[9] or [command]:
            assert kind != "Read" or "write" not in flags, name
            assert keys != "First" or (first == last == 1 and "movablekeys" not in flags), name
            if (first or "movablekeys" in flags) and {"write", "readonly"} & set(flags):
                assert kind or {"blocking", "admin"} & set(flags), name


def test_writes_take_effect_once_through_kills_and_a_pause(cluster):
    seed = cluster.leader()
    assert seed("KEYSPACE", "CREATE", "twin") == "OK"

    def progress(node):
        for key in ("plain:0", "script:0", "atomic:0"):
            before = int(wait_for(lambda key=key: node.client().get(key), key, 60))
            wait_for(lambda key=key, before=before: int(node.client().get(key)) > before + 3, f"more of {key}", 60)

    def busiest():
        return max(cluster.nodes, key=lambda node: node.client().info("clients")["connected_clients"])

    with subprocess.Popen(workload("load", seed), stdout=subprocess.PIPE, text=True) as child:
        try:
            progress(seed)
            for choose, fault in ((lambda: seed, "kill"), (cluster.leader, "kill"), (busiest, "pause")):
                victim = choose()
                getattr(victim, fault)()
                progress(next(node for node in cluster.nodes if node is not victim))
                victim.resume()
                cluster.start()
            wait_for(lambda: seed("PUBLISH", "stop", "") is None or child.poll() is not None, "the workload", 90)
        finally:
            child.kill()
        results = {name: [int(n) for n in numbers] for name, *numbers in map(str.split, child.stdout)}
    assert child.returncode == 0
    assert all(results.pop("stats")), "retries, subscription gaps and opened breakers are all reported"
    assert len(results) == 24
    for key, (applied, not_applied, uncertain) in results.items():
        kind = key.split(":")[0]
        assert applied <= int(seed("GET", key) or 0) <= applied + uncertain, key
        assert not_applied == 0 and (uncertain == 0 or kind in ("watched", "tokenless")), key
        if kind in ("pipeline", "atomic"):
            assert int(seed("GET", f"twin:{key}")) == applied, key


def test_tls_and_a_user_who_may_only_write(make_cluster):
    node = make_cluster(1, start=False, init=["--tls"]).nodes[0].start()
    ca = node.directory / "tls/ca.crt"
    admin = node.client(ssl=True, ssl_ca_certs=ca, db=2)
    wait_for(lambda: admin.execute_command("ACL", "SETUSER", "app", "on", ">secret", "~*", "+incrby", "+select"))

    def visit(password):
        command = workload("visit", node, "app", password, ca)
        return subprocess.run(command, capture_output=True, text=True, timeout=120)

    assert "WRONGPASS" in visit("wrong").stderr
    assert visit("secret").stdout == "1\n"
    assert admin.get("visits") == b"1"
