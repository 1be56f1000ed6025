"""An ARM64 node serves beside nodes of this machine, under qemu. `cargo xtask verify --long --only platforms` builds it."""

import json
import os
import random
import struct

import pytest
from harness import wait_for
from sample_data import check_other_state, contents, fill, policies, run

pytestmark = [pytest.mark.long, pytest.mark.arm, pytest.mark.timeout(1800)]

# An emulated node without optimization is slow, and must not be taken for a failed one.
SETTINGS = {"slow_node_ms": 0, "election_timeout_ms": 3000, "heartbeat_ms": 300, "command_timeout_ms": 60_000}
# It mixes floating point, formatting, hashing and the order of a table, whose results must not depend on the processor.
SCRIPT = """
    local sum, names = 0, {}
    for i = 1, 200 do sum = sum + math.sqrt(i) * 0.1 + math.sin(i) / 3 + 1.1 ^ (i % 9) end
    for name in pairs({b = 1, a = 2, [3.5] = 3, zz = 4}) do names[#names + 1] = tostring(name) end
    local text = string.format('%.17g %s', sum, table.concat(names)) .. cjson.encode({sum}) .. cmsgpack.pack(sum, -1)
    return redis.call('SET', KEYS[1], text .. struct.pack('b', -3) .. redis.sha1hex(text))"""
POINTS = [(f"{random.Random(n).uniform(-170, 170)}", f"{random.Random(-n).uniform(-80, 80)}", n) for n in range(50)]
VECTORS = [struct.pack("8f", *(random.Random(8 * n + i).random() for i in range(8))) for n in range(40)]
READS = [
    "GET {}:script",
    "PFCOUNT {}:hll",
    "BF.MEXISTS {}:filter 1 2 x y",
    "JSON.GET {}:document",
    "GEOSEARCH {}:places FROMLONLAT 10 50 BYRADIUS 9000 km ASC WITHDIST WITHCOORD",
    "ZRANGE {}:distances 0 -1 WITHSCORES",
    "ZRANGE {}:weighted 0 -1 WITHSCORES",
    "BITFIELD_RO {}:bits GET i13 3 GET u8 20",
    "HPEXPIRETIME {}:fields FIELDS 1 f",
    "FT.SUGGET {}:words hel WITHSCORES",
    "XRANGE {}:stream - +",
    "LRANGE {}:queue 0 -1",
]
PREFIXES = ["more", "spilled"]


def fill_with_more_types(node):
    with node.connect() as c:
        run(c, "SELECT 5", "SET created 1")
        run(c, "SELECT 0", "KEYSPACE CREATE more", "KEYSPACE CREATE spilled STORAGE disk")
        run(c, "FT.CREATE found PREFIX 1 more:item SCHEMA t TEXT v VECTOR FLAT 6 TYPE FLOAT32 DIM 8 DISTANCE_METRIC L2")
        run(c, *(("HSET", f"more:item{n}", "t", f"item {n} running", "v", v) for n, v in enumerate(VECTORS)))
        for p in PREFIXES:
            run(c, ("EVAL", SCRIPT, 1, f"{p}:script"), ("PFADD", f"{p}:hll", *range(3000)))
            run(c, ("BF.MADD", f"{p}:filter", *range(300)), f"FT.SUGADD {p}:words hello 0.3")
            run(c, f'JSON.SET {p}:document $ {{"a":[1,0.1,"é"]}}', f"JSON.NUMMULTBY {p}:document $.a[1] 3.3")
            run(c, ("GEOADD", f"{p}:places", *(word for point in POINTS for word in point)))
            run(c, f"GEOSEARCHSTORE {p}:distances {p}:places FROMLONLAT 10 50 BYRADIUS 9000 km STOREDIST")
            run(c, f"ZUNIONSTORE {p}:weighted 2 {p}:distances {p}:distances WEIGHTS 0.1 0.7")
            run(c, f"BITFIELD {p}:bits SET i13 3 -77 INCRBY u8 20 300", f"HSETEX {p}:fields EX 9000 FIELDS 1 f v")
            run(c, f"XADD {p}:stream * f v", ("RPUSH", f"{p}:queue", *(f"{n:0200}" for n in range(2000))))


def read_more_types(node):
    search = ("FT.SEARCH", "found", "run=>[KNN 5 @v $q]", "PARAMS", 2, "q", VECTORS[0], "DIALECT", 2, "NOCONTENT")
    with node.connect() as c:
        return run(c, search, *(read.format(prefix) for prefix in PREFIXES for read in READS))


def drop_more_types(node):
    """`contents` reads only the types of Redis itself."""
    with node.connect() as c:
        run(c, "FT.DROPINDEX found", *(f"KEYSPACE DROP {prefix}" for prefix in PREFIXES))


def test_replicas_agree_and_data_moves_between_the_architectures(make_cluster, tmp_path):
    arm_binary = os.environ["KEYPACT_ARM_BIN"]
    # The disk keyspace keeps no value in memory.
    cluster = make_cluster(start=False, env={"KEYPACT_RESIDENT_VALUE_BYTES": "0"}, **SETTINGS)
    native, _, arm = cluster.nodes
    arm.binary = arm_binary
    cluster.start()
    fill(arm)
    fill_with_more_types(native)
    native.cli("verify")
    more = read_more_types(native)

    def leads_more_types():
        groups = [group for group in arm.status()["groups"] if group["name"] in PREFIXES]
        for group in groups:
            if group["leader"] != arm.id:
                native("KEYSPACE", "FAILOVER", group["name"], "TO", arm.id)
        return all(group["leader"] == arm.id for group in groups)

    wait_for(leads_more_types, "the ARM node to lead", 120)
    assert read_more_types(arm) == more

    # A backup goes from the mixed cluster to an ARM node, and from its own tool to a native node.
    native.cli("backup", tmp_path / "mixed")
    [only_arm] = make_cluster(1, binary=arm_binary, **SETTINGS).nodes
    only_arm.cli("restore", tmp_path / "mixed", binary=arm_binary, timeout=600)
    assert wait_for(lambda: read_more_types(only_arm) == more, "the restored values")
    only_arm.cli("backup", tmp_path / "arm", binary=arm_binary, timeout=600)
    [only_native] = make_cluster(1).nodes
    only_native.cli("restore", tmp_path / "arm")
    assert wait_for(lambda: read_more_types(only_native) == more, "the restored values")

    # Each architecture opens the other's data directory.
    assert [arm.stop(), native.stop()] == [0, 0]
    arm.binary, native.binary = native.binary, arm.binary
    cluster.start()
    arm.wait_healthy(timeout=300)
    assert json.loads(arm.cli("verify", "--json").stdout)["catalog"]["result"] == "equal"
    for node in arm, only_arm, only_native:
        drop_more_types(node)
    for node in only_arm, only_native:
        assert (contents(node), policies(node).keys()) == (contents(arm), policies(arm).keys())
        check_other_state(node)
