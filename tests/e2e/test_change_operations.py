"""What an operator sees of a change of a keyspace: dry runs, memory checks, progress, and the command line."""

import json
import re
import signal
import subprocess

import pytest
from changing import run, wait_for_end
from elections import CALM
from harness import BINARY, Error, wait_for
from playwright.sync_api import expect
from test_console import card, screenshot, visit  # noqa: F401
from test_disk_space import MIB, leave_free, on_small_disk  # noqa: F401
from test_keyspaces import keyspace

KEYS, VALUE = 500, "v" * 1000


def fill(node, prefix, keys=KEYS, value=VALUE):
    run(node, *[("SET", f"{prefix}:{n}", value) for n in range(keys)])


def info(node, section):
    with node.client(decode_responses=True) as client:
        return client.info(section)


def command_line(node, line, **options):
    return node.cli("keyspace", *line.split(), **options)


def test_a_dry_run_states_the_copy_and_the_contract(shared_cluster):
    node = shared_cluster.nodes[0]
    assert keyspace(node, "CREATE", "dry") == "OK"
    fill(node, "dry")
    plan = keyspace(node, "ALTER", "dry", "PARTITIONS", 4, "DRYRUN")
    assert (plan["keys"], plan["partitions"], plan["new_partitions"], plan["possible"]) == (KEYS, 1, 4, True)
    assert plan["bytes"] == keyspace(node, "INFO", "dry")["bytes"]
    assert [(row["node"], row["fits"]) for row in plan["nodes"]] == [(1, True), (2, True), (3, True)]
    assert plan["memory_needed_bytes"] == pytest.approx(plan["bytes"], abs=4)
    assert ["undeclared" in text for text in plan["guarantees_lost"]] == [True]
    assert plan["commands_refused"] == []

    text = command_line(node, "alter dry --replication gossip --dry-run").stdout
    assert all(word in text for word in ["500 keys", "linearizable", "ONCE", "XADD", "nothing has changed"]), text
    plan = keyspace(node, "ALTER", "dry", "REPLICAS", 1, "DRYRUN")
    assert plan["bytes"] == 0 and "Each partition has 3 replicas rather than 1." in plan["guarantees_lost"]

    assert node("XADD", "dry:log", "1-0", "f", "v") == b"1-0"
    done = command_line(node, "alter dry --replication gossip --dry-run --json", check=False)
    assert done.returncode == 1 and "'dry:log' is a stream" in json.loads(done.stdout)["refusal"]

    fill(node, "loose", 70)
    assert keyspace(node, "CREATE", "loose", "ADOPT", "DRYRUN")["keys"] == 70
    plan = keyspace(node, "DROP", "dry", "KEEP", "DRYRUN")
    assert plan["keys"] == node("DBSIZE") and "'default' are copied too" in plan["notes"][0]
    assert keyspace(node, "MOVES") == [] and keyspace(node, "INFO", "dry")["partitions"] == 1


def test_a_copy_keeps_an_option_that_a_concurrent_change_has_set(node):
    run(node, "KEYSPACE CREATE both", "SET both:k v")
    with node.connect() as copier, node.connect() as setter:
        assert [copier("PING"), setter("PING")] == ["PONG", "PONG"]
        # The node reads both requests in one batch, so it proposes the second while it assesses the first.
        node.pause()
        copier.send("KEYSPACE", "ALTER", "both", "PARTITIONS", 2)
        setter.send("KEYSPACE", "ALTER", "both", "MAXSTALENESS", 300)
        node.resume()
        assert [copier.read(), setter.read()] == ["OK", "OK"]
    wait_for_end(node)
    row = keyspace(node, "INFO", "both")
    assert (row["partitions"], row["maxstaleness"], node("GET", "both:k")) == (2, 300, b"v")


def test_a_reason_names_a_key_only_to_users_who_may_read_it(node):
    run(node, "KEYSPACE CREATE hr", "XADD hr:secret-log 1-0 f v")
    run(node, *(f"ACL SETUSER {name} on >x +@all ~{name}:*" for name in ("hr", "shop")))
    for user in ("shop", "hr"):
        with node.connect() as connection:
            assert connection("AUTH", user, "x") == "OK"
            for line in ("ALTER hr REPLICATION gossip DRYRUN", "ALTER hr REPLICATION gossip", "INFO hr", "LIST"):
                reply = str(connection("KEYSPACE", *line.split()))
                assert "is a stream" in reply and ("hr:secret-log" in reply) == (user == "hr"), (user, line, reply)
    assert "secret-log" in node.http("/console/api/info/hr")[1]
    run(node, "ACL SETUSER default resetkeys ~shop:*")
    for path in ("keyspaces", "info/hr", "cluster"):
        page = node.http(f"/console/api/{path}")[1]
        assert "a key is a stream" in page and "secret-log" not in page, path


def test_the_estimate_allows_for_the_form_of_gossip(node):
    run(node, *[("HSET", f"k{n}", *[word for f in range(20) for word in (f, "v" * 10)]) for n in range(100)])
    for replication in ("gossip", "raft"):
        plan = keyspace(node, "ALTER", "default", "REPLICATION", replication, "DRYRUN")
        command_line(node, f"alter default --replication {replication}")
        assert plan["memory_needed_bytes"] == pytest.approx(keyspace(node, "INFO", "default")["bytes"], rel=0.3)


def test_the_command_line_waits_for_each_kind_of_change(shared_cluster):
    node = shared_cluster.nodes[1]
    fill(node, "cli", 50)
    for line, result, partitions in [
        ("create cli --adopt --partitions 2", "created", 2),
        ("alter cli --replication chain --partitioning range --split 2 --split 4", "altered", 3),
        ("merge cli 4", "merged", 2),
    ]:
        assert json.loads(command_line(node, f"{line} --json").stdout) == {"keyspace": "cli", "result": result}
        row = keyspace(node, "INFO", "cli")
        assert (row["partitions"], row["keys"], row["change"]) == (partitions, 50, None)
    assert command_line(node, "drop cli --keep").stdout == "keyspace cli dropped\n"
    assert len(node("KEYS", "cli:*")) == 50
    assert command_line(node, "alter default --cancel", check=False).returncode == 1
    assert command_line(node, "create cli --dry-run", check=False).returncode == 2


def test_a_change_must_fit_but_a_full_cache_and_a_split_go_ahead(node):
    fill(node, "big", 2 * KEYS)
    used = info(node, "memory")["used_memory"]
    assert "MAXMEMORY of 'big' is 100.0 KiB" in node("KEYSPACE", "CREATE", "big", "ADOPT", "MAXMEMORY", "100kb")
    assert node("CONFIG", "SET", "maxmemory", used * 3 // 2) == "OK"
    refusal = node("KEYSPACE", "ALTER", "default", "PARTITIONS", 2)
    assert isinstance(refusal, Error) and re.search(r"node 1 needs 1\.\d MiB .* maxmemory is 1\.\d MiB", refusal)
    assert node("FLUSHALL") == "OK"

    assert keyspace(node, "CREATE", "r", "PARTITIONING", "range") == "OK"
    fill(node, "r", 2 * KEYS)
    assert node("CONFIG", "SET", "maxmemory", info(node, "memory")["used_memory"] + 1000) == "OK"
    command_line(node, "split r 2")
    assert keyspace(node, "INFO", "r")["partitions"] == 2

    assert node("CONFIG", "SET", "maxmemory", 0) == "OK"
    assert keyspace(node, "CREATE", "cache", "MAXMEMORY", "300kb", "EVICTION", "lru") == "OK"
    fill(node, "cache")
    wait_for(lambda: keyspace(node, "INFO", "cache")["bytes"] <= 300 << 10, "the evictions")
    keys = keyspace(node, "INFO", "cache")["keys"]
    command_line(node, "alter cache --replication chain")
    # The last eviction may have been in flight. Counting the second copy would cost half of the keys.
    assert keyspace(node, "INFO", "cache")["keys"] >= keys - 5 > 100


def test_a_change_must_fit_on_every_disk(make_cluster, on_small_disk):  # noqa: F811
    cluster = make_cluster(start=False, **CALM)
    node, small = cluster.nodes[0], cluster.nodes[2]
    filler = on_small_disk(small)
    small.configure(disk_reserve="8mb")
    cluster.start()
    fill(node, "k", 30, "v" * 100_000)
    wait_for(lambda: info(small, "memory")["used_memory"] > 3_000_000, "the replication")

    def is_possible():
        return keyspace(node, "ALTER", "default", "PARTITIONS", 2, "DRYRUN")["possible"]

    leave_free(filler, 12 * MIB)
    wait_for(lambda: not is_possible(), "the node to measure its disk")
    assert f"does not fit on disk: node {small.id}" in node("KEYSPACE", "ALTER", "default", "PARTITIONS", 2)
    assert keyspace(node, "MOVES") == []
    filler.unlink()
    wait_for(is_possible, "the node to measure its disk again")
    command_line(node, "alter default --partitions 2")
    assert (keyspace(node, "INFO", "default")["partitions"], node("DBSIZE")) == (2, 30)


def block_a_change(cluster):
    """Begins a change out of gossip, and pauses a replica before it can end. Returns a running node and the paused one."""
    node = cluster.leader("catalog")
    assert keyspace(node, "CREATE", "cart", "REPLICATION", "gossip", "ACKS", 2) == "OK"
    fill(node, "cart")
    while True:
        # The first replica is the one that is read. Without it, the copy would start over.
        replicas = keyspace(node, "INFO", "cart")["layout"][0]["replicas"][1:]
        paused = next(cluster.node(row["node"]) for row in replicas if row["node"] != node.id)
        assert keyspace(node, "ALTER", "cart", "REPLICATION", "raft") == "OK"
        paused.pause()
        wait_for(lambda: all(row["state"] == "blocked" for row in keyspace(node, "MOVES")), "the obstacle")
        if keyspace(node, "INFO", "cart")["replication"] == "gossip":
            wait_for(lambda: keyspace(node, "MOVES")[0]["phase"] == "catching-up", "the first pass")
            wait_for(lambda: info(node, "memory")["mem_not_counted_for_evict"] > KEYS * len(VALUE), "the copy")
            return node, paused
        paused.resume()
        wait_for(lambda: all(row["alive"] for row in keyspace(node, "NODES")), "the node to return")
        command_line(node, "alter cart --replication gossip --acks 2")


@pytest.mark.long
def test_a_running_change_shows_everywhere_and_yields_when_memory_runs_out(cluster, visit):  # noqa: F811
    node, paused = block_a_change(cluster)
    (row,) = keyspace(node, "MOVES")
    assert (row["keyspace"], row["kind"], row["phase"], row["keys_copied"]) == ("cart", "alter", "catching-up", KEYS)
    assert f"node {paused.id} is down" in row["obstacle"] and "REPLICATION raft" in row["policy"]
    assert (row["partition"], row["add"], row["remove"], row["leader"]) == (0, [], [], None)
    other = next(each for each in cluster.nodes if each not in (node, paused))
    wait_for(lambda: keyspace(other, "INFO", "cart")["change"]["keys_copied"] == KEYS, "the report")

    assert info(node, "keyspace")["db0"]["keys"] == node.status()["keys"] == KEYS
    assert info(node, "keypact")["change0"]["percent"] == 99
    metrics = node.http("/metrics")[1].splitlines()
    assert {'keypact_change_percent{keyspace="cart"} 99', f'keypact_keyspace_keys{{keyspace="cart"}} {KEYS}'} < {
        *metrics
    }
    status = node.cli("status", check=False).stdout
    assert "cart/new" in status and "alter of keyspace cart: catching-up, 99%" in status
    page = visit(node)
    expect(card(page, "Changes").get_by_role("progressbar")).to_have_attribute("value", "99")
    expect(card(page, "Changes")).to_contain_text(f"node {paused.id} is down")
    screenshot(page, "change")

    memory = info(node, "memory")
    assert node("CONFIG", "SET", "maxmemory", memory["used_memory"] - memory["mem_not_counted_for_evict"] // 2) == "OK"
    assert node("SET", "other", "v") == "OK"
    wait_for_end(node)
    row = keyspace(node, "INFO", "cart")
    assert (row["replication"], row["keys"], row["change"]) == ("gossip", KEYS, None)
    assert "ran out of memory" in row["cancelled"]
    expect(visit(node, "view=keyspaces&name=cart").get_by_text("ran out of memory")).to_be_visible()


@pytest.mark.long
@pytest.mark.parametrize(("end", "code"), [("interrupt", 130), ("cancel", 1), ("failover", 0)])
def test_the_command_line_reports_how_a_change_ended(cluster, end, code):
    node = cluster.leader("catalog")
    other = cluster.followers("catalog")[0]
    for batch in range(20):
        fill(node, f"k{batch}", 5000, "v")
    arguments = f"keyspace alter default --partitions 3 --port {node.port}".split()
    with subprocess.Popen([BINARY, *arguments], stderr=subprocess.PIPE, text=True) as process:
        assert re.match("preparing|copying", next(line for line in process.stderr if not line.startswith("estimating")))
        if end == "interrupt":
            process.send_signal(signal.SIGINT)
        elif end == "cancel":
            command_line(node, "alter default --cancel")
        else:
            node.kill()
        errors = process.communicate(timeout=120)[1]
    assert process.returncode == code, errors
    assert {130: "the change continues", 1: "an operator cancelled it", 0: ""}[code] in errors
    wait_for_end(other)
    row = keyspace(other, "INFO", "default")
    assert (row["partitions"], other("DBSIZE")) == (1 if end == "cancel" else 3, 100_000)
