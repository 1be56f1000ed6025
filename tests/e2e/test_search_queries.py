"""The query language and the ranking, over several partitions and nodes."""

from changing import keyspace, run

PRODUCTS = {
    "poster": ("big engineering poster set", "none"),
    "kit": ("engine kit", "ann@example.com"),
    "oil": ("engine oil", "sale"),
    "book": ("a bird flies to the café", "none"),
}


def test_queries_match_and_rank_as_in_redis(shared_cluster):
    node = shared_cluster.nodes[1]
    assert keyspace(node, "CREATE shop PARTITIONS 3") == "OK"
    run(node, "FT.CREATE shop PREFIX 1 shop: SCHEMA title TEXT offer TAG")
    run(node, *(["HSET", f"shop:{key}", "title", title, "offer", offer] for key, (title, offer) in PRODUCTS.items()))
    for query, dialect, expected in [
        ("engineering", 1, "poster kit oil"),
        ("engine ~@offer:{sale}", 2, "oil kit poster"),
        ("-kit|oil", 1, "book poster"),
        ("fly w'caf?'", 2, "book"),
        ("engine<kit", 2, "kit"),
        ("@offer:{$mail}", 2, "kit"),
    ]:
        options = ["NOCONTENT", "DIALECT", dialect, "PARAMS", 2, "mail", r"ann\@example\.com"]
        assert node("FT.SEARCH", "shop", query, *options)[1:] == [f"shop:{key}".encode() for key in expected.split()]

    best = node("FT.SEARCH", "shop", "engineering", "SCORER", "BM25STD.NORM", "WITHSCORES", "NOCONTENT")
    assert best[1:3] == [b"shop:poster", b"1"] and 0 < float(best[4]) < 1
    lines = ["UNION {", "  kits", "  +kit(expanded)", "  kit(expanded)", "}", ""]
    assert node("FT.EXPLAINCLI", "shop", "kits") == lines
    assert node("FT.EXPLAIN", "shop", "kits").decode() == "\n".join(lines)
