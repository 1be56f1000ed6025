"""Suggestions with a real client, and together with the features that copy, move or restrict keys."""

import json

import pytest
from changing import change, keyspace, run
from redis.commands.search.suggestion import Suggestion
from reference_servers import VALKEY, reference_server
from test_export_follow import Exporter, url


def fill(node, key):
    entries = ["tea 0.1 PAYLOAD green", "Thé 2", "toast 1", "toast -1 INCR"]
    run(node, *(f"FT.SUGADD {key} {entry}" for entry in entries))
    return node("DUMP", key)


@pytest.mark.parametrize("protocol", [2, 3])
def test_redis_py_completes_a_prefix(shared_cluster, protocol):
    search = shared_cluster.nodes[1].client(protocol=protocol).ft()
    key = f"titles{protocol}"
    assert search.sugadd(key, Suggestion("Teapot", 8, "clay"), Suggestion("seat", 1)) == 2
    [found] = search.sugget(key, "tea", with_scores=True, with_payloads=True)
    assert (found.string, found.score, found.payload) == ("Teapot", 4, "clay")
    assert [each.string for each in search.sugget(key, "tea", fuzzy=True)] == ["Teapot", "seat"]
    assert search.sugdel(key, "seat") == search.suglen(key) == 1


def test_a_dictionary_survives_every_kind_of_copy(make_cluster, tmp_path):
    source, copy = (make_cluster(1).nodes[0] for _ in range(2))
    dump = fill(source, "first")
    assert keyspace(source, "CREATE disk STORAGE disk") == "OK"
    run(source, "COPY first disk:copied", ["RESTORE", "restored", 0, dump], "SAVE")
    change(source, "ALTER disk PARTITIONS 2")
    keys = ["first", "disk:copied", "restored"]
    source.cli("backup", tmp_path / "backup")
    for tool in (["restore", tmp_path / "backup"], ["import", url(source)]):
        run(copy, "FLUSHALL")
        copy.cli(*tool)
        assert [copy("DUMP", key) for key in keys] == [dump] * 3
    assert json.loads(copy.cli("import", "--compare", "--json", url(source)).stdout)["keys"] == 3
    run(copy, "FT.SUGADD first tea 1 INCR")
    assert copy.cli("import", "--compare", url(source), check=False).returncode == 1
    source.kill()
    source.start().wait_ready()
    assert [source("DUMP", key) for key in keys] == [dump] * 3


def test_an_export_to_a_server_without_suggestions_names_them(node, tmp_path):
    fill(node, "titles")
    with reference_server(VALKEY, tmp_path) as valkey:
        address = f"redis://127.0.0.1:{valkey.socket.getpeername()[1]}"
        assert "titles" in node.cli("export", "--allow-missing", "suggestions", address).stderr
        assert keyspace(node, "ALTER default FEED 1mb") == "OK"
        exporter = Exporter(tmp_path, node, address, ["--replace"])
        try:
            exporter.following()
            assert exporter.finish(1)["skipped"] == ["suggestions"]
        finally:
            exporter.kill()
