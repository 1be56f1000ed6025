"""Imports, exports and standbys with indexes, and with the documents and files of other servers."""

import json
import string
import struct

import pytest
from changing import run
from harness import encode
from test_export_follow import Exporter, url
from test_follow import Redis


def definitions(node, database=0):
    return [b" ".join(words).decode() for words in run(node, "FT._DEFINITIONS", database=database)[0]]


def test_a_standby_follows_definitions_and_keeps_its_own(make_cluster, tmp_path):
    source, standby = (make_cluster(1).nodes[0] for _ in range(2))
    run(source, "KEYSPACE ALTER default FEED 16mb", "HSET h a x b 1")
    run(standby, "FT.CREATE own SCHEMA z TAG")
    exporter = Exporter(tmp_path, source, url(standby), ())
    try:
        exporter.following()
        run(source, *(f"FT.CREATE {name} SCHEMA a TAG" for name in ("altered", "dropped", "own", "replaced")))
        run(source, "FT.ALIASADD current dropped")
        exporter.said('copied alias "current"')
        exporter.kill()
        run(source, "FT.ALTER altered SCHEMA ADD b NUMERIC", "FT.ALIASUPDATE current altered", "FT.DROPINDEX dropped")
        run(source, "FT.DROPINDEX replaced", "FT.CREATE replaced SCHEMA b TEXT")
        exporter.start()
        exporter.following()
        run(source, "FT.CREATE brief PREFIX 1 temporary TEMPORARY 900 SCHEMA a TAG", database=3)
        exporter.finish()
    finally:
        exporter.kill()
    assert definitions(standby) == [line.replace("own SCHEMA a", "own SCHEMA z") for line in definitions(source)]
    assert definitions(standby, 3) == ["FT.CREATE brief PREFIX 1 temporary SCHEMA a TAG"]
    assert standby("FT.SEARCH", "current", "@b:[1 1]", "NOCONTENT") == [1, b"h"]
    for warning in 'index "own" of database 0 is not copied', 'index "brief" of database 3 is temporary':
        assert warning in exporter.errors.read_text()


def test_a_copy_names_the_indexes_that_it_leaves_out(make_cluster, tmp_path):
    source, target = (make_cluster(1).nodes[0] for _ in range(2))
    run(source, "FT.CREATE open PREFIX 1 a: SCHEMA n TAG", "FT.CREATE closed PREFIX 1 b: SCHEMA n TAG")
    run(source, "FT.ALIASADD current open", "ACL SETUSER clerk on >secret +@all ~a:*")
    log = target.cli("import", f"redis://clerk:secret@127.0.0.1:{source.port}").stderr
    assert 'index "closed" of database 0 is not copied: the user may not read' in log
    assert definitions(target) == definitions(source)[1:]
    plain = Redis(tmp_path, "valkey", ())
    try:
        log = source.cli("export", url(plain)).stderr
    finally:
        plain.kill()
    assert 'alias "current" of database 0 is not copied: the target has no search' in log


def module_record(name, fields):
    letters = string.ascii_uppercase + string.ascii_lowercase + string.digits + "-_"
    number = sum(letters.index(letter) << (58 - 6 * at) for at, letter in enumerate(name))
    return b"\xf7\x81" + struct.pack(">Q", number | 1) + b"\2\2" + fields + b"\0"


@pytest.mark.parametrize("version", [b"7.4.1", b"8.8.0"])
def test_a_file_of_a_server_with_search_gives_the_keys_that_it_had(node, tmp_path, version):
    records = module_record("scdtype00", b"\2\0") + module_record("Vk-Search", b"\2\0")
    base = b"REDIS0012\xfa\x09redis-ver\x05" + version + records + b"\xff" + bytes(8)
    lines = ["FT._CREATEIFNX books SCHEMA a TEXT", "SADD books a", "_FT._DROPINDEXIFX list _FORCEKEEPDOCS"]
    lines += ['JSON.SET cart $ {"a":1}', "EXPIRE cart 9000", "JSON.DEL cart $.a"]
    lines += ["JSON.SET list $ [1,2]", "JSON.DEL list $[-5]"]
    (tmp_path / "log.aof").write_bytes(base + b"".join(encode(*line.split()) for line in lines))
    assert 'index "books"' in node.cli("import", tmp_path / "log.aof").stderr
    assert run(node, "SCARD books", "JSON.GET list") == [1, b"[2]"]
    cart = (node("JSON.GET", "cart"), node("TTL", "cart") > 0)
    assert cart == ((b"{}", True) if version < b"8" else (None, False))


def test_paths_know_letters_outside_ascii(shared_cluster):
    node = shared_cluster.nodes[1]
    run(node, ["JSON.SET", "menu", "$", '{"café":1}'], ["JSON.SET", "menu", f"$[{json.dumps('café')}]", '"Öl"'])
    assert node("JSON.OBJLEN", "menu") == 1
    assert node("EVAL", "return redis.call('JSON.DEL', KEYS[1], ARGV[1])", 1, "menu", '$[?(@=~"(?i)öl")]') == 1
