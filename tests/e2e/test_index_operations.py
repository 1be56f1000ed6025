"""Temporary indexes, and what profiles, dry runs, the advisor, restores and the console know about indexes."""

import json
import subprocess

import pytest
from changing import change, keyspace, run
from harness import BINARY, wait_for
from playwright.sync_api import expect
from test_console import MARKUP, card, screenshot, visit  # noqa: F401
from test_console_access import get
from test_console_pages import row, rows, search

SHELF = "FT.CREATE shelf PREFIX 1 item: SCHEMA name TEXT n NUMERIC"


def tool(node, *words):
    command = [BINARY, *map(str, words), "--host", node.host, "--port", str(node.port)]
    return subprocess.run(command, capture_output=True, text=True, timeout=120, check=False)


def test_a_temporary_index_takes_its_documents_although_it_is_monitored(node):
    run(node, "KEYSPACE CREATE d PARTITIONS 2", "SET d:text v", *(f"HSET d:{n} n 1" for n in range(4500)))
    run(node, "HSET e:1 n 1", "FT.CREATE long TEMPORARY 31536000 PREFIX 1 e: SCHEMA n TAG")
    run(node, "FT.CREATE brief TEMPORARY 1 PREFIX 1 d: SCHEMA n TAG", "FT.ALIASADD other brief")
    wait_for(lambda: "Unknown" in get(node, "index/0/brief")[1], "the expiry")
    assert node("DBSIZE") == 2 and node("FT.ALIASADD", "other", "long") == "OK"
    run(node, "ACL SETUSER reader on nopass %R~* +@all")
    with node.connect() as reader:
        assert reader("AUTH", "reader", "any") == "OK"
        for command in "FT.DROPINDEX other", "FT.CREATE own TEMPORARY 1 SCHEMA n TAG":
            assert reader(*command.split()).startswith("NOPERM")
    assert node("FT.DROPINDEX", "other") == "OK" and node("KEYS", "*") == [b"d:text"]


def test_skipinitialscan_needs_nothing_to_skip(node):
    run(node, "KEYSPACE CREATE d PARTITIONS 2", "SET d:*text v", "HSET d:other n 1", "JSON.SET d:*json $ {}")
    run(node, "FT.CREATE i SKIPINITIALSCAN PREFIX 2 d:* d:b SCHEMA n TAG")
    run(node, "FT.ALTER i SKIPINITIALSCAN SCHEMA ADD m TAG", "HSET d:b m 1")
    assert node("FT.SEARCH", "i", "@m:{1}", "NOCONTENT") == [1, b"d:b"]
    for command in [
        "FT.ALTER i SKIPINITIALSCAN SCHEMA ADD o TAG",
        "FT.CREATE j SKIPINITIALSCAN SCHEMA n TAG",
        "FT.CREATE j ON JSON SKIPINITIALSCAN PREFIX 1 d:* SCHEMA $.n TAG",
    ]:
        assert "only while no document" in node(*command.split())


def test_the_profile_and_dry_runs_know_an_index(node):
    run(node, "KEYSPACE CREATE item", SHELF, "FT.ALIASADD other shelf")
    run(node, "FT.SEARCH shelf *", "FT.SEARCH other *")
    profile = json.loads(tool(node, "keyspace", "profile", "item", "--json").stdout)
    assert profile["commands"] == {"ft.search": 2} and profile["indexes"] == [{"name": "shelf", "key_type": "HASH"}]
    dry = tool(node, *"keyspace alter item --replication gossip --dry-run".split())
    assert dry.returncode != 0 and "FT.SEARCH (UNSUPPORTED)" in dry.stdout and "index 'shelf'" in dry.stderr
    assert "'shelf'" in tool(node, *"keyspace alter item --partitions 2 --dry-run".split()).stdout
    run(node, "KEYSPACE CREATE items REPLICATION gossip", "FT.CREATE carts PREFIX 1 ca SCHEMA n TAG")
    for words in "ALTER item", "ALTER default", "CREATE cart", "CREATE cart ADOPT":
        assert "cannot search gossip" in keyspace(node, f"{words} REPLICATION gossip")
    run(node, "FT.DROPINDEX carts")
    change(node, "ALTER default REPLICATION gossip")
    assert "index 'shelf'" in keyspace(node, "DROP item") and "index 'shelf'" in keyspace(node, "DROP item KEEP")


def test_the_advisor_keeps_indexed_hashes_out_of_gossip(node):
    run(node, SHELF, "HSET item:1 name kettle")
    advice = tool(node, *"advise --prefix item --writable-when-partitioned".split())
    assert "refuses FT.SEARCH" in advice.stdout + advice.stderr, advice


def test_the_restore_of_a_keyspace_brings_back_its_indexes(node, tmp_path):
    run(node, "KEYSPACE CREATE item", SHELF, "FT.ALTER shelf SCHEMA ADD t TAG", "FT.ALIASADD other shelf")
    run(node, "FT.CREATE foreign PREFIX 1 items SCHEMA n TAG", "FT.CREATE brief TEMPORARY 999 SCHEMA n TAG")
    run(node, "HSET item:1 t red", "SELECT 2", "HSET k n 1", "FT.CREATE second SCHEMA n TAG")
    assert tool(node, "backup", tmp_path / "backup").returncode == 0 and node("FLUSHALL") == "OK"
    for expected in "created index 'shelf'", "index 'shelf' exists":
        done = tool(node, "restore", tmp_path / "backup", "--keyspace", "item", "--replace")
        assert done.returncode == 0 and expected in done.stderr and "temporary index 'brief'" in done.stderr
    assert node("FT._LIST") == [b"shelf"] and node("FT.SEARCH", "other", "@t:{red}", "NOCONTENT") == [1, b"item:1"]
    assert tool(node, "restore", tmp_path / "backup", "--keyspace", "db2").returncode == 0
    assert run(node, "SELECT 2", "FT.SEARCH second * NOCONTENT")[-1] == [1, b"k"]


def test_the_console_searches_with_the_permissions_of_its_user(node):
    run(node, SHELF, "HSET item:1 name kettle", "HSET item:secret name kettle", "HSET item:secret2 n bad")
    run(node, "ACL SETUSER clerk on >p ~item:? +@all", "ACL SETUSER monitor on >p ~* +metrics")
    for route in "indexes", "index/0/shelf", "search/0/shelf/0/kettle":
        status, reply = get(node, route, "clerk:p")
        assert status == 200 and "secret" not in json.dumps(reply)
        assert get(node, route, "monitor:p")[0] == get(node, route, Origin="http://other.example")[0] == 403
    assert reply["total"] == 1 and get(node, route)[1]["total"] == 2
    wait_for(lambda: b"search_indexing_failures:1" in node("INFO", "search"), "the figure of failures")


@pytest.mark.long
def test_the_page_of_indexes_shows_names_and_documents_as_text(node, visit):  # noqa: F811
    run(node, SHELF, ["FT.CREATE", MARKUP, *SHELF.split()[2:]], ["HSET", f"item:{MARKUP}", "n", MARKUP])
    run(node, "FT.ALIASADD other shelf", *(["HSET", f"item:{n}", "name", MARKUP, "n", n] for n in range(12)))
    page = visit(node, "view=indexes")
    expect(row(page, "Indexes", "shelf")).to_contain_text(["other", "HASH", "item:*", "ready", "12", "B", "1"])
    screenshot(page, "indexes")
    page.get_by_role("link", name=MARKUP, exact=True).click()
    expect(page.locator("main .banner")).to_contain_text(f"1 document, such as item:{MARKUP}")
    search(page, "@n:[0 +inf]")
    card(page, "Query").get_by_role("link", name="Next").click()
    expect(rows(page, "Query")).to_have_count(2)
    expect(rows(page, "Query").first).to_contain_text(MARKUP)
    screenshot(page, "index")
