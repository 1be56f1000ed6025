"""examples/editor: real bridges, and pages in headless Chromium."""

import os
import shutil
import signal
import subprocess
from contextlib import ExitStack
from types import SimpleNamespace

import pytest
from harness import ROOT, wait_for
from playwright.sync_api import expect
from ports import free_port
from test_console import MARKUP, screenshot

KEY = "editor:notes"
UPDATES_MAX = 4
expect.set_options(timeout=30_000)

# CodeMirror renders only the visible lines, so large texts go through its clipboard handlers.
CLIPBOARD = """(editor, [type, text]) => {
  const clipboardData = new DataTransfer();
  clipboardData.setData("text/plain", text);
  editor.dispatchEvent(new ClipboardEvent(type, { clipboardData }));
  return type === "copy" ? clipboardData.getData("text/plain") : null;
}"""
# Sends a string, a list of bytes or a number of zero bytes. Returns the acknowledgement or the close code.
SEND = """(message) => new Promise((resolve) => {
  const socket = new WebSocket(`ws://${location.host}/documents/notes`);
  socket.onopen = () => socket.send(typeof message === "string" ? message : new Uint8Array(message));
  socket.onmessage = ({ data }) => typeof data === "string" && resolve(data);
  socket.onclose = ({ code }) => resolve(code);
})"""


@pytest.fixture(scope="module")
def program(tmp_path_factory):
    """The bridge's command, installed before a test enters a network namespace."""
    directory = tmp_path_factory.mktemp("example") / "editor"
    shutil.copytree(ROOT / "examples/editor", directory, ignore=shutil.ignore_patterns("node_modules"))
    subprocess.run(["npm", "ci", "--omit=dev", "--prefer-offline"], cwd=directory, check=True, timeout=240)
    return ["node", directory / "bridge.js"]


@pytest.fixture
def start_bridge(program):
    with ExitStack() as cleanup:

        def start(node, *flags, port=None, updates_max=UPDATES_MAX):
            port = port or free_port()
            command = [*program, f"--port={port}", f"--compact-after={updates_max}", *flags]
            env = os.environ | {"KEYPACT_URL": f"redis://:{node.password or ''}@{node.host}:{node.port}"}
            process = cleanup.enter_context(subprocess.Popen(command, env=env, stdout=subprocess.PIPE, text=True))
            cleanup.callback(process.kill)
            assert process.stdout.readline().startswith("Open http")
            return SimpleNamespace(process=process, port=port)

        yield start


@pytest.fixture
def visit(browser):
    """`visit(bridge)` opens a page. Script errors fail the test."""
    errors = []

    def open_page(bridge, query="", status="Saved"):
        page = browser.new_page()
        page.on("pageerror", lambda error: errors.append(error))
        page.goto(f"http://127.0.0.1:{bridge.port}/{query}")
        expect_status(page, status)
        return page

    yield open_page
    assert errors == []


def expect_status(page, status):
    expect(page.get_by_role("status")).to_contain_text(status)


def expect_text(text, *pages):
    for page in pages:
        expect(page.locator(".cm-line")).to_have_text(text.split("\n"))


def write(page, text):
    """Types `text`, and waits for each character to be stored as its own update."""
    for character in text:
        page.keyboard.type(character)
        expect_status(page, "Saved")


def press(page, *keys):
    for key in keys:
        page.keyboard.press(key)


def paste(page, text):
    page.get_by_role("textbox").evaluate(CLIPBOARD, ["paste", text])


def copy_all(page):
    press(page, "Control+a")
    return page.get_by_role("textbox").evaluate(CLIPBOARD, ["copy", ""])


def stop(bridge):
    bridge.process.kill()
    bridge.process.wait()


def ids(node):
    return set(node("HKEYS", KEY))


def insertion(clock, character, after=None):
    """The Yjs update in which client 1 inserts one character after the one with clock `after`, or at the start."""
    position = b"\x04\x01\x04text" if after is None else bytes([0x84, 1, after])
    return bytes([1, 1, 1, clock, *position, 1, ord(character), 0])


@pytest.mark.long
def test_both_sides_of_a_partition_type_compact_and_converge(network, make_cluster, start_bridge, visit):
    a, b, c = make_cluster(network=network).nodes
    bridges = [start_bridge(a), start_bridge(b)]
    ann, ben = map(visit, bridges)
    write(ann, "tea?")
    expect_text("tea?", ben)
    common = ids(a)

    network.partition([a], [b, c])
    press(ann, "Home")
    write(ann, "🍵 green ")
    press(ben, "End", "Backspace")
    write(ben, "\n和 cake")
    wait_for(lambda: all(len(ids(n)) <= UPDATES_MAX and not ids(n) & common for n in (a, b)), "two compactions")
    expect_text("🍵 green tea?", ann)
    expect_text("tea\n和 cake", ben)
    network.heal()
    expect_text("🍵 green tea\n和 cake", ann, ben)

    # Each caret has stayed with its text.
    network.partition([a], [b, c])
    write(ann, "iced ")
    write(ben, " for 2")
    wait_for(lambda: all(len(ids(n)) <= UPDATES_MAX for n in (a, b)), "two more compactions")
    screenshot(ann, "editor")

    # This time only Keypact has the edits, so no page or bridge can make up for a loss.
    for bridge in bridges:
        stop(bridge)
    isolated = start_bridge(a)
    expect_text("🍵 green iced tea\n和 cake", visit(isolated))
    stop(isolated)
    network.heal()
    wait_for(lambda: ids(a) == ids(b) == ids(c), "equal replicas")
    expect_text("🍵 green iced tea\n和 cake for 2", visit(start_bridge(c, updates_max=1)))
    wait_for(lambda: len(ids(a)) == 1, "one snapshot")


@pytest.mark.long
def test_edits_survive_restarts_and_large_pastes_arrive_whole(node, start_bridge, visit):
    bridge = start_bridge(node, updates_max=1)
    ann, ben = visit(bridge), visit(bridge)
    write(ann, "😀😁")
    expect_text("😀😁", ben)

    stop(bridge)
    expect_status(ann, "Offline: the bridge is unreachable")
    press(ann, "Backspace")
    press(ben, "Home")
    paste(ben, MARKUP)
    start_bridge(node, port=bridge.port, updates_max=1)
    expect_text(f"{MARKUP}😀", ann, ben)

    node.pause()
    press(ann, "!")
    expect_status(ann, "Saving")
    node.kill()
    expect_status(ann, "Offline: Keypact is unavailable")
    press(ben, "Control+z")
    node.start().wait_ready()
    expect_text("😀!", ann, ben)

    large = "".join(f"line {n} of a large paste 🎉\n" for n in range(50_000))
    paste(ann, large.replace("\n", "\r\n"))
    paste(ann, large)
    expect(ann.get_by_role("alert")).to_contain_text("at most 2,000,000 characters")
    expect_status(ann, "Saved")
    reader = visit(start_bridge(node))
    wait_for(lambda: copy_all(ben) == copy_all(reader) == f"😀!{large}", "the paste")
    write(ben, "x")
    expect_text("x", ann, reader)
    wait_for(lambda: sum(map(len, node("HVALS", KEY))) < 1000, "compaction to drop the deleted text")


@pytest.mark.long
def test_a_silent_node_or_bridge_shows_as_offline(node, start_bridge, visit):
    bridge = start_bridge(node)
    page = visit(bridge)
    for process, culprit in [(node.process, "Keypact"), (bridge.process, "the bridge")]:
        process.send_signal(signal.SIGSTOP)
        page.keyboard.type(f"{culprit};")
        expect(page.get_by_role("status")).to_contain_text(f"Offline: {culprit}", timeout=90_000)
        process.send_signal(signal.SIGCONT)
        expect_status(page, "Saved")
    expect_text("Keypact;the bridge;", visit(start_bridge(node)))


@pytest.mark.long
def test_compaction_keeps_early_updates_and_foreign_fields(node, start_bridge, visit):
    bridge = start_bridge(node, updates_max=1)
    assert node("HSET", KEY, "b", insertion(1, "b", after=0), "c", insertion(2, "c", after=1), "other", "data") == 3
    page = visit(bridge)
    wait_for(lambda: not ids(node) & {b"b", b"c"}, "compaction")
    page.close()
    stop(bridge)
    page = visit(start_bridge(node))
    assert node("HSET", KEY, "a", insertion(0, "a")) == 1
    expect_text("abc", page)
    assert node("HGET", KEY, "other") == b"data"


@pytest.mark.long
def test_bad_messages_names_and_origins_are_refused(node, start_bridge, visit):
    bridge, valid = start_bridge(node), insertion(0, "a")
    listening = subprocess.check_output(["ss", "-Hltn", f"sport = {bridge.port}"], text=True)
    assert listening.split()[3] == f"127.0.0.1:{bridge.port}"
    page = visit(bridge)
    for update in (b"", valid[:-3], valid.replace(b"text", b"else"), insertion(0, "a", after=5), insertion(0, "\r")):
        assert page.evaluate(SEND, list(update)) == 1008, update
    assert page.evaluate(SEND, "hello") == 1008
    assert page.evaluate(SEND, 16 << 20) == 1009
    named = visit(bridge, f"?doc={MARKUP}", status="Refused: a document name")
    expect(named.get_by_role("heading")).to_have_text(MARKUP)
    foreign = visit(start_bridge(node, f"--origin=http://127.0.0.1:{bridge.port}"), status="Refused: this origin")
    assert foreign.evaluate(SEND, list(valid)) == 1008
    assert node("DBSIZE") == 0
    assert page.evaluate(SEND, list(valid)) == "saved"
    expect_text("a", page)


def test_the_bridge_explains_why_it_cannot_start(node, program):
    def error(*flags):
        command = [*program, f"--keypact=redis://{node.host}:{node.port}", f"--port={free_port()}", *flags]
        done = subprocess.run(command, capture_output=True, text=True, timeout=60)
        assert done.returncode == 1
        return done.stderr

    assert "--compact-after must be from 1 to 1000" in error("--compact-after=0")
    assert node("KEYSPACE", "CREATE", "editor") == "OK"
    assert "uses raft, not gossip" in error()
    node.kill()
    assert "cannot use Keypact: connect ECONNREFUSED" in error()
