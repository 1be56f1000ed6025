"""A query or an indexed document costs no more than itself: panics, memory, timeouts and closed connections."""

import json
import random
from concurrent.futures import ThreadPoolExecutor

import pytest
from changing import run
from harness import Error, wait_for
from memory_limit import MIB, documented_bytes
from test_documents import count, info

POISON = "keypactinjectedpanic"


@pytest.fixture
def small_node(make_cluster, memory_limit):
    node = make_cluster(1, start=False, maxmemory="64mb").nodes[0]
    memory_limit(node, documented_bytes(64 * MIB))
    node.start().wait_ready()
    return node


def query_bytes(node):
    return node.client().info("search")["search_used_memory_queries"]


def words(number, seed=0):
    generator = random.Random(seed)
    return [f"{generator.getrandbits(28):07x}0" for _ in range(number)]


def test_a_panic_costs_one_document_or_query(make_cluster, panicking_binary):
    cluster = make_cluster(binary=panicking_binary)
    node = cluster.followers()[0]
    run(node, "FT.CREATE i LANGUAGE greek SCHEMA text TEXT tag TAG", *(f"HSET {n} text ανεύρετε" for n in range(50)))
    # Text panics before the index is changed, and a tag in the middle of that.
    for field in ("text", "tag"):
        run(node, "DEL bad", "HSET bad text ανεύρετε", "FT.SEARCH i *", f"HSET bad {field} {POISON}")
        assert count(node, "ανεύρετε") == 50
        failures, reason, key = info(node)[b"Index Errors"][1::2]
        assert (failures, key) == (1, b"bad") and b"internal error" in reason
    wait_for(lambda: all("rebuilding index 'i'" in each.log() for each in cluster.nodes), "each replica's rebuild")
    node.kill()
    node.start().wait_ready()
    node.lead()
    assert count(node) == 50

    in_parser, at_partition, in_merge = POISON, f"@tag:{{{POISON}}}", f"* APPLY 1 AS {POISON}"
    for each in cluster.nodes:
        with each.connect() as call:
            for query in (in_parser, at_partition, in_merge):
                assert call("FT.AGGREGATE", "i", *query.split()).startswith("ERR internal error")
                assert count(call) == 50
    run(node, "HSET bad tag harmless")
    assert count(node) == 51 and info(node)[b"hash_indexing_failures"] == 0


def test_a_page_loads_only_its_own_documents(small_node):
    body = b"x" * 500_000
    run(small_node, "KEYSPACE CREATE d PARTITIONS 16 STORAGE disk", "FT.CREATE i PREFIX 1 d: SCHEMA n NUMERIC")
    for n in range(300):
        assert small_node("HSET", f"d:{n}", "n", n, "body", body) == 2
    for offset in (0, 280):
        page = small_node("FT.SEARCH", "i", "*", "SORTBY", "n", "LIMIT", offset, 20)
        assert page[1::2] == [b"d:%d" % n for n in range(offset, offset + 20)] and page[-1][-1] == body
    # Each partition's answer fits, but their sum does not.
    assert small_node("FT.SEARCH", "i", "*", "LIMIT", 0, 300).startswith("OOM")


def test_all_queries_share_one_limit(small_node):
    run(small_node, "KEYSPACE CREATE d PARTITIONS 4", "FT.CREATE i ON JSON SCHEMA $.t AS t TEXT")
    document = '{"t":"' + "x " * 20_000 + '","big":"' + "y" * MIB + '"}'
    run(small_node, *(["JSON.SET", f"d:{n}", "$", document] for n in range(8)))

    def repeated(step):
        return [word for n in range(1000) for word in f"{step} AS a{n}".split()]

    expressions = "$[?(" + "||".join(['@=~"a{1900}"'] * 8) + ")]"
    queries = [
        ["FT.SEARCH", "i", "*", "RETURN", 3000, *repeated("$")],
        ["FT.SEARCH", "i", "*", "RETURN", 3000, *repeated(expressions)],
        ["FT.AGGREGATE", "i", "*", "LOAD", 3000, *repeated("$.big")],
        ["FT.AGGREGATE", "i", "*", "LOAD", 3, "$.big", "AS", "b", "LIMIT", 0, 8, *repeated("APPLY to_str(@b)")],
        ["FT.AGGREGATE", "i", "*", "LOAD", 3, "$.big", "AS", "b", "GROUPBY", 0, *repeated("REDUCE TOLIST 1 b")],
    ]
    with ThreadPoolExecutor(len(queries)) as pool:
        replies = list(pool.map(lambda query: str(small_node(*query))[:33], queries))
    assert replies == ["OOM the node's memory for queries"] * len(queries)
    wait_for(lambda: query_bytes(small_node) == 0, "the memory to be returned")
    assert count(small_node, "x") == 8
    assert count(small_node, '"' + "x " * 1000 + '"') == 8, "a repeated word takes no more memory"
    overlapping = "$[" + ",".join(['"big"'] * 1000) + "]"
    assert "would take too long" in small_node("FT.SEARCH", "i", "*", "DIALECT", 3, "RETURN", 1, overlapping)


def store_texts(node, keyspace):
    run(node, f"KEYSPACE CREATE d {keyspace}", "FT.CREATE i PREFIX 1 d: SCHEMA n NUMERIC SORTABLE")
    run(node, *(["HSET", f"d:{n}", "n", n, "text", b"%d" % n + b"x" * 100_000] for n in range(20)))


def large_query(copies):
    """It holds `copies` times 2 MB at the partitions, and again at the client's node."""
    fields = [word for n in range(copies) for word in ("text", "AS", f"t{n}")]
    lists = [word for n in range(copies) for word in ("REDUCE", "TOLIST", 1, f"@t{n}")]
    steps = ["LOAD", len(fields), *fields, "GROUPBY", 1, "@n", *lists, "GROUPBY", 0, "REDUCE", "COUNT", 0, "AS", "c"]
    return ["FT.AGGREGATE", "i", "*", *steps]


def memory(node):
    return node.client().info("memory")


@pytest.mark.parametrize("size", [1, pytest.param(3, marks=pytest.mark.long)])
def test_sixteen_large_queries_wait_for_each_other(make_cluster, memory_limit, size):
    nodes = make_cluster(size, start=False, maxmemory="16mb").nodes
    limits = [memory_limit(node, documented_bytes(16 * MIB)) for node in nodes]
    for node in nodes:
        node.start()
    for node in nodes:
        node.wait_ready()
    store_texts(nodes[0], "PARTITIONS 6 REPLICAS 1")

    def ask(number):
        # The last reply comes after all the others.
        with nodes[number % size].connect(timeout=120) as call:
            return call(*large_query(40))

    with ThreadPoolExecutor(16) as pool:
        replies = list(pool.map(ask, range(16)))
    assert replies == [[1, [b"c", b"20"]]] * 16
    assert sum(memory(node)["memory_account_retries"] for node in nodes) > 0
    assert [memory(node)["memory_account_refusals"] for node in nodes] == [0] * size
    assert [limit.kills() for limit in limits] == [0] * size
    wait_for(lambda: not any(query_bytes(node) for node in nodes), "the memory to be returned")
    assert nodes[0](*large_query(120)).startswith("OOM the node's memory for queries")
    assert sum(memory(node)["memory_account_refusals"] for node in nodes) > 0


def memory_with_one_query(node):
    """The figures of memory if the largest holder has all that queries use, and otherwise None."""
    figures = memory(node)
    return figures if figures["memory_account_holder0"]["bytes"] == figures["memory_account_used_queries"] else None


def test_a_waiting_query_is_shown_and_keeps_its_timeout(make_cluster):
    [node] = make_cluster(1, maxmemory="16mb").nodes
    store_texts(node, "PARTITIONS 1")
    run(node, "FT.CREATE slow PREFIX 1 s: SCHEMA text TEXT")
    run(node, *(["HSET", f"s:{n}", "text", " ".join(words(100, n))] for n in range(300)))
    # It runs for minutes, and is charged for several copies of its parameters.
    padding = ["PARAMS", 4, "a", b"x" * 15 * MIB, "b", b"x" * 15 * MIB]
    slow = ["FT.SEARCH", "slow", "|".join(f"%%%{word}%%%" for word in words(2000)), *padding]

    def times_out_in_the_queue():
        """On a busy machine, the time can run out before the query finds that it must wait."""
        assert node(*large_query(1), "TIMEOUT", 100) == "Timeout limit was reached", "it does not overtake"
        return memory(node)["memory_account_waits"] > 1

    with node.connect() as holder, node.connect() as waiter, node.connect() as quitter:
        holder.send(*slow)
        wait_for(lambda: query_bytes(node) > 110 * MIB, "the slow query to run")
        waiter.send(*large_query(30))
        wait_for(lambda: memory(node)["memory_account_waiting"] == 1, "a query to wait")
        wait_for(times_out_in_the_queue, "a query to wait until its timeout")
        quitter.send(*large_query(1))
        wait_for(lambda: memory(node)["memory_account_waiting"] == 2, "another query to wait")
        quitter.close()
        wait_for(lambda: memory(node)["memory_account_waiting"] == 1, "the closed connection to give up its place")
        assert node("FT.SEARCH", "i", "@n:[3 3]", "NOCONTENT") == [1, b"d:3"], "a small query does not wait"

        # The small query may return its memory only after its reply.
        figures = wait_for(lambda: memory_with_one_query(node), "the small query to return its memory")
        held = figures["memory_account_used_queries"]
        assert 110 * MIB < held <= figures["memory_account_used"] <= figures["memory_used_jobs"]
        assert held < figures["memory_account_request_limit"] == figures["memory_budget_queries"]
        assert figures["memory_account_holder0"] == {"purpose": "queries", "keyspace": "default", "bytes": held}
        first = figures["memory_account_waiter0"]
        assert (first["keyspace"], first["bytes"]) == ("d", figures["memory_account_wanted"])
        assert first["waited_ms"] >= 100 and figures["memory_account_waits"] == 3
        assert 'keypact_memory_account_waiting{purpose="queries"} 1' in node.http("/metrics")[1]
        [report] = json.loads(node.http("/console/api/account")[1])["nodes"].values()
        assert [request["keyspace"] for request in report["holders"] + report["waiters"]] == ["default", "d"]

        holder.close()
        assert waiter.read() == [1, [b"c", b"20"]]


def test_indexes_without_documents_are_counted_and_limited(small_node):
    run(small_node, "KEYSPACE CREATE d PARTITIONS 64")
    path = "$[?(" + "||".join(['@=~"a{1900}"'] * 8) + ")]"
    fields = [word for n in range(900) for word in (path, "AS", f"f{n}", "TAG")]
    assert "the paths of an index" in small_node("FT.CREATE", "i", "ON", "JSON", "SCHEMA", *fields)
    narrow = ["ON", "JSON", "SCHEMA", *fields[:16]]
    wide = ["SCHEMA", *(word for n in range(1024) for word in (f"f{n}", "TAG"))]
    replies = [small_node("FT.CREATE", n, *(wide if n < 10 else narrow)) for n in range(28)]
    assert replies[:20] == ["OK"] * 20 and replies[-1].startswith("OOM")
    wait_for(lambda: small_node.client().info()["used_memory"] > 50 * MIB, "the indexes to be counted")
    run(small_node, "FT.DROPINDEX 0", ["FT.CREATE", 0, *wide])


def test_every_field_of_an_index_may_have_a_small_regular_expression(small_node):
    fields = [word for n in range(1024) for word in (f'$.items[?(@.kind=~"^k{n}$")].name', "AS", f"f{n}", "TAG")]
    document = '{"items":[{"kind":"k1000","name":"x"}]}'
    run(small_node, ["FT.CREATE", "i", "ON", "JSON", "SCHEMA", *fields], ["JSON.SET", "k", "$", document])
    assert [count(small_node, f"@f{n}:{{x}}") for n in (100, 1000)] == [0, 1]


def test_a_regular_expression_of_an_index_is_charged_for_its_real_work(node):
    path = '$.items[?(@.text=~"[A-Z]{2,500}-1")].name'
    run(node, ["FT.CREATE", "i", "ON", "JSON", "SCHEMA", path, "AS", "name", "TAG"])
    for key, letter in (("prose", "x"), ("capitals", "X")):
        run(node, ["JSON.SET", key, "$", '{"items":[{"name":"a","text":"' + letter * 50_000 + ' AB-1"}]}'])
    assert node("FT.SEARCH", "i", "@name:{a}", "NOCONTENT") == [1, b"prose"]
    assert b"would take too long" in info(node)[b"Index Errors"][3]


def test_a_document_with_too_many_terms_is_an_indexing_failure(small_node):
    fields = [word for n in range(1000) for word in ("t", "AS", f"f{n}", "TAG")]
    run(small_node, ["FT.CREATE", "i", "SCHEMA", *fields], "HSET fits t x", ["HSET", "k", "t", "x," * 60_000])
    assert count(small_node) == 1 and b"too many terms" in info(small_node)[b"Index Errors"][3]


def test_a_repeated_term_is_charged_once_for_its_text(small_node):
    fields = [word for n in range(30) for word in ("t", "AS", f"f{n}", "TAG", "CASESENSITIVE")]
    run(small_node, ["FT.CREATE", "i", "SCHEMA", *fields], ["HSET", "k", "t", ("x" * 1000 + ",") * 1000])
    assert count(small_node) == 1


def test_indexes_that_outgrow_the_memory_wait_for_it(small_node):
    fields = [word for n in range(20) for word in ("t", "AS", f"f{n}", "TAG", "CASESENSITIVE")]
    run(small_node, ["FT.CREATE", "i", "SCHEMA", *fields], "FT.SEARCH i *")
    run(small_node, "MULTI", *(["HSET", n, "t", "x" * 100_000] for n in range(150)), "EXEC")
    assert count(small_node).startswith("OOM the index cannot be built")
    run(small_node, ["DEL", *range(5, 150)])
    wait_for(lambda: count(small_node) == 5, "the build to finish")


def test_a_query_ends_when_nobody_waits_for_it(cluster):
    leader, follower = cluster.leader(), cluster.followers()[0]
    run(leader, "FT.CREATE i SCHEMA text TEXT", *(["HSET", n, "text", " ".join(words(100, n))] for n in range(300)))
    # It would run for minutes.
    slow = ["FT.SEARCH", "i", "|".join(f"%%%{word}%%%" for word in words(2000))]

    def wait_until_idle():
        wait_for(lambda: not any(query_bytes(node) for node in cluster.nodes if node.running), "the query to end")

    def start(node):
        connections = [node.connect() for _ in range(4)]
        for connection in connections:
            connection.send(*slow)
        wait_for(lambda: query_bytes(cluster.leader()) > MIB, "the query to run")
        return connections

    for node in (leader, follower):
        with node.connect() as call:
            reply = call(*slow, "TIMEOUT", 200)
            assert isinstance(reply, Error) and reply == "Timeout limit was reached"
            wait_until_idle()
            assert call("SET", "k", 1) == "OK"
            assert [call("FT.SEARCH", "i", "*", "TIMEOUT", ms)[0] for ms in (0, 2**62)] == [300, 300]
        for connection in start(node):
            connection.close()
        wait_until_idle()
    connections = start(follower)
    follower.kill()
    wait_until_idle()
    for connection in connections:
        connection.close()
