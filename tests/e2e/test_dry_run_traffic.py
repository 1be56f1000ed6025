"""A dry run names the commands in use that the change breaks. The tests make the change, and compare."""

import itertools
import json

import pytest
from changing import change, fields, groups, keyspace
from harness import Error, wait_for

# Requests by the name that a dry run gives them. They have the keys A and B, and semicolons separate commands.
REQUESTS = {
    "GET": "GET A",
    "MGET": "MGET A B",
    "MSET": "MSET A 1 B 2",
    "SUNION": "SUNION A-set B-set",
    "BRPOP": "LPUSH A-list job; BRPOP A-list B-list 1",
    "XREAD": "XREAD BLOCK 1 STREAMS A-stream B-stream 0 0",
    "EVAL": "EVAL return(1) 2 A B",
    "MULTI/EXEC": "MULTI; SET A 1; SET B 2; EXEC",
    "SET NX": "SET A 1 NX",
    "APPEND": "APPEND A 0",
}
ONE_PARTITION = {"BRPOP", "XREAD", "EVAL"}
TRANSACTIONS = {"MSET", "SUNION", "MULTI/EXEC"}
NOT_IN_GOSSIP = {"XREAD", "EVAL", "SET NX", "APPEND"}
TRANSIENT = {"UNCERTAIN", "TRYAGAIN", "CLUSTERDOWN"}
ASYNCHRONOUS = "REPLICATION leader-follower ACKS 0"


def refused(node, first, second, requests=REQUESTS):
    """Sends each request with several pairs of keys, since two tags can share a partition. Returns the errors' codes."""
    commands = []
    for (name, request), n in itertools.product(requests.items(), "0123"):
        keys = {"A": first.replace("#", n), "B": second.replace("#", n)}
        for words in map(str.split, request.split(";")):
            commands.append((name, [keys[w[0]] + w[1:] if w.split("-")[0] in keys else w for w in words]))

    def attempt():
        with node.connect() as connection:
            for _, words in commands:
                connection.send(*words)
            replies = [(name, connection.read()) for name, _ in commands]
        errors = [(name, reply.split()[0]) for name, reply in replies if isinstance(reply, Error)]
        return not any(code in TRANSIENT for _, code in errors) and [dict(errors)]

    return wait_for(attempt, "replies without an election or a timeout", timeout=120)[0]


def switch(node, line):
    """Makes a change, and waits only until the node uses the new partitions."""
    name = line.split()[1]
    before = groups(node, name)
    assert keyspace(node, line) == "OK"
    wait_for(lambda: groups(node, name) != before, f"the switch of {line}", timeout=120)


def complete_dry_run(node, line):
    """A busy node can be late with its profile."""
    return wait_for(lambda: (plan := dry_run(node, line))["profile"]["complete"] and plan, "the profiles of all nodes")


def dry_run(node, line, *login):
    with node.client(protocol=3, decode_responses=True) as client:
        if login:
            client.execute_command("AUTH", *login)
        return client.execute_command("KEYSPACE", *line.split(), "DRYRUN")


def named(plan, certain=True):
    return {row["command"]: row["error"] for row in plan["commands_failing"] if row["certain"] == certain}


@pytest.mark.parametrize(
    ("name", "second", "options", "expected"),
    [
        ("more", "{b#}", "PARTITIONS 4", ONE_PARTITION),
        ("tagged", "{a#}x", f"{ASYNCHRONOUS} PARTITIONS 4", set()),
        ("weak", "{b#}", f"{ASYNCHRONOUS} PARTITIONING ring PARTITIONS 4", ONE_PARTITION | TRANSACTIONS),
        ("shares", "{b#}", f"{ASYNCHRONOUS} PARTITIONS 4 ATOMICITY partition", ONE_PARTITION),
        ("gossip", "{b#}", "REPLICATION gossip", NOT_IN_GOSSIP),
        ("chain", "{b#}", "REPLICATION chain", set()),
    ],
)
def test_an_alter_breaks_exactly_what_its_dry_run_names(shared_cluster, name, second, options, expected):
    client, operator = shared_cluster.node(2), shared_cluster.node(3)
    keys = (f"{name}:{{a#}}", f"{name}:{second}")
    assert keyspace(operator, f"CREATE {name}") == "OK"
    assert refused(client, *keys) == {}
    # These cross tags too, which must not be held against the other commands.
    assert client("DEL", f"{name}:x", f"{name}:y") == 0
    wait_for(lambda: fields(keyspace(operator, f"PROFILE {name}"))["spans"], "cluster version 4")
    plan = complete_dry_run(operator, f"ALTER {name} {options}")
    assert (set(named(plan)), named(plan, certain=False)) == (expected, {})
    switch(client, f"ALTER {name} {options}")
    assert refused(client, *keys) == named(plan)


def test_what_fails_today_is_named_only_if_the_keys_are_divided_anew(shared_cluster):
    node, keys = shared_cluster.node(1), ("again:{a#}", "again:{b#}")
    assert keyspace(node, f"CREATE again {ASYNCHRONOUS} PARTITIONS 4 ATOMICITY partition") == "OK"
    before = refused(node, *keys)
    assert dry_run(node, "ALTER again READS stale")["commands_failing"] == []
    plan = dry_run(node, "ALTER again PARTITIONS 8")
    assert (named(plan), named(plan, certain=False)) == ({}, before) and set(before) == ONE_PARTITION
    plan = dry_run(node, "ALTER again ATOMICITY global")
    assert keyspace(node, "ALTER again ATOMICITY global") == "OK"
    wait_for(lambda: refused(node, *keys) == before | named(plan), "the new atomicity")
    assert set(named(plan)) == TRANSACTIONS


def test_range_partitions_can_separate_keys_that_share_a_tag(shared_cluster):
    node, keys = shared_cluster.node(1), ("sorted:a{#}", "sorted:z{#}")
    assert keyspace(node, "CREATE sorted") == "OK"
    assert refused(node, *keys) == {} and node("EVAL_RO", "return 1", 1, "sorted:a") == 1
    plan = dry_run(node, "ALTER sorted PARTITIONING range SPLIT m")
    change(node, "ALTER sorted PARTITIONING range SPLIT m")
    assert (named(plan), named(plan, certain=False)) == ({}, refused(node, *keys))
    assert node("KEYRANGE", "sorted", "-", "+")
    assert named(dry_run(node, "ALTER sorted PARTITIONING hash PARTITIONS 1")) == {"KEYRANGE": "UNSUPPORTED"}
    assert named(dry_run(node, "DROP sorted KEEP")) == {"KEYRANGE": "ERR"}


def test_an_adoption_and_a_return_name_what_they_break(node):
    requests = REQUESTS | {"KEYS": "MULTI; KEYS other*; EXEC"}
    keys = ("cart:{#}", "stock:{#}")
    assert refused(node, *keys, requests) == {}
    plan = dry_run(node, "CREATE cart ADOPT")
    change(node, "CREATE cart ADOPT")
    assert refused(node, *keys, requests) == named(plan) and set(named(plan)) == ONE_PARTITION | {"KEYS"}

    change(node, "ALTER default PARTITIONS 4")
    keys = ("cart:{a#}", "cart:{b#}")
    assert keyspace(node, "RESETPROFILE") == "OK" and refused(node, *keys) == {}
    plan = dry_run(node, "DROP cart KEEP")
    switch(node, "DROP cart KEEP")
    assert refused(node, *keys) == named(plan) and set(named(plan)) == ONE_PARTITION


def test_undeclared_keys_and_the_commands_of_one_policy_are_named(node):
    requests = {"EVAL": "EVAL return(redis.call('GET',ARGV[1])) 1 A B"}
    assert refused(node, "{#}a", "{#}b", requests) == {}
    assert dry_run(node, "ALTER default PARTITIONS 4")["commands_failing"] == []
    assert refused(node, "a#", "b#", requests) == {}
    assert named(dry_run(node, "ALTER default PARTITIONS 4")) == {"EVAL": "CROSSSLOT"}

    requests = {"OBJECT IDLETIME": "SET A 1; OBJECT IDLETIME A", "OBJECT FREQ": "OBJECT FREQ A"}
    for eviction in ("allkeys-lfu", "noeviction"):
        working = requests.keys() - refused(node, "a#", "", requests).keys()
        plan = dry_run(node, f"ALTER default EVICTION {eviction}")
        assert keyspace(node, f"ALTER default EVICTION {eviction}") == "OK"
        wait_for(lambda plan=plan: refused(node, "a#", "", requests) == named(plan), "the new eviction policy")
        assert set(named(plan)) == working


def test_the_command_line_shows_the_commands_and_what_the_profile_lacks(cluster):
    node, command = cluster.node(1), ("keyspace", "alter", "default", "--partitions", 8, "--dry-run")
    wait_for(lambda: keyspace(node, "RESETPROFILE") == "OK", "a reset at all nodes")
    text = node.cli(*command).stdout
    assert "The traffic profile is empty" in text and "none of them" not in text
    assert node("BRPOP", "{q}:high", "{q}:low", 0.01) is None
    assert "has 1 request from the last" in (text := node.cli(*command).stdout) and "none of them will" in text
    assert node("BRPOP", "queue:high", "queue:low", 0.01) is None
    assert "will start to fail:\n - BRPOP (CROSSSLOT): " in node.cli(*command).stdout
    assert fields(keyspace(node, "ALTER default PARTITIONS 8 DRYRUN"))["commands_failing"][0][:2] == [
        b"command",
        b"BRPOP",
    ]

    assert cluster.node(3)("CONFIG", "SET", "keypact-profile", 0) == "OK"
    plan = json.loads(node.cli(*command, "--json").stdout)
    assert named(plan) == {"BRPOP": "CROSSSLOT"} and not plan["profile"]["complete"]
    assert "3 sent no profile" in plan["profile"]["warnings"][0]
    plan = dry_run(cluster.node(3), "ALTER default PARTITIONS 8")
    assert plan["commands_failing"] is None and "profile is off" in plan["profile"]["warnings"][0]


def test_a_dry_run_shows_no_profile_that_its_user_may_not_read(node):
    assert node("BRPOP", "queue:high", "queue:low", 0.01) is None
    for rules, line, cause in [
        ("~* -keyspace|profile", "ALTER default PARTITIONS 8", "may not run KEYSPACE PROFILE"),
        ("~cart:*", "CREATE queue ADOPT PARTITIONS 8", "may not read the profile"),
    ]:
        assert node("ACL", "SETUSER", "operator", "reset", "on", ">secret", "+@all", *rules.split()) == "OK"
        plan = dry_run(node, line, "operator", "secret")
        assert plan["commands_failing"] is None and plan["profile"]["requests"] is None
        assert plan["possible"] and cause in plan["profile"]["warnings"][0]
