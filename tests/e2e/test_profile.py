"""KEYSPACE PROFILE, its command-line form, and HOTKEYS with Redis 8.8 as the control."""

import base64
import json
import subprocess
from http.client import HTTPConnection

import pytest
from harness import BINARY, Error, encode, wait_for
from ports import HTTP_OFFSET, free_port
from reference_servers import REDIS_8, reference_server
from test_upgrade import release, restart, wait_for_newest


def run(connection, script):
    """Pipelines the commands, which are separated by semicolons, and returns their replies."""
    commands = [line.split() for line in script.split(";")]
    connection.socket.sendall(b"".join(encode(*command) for command in commands))
    return [connection.read() for _ in commands]


def profile(node, *name):
    return json.loads(node.cli("keyspace", "profile", *name, "--json").stdout)


def complete(node, *name):
    """A busy machine can make a node miss a query."""
    return wait_for(lambda: (found := profile(node, *name)) and not found["missing_nodes"] and found, "all answers")


def pick(found, names):
    return [found[name] for name in names.split()]


def test_any_node_answers_for_the_clients_of_all(cluster):
    one, two, three = cluster.nodes
    assert one("KEYSPACE", "CREATE", "jobs", "PARTITIONS", 4) == "OK"
    wait_for(lambda: one("KEYSPACE", "RESETPROFILE") == "OK")
    with one.connect() as a, two.connect() as b:
        run(a, ";".join(f"SET cart:{n} {'v' * 100} EX 100; GET cart:0; GET cart:0" for n in range(20)))
        run(b, "SET cart:lock 1 NX; WATCH cart:1; MULTI; HSET cart:h f 1; INCR other:n; EXEC; ONCE t INCR cart:n")
        run(b, "RPUSH jobs:q 1; BLPOP jobs:q 1; MGET jobs:a jobs:b; SELECT 2; ZADD cart:z 1 m")
    assert three("EVAL", "redis.call('sadd', KEYS[1], 1) return redis.call('scard', 'cart:built')", 1, "cart:s") == 0
    with three.connect() as c:
        script = "return(redis.call('setbit',KEYS[1],1,1))"
        keys = [f"jobs:{n}" for n in range(8)]
        assert run(c, ";".join(["MULTI", *(f"EVAL {script} 1 {key}" for key in keys), "EXEC"]))[-1] == [0] * 8

    cart = complete(three, "cart")
    assert pick(cart, "kind requests reads writes") == ["prefix", 65, 41, 24]
    assert cart["commands"] == {"get": 40, "set": 21, **dict.fromkeys("watch hset exec once incr eval".split(), 1)}
    assert pick(cart, "script_commands options") == [{"sadd": 1, "scard": 1}, {"set": ["EX", "NX"]}]
    assert cart["types"] == {"string": 62, "hash": 1, "set": 2}
    assert pick(cart, "deadlines conditional_writes once watches cross_prefix_transactions") == [20, 1, 1, 1, 1]
    assert pick(cart, "scripts undeclared_tags undeclared_prefixes possible_commands") == [1, 1, 0, []]
    assert cart["hot_keys"][0] == {"key": "cart:0", "requests": 41, "share": pytest.approx(41 / 65, abs=0.001)}
    assert pick(cart["value_bytes"], "samples p50 max") == [62, 100, 100]
    assert [node["requests"] for node in cart["nodes"]] == [60, 4, 1]
    assert wait_for(lambda: complete(one, "cart")["round_trip_us"], "a measured round trip") > 0

    jobs = complete(one, "jobs:*")
    assert pick(jobs, "kind blocking cross_tag_multi_key cross_tag_transactions") == ["keyspace", 1, 1, 1]
    assert list(jobs["script_commands"]) == ["setbit"]
    listed = complete(two)
    assert {row["name"]: row["requests"] for row in listed["keyspaces"]} == {"default": 66, "jobs": 11, "db2": 1}
    assert [row["name"] for row in listed["prefixes"]] == ["cart", "other"]
    assert "cart:*" in one.cli("keyspace", "profile").stdout
    assert all(word in one.cli("keyspace", "profile", "cart").stdout for word in ("65 requests", "EX NX", "cart:0"))

    wait_for(lambda: two("KEYSPACE", "RESETPROFILE", "jobs") == "OK")
    assert [complete(one, name)["requests"] for name in ("jobs", "cart")] == [0, 65]
    two.pause()
    assert pick(profile(one, "cart"), "requests missing_nodes") == [61, [2]]
    two.kill()
    wait_for(lambda: three("KEYSPACE", "RESETPROFILE") == "OK except on nodes 2")
    assert "node 2, which did not answer" in one.cli("keyspace", "profile", "cart").stdout
    assert pick(profile(one, "default"), "requests commands") == [0, {}]


def test_names_obey_key_patterns_and_bad_input_is_refused(node):
    with node.connect() as admin, node.connect() as user:
        run(admin, ";".join(["GET cart:1; GET secret:1"] * 3))
        assert run(admin, "ACL SETUSER shop on >pw ~cart:* +@all; HOTKEYS START METRICS 1 NET") == ["OK", "OK"]
        run(admin, "GET cart:1; GET secret:1")
        assert user("AUTH", "shop", "pw") == "OK"
        for command in ("KEYSPACE PROFILE", "KEYSPACE PROFILE default", "HOTKEYS GET"):
            shown, filtered = (str(connection(*command.split())) for connection in (admin, user))
            assert "secret" in shown and "cart" in filtered and "secret" not in filtered, command
        assert user("KEYSPACE", "PROFILE", "secret").startswith("NOPERM")

        console = HTTPConnection(node.host, node.port + HTTP_OFFSET, timeout=30)
        login = {"Authorization": "Basic " + base64.b64encode(b"shop:pw").decode()}
        console.request("GET", "/console/api/profile/default", headers=login)
        page = json.load(console.getresponse())
        console.close()
        assert ([row["key"] for row in page["hot_keys"]], page["hidden_hot_keys"]) == (["cart:1"], 1)

        for arguments in ([""], [":*"], ["a:b"], ["x" * 65], ["a", "b"]):
            assert admin("KEYSPACE", "PROFILE", *arguments).startswith("ERR"), arguments
        assert run(admin, "MULTI; KEYSPACE PROFILE; EXEC")[2].startswith("EXECABORT")
        assert "is off" in run(admin, "CONFIG SET keypact-profile 0; GET cart:1; KEYSPACE PROFILE")[2]
        run(admin, "CONFIG SET keypact-profile 1; INCR cart:1")
    assert profile(node, "cart")["commands"] == {"incr": 1}


def test_a_rare_command_of_a_late_prefix_is_not_missed(node):
    with node.connect() as c:
        assert c("KEYSPACE", "RESETPROFILE") == "OK"
        run(c, ";".join(f"GET user{n}:x" for n in range(600)))
        run(c, "LPUSH late:l 1;" + ";".join(["GET late:k"] * 2000))
    late = profile(node, "late")
    assert late["commands"]["get"] > 1000 and "lpush" in late["possible_commands"]
    assert profile(node)["prefixes"][0]["name"] == "late" and profile(node, "default")["requests"] == 2601


@pytest.mark.long
def test_nodes_of_the_last_release_are_reported_as_missing(make_cluster):
    one, two, three = nodes = make_cluster(binary=release("9c97376")).nodes
    restart(one, BINARY)
    assert one("SET", "a:1", 1) == "OK"
    assert pick(profile(one, "a"), "commands missing_nodes round_trip_us") == [{"set": 1}, [2, 3], None]
    assert one("ACL", "SETUSER", "u", "+keyspace|profile").startswith("UNSUPPORTED")
    for node in (two, three):
        restart(node, BINARY)
    wait_for_newest(nodes)
    assert complete(three, "a")["commands"] == {"set": 1}


STARTS = """; COUNT 3; METRICS; METRICS 0; METRICS 3 CPU NET NET; METRICS 2 CPU CPU; METRICS 1 x; METRICS 2 CPU
; METRICS 1 CPU COUNT 0; METRICS 1 CPU COUNT 65; METRICS 1 CPU COUNT; METRICS 1 CPU DURATION 0; METRICS 1 CPU SAMPLE 0
; METRICS 1 CPU x; METRICS 1 CPU SLOTS 0; METRICS 1 CPU SLOTS 2 1; METRICS 1 CPU SLOTS 2 1 1; METRICS 1 CPU SLOTS 1 99999
; METRICS 1 CPU SLOTS 1 1 SLOTS 1 2; METRICS 1 CPU; METRICS 1 NET SLOTS 3 1 2 7 SAMPLE 2; METRICS 2 NET CPU SLOTS 1 5"""


def shape(reply):
    """Without the figures."""
    if not isinstance(reply, list):
        return reply
    fields = dict(zip(reply[0][::2], reply[0][1::2], strict=True))
    return list(fields), fields[b"tracking-active"], fields[b"sample-ratio"], fields[b"selected-slots"]


def test_hotkeys_answers_as_redis_does(node, tmp_path):
    flags = ("--save", "", "--cluster-enabled", "yes", "--cluster-port", str(free_port()))
    with reference_server(REDIS_8, tmp_path, flags=flags) as redis, node.connect() as ours:
        assert redis("CLUSTER", "ADDSLOTSRANGE", 0, 16383) == "OK"
        for start in STARTS.split(";"):
            steps = f"START {start}, GET, START METRICS 1 NET, RESET, STOP, STOP, RESET, GET"
            script = ";".join(f"HOTKEYS {step}" for step in steps.split(","))
            assert list(map(shape, run(ours, script))) == list(map(shape, run(redis, script))), start

        run(ours, "KEYSPACE CREATE g REPLICATION gossip; HOTKEYS START METRICS 2 CPU NET COUNT 2")
        run(ours, ";".join([f"SET g:large {'v' * 5000}", *["GET small"] * 20, "GET rare"]))
        found = run(ours, "HOTKEYS STOP; HOTKEYS GET")[1][0]
        keys, sizes = found[-1][::2], found[-1][1::2]
        assert keys == [b"g:large", b"small"] and 5000 < sizes[0] < 5100 and len(found[-3]) == 4
        assert not isinstance(ours("HOTKEYS", "START", "METRICS", 1, "NET", "DURATION", 1), Error)
        wait_for(lambda: ours("HOTKEYS", "GET")[0][1] == 0, "the session to end")


def test_redis_cli_finds_hot_keys_under_an_lfu_policy(node):
    with node.connect() as c:
        run(c, "CONFIG SET maxmemory-policy allkeys-lfu; SET hot 1; SET cold 1;" + ";".join(["GET hot"] * 200))
    command = ["redis-cli", "-h", node.host, "-p", str(node.port), "--hotkeys"]
    summary = subprocess.run(command, capture_output=True, text=True, check=True).stdout.split("summary")[1]
    assert summary.index('"hot"') < summary.index('"cold"')
