"""Search while a cluster is upgraded from release cb0a1e9. Each partition has one replica, so both releases answer."""

import shlex
import struct

import pytest
from changing import run
from harness import BINARY, Error, wait_for
from test_upgrade import release, restart, versions, wait_for_newest

WORDS = ["running", "run", "shoes", "lamp of brass", "red", "runs", "Über"]
VECTOR = "VECTOR HNSW 10 TYPE FLOAT32 DIM 2 DISTANCE_METRIC L2 EF_RUNTIME 20 EPSILON 0.5"
NEAR = ["PARAMS", 2, "q", struct.pack("<2f", 7.25, 1), "DIALECT", 2]

# These have the same answers in both cluster versions.
STABLE = [
    "SEARCH i * SORTBY n DESC LIMIT 3 5",
    "SEARCH i @n>4 SORTBY g RETURN 2 g n LIMIT 0 30",
    "SEARCH i '*=>[KNN 5 @v $q AS d]' SORTBY d RETURN 1 d",
    "SEARCH i '*=>[KNN 5 @v $q EF_RUNTIME 0 AS n]' RETURN 1 n",
    "SEARCH i '@v:[VECTOR_RANGE 9 $q]=>{$yield_distance_as: d; $epsilon: 0}' SORTBY d RETURN 1 d",
    "SEARCH j '@tags:{x1} @v:[VECTOR_RANGE 9999 $bytes]' SORTBY n NOCONTENT PARAMS 2 bytes 00",
    "AGGREGATE i run GROUPBY 0 REDUCE COUNT 0 AS c REDUCE SUM 1 @n AS s REDUCE QUANTILE 2 @n 0.5 AS m",
    "AGGREGATE i '*=>[KNN 4 @v $q AS d]' LOAD 1 @n APPLY @n*2 AS twice",
    "AGGREGATE i * LOAD 2 @n @size FILTER @size>20",
]
# These keep the release's answers until the version rises.
CORRECTED = [
    *(
        f"SEARCH i '{query}' WITHSCORES NOCONTENT LIMIT 0 30 SCORER {scorer}"
        for query in ["running", "run | shoes=>{$weight: 3}", "r* ~über -red", '"lamp of brass"', "@g:{a.com}"]
        for scorer in ["BM25", "TFIDF", "TFIDF.DOCNORM"]
    ),
    *(
        f'SEARCH i "{query}" WITHSCORES NOCONTENT LIMIT 0 30 DIALECT {dialect}'
        for query in ["-7 red", "run | 1.5 | red=>{$weight: 0.5}", "-red | shoes", "w'r?d'", "red|lamp|run @n>9"]
        for dialect in [1, 2]
    ),
    "SEARCH i '-red sh* @n:[(-1.5 20]' NOCONTENT",
    "SEARCH i run LIMIT 4 3",
    "SEARCH i 'run=>[KNN 6 @v $q]' NOCONTENT",
    "AGGREGATE i shoes ADDSCORES LOAD 1 @n SORTBY 2 @__score DESC",
    "AGGREGATE i * GROUPBY 1 @g REDUCE TOLIST 1 @n REDUCE STDDEV 1 @n",
    "AGGREGATE j * LOAD 3 $.rank AS rank SORTBY 1 @rank",
    "AGGREGATE i * SORTBY 1 @n WITHCURSOR COUNT 2",
]
NEW = [
    "FT.SEARCH i run HIGHLIGHT",
    "FT.SEARCH i run WITHSORTKEYS",
    "FT.SEARCH i run SCORER DISMAX",
    "FT.SEARCH i run LANGUAGE hindi",
    "FT.AGGREGATE i * APPLY year(@n) AS y",
    "FT.EXPLAIN i run",
    "FT.TAGVALS i g",
    "FT.HYBRID i SEARCH run VSIM @v $q PARAMS 2 q 00000000",
    "FT.SUGADD words run 1",
    "FT.CREATE brief TEMPORARY 999 PREFIX 1 none: SCHEMA n TAG",
    "FT.CREATE some FILTER @n>1 SCHEMA n NUMERIC",
    "FT.CREATE graph SCHEMA v VECTOR SVS-VAMANA 6 TYPE FLOAT32 DIM 2 DISTANCE_METRIC L2",
    "FT.ALTER i SCHEMA ADD area GEOSHAPE",
]


def fill(node):
    run(
        node,
        "KEYSPACE CREATE d PARTITIONS 4 REPLICAS 1",
        f"FT.CREATE i PREFIX 1 d: SCHEMA t TEXT WEIGHT 2 u TEXT g TAG SORTABLE n NUMERIC v {VECTOR}",
        "FT.CREATE j ON JSON PREFIX 1 d: SCHEMA $.rank AS n NUMERIC $.items[*] AS tags TAG"
        " $.v AS v VECTOR FLAT 8 TYPE INT8 DIM 2 DISTANCE_METRIC L2 BLOCK_SIZE 0",
    )
    for n in range(24):
        texts = ["t", WORDS[n % 7], "u", " ".join(WORDS[n * k % 7] for k in range(n % 5))]
        others = ["g", ["a.com", "Bob", "bob"][n % 3], "n", n, "size", n if n % 2 else "none"]
        assert node("HSET", f"d:{n}", *texts, *others, "v", struct.pack("<2f", n, 0)) == 6
        run(node, f'JSON.SET d:j{n} $ {{"rank":{n},"items":[["x{n % 3}"],[true]],"v":[{n}.5,1]}}')


def rounded(reply):
    """The releases print different numbers of digits."""
    assert not isinstance(reply, Error), reply
    if isinstance(reply, list):
        return [rounded(item) for item in reply]
    is_fraction = isinstance(reply, bytes) and b"." in reply and reply.replace(b".", b"", 1).isdigit()
    return round(float(reply), 8) if is_fraction else reply


def answers(node, queries):
    commands = {query: shlex.split(f"FT.{query}") for query in queries}
    return {query: rounded(node(*words[:3], *NEAR, *words[3:])) for query, words in commands.items()}


def pairs(reply):
    return dict(zip(reply[::2], reply[1::2], strict=True))


def check_info(node, index, released):
    info = pairs(node("FT.INFO", index))
    assert (info[b"num_docs"], info[b"hash_indexing_failures"]) == (24, 0)
    for name, value in released.items():
        assert isinstance(info[name], object if value is None else type(value)), name
    vector = len(released[b"attributes"]) - 1
    assert pairs(released[b"attributes"][vector]).items() <= pairs(info[b"attributes"][vector]).items()


@pytest.mark.long
def test_searches_keep_their_answers_during_an_upgrade(make_cluster):
    old, new = nodes = make_cluster(2, binary=release("cb0a1e9")).nodes
    fill(old)
    stable = answers(old, STABLE)
    corrected = answers(old, CORRECTED)
    assert all(len(reply) > 1 for reply in (stable | corrected).values())
    infos = {index: pairs(old("FT.INFO", index)) for index in "ij"}

    restart(new, BINARY)
    for node, added in [(old, "first"), (new, "second")]:
        assert answers(node, STABLE) == stable
        assert answers(node, CORRECTED) == corrected
        for index, info in infos.items():
            check_info(node, index, info)
        assert [command for command in NEW if not isinstance(node(*command.split()), Error)] == []
        run(node, f"FT.ALTER i SCHEMA ADD size AS {added} TAG", f"FT.ALTER j SCHEMA ADD $.rank AS {added} NUMERIC")
        for reader in nodes:
            wait_for(lambda r=reader, a=added: a in str(r("FT.INFO", "i")), "the added field")
            assert reader("FT.SEARCH", "i", f"@{added}:{{none}}", "LIMIT", 0, 0) == [12]
    assert versions(nodes) == {4}

    restart(old, BINARY)
    wait_for_newest(nodes)
    assert answers(old, STABLE) == stable
    # Each node gives its cursors ids of its own.
    unpaged = [query for query in CORRECTED if "WITHCURSOR" not in query]
    assert answers(old, unpaged) == answers(new, unpaged) != {query: corrected[query] for query in unpaged}
    assert [command for command in NEW if isinstance(new(*command.split()), Error)] == []
