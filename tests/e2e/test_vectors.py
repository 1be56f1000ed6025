"""Approximate vector search and FT.HYBRID on real nodes."""

import random
import struct

from changing import run
from test_documents import info

DIMENSIONS = 32
CREATE = f"FT.CREATE i PREFIX 1 d: SCHEMA t TEXT v VECTOR HNSW 6 TYPE FLOAT32 DIM {DIMENSIONS} DISTANCE_METRIC L2"


def blob(vector):
    return struct.pack(f"<{DIMENSIONS}f", *vector)


def test_a_user_finds_the_nearest_of_the_keys_that_it_may_read(node):
    generator = random.Random(1)
    vectors = {b"d:%d" % n: [generator.randint(-9, 9) for _ in range(DIMENSIONS)] for n in range(1500)}
    run(node, CREATE, "ACL SETUSER u on nopass ~d:*7 +@search")
    run(node, *(["HSET", key, "v", blob(vector)] for key, vector in vectors.items()))
    assert info(node)[b"vector_fields"] == [b"v", b"quantized"]
    nearest = sorted(vectors, key=lambda key: (sum((x - 3) ** 2 for x in vectors[key]), key))
    options = ["NOCONTENT", "DIALECT", 2, "PARAMS", 2, "q", blob([3] * DIMENSIONS)]
    for query in "*=>[KNN 10 @v $q]", "*=>[KNN 10 @v $q HYBRID_POLICY ADHOC_BF]":
        assert node("FT.SEARCH", "i", query, *options) == [10, *nearest[:10]]
        _, reply = run(node, "AUTH u any", ["FT.SEARCH", "i", query, *options])
        assert reply[1:] == [key for key in nearest if key.endswith(b"7")][:10]


def test_hybrid_search_fuses_the_results_of_all_partitions(cluster):
    run(cluster.nodes[0], "KEYSPACE CREATE d PARTITIONS 3", CREATE, "ACL SETUSER u on nopass ~d:[3-6] +@read")
    run(cluster.nodes[0], *(["HSET", f"d:{n}", "t", f"w{n}", "v", blob([n] * DIMENSIONS)] for n in range(20)))
    command = [*"FT.HYBRID i SEARCH w2 VSIM @v $q KNN 2 K 3 PARAMS 2 q".split(), blob([0] * DIMENSIONS)]
    for node in cluster.nodes:
        whole, _, restricted = run(node, command, "AUTH u any", command)
        assert [row[1] for row in whole[3]] == [b"d:2", b"d:0", b"d:1"]
        assert [row[1] for row in restricted[3]] == [b"d:3", b"d:4", b"d:5"]
