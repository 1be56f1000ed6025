"""Lua compared byte for byte with Redis 7.0, and the limits of scripts. scripts.txt holds one script per line."""

import subprocess
from pathlib import Path

import pytest
from elections import CALM, no_election, with_both_timeouts
from harness import Connection, encode, wait_for
from ports import free_port

SCRIPTS = [line.replace("\\n", "\n") for line in Path(__file__).with_name("scripts.txt").read_text().splitlines()]
# Zero bytes in each kind of string and comment. The errors show that line numbers are kept.
SCRIPTS += [
    "return {'a\0b', \"\0001\", 'c\\\0', 'd\\\\\0' .. 1}",
    'return {[[\0"\\n]], [==[\r\n\0]]\n\r\r1]==], string.len[[\n\0]]}',
    "local a = 1 -- \0 a = 2\n--[[ \0 ]] return a",
    "local a = [[\n\0\n]]\nreturn redis.call('nosuch')",
    "return loadstring('return \"a\\0b\"')()",
]
HEADERS = ["x", "#!lua", "#!foo name=a", "#!lua name=a name=b", "#!lua name=a x=b", "#!lua name=a-b", "#!lua name=a"]
REGISTRATIONS = [
    *["()", "('a')", "('a', 'b')", "({}, 'b')", "('a-', function() end)", "(math.pi)", "(redis.call('ping'))"],
    *["{function_name = 'a'}", "{callback = function() end}", "{description = {}}", "{flags = {'a'}}", "{x = 1}"],
    "('f', function() error('x') end)",
    "{function_name = 'f', description = 'd', flags = {'no-writes'}, callback = function(k, a) return {k, a} end}",
]
COMMANDS = """FCALL f x; FCALL f -1; FCALL f 3; FCALL g 0; EVAL x y; EVAL x 2 a; EVALSHA x 0; FUNCTION LIST WITHCODE;
    FUNCTION LIST x; FUNCTION LIST LIBRARYNAME; FUNCTION STATS; FUNCTION KILL; FUNCTION FLUSH x; function flush sync x;
    SCRIPT FLUSH x; FUNCTION DELETE z; FUNCTION RESTORE x; FUNCTION RESTORE x y; FUNCTION LOAD x y; SCRIPT KILL;
    pubsub channels a b; UNSUBSCRIBE; PUNSUBSCRIBE a; EXEC; DISCARD; BLPOP k -1; BLPOP k x; BRPOPLPUSH a b 0.01"""


@pytest.fixture
def reference(tmp_path):
    port = free_port()
    command = ["redis-server", "--bind", "127.0.0.1", "--port", str(port), "--save", "", "--dir", tmp_path]
    with subprocess.Popen(command, stdout=subprocess.DEVNULL) as process:
        try:
            with wait_for(lambda: Connection("127.0.0.1", port), "redis-server") as connection:
                yield connection
        finally:
            process.kill()


def raw(connection, *command):
    connection.socket.sendall(encode(*command) + encode("ECHO", "the end"))
    reply = b""
    while (line := connection.input.readline()) != b"the end\r\n":
        assert line, f"closed after {command}"
        reply += line
    return reply


@pytest.mark.parametrize("protocol", [2, 3])
def test_replies_match_redis(shared_cluster, reference, protocol):
    commands = [("FLUSHALL",), ("FUNCTION", "FLUSH")]
    commands += [("EVAL", script, 1, "key", "argument") for script in SCRIPTS]
    commands += [("FUNCTION", "LOAD", f"{header}\nreturn") for header in HEADERS]
    for arguments in REGISTRATIONS:
        commands.append(("FUNCTION", "LOAD", "REPLACE", f"#!lua name=a\nredis.register_function{arguments}"))
        commands += [(verb, "f", 1, "key", "argument") for verb in ("FCALL", "FCALL_RO")]
    commands += [("FUNCTION", "LOAD", f"#!lua name={n}\nredis.register_function('f', function() end)") for n in "ab"]
    commands += [command.split() for command in COMMANDS.split(";")]
    with shared_cluster.followers()[0].connect() as client:
        for connection in (client, reference):
            raw(connection, "HELLO", protocol)
        replies = [(command, raw(client, *command), raw(reference, *command)) for command in commands]
    different = [f"{command}\n  ours  {ours}\n  Redis {theirs}" for command, ours, theirs in replies if ours != theirs]
    assert not different, "\n".join(different)


@with_both_timeouts
def test_runaway_scripts_apply_nothing_and_cause_no_election(make_cluster, timeouts):
    cluster = make_cluster(3, script_time_limit_ms=150, **timeouts)
    scripts = [
        "while true do end",
        "while true do pcall(function() while true do end end) end",
        "while true do redis.call('incr', 'k') end",
        "pcall(string.find, ('a'):rep(99), ('a*'):rep(20) .. 'b')",
        "local t = {} while true do pcall(function() t[#t + 1] = ('x'):rep(1e5) .. #t end) end",
        "local s, t = ('x'):rep(1e6) " + "t = s .. s " * 20_000,
    ]
    with no_election(cluster), cluster.leader().connect() as client:
        client.socket.sendall(b"".join(encode("EVAL", f"redis.call('set', 'k', 1) {code}", 0) for code in scripts))
        for code in scripts:
            assert "Script exceeded the" in client.read(), code[:80]
        for _ in range(4):
            client.send("FUNCTION", "LOAD", "#!lua name=slow\nwhile true do end")
        assert all("time limit" in client.read() for _ in range(4))
        assert client("EVAL", "return redis.call('exists', 'k')", 0) == 0


COUNT = "return redis.call('incr', 'other')"
REPLICATIONS = ["raft", "chain", "leader-follower"]
each_replication = pytest.mark.parametrize(
    ("replication", "timeouts"),
    [
        pytest.param("raft", CALM, id="raft-calm"),
        *(pytest.param(name, {}, id=name, marks=pytest.mark.long) for name in REPLICATIONS),
    ],
)


@each_replication
def test_a_runaway_script_blocks_only_its_partition_until_it_is_killed(make_cluster, replication, timeouts):
    cluster = make_cluster(**timeouts)
    first, second, third = cluster.nodes
    assert first("KEYSPACE", "CREATE", "slow", "REPLICATION", replication) == "OK"
    library = "#!lua name=l\nredis.register_function('spin', function(k) redis.call('incr', k[1]) while 1 do end end)"
    assert first("FUNCTION", "LOAD", library) == b"l"
    assert [first("INCR", "slow:n"), first("SET", "other", 0)] == [1, "OK"]
    runaways = {
        "SCRIPT": ("EVAL", "redis.call('incr', KEYS[1]) while true do end", 1, "slow:n"),
        "FUNCTION": ("FCALL", "spin", 1, "slow:n"),
    }
    with no_election(cluster):
        for kind, runaway in runaways.items():
            with first.connect() as client, second.connect() as timer:
                client.send(*runaway)
                # The script outlasts the election timeout and its jitter, so missing heartbeats would show.
                assert timer("BLPOP", "never", 2) is None
                wait_for(lambda kind=kind: second("EVAL", COUNT, 0) > 0 and third(kind, "KILL") == "OK")
                assert "Script killed by user" in client.read()
        assert third("SCRIPT", "KILL").startswith("NOTBUSY")
        assert second("GET", "slow:n") == b"1"


MOVE_DUE_JOBS = """local due = redis.call('ZRANGEBYSCORE', KEYS[1], '-inf', '+inf')
for _, job in ipairs(due) do redis.call('RPUSH', KEYS[2], job) end
return redis.call('ZREMRANGEBYSCORE', KEYS[1], '-inf', '+inf')"""
ADD_JOBS = "for i = 1, ARGV[1] do redis.call('ZADD', KEYS[1], i, i .. ('x'):rep(ARGV[2])) end return 1"


@each_replication
@pytest.mark.parametrize(("jobs", "size"), [(2_000, 10_000), pytest.param(5_120, 100 << 10, marks=pytest.mark.long)])
def test_a_script_may_write_more_than_an_entry_holds(make_cluster, replication, timeouts, jobs, size):
    cluster = make_cluster(**timeouts)
    assert cluster.nodes[0]("KEYSPACE", "CREATE", "q", "REPLICATION", replication) == "OK"
    assert cluster.nodes[0]("DEL", "q:ready") == 0
    with no_election(cluster), cluster.nodes[1].connect(timeout=120) as client:
        assert client("EVAL", ADD_JOBS, 1, "q:delayed", jobs, size) == 1
        assert client("EVAL", MOVE_DUE_JOBS, 2, "q:delayed", "q:ready") == jobs
        assert [client("LLEN", "q:ready"), client("EXISTS", "q:delayed")] == [jobs, 0]
        assert client("LINDEX", "q:ready", -1) == b"%d%s" % (jobs, b"x" * size)


@pytest.mark.long
def test_compiling_the_longest_script_causes_no_election(cluster):
    leader, follower = cluster.leader(), cluster.followers()[0]
    term = leader.group()["term"]
    for node in (leader, follower):
        assert node("SET", "awake", 1) == "OK"
        assert node("EVAL", f"local a if a then {'a=a+1 ' * 174_000} end return {node.id}", 0) == node.id
    assert [node.group()["term"] for node in cluster.nodes] == [term] * 3


def test_monitor_and_statistics_show_a_scripts_commands(node):
    with node.connect() as monitor:
        assert monitor("MONITOR") == "OK"
        assert b"redis_version:7.4" in node("EVAL", "redis.call('set', 'k', 'v') return redis.call('info')", 0)
        assert '"EVAL"' in monitor.read() and monitor.read().endswith('[0 lua] "set" "k" "v"')
    info = node.client().info("all")
    assert (info["cmdstat_set"]["calls"], info["rdb_changes_since_last_save"]) == (1, 1)


def test_a_pause_and_a_lack_of_memory_spare_scripts_that_do_not_write(node):
    assert node("CONFIG", "SET", "maxmemory", 1) == "OK"
    assert node("EVAL", "redis.call('set', 'k', 'v')", 0).startswith("OOM ")
    assert node("CLIENT", "PAUSE", 600_000, "WRITE") == "OK"
    assert node("EVAL", "#!lua flags=no-writes\nreturn redis.call('dbsize')", 0) == 0


def test_a_pause_spares_a_script_that_has_waited_for_the_catalog_behind_another_reply(make_cluster):
    node = make_cluster(3).nodes[0]
    assert node("KEYSPACE", "CREATE", "strict", "READS", "read-index") == "OK"
    assert node("SET", "strict:k", "v") == "OK"
    assert node("CLIENT", "PAUSE", 600_000, "WRITE") == "OK"
    # The second script waits for a round trip to the catalog, which ends long before the first script does.
    slow = ("EVAL_RO", "for i = 1, 5e6 do end return 1", 1, "k")
    strict = ("EVAL", "#!lua flags=no-writes\nreturn redis.call('GET', KEYS[1])", 1, "strict:k")
    with node.connect() as connection:
        connection.socket.sendall(encode(*slow) + encode(*strict))
        assert [connection.read(), connection.read()] == [1, b"v"]


def test_writes_that_fit_an_entry_only_singly_are_not_batched(make_cluster):
    node = make_cluster(1, value_limit_bytes=100_000).nodes[0]
    script = ("EVAL", "redis.call('SET', 'a', ('x'):rep(90000)) return redis.call('INCR', 'n')", 0)
    with node.connect() as connection:
        connection.socket.sendall(b"".join(encode(*command) for command in [script] * 3 + [("SET", "b", "x" * 90_000)]))
        assert [connection.read() for _ in range(4)] == [1, 2, 3, "OK"]
