"""The web console in headless Chromium. KEYPACT_SCREENSHOTS names a directory to save pictures in."""

import json
import os
import re
from http.client import HTTPConnection

import pytest
from harness import wait_for
from playwright.sync_api import expect
from ports import HTTP_OFFSET
from test_gateways import gateway_of
from test_replication import Keyspace

MARKUP = "<img src=x onerror=alert(1)>"
expect.set_options(timeout=30_000)


@pytest.fixture
def visit(browser):
    """`visit(node, fragment)` opens a page. Script errors and requests to any other origin fail the test."""
    problems = []

    def open_page(node, fragment="", **options):
        origin = f"http://{node.host}:{node.port + HTTP_OFFSET}/"
        page = browser.new_page(viewport={"width": 1280, "height": 800}, **options)
        page.on("pageerror", lambda error: problems.append(error))
        page.on("requestfailed", lambda request: print(request.url, request.failure))
        page.on("response", lambda response: response.ok or print(response.url, response.status))
        page.on("request", lambda request: request.url.startswith(origin) or problems.append(request.url))
        page.goto(f"{origin}#{fragment}")
        return page

    yield open_page
    assert problems == []


def card(page, title):
    return page.get_by_role("region", name=title, exact=True)


def screenshot(page, name):
    if directory := os.environ.get("KEYPACT_SCREENSHOTS"):
        page.screenshot(path=f"{directory}/{name}.png", full_page=True)


def last_sample(node):
    members = json.loads(node.http("/console/api/cluster")[1])["nodes"]
    return next(member for member in members if member["id"] == node.id)["samples"][-1]["data"]


# Only the long run has the machine to itself, which the limit of two seconds needs.
@pytest.mark.parametrize("limit_ms", [None, pytest.param(2000, marks=pytest.mark.long)], ids=["ever", "in-two-seconds"])
def test_plots_cover_every_node_and_a_killed_node_shows(cluster, visit, limit_ms):
    leader, (server, other) = cluster.leader(), cluster.followers()
    page = visit(server)
    expect(card(page, "Nodes").get_by_text("live")).to_have_count(3)
    for title in ("Throughput", "Latency"):
        figure = card(page, title).locator(f".legend .node-{other.id} small")
        wait_for(lambda figure=figure: other("INCR", "n") and re.match("[1-9]", figure.inner_text()), title)

    page.get_by_role("link", name="Activity").click()
    expect(card(page, "Transactions in doubt")).to_contain_text("No transaction")
    leader.kill()
    expect(page.get_by_role("alert")).to_contain_text(f"Node {leader.id} does not answer", timeout=limit_ms)
    expect(card(page, "Events")).to_contain_text(f"node {leader.id} does not answer")
    page.get_by_role("link", name="Elections").click()
    expect(card(page, "Events")).to_contain_text(f"default: node {cluster.leader().id} is the leader")
    page.get_by_role("link", name="Overview").click()
    expect(card(page, "Keyspaces")).to_contain_text("1 under-replicated")
    # The sample that counts the new key was taken while the dead node lacked it.
    wait_for(lambda: server("SET", "missed", 1) == "OK", "a write")
    for node in (server, other):
        wait_for(lambda node=node: last_sample(node).items() >= {("keys", 2), ("lag", 0)}, f"no lag at {node}")
    screenshot(page, "node-down")

    server.kill()
    expect(page.get_by_role("alert")).to_contain_text("which serves this page, is unreachable", timeout=limit_ms)
    cluster.start()
    expect(page.get_by_role("alert")).to_have_text("")
    page.get_by_role("link", name="Activity").click()
    expect(card(page, "Events")).to_contain_text(f"node {leader.id} answers again")


@pytest.mark.long
def test_a_full_disk_shows_on_every_page_and_on_the_page_of_its_node(make_cluster, visit):
    cluster = make_cluster()
    server, _, full = cluster.nodes
    assert server("KEYSPACE", "CREATE", "orders", "PARTITIONS", 4) == "OK"
    page = visit(server)
    tiles = page.locator(".tiles div")
    expect(tiles.filter(has_text="Under-replicated")).to_have_text("Under-replicated0")
    full.stop()
    full.env = {"KEYPACT_DISK_RESERVE": "1000000gb"}
    full.start()
    expect(page.get_by_role("status")).to_contain_text("node 3 has a nearly full disk")
    expect(tiles.filter(has_text="Under-replicated")).to_have_text("Under-replicated6 of 6")
    expect(tiles.filter(has_text="Unavailable")).to_have_text("Unavailable0")
    expect(card(page, "Keyspaces")).to_contain_text("4 under-replicated")
    screenshot(page, "disk-full")
    card(page, "Nodes").get_by_role("link", name="n3").click()
    expect(page.get_by_role("heading", level=1)).to_contain_text("Node 3disk full")
    expect(page.get_by_role("status")).to_contain_text("node 3 has a nearly full disk")
    expect(card(page, "Conditions").locator("tbody tr")).to_have_count(1)
    card(page, "Conditions").get_by_role("link", name="conditions").click()
    expect(card(page, "Conditions")).to_contain_text("orders/0 is under-replicated")
    expect(card(page, "Replicas").locator("tbody tr")).to_have_count(5)
    expect(tiles.filter(has_text="CPU")).to_have_text(re.compile(r"CPU\d+%"))
    expect(tiles.filter(has_text="Disk free")).to_have_text(re.compile(r"Disk free, of .*B[\d.]+ .iB"))
    screenshot(page, "node")
    expect(visit(server, f"view=nodes&name={MARKUP}").get_by_role("heading", level=1)).to_have_text(f"Node {MARKUP}")


@pytest.mark.long
def test_each_policy_is_drawn_and_keys_stay_text(cluster, visit):
    node = cluster.nodes[0]
    page = visit(node)
    for name, policy, topology, arrows, layout, partitions in [
        ("orders", ["raft", "PARTITIONS", 8], "leader and followers", 2, "hash slots", 8),
        ("files", ["chain", "PARTITIONING", "range", "SPLIT", MARKUP, b"\xff"], "chain", 2, "key ranges", 3),
        ("cart", ["gossip", "PARTITIONING", "ring", "PARTITIONS", 12], "gossip mesh", 6, "ring", 12),
    ]:
        assert node("KEYSPACE", "CREATE", name, "REPLICATION", *policy) == "OK"
        page.get_by_role("link", name="Keyspaces").click()
        page.get_by_role("link", name=name).click()
        expect(page.get_by_role("img", name=topology).locator(".edge")).to_have_count(arrows)
        expect(page.get_by_role("group", name=layout).locator(".partition")).to_have_count(partitions)
        expect(card(page, "Contract")).to_contain_text(node("KEYSPACE", "CONTRACT", name)[5].decode())
        if layout == "key ranges":
            expect(card(page, "Partitions")).to_contain_text(f"[files:{MARKUP}, files:\\xff)")
        screenshot(page, name)
    page = visit(node, f"view=keyspaces&name={MARKUP}")
    expect(page.get_by_role("main")).to_contain_text("no such keyspace")
    expect(page.get_by_role("heading", level=1)).to_have_text(MARKUP)


@pytest.mark.long
def test_regions_show_round_trips_and_readers_and_an_absent_edge_is_no_alarm(make_cluster, visit, tmp_path):
    cluster = make_cluster(4, init=("--regions", "us,eu,us,shop"), start=False, simulated_rtt_ms=20)
    server, european, _, edge = cluster.nodes
    edge.configure(edge=True)
    cluster.start()
    wait_for(lambda: server("KEYSPACE", "CREATE", "prices", "HOME", "us", "READERS", "shop") == "OK", "all regions")
    page = visit(server)
    expect(card(page, "Nodes").locator("td:first-child")).to_have_text(["eu", "us", "us", "shop"])
    expect(card(page, "Regions").locator("tbody tr").first).to_have_text(re.compile(r"euliven2[\d.]+ m?s"))
    expect(card(page, "Readers").locator("tbody tr")).to_have_text(re.compile(r"pricesn4shop1[\d.]+ m?s"))
    screenshot(page, "regions")
    edge.kill()
    expect(card(page, "Regions")).to_contain_text("shopabsent")
    expect(page.get_by_role("alert")).to_have_text("")
    expect(page.locator(".bad")).to_have_count(0)

    # A gateway makes up for no node, in the cluster or in its region. Only the gateway knows that region.
    with gateway_of(cluster, tmp_path / "gateway", "--region", "eu") as gateway:
        gateway.wait_ready()
        page.close()
        page = visit(gateway)
        expect(card(page, "Regions")).to_contain_text("euliven2n5")
        european.kill()
        expect(page.locator(".tiles")).to_contain_text("Live nodes2 of 4")
        expect(card(page, "Regions")).to_contain_text("eulost")
        screenshot(page, "gateway")


@pytest.mark.long
def test_a_thousand_partitions_are_mapped_and_paged(node, visit):
    assert node("KEYSPACE", "CREATE", "wide", "PARTITIONS", 1000) == "OK"
    page = visit(node, "view=keyspaces&name=wide")
    expect(page.locator(".partition")).to_have_count(1000)
    page.locator(".partition").nth(777).click()
    expect(card(page, "Topology")).to_contain_text("partition 777")
    page.get_by_role("link", name="Last").click()
    expect(card(page, "Partitions")).to_contain_text("976–1000 of 1,000")
    screenshot(page, "wide")


@pytest.mark.long
def test_a_loss_report_shows_keys_but_no_values(make_cluster, visit):
    keyspace = Keyspace(make_cluster(5), "leader-follower ACKS 0")
    leader, followers = keyspace.leader(), keyspace.nodes("follower")
    for node in followers:
        node.kill()
    wait_for(lambda: leader("SET", f"k:{MARKUP}", "private") == "OK", "a write without followers")
    leader.kill()
    for node in followers:
        node.start().wait_ready()
    page = visit(followers[0], "view=activity")
    expect(card(page, "Loss reports")).to_contain_text("unknown")
    leader.start()
    expect(card(page, "Loss reports")).to_contain_text(f"set k:{MARKUP}")
    assert "private" not in followers[0].http("/console/api/losses/k")[1]
    screenshot(page, "activity")


def test_the_console_needs_the_password_and_changes_nothing(network, make_cluster, visit):
    [node] = make_cluster(1, network=network).nodes

    def status(method, path, **headers):
        connection = HTTPConnection(node.host, node.port + HTTP_OFFSET, timeout=10)
        connection.request(method, path, headers=headers)
        return connection.getresponse().status

    for path in ("/", "/console/main.js", "/console/api/cluster", "/console/api/info/default"):
        assert (status("GET", path), node.http(path)[0]) == (401, 200), path
        assert status("POST", path, Authorization=f"Bearer {node.password}") == 405
    assert node.http("/console/api/drop/default")[0] == 404
    assert node.http("/console/api/cluster?x")[0] == 400
    page = visit(node, http_credentials={"username": "default", "password": node.password})
    expect(card(page, "Keyspaces")).to_contain_text("healthy")


def test_the_traffic_page_leads_from_a_prefix_to_its_commands_and_hot_keys(node, visit):
    with node.connect() as client:
        for _ in range(3):
            client("SET", f"a/{MARKUP}:1", "value", "NX")
    page = visit(node, "view=traffic")
    card(page, "Busiest prefixes of default").get_by_role("link", name=f"a/{MARKUP}:*").click()
    expect(card(page, "Commands").locator("tbody tr")).to_have_text("setNX3–")
    expect(card(page, "Hot keys")).to_contain_text(f"a/{MARKUP}:1")
    expect(card(page, "Features")).to_contain_text("Conditional writes")
    screenshot(page, "traffic")


def test_feeds_and_the_lag_of_their_readers_are_shown(forgetful_node, visit):
    def feeds_with_lag():
        feeds = json.loads(node.http("/console/api/feeds")[1])
        return (feeds["readers"][0]["lag"] or {}).get("bytes") and feeds

    node = forgetful_node
    assert node("KEYSPACE", "CREATE", "orders", "FEED", "16kb") == "OK"
    assert node("FEED", "SAVE", "orders", "search", node("FEED", "READ", "orders", "$")[0]) == "OK"
    page = visit(node)
    expect(card(page, "Feed readers")).to_contain_text("searchorderscaught up")
    assert node("SET", "orders:1", "v" * 2048) == "OK"
    # The page gets a chosen age, since the real one depends on the speed of this test.
    feeds = wait_for(feeds_with_lag, "the reader's lag")
    page.route("**/api/feeds", lambda route: route.fulfill(json=feeds))
    for age_ms, status in [(1000, "keeping up"), (20_000, "behind")]:
        feeds["readers"][0]["lag"]["ms"] = age_ms
        expect(card(page, "Feed readers")).to_contain_text(re.compile(rf"{status}2[\d.]* KiB"))
    page.unroute("**/api/feeds")
    expect(card(page, "Change feeds").locator("tbody tr")).to_have_text(re.compile(r"orders16 KiB2[\d.]* KiB"))
    screenshot(page, "feeds")
    card(page, "Change feeds").get_by_role("link", name="orders").click()
    for _ in range(100):
        assert node("SET", "orders:1", "v" * 2048) == "OK"
    expect(card(page, "Feed readers")).to_contain_text("gapFEEDGAP")
    screenshot(page, "feed-gap")
