"""No route and no report shows a key, a boundary, a script or a client to a user who may not see it.

Each test puts a marker into every place where users' text can be, and searches the replies of all routes and commands.
"""

import base64
import json
import re
import tarfile
from http.client import HTTPConnection
from pathlib import Path

import pytest
from changing import change, keyspace, layout, policy, run, starts, wait_for_end
from harness import Error, wait_for
from observing import conditions
from ports import HTTP_OFFSET
from test_replication import Keyspace

CONSOLE = Path(__file__).parents[2] / "crates/console/src"
# A boundary of ORDER integer cannot be a word.
NUMBER = "918273645546"
MARKER = re.compile(rf"marker_[a-z]+|{NUMBER}")
USERS = {
    "admin": "~* &* +@all",
    "metrics": "+metrics",
    # It may ask for every report, but read no key.
    "watcher": "+@all -@admin -@read +metrics +feed|readers +feed|info +txn|info +backup|info +hotkeys|get",
    # It may also read its own keys.
    "shop": "~shop:* +@all -@admin +metrics +txn|info +backup|info +hotkeys|get",
    # It also sees clients and the slow log in the console.
    "support": "~shop:* +@all -@admin +metrics +client|list +slowlog|get",
}
REPORTS = [
    "KEYPACT STATUS",
    "KEYPACT STATUS OBSERVED",
    "KEYPACT RELAY 1 KEYPACT STATUS OBSERVED",
    "KEYPACT HISTORY",
    "METRICS",
    "INFO everything",
    "KEYSPACE LIST",
    "KEYSPACE MOVES",
    "KEYSPACE NODES",
    "KEYSPACE PROFILE",
    "HOTKEYS GET",
    "TXN LIST",
    "TXN INFO",
    "BACKUP INFO",
    "FEED READERS",
    "FEED INFO",
    "TOPIC LIST",
    "CLUSTER SHARDS",
    "CLUSTER NODES",
    "MEMORY STATS",
    "FT.INFO people",
]
KEYSPACE_REPORTS = ["INFO", "CONTRACT", "LOSSES", "PROFILE"]


def routes(keyspaces):
    """Every path of the router. A route with a new parameter fails here until the test has values for it."""
    source = "".join(path.read_text() for path in CONSOLE.rglob("*.rs"))
    templates = set(re.findall(r'\.route\(\s*"([^"]+)"', source))
    lists = re.findall(r'"(\w+)" => \["[A-Z]+", "[A-Z]+"\]', source)
    views = json.loads(re.search(r"(\[[^\]]*\])\.contains\(&view", source)[1])
    assert {"/status", "/ready", "/console/api/cluster"} <= templates and "moves" in lists and "losses" in views
    values = {
        "file": ["main.js"],
        "list": lists,
        "view": views,
        "keyspace": keyspaces,
        "name": [*keyspaces, "people", "hr:ada", "*"],
        "minutes": ["60"],
        "text": ["marker"],
        "database": ["0"],
        "cursor": ["0"],
        "offset": ["0"],
        "query": ["*"],
    }
    paths = []
    for template in sorted(templates):
        variants = [template]
        for name in re.findall(r"{(\w+)}", template):
            variants = [path.replace(f"{{{name}}}", value) for path in variants for value in values[name]]
        paths += variants
    return paths


def get(node, path, user):
    """The headers and the body. Without a user, the request has no credentials."""
    login = base64.b64encode(f"{user}:secret".encode()).decode()
    connection = HTTPConnection(node.host, node.port + HTTP_OFFSET, timeout=30)
    try:
        connection.request("GET", path, headers={"Authorization": f"Basic {login}"} if user else {})
        response = connection.getresponse()
        return f"{response.getheaders()}\n{response.read().decode()}"
    finally:
        connection.close()


def replies(node, user, keyspaces):
    """What the user is shown, by route or command."""
    shown = {path: get(node, path, user) for path in routes(keyspaces)}
    if user is None:
        return shown
    lines = REPORTS + [f"KEYSPACE {report} {name}" for report in KEYSPACE_REPORTS for name in keyspaces]
    with node.connect() as connection:
        assert connection("AUTH", user, "secret") == "OK"
        shown |= {line: str(connection(*line.split())) for line in lines}
    for line in "status", "status --json", f"node can-stop {node.id}":
        done = node.cli(*line.split(), "--user", user, "--password", "secret", check=False)
        shown[f"keypact {line}"] = done.stdout + done.stderr
    return shown


def markers(node, user, keyspaces):
    """The places in which the user finds each marker."""
    places = {}
    for place, text in replies(node, user, keyspaces).items():
        for marker in MARKER.findall(text):
            places.setdefault(marker, set()).add(place)
    return places


def markers_in_bundle(node, directory):
    path = directory / "bundle.tar.gz"
    node.cli("debug", "bundle", path, "--user", "admin", "--password", "secret")
    with tarfile.open(path) as archive:
        return MARKER.findall("".join(archive.extractfile(member).read().decode() for member in archive))


def add_users(node):
    """The default user stays for the test's own commands, but gets no HTTP request through."""
    run(node, *(f"ACL SETUSER {name} on >secret {rules}" for name, rules in USERS.items()))
    run(node, "ACL SETUSER default -metrics")


def plant_boundaries(node):
    run(
        node,
        "KEYSPACE CREATE hr PARTITIONING range SPLIT marker_created",
        "KEYSPACE CREATE shop PARTITIONING range SPLIT marker_own",
        f"KEYSPACE CREATE numbers PARTITIONING range ORDER integer SPLIT {NUMBER}",
        "KEYSPACE CREATE grown PARTITIONING range SPLITSIZE 16kb",
        *(("SET", f"grown:marker_automatic:{n}", "x" * 1000) for n in range(24)),
    )
    wait_for(lambda: len(starts(node, "grown")) > 1, "an automatic split", timeout=60)
    wait_for_end(node)
    change(node, "SPLIT hr marker_split")


def plant_cancellation(node):
    run(node, "KEYSPACE CREATE streams", "XADD streams:marker_stream * field value")
    keyspace(node, "ALTER streams REPLICATION gossip")
    wait_for(lambda: policy(node, "streams")["cancelled"], "the cancellation")


def plant_traffic(client):
    library = "#!lua name=library\nredis.register_function('marker_function', function() return 1 end)"
    for command in [
        ("CLIENT", "SETNAME", "marker_client"),
        ("HOTKEYS", "START", "METRICS", 1, "NET"),
        ("FT.CREATE", "people", "PREFIX", 1, "hr:", "SCHEMA", "age", "NUMERIC"),
        ("FUNCTION", "LOAD", library),
        ("CONFIG", "SET", "slowlog-log-slower-than", 0),
        ("HSET", "hr:ada", "age", 36, "note", "marker_value"),
        ("HSET", "hr:marker_unindexed", "age", "unknown"),
        ("SET", "hr:marker_key", "marker_argument"),
        ("EVAL", "redis.log(redis.LOG_WARNING, 'marker_script')", 1, "hr:ada"),
        ("FCALL", "marker_function", 1, "hr:ada"),
        ("CONFIG", "SET", "slowlog-log-slower-than", -1),
        *[("GET", "hr:marker_hot"), ("GET", "marker_prefix:1")] * 200,
    ]:
        assert not isinstance(reply := client(*command), Error), (command, reply)


def plant_stopped_entry(node):
    """The change cannot finish without the partition, so it stays in the reports."""
    run(node, "KEYSPACE CREATE broken")
    with node.connect() as client:
        client.send("PANIC.WRITE", "broken:marker_stopped", "m")
        wait_for(lambda: "partition_stopped" in conditions(node), "the stop")
    assert keyspace(node, "ALTER broken PARTITIONING range SPLIT marker_point") == "OK"


def test_every_route_shows_users_text_only_to_those_who_may_see_it(make_cluster, panicking_binary, tmp_path):
    [node] = make_cluster(1, binary=panicking_binary).nodes
    keyspaces = ["hr", "shop", "numbers", "grown", "streams", "broken"]
    plant_boundaries(node)
    plant_cancellation(node)
    with node.connect() as client:
        plant_traffic(client)
        plant_stopped_entry(node)
        add_users(node)
        seen = {user: markers(node, user, keyspaces) for user in [None, *USERS]}

    expected_places = {
        "marker_created": {"/console/api/info/hr", "/console/api/backup", "KEYSPACE INFO hr", "BACKUP INFO"},
        "marker_split": {"/console/api/info/hr"},
        "marker_automatic": {"/console/api/info/grown"},
        NUMBER: {"/console/api/info/numbers"},
        "marker_stream": {"/console/api/keyspaces"},
        "marker_stopped": {
            "/status",
            "/ready/cluster",
            "/console/api/health",
            "/console/api/cluster",
            "keypact status",
        },
        "marker_value": {"/console/api/key/0/0/hr:ada", "/console/api/search/0/people/0/*"},
        "marker_unindexed": {"/console/api/index/0/people", "FT.INFO people"},
        "marker_key": {"/console/api/slow"},
        "marker_argument": {"/console/api/slow"},
        "marker_script": {"/console/api/slow"},
        "marker_function": {"/console/api/slow"},
        "marker_client": {"/console/api/slow", "/console/api/clients"},
        "marker_hot": {"HOTKEYS GET"},
        "marker_prefix": {"/console/api/profiles", "KEYSPACE PROFILE"},
    }
    for marker, places in expected_places.items():
        assert places <= seen["admin"].get(marker, set()), marker
    assert not {"/metrics", "METRICS", "/ready", "INFO everything"} & set().union(*seen["admin"].values())
    assert seen[None] == seen["metrics"] == seen["watcher"] == {}
    assert set(seen["shop"]) == {"marker_own"}, seen["shop"]
    assert set(seen["support"]) == {"marker_own", "marker_client"}, seen["support"]
    assert markers_in_bundle(node, tmp_path) == []


def test_a_hidden_boundary_keeps_its_place_and_stays_visible_to_those_who_need_it(node):
    run(node, "KEYSPACE CREATE hr PARTITIONING range SPLIT g m", "KEYSPACE CREATE slots PARTITIONS 2")
    run(node, "KEYSPACE CREATE second DATABASE 2 PARTITIONING range SPLIT g")

    def starts_for(rules, name):
        run(node, f"ACL SETUSER viewer reset on >secret {rules}")
        with node.connect() as connection:
            assert connection("AUTH", "viewer", "secret") == "OK"
            return [row["start"] for row in layout(connection, name)]

    assert starts_for("+keyspace|info ~hr:g*", "hr") == [None, b"hr:g", b"<hidden>"]
    assert starts_for("+keyspace|info %W~*", "hr") == [None, b"<hidden>", b"<hidden>"]
    assert starts_for("+keyspace|info", "slots") == [0, 8192]
    assert starts_for("+keyspace|info ~* db=2", "second") == starts(node, "second")
    assert starts_for("+keyspace|info ~* db=0", "second") == [None, b"<hidden>"]
    # An operator without keys must be able to name the boundary at which to merge.
    assert starts_for("+@admin +keyspace +@connection", "hr") == [None, b"hr:g", b"hr:m"]
    node.cli("keyspace", "merge", "hr", "hr:m", "--user", "viewer", "--password", "secret")
    assert starts(node, "hr") == [None, b"hr:g"]


@pytest.mark.long
def test_a_loss_report_names_keys_only_to_those_who_may_read_them(make_cluster, tmp_path):
    lossy = Keyspace(make_cluster(5), "leader-follower ACKS 0")
    leader, followers = lossy.leader(), lossy.nodes("follower")
    add_users(leader)
    for node in followers:
        node.kill()
    wait_for(lambda: leader("SET", "k:marker_lost", "marker_value") == "OK", "a write without followers")
    leader.kill()
    for node in followers:
        node.start()
    node = followers[0]
    wait_for(lambda: "at most" in get(node, "/console/api/losses/k", "admin"), "the failover", timeout=60)
    leader.start()
    wait_for(lambda: "marker_lost" in get(node, "/console/api/losses/k", "admin"), "the report", timeout=60)

    assert markers(node, "admin", ["k"])["marker_value"] == {"KEYSPACE LOSSES k"}
    for user in None, "metrics", "watcher", "shop":
        assert markers(node, user, ["k"]) == {}, user
    assert markers_in_bundle(node, tmp_path) == []


@pytest.mark.long
def test_a_stall_names_its_culprit_only_to_those_who_may_see_it(make_cluster, tmp_path):
    """The replies come from a node that has only its peer's report."""
    cluster = make_cluster(2, script_time_limit_ms=3_600_000)
    leader = cluster.leader()
    [other] = cluster.followers()
    library = "#!lua name=library\nredis.register_function('marker_function', function() while true do end end)"
    run(leader, ("FUNCTION", "LOAD", library), "CONFIG SET slowlog-log-slower-than -1")
    add_users(leader)
    places = ["/status", "/ready/cluster", "/console/api/health"]
    with leader.connect() as culprit:
        assert culprit("CLIENT", "SETNAME", "marker_client") == "OK"
        culprit.send("FCALL", "marker_function", 1, "shop:marker_own")
        wait_for(lambda: "marker_client" in get(other, "/status", "admin"), "the stall and its client", timeout=60)
        # Routes that read keys would wait for the stalled partition.
        seen = {user: {} for user in [None, *USERS]}
        for user, found in seen.items():
            for path in [*places, "/ready", "/metrics", "/console/api/cluster"]:
                found[path] = set(MARKER.findall(get(other, path, user)))
            if user:
                done = other.cli("status", "--json", "--user", user, "--password", "secret", check=False)
                found["keypact status"] = set(MARKER.findall(done.stdout + done.stderr))
        assert markers_in_bundle(other, tmp_path) == []
        assert leader("FUNCTION", "KILL") == "OK"

    everything = {"marker_own", "marker_function", "marker_client"}
    expected = {"admin": everything, "support": everything, "shop": {"marker_own"}}
    for user, found in seen.items():
        for place, shown in found.items():
            has_viewer = place in [*places, "keypact status"]
            assert shown == (expected.get(user, set()) if has_viewer else set()), (user, place)
