"""In a disk keyspace, a collection can be many times larger than memory, and a command reads only what it uses."""

from contextlib import ExitStack
from pathlib import Path

import pytest
from backlogs import (
    KINDS,
    Backlog,
    ask,
    assert_within_figure,
    file_bytes,
    leader_of,
    long,
    wait_until_on_disk,
    writing_elsewhere,
)
from changing import fields, pipeline
from feeds import FeedError, Reader, call, create
from harness import Error, encode, wait_for
from memory_limit import MIB
from test_resends import PATIENT

pytestmark = pytest.mark.timeout(1200)

TOO_LARGE = "OOM the command needs more of a collection on disk than fits in memory"


@pytest.fixture
def disk_node(make_cluster):
    """`disk_node(limit_mib)` starts one node with the disk keyspace `q`."""

    def start(limit_mib, **settings):
        node = make_cluster(1, maxmemory=f"{limit_mib}mb", **PATIENT, **settings).nodes[0]
        create(node, q="STORAGE disk")
        return node

    return start


def wait_until_spill_files_are_gone(node):
    wait_for(lambda: not list(node.data.glob("spill-*")), "the spill files to be deleted", timeout=120)


def consume(connection, backlog):
    """Reads and acknowledges all new entries in the group `workers`. Returns their numbers."""
    found = []
    read = ("XREADGROUP", "GROUP", "workers", "one", "COUNT", backlog.page, "STREAMS", backlog.key, ">")
    while reply := ask(connection, *read):
        numbers = backlog.numbers_of_entries(reply[0][1])
        assert ask(connection, "XACK", backlog.key, "workers", *numbers) == len(numbers)
        found += numbers
    return found


@pytest.mark.parametrize(("kind", "limit_mib"), [("list", 8), long("stream", 8), long("list", 64), long("stream", 64)])
def test_a_queue_grows_and_drains_while_other_keyspaces_are_served(disk_node, kind, limit_mib):
    node = disk_node(limit_mib)
    create(node, profiles="STORAGE disk")
    backlog = Backlog(kind, "q:waiting", item_bytes=2000 if kind == "list" else 8000)
    with writing_elsewhere(node, "profiles:1", "session:1"), node.connect(timeout=120) as connection:
        backlog.fill(node, 8 * limit_mib)
        wait_until_on_disk(node, "q", limit_mib)
        if kind == "stream":
            assert ask(connection, "XGROUP", "CREATE", backlog.key, "workers", 0) == "OK"
            backlog.assert_numbers(consume(connection, backlog))
        while backlog.numbers:
            backlog.take(connection, backlog.page)
    assert_within_figure([node], limit_mib)
    wait_until_on_disk(node, "q", limit_mib, keys=0)


@pytest.mark.parametrize(
    ("kind", "limit_mib", "item_bytes"),
    [
        *((kind, 4, 2000) for kind in ("list", "hash")),
        *(long(kind, 4, 2000) for kind in ("stream", "set", "zset")),
        *(long(kind, 8, 100) for kind in KINDS),
        *(long(kind, 64, 2000) for kind in KINDS),
    ],
)
def test_a_collection_is_scanned_renamed_restarted_copied_and_removed(disk_node, kind, limit_mib, item_bytes):
    node = disk_node(limit_mib)
    backlog = Backlog(kind, "q:{a}first", item_bytes).fill(node, 8 * limit_mib)
    wait_until_on_disk(node, "q", limit_mib)
    backlog.assert_held_by(node)
    with node.connect(timeout=120) as connection:
        assert ask(connection, "RENAME", backlog.key, "q:{a}second") == "OK"
        assert ask(connection, "EXISTS", backlog.key) == 0
        backlog.key = "q:{a}second"
        assert ask(connection, "SAVE") == "OK"
        # The restart replays these writes on a collection that it has just moved to disk.
        backlog.add(connection, 200)
        backlog.take(connection, 200)
    assert_within_figure([node], limit_mib)

    node.kill()
    node.start().wait_ready()
    assert call([node], "COPY", backlog.key, "q:{a}copy") == 1
    assert node("DEL", backlog.key) == 1
    backlog.key = "q:{a}copy"
    backlog.assert_held_by(node)
    assert node("PEXPIRE", backlog.key, 1) == 1
    wait_for(lambda: node("DBSIZE") == 0, "the key to expire")
    wait_until_spill_files_are_gone(node)
    assert_within_figure([node], limit_mib)


@pytest.mark.parametrize("limit_mib", [8, long(64)])
def test_a_list_is_searched_and_edited_in_the_middle(disk_node, limit_mib):
    node = disk_node(limit_mib)
    backlog = Backlog("list", "q:list").fill(node, 8 * limit_mib)
    count = len(backlog.numbers)
    # The search for this item passes more of the list than a command may hold.
    index = count * 7 // 8
    item = backlog.item(backlog.numbers[index])
    with node.connect(timeout=120) as connection:
        assert ask(connection, "LPOS", backlog.key, item) == index
        assert ask(connection, "LINSERT", backlog.key, "BEFORE", item, "inserted") == count + 1
        assert ask(connection, "LINDEX", backlog.key, index) == b"inserted"
        assert ask(connection, "LSET", backlog.key, index, "replaced") == "OK"
        assert ask(connection, "LREM", backlog.key, 0, "replaced") == 1
        assert ask(connection, "LTRIM", backlog.key, index - 500, index + 499) == "OK"
    backlog.numbers = backlog.numbers[index - 500 : index + 500]
    backlog.assert_held_by(node)
    assert_within_figure([node], limit_mib)


@pytest.mark.parametrize(
    ("kind", "limit_mib", "removal"),
    [
        ("stream", 8, "XTRIM {key} MAXLEN 1000"),
        long("stream", 64, "XTRIM {key} MAXLEN 1000"),
        long("zset", 8, "ZREMRANGEBYRANK {key} 0 -1001"),
        long("zset", 64, "ZREMRANGEBYSCORE {key} -inf ({first_kept}"),
    ],
)
def test_one_command_trims_most_of_a_collection(disk_node, kind, limit_mib, removal):
    node = disk_node(limit_mib)
    backlog = Backlog(kind, "q:trimmed").fill(node, 8 * limit_mib)
    command = removal.format(key=backlog.key, first_kept=backlog.numbers[-1000]).split()
    with node.connect(timeout=300) as connection:
        assert ask(connection, *command) == len(backlog.numbers) - 1000
    backlog.numbers = backlog.numbers[-1000:]
    backlog.assert_held_by(node)
    assert_within_figure([node], limit_mib)


def read_bytes(node):
    """What the process has read from files, whether or not the page cache had it."""
    return int(Path(f"/proc/{node.process.pid}/io").read_text().split("rchar:")[1].split()[0])


def test_readers_of_a_cold_hash_read_only_their_fields(disk_node):
    node = disk_node(8, scrub_bytes_per_second=0)
    hashes = [Backlog("hash", f"q:prices:{name}", item_bytes=200).fill(node, 6) for name in "ab"]
    # These values take the place of the hashes in memory.
    with node.connect(timeout=120) as connection:
        for batch in range(32):
            pipeline(connection, [("SET", f"q:page:{batch}:{n}", bytes(8000)) for n in range(128)])
        assert ask(connection, "SAVE") == "OK"
    assert_within_figure([node], 8)

    # The node may still be compacting its files, which would count as reading. An idle node reads a little too.
    history = []

    def is_idle():
        history.append(read_bytes(node))
        return len(history) >= 10 and history[-1] - history[-10] < 64 << 10

    with ExitStack() as stack:
        clients = [stack.enter_context(node.connect(timeout=120)) for _ in range(40)]
        for prices, senders in zip(hashes, (clients, [clients[0]] * 40), strict=True):
            history.clear()
            wait_for(is_idle, "the node to stop reading", timeout=120)
            numbers = prices.numbers[::700][:40]
            for sender, number in zip(senders, numbers, strict=True):
                sender.send("HGET", prices.key, number)
            assert prices.numbers_of([sender.read() for sender in senders]) == list(numbers)
            print("bytes read for 40 fields:", amount := read_bytes(node) - history[-1])
            assert 40 * prices.item_bytes <= amount <= 40 * (128 << 10)


@pytest.mark.parametrize("limit_mib", [8, long(64)])
@pytest.mark.parametrize("shape", ["keys", "list"])
def test_disk_space_returns_after_deletes(disk_node, shape, limit_mib):
    node = disk_node(limit_mib)
    backlog = Backlog("list", "q:list", item_bytes=8000)
    count = 8 * limit_mib * MIB // backlog.item_bytes
    batches = [range(at, min(at + 100, count)) for at in range(0, count, 100)]

    def stored_bytes():
        return file_bytes(node, "checkpoint-*") + file_bytes(node, "spill-*")

    with node.connect(timeout=120) as connection:
        for batch in batches:
            values = [("SET", f"q:{n}", backlog.item(n)) for n in batch]
            pipeline(connection, values if shape == "keys" else backlog.additions(batch))
        assert ask(connection, "SAVE") == "OK"
        assert stored_bytes() >= count * backlog.item_bytes
        if shape == "keys":
            pipeline(connection, [("DEL", *(f"q:{n}" for n in batch if n % 10)) for batch in batches])
        else:
            assert ask(connection, "LTRIM", backlog.key, -(count // 10), -1) == "OK"
        remaining_bytes = count // 10 * backlog.item_bytes

        # A few small writes continue, which alone would not cause a checkpoint.
        def has_shrunk():
            ask(connection, "INCR", "q:visits")
            return stored_bytes() <= 2 * remaining_bytes + limit_mib * MIB

        wait_for(has_shrunk, "a smaller checkpoint and fewer spill files", timeout=120)


# The commands that need all of the collection `q:{a}all`.
WHOLE = {
    "list": ["LRANGE q:{a}all 0 -1", "LPOP q:{a}all 100000000", "DUMP q:{a}all", "SORT q:{a}all ALPHA STORE q:{a}out"],
    "stream": ["XRANGE q:{a}all - +", "XREADGROUP GROUP workers one STREAMS q:{a}all >"],
    "hash": ["HGETALL q:{a}all", "HVALS q:{a}all"],
    "set": ["SMEMBERS q:{a}all", "SORT_RO q:{a}all ALPHA"],
    "zset": ["ZRANGE q:{a}all 0 -1", "ZRANGESTORE q:{a}out q:{a}all 0 -1"],
}


def assert_is_refused(connection, command):
    """The command gets the error alone, in a transaction and in a script."""

    def assert_too_large(reply, where):
        assert isinstance(reply, Error) and TOO_LARGE in reply, (command, where, repr(reply)[:200])

    assert_too_large(connection(*command), "alone")
    assert pipeline(connection, ["MULTI", command]) == ["OK", "QUEUED"]
    reply = connection("EXEC")
    assert_too_large(reply[0] if isinstance(reply, list) else reply, "in a transaction")
    script = "return redis.call(unpack(ARGV))"
    assert_too_large(connection("EVAL", script, 2, "q:{a}all", "q:{a}out", *command), "in a script")


# The long cases exceed the memory figure, but not the 512 MiB above which any result gets another error.
@pytest.mark.parametrize(("kind", "limit_mib"), [("list", 12), long("stream", 12), *(long(kind, 48) for kind in KINDS)])
def test_a_command_that_needs_too_much_is_refused_and_changes_nothing(disk_node, kind, limit_mib):
    node = disk_node(limit_mib)
    backlog = Backlog(kind, "q:{a}all").fill(node, 8 * limit_mib)
    if kind == "stream":
        assert node("XGROUP", "CREATE", backlog.key, "workers", 0) == "OK"
    assert node("ACL", "SETUSER", "app", "on", ">secret", "~q:*", "+@all", "-@admin") == "OK"
    wait_until_on_disk(node, "q", limit_mib)
    with writing_elsewhere(node, "session:1"), node.connect(timeout=120) as connection:
        for line in WHOLE[kind]:
            assert_is_refused(connection, line.split())
        assert ask(connection, "AUTH", "app", "secret") == "OK"
        assert connection("GET", "session:1").startswith("NOPERM")
        assert_is_refused(connection, WHOLE[kind][0].split())
    assert node("EXISTS", "q:{a}out") == 0
    if kind == "stream":
        [group] = map(fields, node("XINFO", "GROUPS", backlog.key))
        assert (group["last-delivered-id"], group["pending"], group["consumers"]) == (b"0-0", 0, 0)
    backlog.assert_held_by(node)
    assert_within_figure([node], limit_mib)


def test_a_write_behind_a_rename_is_checked_against_the_new_key(disk_node):
    node = disk_node(8)
    backlog = Backlog("list", "q:{a}first").fill(node, 96)
    wait_until_on_disk(node, "q", 8)
    with node.connect(timeout=120) as connection:
        connection.send("RENAME", "q:{a}first", "q:{a}second")
        connection.send("LPOP", "q:{a}second", 100_000_000)
        assert connection.read() == "OK"
        assert TOO_LARGE in connection.read()
        for source, target in ("q:{a}second", "q:{a}third"), ("q:{a}third", "q:{a}second"):
            rename = encode("EVAL", "return redis.call('RENAME', KEYS[1], KEYS[2])", 2, source, target)
            connection.socket.sendall(rename + encode("LPOP", target, 100_000_000))
            assert connection.read() == "OK"
            assert TOO_LARGE in connection.read()
        queued = ["MULTI", "RENAME q:{a}second q:{a}third", "LRANGE q:{a}third 0 -1", "DEL q:{a}third"]
        assert pipeline(connection, queued) == ["OK", "QUEUED", "QUEUED", "QUEUED"]
        assert TOO_LARGE in connection("EXEC")
    backlog.key = "q:{a}second"
    backlog.assert_held_by(node)
    assert_within_figure([node], 8)


@pytest.mark.long(separately=True)
def test_renaming_more_than_a_feed_can_record_leaves_a_gap(disk_node):
    node = disk_node(64)
    backlog = Backlog("list", "q:{a}first").fill(node, 600)
    assert node("KEYSPACE", "ALTER", "q", "FEED", "16mb") == "OK"
    reader = Reader.from_now([node], "q")
    assert node("RENAME", backlog.key, "q:{a}second") == "OK"
    with pytest.raises(FeedError, match="FEEDGAP"):
        reader.drain()
    backlog.key = "q:{a}second"
    backlog.assert_held_by(node)
    assert_within_figure([node], 64)


@pytest.mark.parametrize("limit_mib", [long(8), long(64)])
def test_a_consumer_group_loses_no_entry_of_a_backlog_when_the_leader_is_killed(make_cluster, limit_mib):
    cluster = make_cluster(maxmemory=f"{limit_mib}mb", **PATIENT)
    first = cluster.nodes[0]
    create(first, q="STORAGE disk")
    backlog = Backlog("stream", "q:events", item_bytes=4000).fill(first, 1)
    assert first("XGROUP", "CREATE", backlog.key, "workers", 0) == "OK"
    # This consumer stops before it has acknowledged its entries.
    [[_, entries]] = first("XREADGROUP", "GROUP", "workers", "stopped", "COUNT", 50, "STREAMS", backlog.key, ">")
    assert len(entries) == 50
    backlog.fill(first, 8 * limit_mib)
    assert_within_figure(cluster.nodes, limit_mib)

    leader_of(cluster, "q").kill()
    survivors = [node for node in cluster.nodes if node.running]
    assert call(survivors, "XLEN", backlog.key) == len(backlog.numbers)
    with survivors[0].connect(timeout=120) as connection:
        _, entries, deleted = ask(connection, "XAUTOCLAIM", backlog.key, "workers", "one", 0, 0)
        claimed = backlog.numbers_of_entries(entries)
        assert (ask(connection, "XACK", backlog.key, "workers", *claimed), deleted) == (50, [])
        backlog.assert_numbers(claimed + consume(connection, backlog))
        assert ask(connection, "XPENDING", backlog.key, "workers")[0] == 0
    assert_within_figure(survivors, limit_mib)
