"""The console during three incidents. KEYPACT_SCREENSHOTS names a directory to save pictures in."""

import pytest
from playwright.sync_api import expect
from test_console import MARKUP, card, screenshot, visit  # noqa: F401
from test_incidents_memory import create, push_until_refused
from test_incidents_stalls import ENDLESS, NO_TIME_LIMIT

pytestmark = pytest.mark.long


def open_runbook(page):
    conditions = card(page, "Conditions")
    conditions.get_by_role("link", name="Runbook").first.click()
    expect(conditions.locator(".runbook li").first).to_be_visible()
    return conditions


def test_a_stall_shows_its_key_as_text_and_the_command_that_ends_it(make_cluster, visit):  # noqa: F811
    cluster = make_cluster(**NO_TIME_LIMIT)
    node = cluster.nodes[0]
    page = visit(node)
    key = f"`reboot` {MARKUP}"
    with node.connect() as culprit:
        assert culprit("CLIENT", "SETNAME", "nightly-report") == "OK"
        culprit.send("EVAL", ENDLESS, 1, key)
        expect(page.get_by_role("status")).to_contain_text(key)
        conditions = open_runbook(page)
        expect(conditions).to_contain_text("name=nightly-report")
        expect(conditions.locator(".explanation code")).to_contain_text(["SCRIPT KILL"])
        expect(page.locator("code", has_text="reboot")).to_have_count(0)
        screenshot(page, "incident-stall")
        assert node("SCRIPT", "KILL") == "OK"
    expect(page.get_by_role("status")).to_have_text("")


def test_full_memory_shows_the_keyspace_that_holds_it(make_cluster, visit):  # noqa: F811
    [node] = make_cluster(1, maxmemory="8mb").nodes
    create(node, "mailer")
    page = visit(node)
    push_until_refused(node, "mailer:outbox")
    expect(card(page, "Conditions")).to_contain_text("memory full")
    conditions = open_runbook(page)
    expect(conditions).to_contain_text("keyspace mailer holds")
    expect(conditions).to_contain_text("CONFIG SET maxmemory")
    screenshot(page, "incident-memory")


def test_a_lost_quorum_shows_the_addresses_and_the_start(cluster, visit):  # noqa: F811
    survivor, *lost = cluster.nodes
    page = visit(survivor)
    for node in lost:
        node.kill()
    expect(page.get_by_role("alert")).to_contain_text("unavailable")
    conditions = open_runbook(page)
    for node in lost:
        expect(conditions).to_contain_text(f"{node.host}:{node.port}")
    expect(conditions).to_contain_text("systemctl start keypact")
    expect(conditions.locator("tbody td").nth(2)).to_contain_text(":")
    screenshot(page, "incident-quorum")
