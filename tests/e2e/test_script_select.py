"""Scripts and functions that call SELECT run in that database, as in Valkey, and stay atomic across databases."""

import shlex
from concurrent.futures import ThreadPoolExecutor

import pytest
from harness import Error, encode
from reference_servers import VALKEY, reference_server
from test_gateways import gateway_of
from test_tracking import Client

RUN_IN = "redis.call('SELECT', table.remove(ARGV, 1)) return redis.call(unpack(ARGV))"
INCREMENT = "redis.call('SELECT', ARGV[1]) return redis.call('INCR', KEYS[1])"
INCREMENT_ALL = (
    "local r = {} for i, n in ipairs(ARGV) do redis.call('select', n) r[i] = redis.call('incr', KEYS[1]) end return r"
)
READ_ALL = (
    "local r = {} for i, n in ipairs(ARGV) do redis.call('select', n) r[i] = redis.call('get', KEYS[1]) end return r"
)
BATCH = "for i = 1, #ARGV, 2 do redis.call(ARGV[i], ARGV[i + 1]) end return redis.call('get', KEYS[1])"
DRAIN = """local moved = 0 while true do redis.call('select', 0) local job = redis.pcall('spop', KEYS[1])
    if not job then return moved end redis.call('select', 2) moved = moved + redis.pcall('sadd', KEYS[1], job) end"""
LIBRARY = """#!lua name=databases
local function run(keys, words) redis.call('select', words[1]) return redis.call(words[2], keys[1]) end
redis.register_function('run', run)
redis.register_function{function_name = 'look', callback = run, flags = {'no-writes'}}
redis.register_function('copy', function(keys, words)
    local payload = redis.call('dump', keys[1])
    redis.call('select', words[1]) return redis.call('restore', keys[1], 0, payload) end)"""


def calls(*parts):
    """A script of these commands, which returns all of their replies."""
    return "return {" + ", ".join(f"redis.pcall({', '.join(map(repr, part.split()))})" for part in parts) + "}"


STORY = [
    # One database, which may be the connection's own or a new one.
    *(("EVAL", INCREMENT, 1, key, database) for key in ("n", "app:n", "") for database in (0, 1, 1, 7)),
    "GET n",
    ("EVAL", RUN_IN, 0, 1, "GET", "n"),
    ("EVAL", RUN_IN, 0, 0, "GET", "app:n"),
    ("EVAL", RUN_IN, 0, 1, "DBSIZE"),
    ("EVAL", RUN_IN, 0, 7, "FLUSHDB"),
    ("EVAL", RUN_IN, 0, 7, "KEYS", "*"),
    ("EVAL", RUN_IN, 0, 1, "SET", b"\xff \r\n", 1),
    ("EVAL", "redis.call('select', 1) return redis.call('mget', unpack(KEYS))", 3, "n", "app:n", "app:other"),
    ("EVAL", BATCH, 1, "n", "Select", 1, "incr", "n"),
    ("EVAL_RO", RUN_IN, 0, 9, "GET", "n"),
    ("EVAL_RO", RUN_IN, 0, 1, "DEL", "n"),
    *(("EVAL", RUN_IN, 0, index, "GET", "n") for index in (16, -1, "one")),
    ("EVAL", calls("select 16", "select x", "select", "get n"), 0),
    ("EVAL", "return redis.error_reply('MY fault') or 'select'", 0),
    # Several databases.
    ("EVAL", INCREMENT_ALL, 1, "n", 0, 1, 2, 1, 0, 3),
    ("EVAL", INCREMENT_ALL, 1, "app:n", 1, 0),
    ("EVAL_RO", READ_ALL, 1, "n", 3, 2, 1, 0),
    ("EVAL", calls("set a 1", "select 1", "lpop n", "set a 2", "select 0", "get a", "nosuch", "echo x"), 0),
    ("EVAL", "redis.call('incr', 'a') redis.call('select', 1) redis.call('incr', 'a') redis.call('lpop', 'a')", 0),
    ("EVAL_RO", READ_ALL, 1, "a", 0, 1),
    ("SADD", "jobs", *range(20)),
    ("EVAL", DRAIN, 1, "jobs"),
    ("EVAL", RUN_IN, 0, 2, "SORT", "jobs"),
    (
        "EVAL",
        """local r, t = math.random(1e9), redis.call('time')[2] redis.call('set', 'r', r .. t) redis.call('select', 1)
        redis.call('set', 'r', r .. t) redis.call('select', 0) return redis.call('get', 'r') == r .. t""",
        0,
    ),
    # Stored code.
    ("SCRIPT", "LOAD", READ_ALL),
    *((name, "DIGEST", 1, "n", *databases) for name in ("EVALSHA", "EVALSHA_RO") for databases in ([1], [2, 0])),
    ("FUNCTION", "LOAD", "REPLACE", LIBRARY),
    *("FCALL run 1 f 1 incr; FCALL_RO look 1 f 1 get; FCALL look 1 f 1 del; FCALL copy 1 n 4; GET f").split(";"),
    # Transactions.
    "MULTI",
    ("EVAL", INCREMENT, 1, "t", 1),
    ("EVAL", INCREMENT, 1, "t", 1),
    ("EVAL", INCREMENT, 1, "u", 1),
    "EXEC",
    *"WATCH t; MULTI; INCR t".split(";"),
    ("EVAL", INCREMENT, 1, "t", 1),
    ("EVAL", INCREMENT, 1, "t", 2),
    ("EVAL", INCREMENT_ALL, 1, "t", 0, 1),
    *"GET t; PUBLISH c m; SELECT 1; GET t".split(";"),
    ("EVAL", INCREMENT, 1, "t", 0),
    *"EXEC; GET t; SELECT 0; WATCH t; INCR t; MULTI".split(";"),
    ("EVAL", INCREMENT, 1, "t", 1),
    "EXEC",
    # The numbers follow a swap.
    "SWAPDB 0 2",
    ("EVAL", INCREMENT_ALL, 1, "t", 2, 1, 0),
    ("EVAL", INCREMENT, 1, "app:n", 2),
    "SWAPDB 0 2",
    "SELECT 11",
    ("EVAL_RO", READ_ALL, 1, "t", 0),
    ("EVAL", INCREMENT_ALL, 1, "t", 11, 0),
    *"GET t; SELECT 0".split(";"),
]


def outcome(reply):
    """An error's text ends with the place in the script, and only its code is the same everywhere."""
    if isinstance(reply, list):
        return [outcome(item) for item in reply]
    return Error(reply.split()[0]) if isinstance(reply, Error) else reply


def tell(connection):
    digest = connection("SCRIPT", "LOAD", READ_ALL)
    commands = [shlex.split(command) if isinstance(command, str) else command for command in STORY]
    commands = [[digest if word == "DIGEST" else word for word in command] for command in commands]
    # One pipeline also shows that no command overtakes a script.
    connection.socket.sendall(b"".join(encode(*command) for command in commands))
    return [(command, outcome(connection.read())) for command in commands]


def assert_story_matches(node, directory):
    assert node("KEYSPACE", "CREATE", "app", "PARTITIONS", 3) == "OK"
    with reference_server(VALKEY, directory) as valkey, node.connect() as ours:
        assert [pair for pair in zip(tell(ours), tell(valkey), strict=True) if pair[0] != pair[1]] == []
        for index in 16, -1, "one":
            script = ("EVAL", "return redis.pcall('select', ARGV[1])", 0, index)
            assert ours(*script) == valkey(*script)


def test_a_follower_answers_as_valkey_does(cluster, tmp_path):
    assert_story_matches(cluster.followers()[0], tmp_path)


def test_a_gateway_answers_as_valkey_does(make_cluster, tmp_path):
    with gateway_of(make_cluster(1), tmp_path / "gateway") as gateway:
        assert_story_matches(gateway.wait_ready(), tmp_path)


def test_two_cores_answer_as_valkey_does(make_cluster, port_for_cores, tmp_path):
    assert_story_matches(make_cluster(1, port=port_for_cores, cores=2).nodes[0], tmp_path)


def test_concurrent_scripts_keep_two_databases_equal_across_a_restart(cluster):
    def work(node):
        with node.connect() as client:
            return [client("EVAL", INCREMENT_ALL, 1, "n", 0, 1) for _ in range(15)]

    assert cluster.nodes[0]("EVAL", INCREMENT_ALL, 1, "other", 0, 1) == [1, 1]
    with ThreadPoolExecutor(3) as pool:
        replies = [reply for replies in pool.map(work, cluster.nodes) for reply in replies]
    assert sorted(replies) == [[n, n] for n in range(1, 46)]
    for node in cluster.nodes:
        node.kill()
    assert cluster.start().nodes[0]("EVAL_RO", READ_ALL, 1, "n", 0, 1) == [b"45", b"45"]


def test_a_key_does_not_expire_while_its_script_is_in_another_database(node):
    script = """redis.call('set', 'brief', 1, 'px', 1)
        for i = 1, 30 do redis.call('select', 1) redis.call('get', 'n') redis.call('select', 0) redis.call('get', 'n') end
        return redis.call('del', 'brief')"""
    # An unrelated entry in the partition's log moves its time on, so one call may see the key expire.
    assert any(node("EVAL", script, 0) == 1 for _ in range(30))


def test_once_repeats_the_first_reply(node):
    with node.connect() as client:
        for _ in range(2):
            assert client("ONCE", "a", "EVAL", INCREMENT, 1, "n", 0) == 1
            assert client("ONCE", "b", "EVAL", INCREMENT, 1, "n", 1) == 1
            assert client("ONCE", "c", "EVAL", INCREMENT_ALL, 1, "n", 1, 0, 2) == [2, 2, 1]
            queued = [("MULTI",), ("ONCE", "d"), ("EVAL", INCREMENT, 1, "n", 2), ("EXEC",)]
            assert [client(*command) for command in queued][-1] == ["OK", 2]
        assert client("EVAL_RO", READ_ALL, 1, "n", 0, 1, 2) == [b"2"] * 3


def test_a_user_reaches_only_its_databases_and_keys(node):
    assert node("ACL", "SETUSER", "u", "on", "nopass", "~n", "+@all", "db=0,1") == "OK"
    keyspaces = node("KEYSPACE", "LIST")
    with node.connect() as client:
        assert client("AUTH", "u", "any") == "OK"
        assert "database" in client("EVAL", INCREMENT, 1, "n", 2)
        assert "can't access" in client("EVAL", RUN_IN, 0, 1, "SET", "other", 1)
        assert node("KEYSPACE", "LIST") == keyspaces
        replies = client("EVAL", calls("incr n", "select 1", "incr n", "incr other", "select 2", "incr n"), 0)
        assert outcome(replies) == [1, "OK", 1, "ERR", "ERR", 2]
    assert node("EVAL_RO", READ_ALL, 1, "n", 0, 1, 2) == [b"1", b"2", None]


def test_reading_an_unused_database_creates_no_keyspace(node):
    keyspaces = node("KEYSPACE", "LIST")
    assert node("EVAL_RO", RUN_IN, 0, 5, "DBSIZE") == 0
    assert node("KEYSPACE", "LIST") == keyspaces


@pytest.mark.parametrize(
    ("rest", "error"),
    [
        (
            "redis.call('select', 1) redis.call('incr', 'n') redis.call('select', 0) redis.pcall('get', 'app:n')",
            "CROSSSLOT",
        ),
        ("redis.call('select', 2) redis.pcall('incr', 'n')", "UNSUPPORTED"),
        ("redis.call('select', 3) redis.pcall('incr', 'n')", "UNSUPPORTED"),
        ("redis.call('sel' .. 'ect', 1) redis.pcall('incr', 'n')", "must have the string 'SELECT'"),
        ("redis.call('echo', os.clock()) redis.call('select', 1) redis.call('incr', 'n')", "made other calls"),
        ("redis.call('select', 1) redis.call('incr', 'n') while true do end", "time limit"),
    ],
)
def test_a_refused_script_leaves_nothing(make_cluster, rest, error):
    node = make_cluster(1, script_time_limit_ms=1000).nodes[0]
    for options in "app", "weak DATABASE 2 REPLICATION leader-follower", "merged DATABASE 3 REPLICATION gossip":
        assert node("KEYSPACE", "CREATE", *options.split()) == "OK"
    assert error in node("EVAL", f"redis.call('incr', 'n') {rest}", 0)
    assert node("EVAL_RO", READ_ALL, 1, "n", 0, 1) == [None, None]
    assert node("EVAL", INCREMENT, 1, "n", 2) == 1


def test_observers_see_the_selected_database(node):
    assert node("CONFIG", "SET", "notify-keyspace-events", "E$") == "OK"
    with node.connect() as listener, node.connect() as monitor:
        listener("PSUBSCRIBE", "*")
        assert monitor("MONITOR") == "OK"
        assert node("EVAL", calls("select 1", "set a 1"), 0) == ["OK", "OK"]
        assert node("EVAL", calls("set b 1", "publish c m", "select 2", "set c 1"), 0)[-1] == "OK"
        assert node("PUBLISH", "end", "m") == 1
        messages = sorted(tuple(listener.read()[2:]) for _ in range(5))
        events = [(f"__keyevent@{n}__:set".encode(), key) for n, key in enumerate([b"b", b"a", b"c"])]
        assert messages == [*events, (b"c", b"m"), (b"end", b"m")]
        lines = iter(monitor.read, None)
        seen = []
        while '"end"' not in (line := next(lines)):
            seen += [line.split(" ", 1)[1]] if ' lua] "set"' in line else []
        assert sorted(seen) == ['[0 lua] "set" "b" "1"', '[1 lua] "set" "a" "1"', '[2 lua] "set" "c" "1"']


def test_a_tracking_client_learns_of_a_change_in_the_selected_database(node):
    assert node("EVAL", INCREMENT, 1, "n", 1) == 1
    with Client((node.host, node.port), "ON") as client:
        assert client("EVAL_RO", READ_ALL, 1, "n", 1) == [b"1"]
        assert node("EVAL", INCREMENT, 1, "n", 1) == 2
        assert client.read_any() == [b"invalidate", [b"n"]]
