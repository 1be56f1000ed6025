"""Words, tags, highlights and shapes, over the partitions of real nodes."""

import re

from changing import keyspace


def test_a_search_page_gets_its_words_tags_and_shapes(shared_cluster):
    writer, reader = shared_cluster.nodes[:2]
    assert keyspace(writer, "CREATE page PARTITIONS 3") == "OK"
    create = "FT.CREATE pages PREFIX 1 page: SCHEMA text TEXT tag TAG zone GEOSHAPE"
    assert writer(*create.split()) == "OK"
    assert writer("HSET", "page:1", "text", "a bird flies", "tag", "Birds, pets") == 2
    assert writer("HSET", "page:2", "tag", "work") == 1
    assert writer("HSET", "page:3", "zone", "POLYGON((0 0, 0 2, 2 2, 2 0, 0 0))", "tag", "pets") == 2

    marked = reader("FT.SEARCH", "pages", "fly", "RETURN", 1, "text", "HIGHLIGHT")
    assert marked == [1, b"page:1", [b"text", b"a bird <b>flies</b>"]]
    point = ["PARAMS", 2, "p", "POINT(1 1)", "DIALECT", 3]
    assert reader("FT.SEARCH", "pages", "@zone:[CONTAINS $p]", "NOCONTENT", *point) == [1, b"page:3"]
    assert reader("FT.TAGVALS", "pages", "tag") == [b"birds", b"pets", b"work"]
    assert writer("FT.DROPINDEX", "pages", "DD") == "OK"


def test_chinese_words_are_found_and_their_dictionary_is_counted(node):
    assert node("FT.CREATE", "notes", "LANGUAGE_FIELD", "language", "SCHEMA", "text", "TEXT") == "OK"
    assert node("HSET", "note", "text", "明天去北京开会", "language", "chinese") == 2
    assert node("FT.SEARCH", "notes", "北京开会", "LANGUAGE", "chinese", "NOCONTENT") == [1, b"note"]
    assert int(re.search(rb"used_memory:(\d+)", node("INFO", "memory"))[1]) > 16 << 20


def test_a_json_tag_keeps_its_spaces(shared_cluster):
    node = shared_cluster.nodes[0]
    create = "FT.CREATE owners ON JSON PREFIX 1 owned: SCHEMA $.owner AS owner TAG"
    assert node(*create.split()) == "OK"
    assert node("JSON.MSET", "owned:1", "$", '{"owner":"ann"}', "owned:2", "$", '{"owner":"ann "}') == "OK"
    for query, key in [("@owner:{ann}", b"owned:1"), (r"@owner:{ann\ }", b"owned:2")]:
        assert node("FT.SEARCH", "owners", query, "NOCONTENT", "DIALECT", 2) == [1, key]
    assert node("FT.DROPINDEX", "owners", "DD") == "OK"
