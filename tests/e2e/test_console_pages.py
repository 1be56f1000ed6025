"""What the console's pages show, in headless Chromium, with names that could be mistaken for markup, paths or escapes."""

import json
import re
import subprocess
from urllib.parse import urlencode

import pytest
from harness import BINARY, wait_for
from playwright.sync_api import expect
from test_console import MARKUP, card, screenshot, visit  # noqa: F401

# Each key, and the text that stands for it.
ODD_KEYS = {
    MARKUP.encode(): MARKUP,
    b'"it\'s"': '"it\'s"',
    b"a/../b": "a/../b",
    b"..": "..",
    b"100%2f%": "100%2f%",
    b"?q=1&r#s+t": "?q=1&r#s+t",
    "größe 鍵".encode(): "größe 鍵",
    b"\xff\x00\n": r"\xff\x00\x0a",
    rb"\xff": r"\\xff",
    b"": "empty key",
}


def go(page, **parameters):
    page.evaluate("hash => { location.hash = hash }", urlencode(parameters))


def rows(page, title):
    return card(page, title).locator("tbody tr")


def row(page, title, first):
    """The cells of the row whose first cell is exactly this text."""
    is_first = page.locator("td:first-child").filter(has_text=re.compile(f"^{re.escape(first)}$"))
    return rows(page, title).filter(has=is_first).locator("td")


def search(page, text):
    page.get_by_role("searchbox").fill(text)
    page.get_by_role("searchbox").press("Enter")


def test_keys_of_every_type_and_name_are_browsed(node, visit):  # noqa: F811
    with node.connect() as client:
        for number, key in enumerate(ODD_KEYS):
            assert client("SET", key, b"%d %s \xfe" % (number, MARKUP.encode())) == "OK"
        page = visit(node, "view=keys")
        expect(rows(page, "Keys")).to_have_count(len(ODD_KEYS))
        for number, text in enumerate(ODD_KEYS.values()):
            card(page, "Keys").get_by_role("link", name=text, exact=True).click()
            expect(card(page, "Value").locator("pre")).to_have_text(rf"{number} {MARKUP} \xfe")
        search(page, r"\xff*")
        expect(rows(page, "Keys").locator("td:first-child")).to_have_text([r"\xff\x00\x0a"])

        assert client("KEYSPACE", "CREATE", "cart", "REPLICATION", "gossip") == "OK"
        assert client("KEYSPACE", "CREATE", "other", "DATABASE", 3) == "OK"
        for command, length, cells in [
            (["HSET", "t:hash", MARKUP, b"\xff"], "1 field", [MARKUP, r"\xff"]),
            (["SADD", "t:set", "a", ".."], "2 members", ["..", "a"]),
            (["ZADD", "t:zset", 1.5, MARKUP], "1 member", ["0", MARKUP, "1.5"]),
            (["XADD", "t:stream", "1-1", "f", MARKUP], "1 entry", ["1-1", f"f {MARKUP}"]),
            (["HSET", "cart:1", "tea", "2"], "1 field", ["tea", "2"]),
            (["RPUSH", "t:list", *range(60)], "60 elements", [str(n) for n in range(50) for _ in "ab"]),
        ]:
            client(*command)
            go(page, view="keys", key=command[1])
            expect(rows(page, "Value").locator("td")).to_have_text(cells)
            expect(card(page, "Value").locator(".facts")).to_contain_text(f"Length{length}Memory")
        card(page, "Value").get_by_role("link", name="Next").click()
        expect(rows(page, "Value").locator("td:last-child")).to_have_text([str(n) for n in range(50, 60)])
        screenshot(page, "keys")
        client("LSET", "t:list", 59, "changed")
        page.get_by_role("button", name="Refresh").click()
        expect(rows(page, "Value").last).to_have_text("59changed")

        client("SELECT", 3)
        client("SET", "only", "here", "EX", 9000)
    page.get_by_role("link", name="other (database 3)").click()
    expect(rows(page, "Keys")).to_have_text(["onlystringin 2 h"])

    assert node("TOPIC", "CREATE", "chat", "ORDER", "causal") == "OK"
    go(page, view="keyspaces")
    expect(rows(page, "Topics").locator("td")).to_have_text(["chat", "causal", "chat and chat:*"])
    card(page, "Keyspaces").get_by_role("link", name="cart").click()
    expect(page.locator(".partition text").last).to_have_text("1 key")
    page.get_by_role("link", name="Browse keys").click()
    expect(rows(page, "Keys").locator("td:first-child")).to_have_text(["cart:1"])

    for _ in range(3):
        node("GET", b"\xff\\..:1")
    go(page, view="traffic")
    card(page, "Busiest prefixes of default").get_by_role("link", name=r"\xff\\..:*").click()
    expect(card(page, "Hot keys")).to_contain_text(r"\xff\\..:1")

    # On loopback the console still opens without the password.
    node.stop()
    node.password = "secret"
    node.configure(password=node.password)
    node.start().wait_ready()
    page = visit(node, "view=keys", http_credentials={"username": "default", "password": node.password})
    expect(card(page, "Keys")).to_contain_text("needs the user and password")
    screenshot(page, "login")
    page.get_by_role("link", name="Log in").click()
    expect(page.get_by_role("heading", level=1)).to_contain_text("as user default")


@pytest.mark.long
def test_the_pages_of_load_cover_every_node_agree_and_name_a_missing_one(cluster, visit):  # noqa: F811
    server, other, third = cluster.nodes
    assert server("KEYSPACE", "CREATE", "constructor", "MAXMEMORY", "1mb", "EVICTION", "allkeys-lru") == "OK"
    wait_for(lambda: server.status()["cluster_version"] >= 5, "the newest cluster version")
    page = visit(server, "view=commands&period=lifetime")
    with other.connect() as client, third.connect() as blocked:
        client("CLIENT", "SETNAME", '<b>"worker"/..%')
        client("CLIENT", "SETINFO", "lib-name", "<i>")
        blocked.send("BLPOP", "queue", 0)
        client("CONFIG", "SET", "slowlog-log-slower-than", 0)
        client("APPEND", b"\xff/..", MARKUP)
        client("CONFIG", "SET", "slowlog-log-slower-than", -1)
        slow = rows(page, "Slow commands").filter(has_text="APPEND").locator("td")
        expect(slow).to_contain_text([rf"APPEND \xff/.. {MARKUP}", "n2", '<b>"worker"/..%'])
        third("APPEND", "k", "v")
        third("APPEND", "k")
        expect(row(page, "Latency by command", "append").nth(2)).to_have_text("2")
        expect(row(page, "Latency by command", "append").nth(6)).to_have_text(re.compile(r"[\d.]+ [µm]?s"))
        screenshot(page, "commands")

        go(page, view="clients")
        expect(rows(page, "Connections").filter(has_text="blpop")).to_contain_text(re.compile("^n3.*blocked"))
        search(page, '"worker"/..%')
        expect(rows(page, "Connections").locator("code")).to_have_text(
            ['<b>"worker"/..%', "default", "<i>", "config set"]
        )
        screenshot(page, "clients")

        for number in range(30):
            assert client("SET", f"constructor:{number}", "v" * 100_000) == "OK"
        go(page, view="memory")
        cache = row(page, "Memory by keyspace", "constructor")

        def counts_each_eviction_once():
            evicted, shown = 30 - len(client("KEYS", "constructor:*")), cache.last.inner_text()
            return shown.isdigit() and evicted / 2 < int(shown) <= evicted

        wait_for(counts_each_eviction_once, "the evictions")
        keys = [*client("KEYS", "constructor:*")[:3], "constructor:none"]
        hits = sum(client("GET", key) is not None for key in keys)
        expect(cache).to_contain_text(["allkeys-lru", "1 MiB", "%", f"{25 * hits}%"])
        expect(row(page, "Memory by node", "n3").nth(4)).to_have_text(re.compile(r"[\d.]+ MiB"))
        expect(row(page, "Memory by use", "n3").nth(7)).to_have_text(re.compile(r"[\d.]+ MiB"))
        expect(row(page, "Memory of requests", "n3").nth(1)).to_have_text(re.compile(r"[\d.]+ [MGT]iB"))
        expect(card(page, "Large requests")).to_be_visible()
        screenshot(page, "memory")

        def rates_agree():
            for _ in range(20):
                client("STRLEN", "rate:1")
            counts = json.loads(server.http("/console/api/counts")[1])["per_second"]
            return 0 < counts["commands"].get("strlen", 0) == counts["requests"].get("rate:*")

        wait_for(rates_agree, "equal rates by command and by prefix")
        go(page, view="traffic")
        rate = row(page, "Keyspaces", "constructor").nth(1)
        wait_for(lambda: client("TYPE", "constructor:0") and re.search("[1-9]", rate.inner_text()), "a rate")

    go(page, view="metrics", minutes=1440)
    expect(card(page, "Keys").locator(".legend .node-3 small")).to_have_text(re.compile("^[1-9]"))
    screenshot(page, "day")
    third.kill()
    for view in "metrics", "commands", "memory", "clients", "traffic":
        go(page, view=view, **({"minutes": 60} if view == "metrics" else {}))
        expect(page.get_by_role("heading", level=1)).to_contain_text(view.title())
        expect(page.get_by_text("Without node 3 (down).").first).to_be_visible()


@pytest.mark.long
def test_backups_and_standbys_show_their_lag_and_what_they_cover(node, make_cluster, visit, tmp_path):  # noqa: F811
    [standby] = make_cluster(1).nodes
    assert node("KEYSPACE", "CREATE", "orders", "FEED", "1mb") == "OK"
    page = visit(node, "view=backups")
    expect(card(page, "Continuous backups")).to_contain_text("No continuous backup")
    expect(row(page, "Coverage", "orders")).to_have_text(["orders", "1 MiB per partition", "none", "none"])
    commands = [
        ["backup", tmp_path / "nightly", "--follow"],
        ["export", "--follow", f"redis://127.0.0.1:{standby.port}"],
    ]
    followers = [
        subprocess.Popen([BINARY, *command, "--port", str(node.port)], stdin=subprocess.DEVNULL) for command in commands
    ]
    try:
        assert node("SET", "orders:1", "v") == "OK"
        expect(rows(page, "Continuous backups")).to_have_text(re.compile(r"backup-nightly-\w+.*caught up.* s ago"))
        expect(rows(page, "Standbys")).to_have_text(re.compile(f"export-127.0.0.1-{standby.port}.*caught up"))
    finally:
        for follower in followers:
            follower.kill()
            follower.wait()
    assert node("SET", "orders:2", "v" * 2048) == "OK"
    for title in "Continuous backups", "Standbys":
        expect(rows(page, title)).to_contain_text(re.compile(r"(behind|stalled)2[\d.]* KiB"))
    expect(row(page, "Coverage", "orders")).to_contain_text(["backup-nightly", "export-127.0.0.1"])
    expect(row(page, "Coverage", "default")).to_have_text(["default", "off", "full backups only", "not exported"])
    screenshot(page, "backups")


def test_a_lost_region_is_one_line(make_cluster, visit):  # noqa: F811
    cluster = make_cluster(5, init=("--regions", "us,eu,us,eu,us"))
    server = cluster.nodes[0]
    for name in "a", "b", "c":
        policy = ["REGIONS", "eu", "REPLICAS", 2, "PARTITIONS", 2]
        wait_for(lambda name=name, policy=policy: server("KEYSPACE", "CREATE", name, *policy) == "OK", "all regions")
    page = visit(server)
    for node in cluster.nodes[1::2]:
        node.kill()
    line = "egion eu (nodes 2, 4) does not answer; "
    expect(page.get_by_role("alert")).to_contain_text(f"R{line}")
    expect(page.get_by_role("alert")).to_contain_text("partitions are unavailable (a, b, c")
    expect(rows(page, "Conditions")).to_have_count(1)
    expect(page.get_by_role("status")).to_have_text("")
    screenshot(page, "region-lost")
    card(page, "Conditions").get_by_role("link").click()
    expect(rows(page, "Conditions").filter(has_text=re.compile("[abc]/0 has no quorum"))).to_have_count(3)

    def conditions():
        return re.findall("^(?:critical|degraded): .*", server.cli("status", check=False).stderr, re.MULTILINE)

    wait_for(lambda: [f"r{line}" in text for text in conditions()] == [True], "one line in the status")
