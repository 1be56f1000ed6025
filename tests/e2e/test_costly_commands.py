"""No small request takes a node past its memory, or stops it through a library."""

import json

import pytest
from harness import Error, encode
from memory_limit import MIB, documented_bytes

ZEROS = json.dumps([0] * 2000)
TEXT = json.dumps("x" * 6000)
# Each pair of commands makes a document of 12 MB.
GROWING = [("JSON.SET", f"k:{n}", *edit) for n in range(60) for edit in [("$", ZEROS), ("$[*]", TEXT)]]
GROWING_SCRIPT = """
for n = 1, 60 do
    redis.call('JSON.SET', n, '$', ARGV[1])
    redis.call('JSON.SET', n, '$[*]', ARGV[2])
end
"""
REQUESTS = {
    "regexes": [("JSON.GET", "missing", *["$[?(" + "||".join(['@=~"a{1900}"'] * 4000) + ")]"] * 4)],
    "indentation": [GROWING[0], ("JSON.GET", "k:0", "INDENT", " " * 200_000, "$")],
    "one write": [("JSON.MSET", *(word for command in GROWING for word in command[1:]))],
    "transaction": [("MULTI",), *GROWING, ("EXEC",)],
    "script": [("EVAL", GROWING_SCRIPT, 0, ZEROS, TEXT)],
    "pipeline": GROWING,
    "repeated reads": [("RPUSH", "k:0", "x" * MIB), ("MULTI",), *[("LRANGE", "k:0", 0, -1)] * 500, ("EXEC",)],
    "random members": [("SADD", "k:0", "x"), ("SRANDMEMBER", "k:0", -5_000_000)],
    "padding": [("ONCE", "token", "SETBIT", "k:0", 2**32 - 1, 1)],
}


@pytest.fixture
def small_node(make_cluster, memory_limit):
    cluster = make_cluster(1, start=False, maxmemory="64mb")
    memory_limit(cluster.nodes[0], documented_bytes(64 * MIB))
    cluster.start()
    return cluster.nodes[0]


def assert_ends_with_oom(node, commands):
    with node.connect() as client:
        client.socket.sendall(b"".join(encode(*command) for command in commands))
        *_, last = (client.read() for _ in commands)
    # A transaction that only reads keeps its first replies.
    if commands is REQUESTS["repeated reads"] and isinstance(last, list):
        last = last[-1]
    assert isinstance(last, Error) and last.startswith("OOM"), str(last)[:200]
    assert node("PING") == "PONG"


@pytest.mark.parametrize("name", REQUESTS)
def test_a_request_that_multiplies_its_input_is_refused(small_node, name):
    assert_ends_with_oom(small_node, REQUESTS[name])


@pytest.mark.parametrize("name", ["one write", "transaction", "pipeline"])
def test_partitions_do_not_multiply_the_limit(small_node, name):
    small_node.cli("keyspace", "create", "k", "--partitions", "16")
    assert_ends_with_oom(small_node, REQUESTS[name])


def test_the_heap_of_a_script_follows_maxmemory(small_node):
    assert small_node("EVAL", "return #string.rep('x', 1e8)", 0) == 10**8
    assert small_node("EVAL", "return #string.rep('x', 5e8)", 0).startswith("OOM Script exceeded the memory limit")


def test_a_write_that_would_take_minutes_is_refused(make_cluster):
    cluster = make_cluster()
    follower = cluster.followers()[0]
    assert follower("JSON.SET", "k", "$", json.dumps(["some ordinary prose " * 400_000 + "draft"])) == "OK"
    assert "would take too long" in follower("JSON.DEL", "k", '$[?(@=~".{1,500}draft")]')
    follower.lead()
    assert follower("JSON.DEL", "k", '$[?(@=~"(?i)prose draft$")]') == 1


DEEP = 20_000
DEEP_SCRIPTS = [
    *(f"return {link * DEEP}1" for link in ["1+", "1^", "- ", "not ", "(", "{", "a and ", "'a'..", "f(", "if a then "]),
    *(f"return a{link * DEEP}" for link in [".b", "()", "[1]", ":b()", "''"]),
    *(f"local a: {link * DEEP}b error()" for link in ["{", "(", "b|", "b<", "()->"]),
    "do " * DEEP,
    "if a then " + "elseif a then " * (DEEP // 2) + "end",
    "local function f() return 1 + f() end f()",
    "local function f() string.gsub('a', 'a', f) end f()",
    "local function f() table.sort({1, 2}, f) end f()",
    "local function f() coroutine.wrap(f)() end f()",
    "return setmetatable({}, {__index = function(t, k) return t[k] end}).a",
    "return string.find(string.rep('a', 1e5), string.rep('a?', 1e5))",
    "local t = {} t[1] = t return cjson.encode(t)",
    "return cjson.decode(string.rep('[', 1e5))",
    "return cmsgpack.unpack(string.rep('\\145', 1e5))",
    "return cmsgpack.unpack('\\221\\255\\255\\255\\255')",
    "return cmsgpack.unpack('\\129\\192\\1')",
]


def test_deep_input_gets_an_error_from_each_library(make_cluster):
    patterns = ["(" * 60_000, "a" + "*" * 60_000, "a" + "{2}" * 20_000, "a{4294967295}"]
    commands = [
        *(("EVAL", script, 0) for script in DEEP_SCRIPTS),
        *(("JSON.GET", "k", f'$[?(@=~"{pattern}")]') for pattern in patterns),
        *(("INCRBYFLOAT", "k", number) for number in ["1e999999999999", "0x1p-999999999999", "9" * DEEP]),
    ]
    with make_cluster(1).nodes[0].connect() as client:
        for command in commands:
            assert isinstance(client(*command), Error), str(command)[:100]


def test_chains_within_chains_do_not_overflow_the_stack_of_the_compiler(make_cluster):
    def nested(opening, link, closing, levels):
        return "local a = {} a.b = a return " + opening * levels + "a" + (link * 550 + closing) * levels

    node = make_cluster(1).nodes[0]
    for script in [
        nested("(", ".b", ")", 400),
        nested("(", "()", ")", 20),
        nested("{", " or a", ", 1}", 20),
        nested("function() return ", "+1", " end", 20),
        nested("(", "+function() a() a() end", ")", 20),
        nested("(", "+a::b<c,d> ", ")", 20),
    ]:
        assert "nested too deeply" in node("EVAL", script, 0), script[-40:]
    assert node("EVAL", nested("(", ".b", ")", 5), 0) == []
    statements = "t.n = t.n + 1 if t.n < 0 then t.f = t.f or function() end end " * 2000
    assert node("EVAL", "local t = {n = 0, " + "-1, " * 5000 + "} " + statements + "return t.n", 0) == 2000
