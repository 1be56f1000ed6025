"""The values of disk keyspaces are damaged in real files, after a checkpoint has made those their only copy."""

import hashlib
import os

import pytest
from changing import keyspace, pipeline, run, wait_for_end, wait_for_equal_replicas
from harness import Error, keypact, wait_for
from observing import conditions, flip, info, metric

NO_MEMORY = {"KEYPACT_RESIDENT_VALUE_BYTES": "0"}
UNSCRUBBED = {"scrub_bytes_per_second": 0}
MARKED = {"checkpoint_after_bytes": 1 << 18}
KEYS = [f"d:{n}" for n in range(20)]


def value(name):
    return hashlib.shake_128(str(name).encode()).hexdigest(200).encode()


def save(nodes, count):
    """Waits until so many keys are on disk, and has the checkpoints refer to them."""
    for node in nodes:
        wait_for(lambda node=node: int(info(node).get("storage_cold_keys", 0)) >= count, "values on disk")
        assert node("SAVE") == "OK"


def fill(cluster, options=""):
    node = cluster.nodes[0]
    assert keyspace(node, f"CREATE d STORAGE disk {options}") == "OK"
    assert run(node, *(("SET", key, value(key)) for key in KEYS)) == ["OK"] * len(KEYS)
    save(cluster.nodes, len(KEYS))
    return node


def places(node, name):
    found = [(path, path.read_bytes().find(value(name))) for path in node.data.glob("spill-*.dat")]
    return [(path, offset) for path, offset in found if offset >= 0]


def flip_value(node, name):
    found = places(node, name)
    assert found
    for path, offset in found:
        flip(path, offset)
    return found


def is_damaged(reply, key):
    return isinstance(reply, Error) and reply.startswith("DAMAGED") and f"'{key}'" in reply


def transaction(node, *lines):
    with node.connect() as connection:
        pipeline(connection, ["MULTI", *lines])
        return connection("EXEC")


def log_marks(node):
    """Recovery itself applies the entries before a mark. A partition with a feed logs those in place of checkpoints."""
    for n in range(12):
        assert node("SET", "d:filler", value(n) * 250) == "OK"


def restart(node):
    node.kill()
    node.start().wait_ready()


def assert_readable(node, keys):
    assert run(node, *(("GET", key) for key in keys)) == [value(key) for key in keys]


def test_only_the_commands_that_need_a_damaged_value_fail(make_cluster, tmp_path):
    node = fill(make_cluster(1, env=NO_MEMORY, **UNSCRUBBED), "FEED 1mb")
    flip_value(node, "d:0")
    flip_value(node, "d:1")
    script = "redis.call('SET', KEYS[2], 'x') return redis.pcall('GET', KEYS[1])"
    for command in [
        ("APPEND", "d:0", "x"),
        ("GET", "d:0"),
        ("MGET", "d:2", "d:0"),
        ("RENAME", "d:0", "d:2"),
        ("EVAL", script, 2, "d:0", "d:2"),
    ]:
        assert is_damaged(node(*command), "d:0"), command
    assert is_damaged(transaction(node, "SET d:2 x", "GETDEL d:1"), "d:1")
    assert is_damaged(transaction(node, "SET elsewhere x", "APPEND d:1 x"), "d:1")
    assert node("EXISTS", "elsewhere") == 0
    assert node("EXISTS", "d:0", "d:1") == 2
    assert_readable(node, KEYS[2:])
    backup = node.cli("backup", tmp_path / "failed", check=False)
    assert backup.returncode != 0 and "the value of key 'd:" in backup.stderr

    def scan_as(user):
        with node.connect() as connection:
            assert connection("AUTH", user, "any") == "OK"
            reply = connection("FEED", "SCAN", "d", 0)
            while not isinstance(reply, Error):
                reply = connection("FEED", "SCAN", "d", reply[0])
        return reply

    assert is_damaged(reply := scan_as("default"), "d:0") or is_damaged(reply, "d:1")
    assert node("ACL", "SETUSER", "narrow", "on", "nopass", "+feed", "~d:2") == "OK"
    assert "DAMAGED a value of the keyspace" in str(scan_as("narrow"))
    wait_for(lambda: "value_damaged" in conditions(node), "the condition")

    assert run(node, ("SET", "d:0", value("d:0")), "DEL d:1") == ["OK", 1]
    wait_for(lambda: metric(node, "files_damaged") == 0 and not conditions(node), "the end of the damage")
    node.cli("backup", tmp_path / "backup")
    restart(node)
    assert node("GET", "d:1") is None
    assert_readable(node, ["d:0", *KEYS[2:]])


@pytest.mark.parametrize("damage", [os.remove, lambda path: os.truncate(path, 3)], ids=["deleted", "truncated"])
def test_a_scrub_finds_a_lost_file_and_its_return_ends_the_damage(make_cluster, damage):
    node = fill(make_cluster(1, env=NO_MEMORY, scrub_interval_ms=100))
    [(path, _)] = places(node, "d:0")
    content = path.read_bytes()
    intact = [key for key in KEYS if value(key) not in content]
    damage(path)
    wait_for(lambda: metric(node, "files_damaged") == 1, "the scrub")
    assert is_damaged(node("GET", "d:0"), "d:0")
    assert node("SET", "d:new", "v") == node("SAVE") == "OK"
    restart(node)
    assert is_damaged(node("GET", "d:0"), "d:0")
    assert_readable(node, intact)
    path.write_bytes(content)
    assert_readable(node, KEYS)
    wait_for(lambda: metric(node, "files_damaged") == 0, "the end of the damage")


def test_the_other_runs_of_a_collection_stay_in_use(make_cluster):
    node = make_cluster(1, env=NO_MEMORY, **UNSCRUBBED).nodes[0]
    assert keyspace(node, "CREATE d STORAGE disk FEED 1mb") == "OK"
    assert node("RPUSH", "d:list", *map(value, range(300))) == 300
    wait_for(lambda: any(value(150) in path.read_bytes() for path in node.data.glob("spill-*")), "runs on disk")
    save([node], 1)
    flip_value(node, 150)
    restart(node)
    for line in ["LINDEX d:list 150", "LSET d:list 150 x", "LREM d:list 0 x", "RENAME d:list d:other"]:
        assert is_damaged(node(*line.split()), "d:list"), line
    assert run(node, "LPOP d:list", "RPOP d:list", "LLEN d:list") == [value(0), value(299), 298]
    assert node("LTRIM", "d:list", 249, -1) == "OK"
    assert node("LRANGE", "d:list", 0, -1) == [value(n) for n in range(250, 299)]
    wait_for(lambda: metric(node, "files_damaged") == 0, "the end of the damage")


@pytest.mark.parametrize("has_marks", [False, True])
def test_a_start_gives_up_the_keys_whose_logged_writes_need_damaged_values(make_cluster, has_marks):
    node = fill(make_cluster(1, env=NO_MEMORY, **UNSCRUBBED, **MARKED), "FEED 8mb" if has_marks else "")
    assert run(node, "APPEND d:0 x", "COPY d:1 d:copy", "SET d:later v") == [401, 1, "OK"]
    assert node("EVAL", "return redis.call('APPEND', KEYS[1], 'y')", 1, "d:0") == 402
    assert node("GETDEL", "d:0").endswith(b"xy") and node("MSETNX", "d:0", "a", "d:new", "b") == 1
    if has_marks:
        log_marks(node)
    node.kill()
    flipped = flip_value(node, "d:0") + flip_value(node, "d:1")
    node.start().wait_ready()
    assert node("GET", "d:later") == b"v"
    assert_readable(node, KEYS[2:])
    for key in ("d:0", "d:1", "d:copy", "d:new"):
        assert is_damaged(node("GET", key), key)

    # The old value must not come back without the write that followed it.
    assert node("SAVE") == "OK"
    node.kill()
    for path, offset in flipped:
        if path.exists():
            flip(path, offset)
    node.start().wait_ready()
    assert is_damaged(node("GET", "d:0"), "d:0")
    assert_readable(node, KEYS[1:])
    assert run(node, "SET d:0 new", "GET d:0", "DEL d:copy") == ["OK", b"new", 1]


@pytest.mark.parametrize("has_marks", [False, True])
def test_a_start_waits_for_a_disk_that_returns_errors(make_cluster, has_marks):
    node = fill(make_cluster(1, env=NO_MEMORY, **UNSCRUBBED, **MARKED), "FEED 8mb")
    assert node("APPEND", "d:0", "x") == 401
    if has_marks:
        log_marks(node)
    node.kill()
    [(path, _)] = places(node, "d:0")
    content = path.read_bytes()
    path.unlink()
    # A link to itself cannot be opened, and that error says nothing about the bytes.
    path.symlink_to(path)
    node.start()
    logged = "cannot reload the replica yet: the value of key 'd:0'" if has_marks else "met damage; the replica stops"
    wait_for(lambda: logged in node.log(), "the stop")
    assert node.wait_ready()("SET", "elsewhere", "v") == "OK"
    wait_for(lambda: "partition_stopped" in conditions(node), "the condition")
    returned = path.with_name("returned")
    returned.write_bytes(content)
    returned.replace(path)
    wait_for(lambda: node("GET", "d:0") == value("d:0") + b"x", "the replayed write")


def test_expiry_and_compaction_go_on_beside_a_damaged_value(make_cluster):
    node = fill(make_cluster(1, env=NO_MEMORY, **UNSCRUBBED))
    assert run(node, ("HSET", "d:hash", "f", value("f"), "g", 1), "HEXPIRE d:hash 5 FIELDS 1 g") == [2, [1]]
    save([node], len(KEYS) + 1)
    flip_value(node, "f")
    flip_value(node, "d:0")
    for _ in range(5):
        assert run(node, *(("SET", key, value(key)) for key in KEYS[1:])) == ["OK"] * (len(KEYS) - 1)
        save([node], len(KEYS))
    wait_for(lambda: "of key 'd:hash' is damaged" in node.log(), "the expiry")
    assert node("SET", "d:brief", "v", "PX", 1) == "OK"
    wait_for(lambda: node("DBSIZE") == len(KEYS) + 1, "a later expiry")
    assert is_damaged(node("HGET", "d:hash", "f"), "d:hash") and is_damaged(node("GET", "d:0"), "d:0")
    assert_readable(node, KEYS[1:])


def test_a_keyspace_change_fails_at_a_damaged_value(make_cluster):
    node = fill(make_cluster(1, env=NO_MEMORY, **UNSCRUBBED))
    flip_value(node, "d:0")
    keyspace(node, "ALTER d PARTITIONS 2")
    wait_for(lambda: "the value of key 'd:0' is damaged" in node.log(), "the failure")
    wait_for_end(node)
    assert is_damaged(node("GET", "d:0"), "d:0")
    assert_readable(node, KEYS[1:])


def test_a_query_fails_while_its_index_lacks_a_damaged_document(make_cluster):
    node = make_cluster(1, env=NO_MEMORY, **UNSCRUBBED).nodes[0]
    assert keyspace(node, "CREATE d STORAGE disk") == "OK"
    assert run(node, *(("HSET", key, "n", 1, "text", value(key)) for key in KEYS)) == [2] * len(KEYS)
    save([node], len(KEYS))
    flipped = flip_value(node, "d:3")
    assert node("FT.CREATE", "i", "PREFIX", 1, "d:", "SCHEMA", "n", "NUMERIC") == "OK"
    query = ("FT.SEARCH", "i", "@n:[1 1]", "LIMIT", 0, 0)
    assert is_damaged(node(*query), "d:3")
    for path, offset in flipped:
        flip(path, offset)
    wait_for(lambda: node(*query) == [len(KEYS)], "the whole index")


def wait_for_repair(cluster, damaged):
    for node in damaged:
        wait_for(lambda node=node: "asks to be rebuilt" in node.log(), "a rebuild", 90)
    for node in damaged:
        wait_for(lambda node=node: metric(node, "files_damaged") == 0, "the end of the damage", 90)
    wait_for_end(cluster.nodes[0])
    wait_for_equal_replicas(cluster.nodes[0])


@pytest.mark.parametrize(
    "replication",
    ["raft", pytest.param("chain", marks=pytest.mark.long), pytest.param("leader-follower", marks=pytest.mark.long)],
)
def test_the_peers_rebuild_a_damaged_leader(make_cluster, replication):
    cluster = make_cluster(env=NO_MEMORY, scrub_interval_ms=100, election_timeout_ms=1500)
    node = fill(cluster, f"REPLICATION {replication}")
    leader = cluster.leader("d")
    flip_value(leader, "d:0")
    wait_for_repair(cluster, [leader])
    assert_readable(node, KEYS)


@pytest.mark.long
def test_two_damaged_replicas_are_rebuilt_in_turn(make_cluster):
    cluster = make_cluster(env=NO_MEMORY, scrub_interval_ms=100, election_timeout_ms=1500)
    node = fill(cluster)
    damaged = [cluster.leader("d"), cluster.followers("d")[0]]
    flip_value(damaged[0], "d:0")
    flip_value(damaged[1], "d:1")
    wait_for_repair(cluster, damaged)
    assert_readable(node, KEYS)


@pytest.mark.long
def test_no_replica_is_given_up_while_all_are_damaged(make_cluster):
    cluster = make_cluster(env=NO_MEMORY, election_timeout_ms=1500, **UNSCRUBBED)
    node = fill(cluster)
    leader, followers = cluster.leader("d"), cluster.followers("d")
    flip_value(leader, "d:0")
    for follower in followers:
        flip_value(follower, "d:1")
    # Only their inspection shows the followers that the leader has the last copy of a value.
    assert is_damaged(node("GET", "d:0"), "d:0")
    wait_for(lambda: all("of key 'd:1' is damaged" in it.log() for it in followers), "the inspections")
    assert not any("asks to be rebuilt" in it.log() for it in cluster.nodes)
    wait_for(lambda: node("DEL", "d:1") in (0, 1), "the deletion")
    wait_for_repair(cluster, [leader])
    assert_readable(node, ["d:0", *KEYS[2:]])


@pytest.mark.long
@pytest.mark.parametrize("is_replayed", [False, True])
def test_a_follower_stops_at_an_entry_that_needs_its_damaged_value(make_cluster, is_replayed):
    cluster = make_cluster(env=NO_MEMORY, election_timeout_ms=1500, **UNSCRUBBED, **MARKED)
    fill(cluster, "FEED 8mb")
    leader, follower = cluster.leader("d"), cluster.followers("d")[0]
    if not is_replayed:
        flip_value(follower, "d:0")
    assert leader("APPEND", "d:0", "x") == 401
    if is_replayed:
        log_marks(leader)
        wait_for_equal_replicas(leader)
        follower.kill()
        flip_value(follower, "d:0")
        follower.start()
    wait_for_repair(cluster, [follower])
    assert "the value of key 'd:0'" in follower.log()
    assert leader("GET", "d:0") == value("d:0") + b"x"


@pytest.mark.long
def test_a_damaged_leader_of_two_only_leaves_its_role(make_cluster):
    cluster = make_cluster(2, env=NO_MEMORY, scrub_interval_ms=100, election_timeout_ms=1500)
    node = fill(cluster)
    damaged = cluster.leader("d")
    flip_value(damaged, "d:0")
    wait_for(lambda: cluster.leader("d") is not damaged, "another leader")
    wait_for(lambda: node("GET", "d:0") == value("d:0"), "the value")
    assert "value_damaged" in conditions(node) and "asks to be rebuilt" not in damaged.log()
    wait_for(lambda: node("SET", "d:0", "new") == "OK", "the write")
    wait_for(lambda: metric(damaged, "files_damaged") == 0, "the end of the damage")
    wait_for_equal_replicas(node)


@pytest.mark.long
def test_a_leader_whose_snapshot_meets_damage_lets_another_send_one(make_cluster):
    cluster = make_cluster(env=NO_MEMORY, election_timeout_ms=1500, **UNSCRUBBED, **MARKED)
    fill(cluster)
    leader, [absent, other] = cluster.leader("d"), cluster.followers("d")
    absent.kill()
    for n in range(40):
        assert leader("SET", "d:filler", value(n) * 250) == "OK"
    save([leader, other], len(KEYS))
    flip_value(leader, "d:0")
    absent.start()
    wait_for_repair(cluster, [leader])
    assert "d: installed a snapshot" in absent.log()
    assert_readable(absent, KEYS)


@pytest.mark.long
def test_a_recovery_names_the_damaged_value_that_it_needs(make_cluster):
    cluster = make_cluster(env=NO_MEMORY, election_timeout_ms=1500, **UNSCRUBBED, **MARKED)
    fill(cluster, "FEED 8mb")
    survivor = cluster.leader("d")
    assert survivor("APPEND", "d:0", "x") == 401
    log_marks(survivor)
    for node in cluster.nodes:
        node.kill()
    flip_value(survivor, "d:0")
    done = keypact("recover", "--yes", "--config", survivor.config, check=False)
    assert done.returncode != 0 and "the value of key 'd:0'" in done.stderr
