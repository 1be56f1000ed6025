"""The programs in examples/ that follow a change feed."""

import json
import signal
import sqlite3
import subprocess
from contextlib import closing, contextmanager

import pytest
from changing import run
from feeds import OPERATIONS, Reader, Writes, create, flatten, is_copy, read_values
from harness import wait_for
from test_examples import python


@contextmanager
def started(name, *arguments):
    with subprocess.Popen([*python(name), *map(str, arguments)], stdout=subprocess.PIPE, text=True) as child:
        try:
            yield child
        finally:
            child.kill()


def test_the_configuration_watcher_survives_a_failover_and_a_gap(cluster):
    first, second, _ = cluster.nodes
    create(first, config="PARTITIONS 3 FEED 4kb")
    run(first, "MSET config:host db1 config:port 5432")
    with started("config_watcher", *(node.port for node in cluster.nodes)) as child:
        seen = map(json.loads, child.stdout)
        assert next(seen) == {"host": "db1", "port": "5432"}
        run(second, "MSET config:host db2 config:port 5433", "APPEND config:host .example")
        assert [next(seen), next(seen)] == [{"host": host, "port": "5433"} for host in ("db2", "db2.example")]
        first.kill()
        wait_for(lambda: second.client().delete("config:port") is not None, "a new leader")
        assert next(seen) == {"host": "db2.example"}
        cluster.start()
        child.send_signal(signal.SIGSTOP)
        run(second, "SET config:host db3")  # Answers the read that may be waiting.
        run(second, *(f"SET config:big {n:01000}" for n in range(300)), "DEL config:big")
        run(second, "SET config:last 1")
        child.send_signal(signal.SIGCONT)
        states = list(iter(lambda: next(seen), {"host": "db3", "last": "1"}))
        assert len(states) < 100, "it has skipped to a copy"
        run(second, "FLUSHDB")
        assert next(seen) == {}


def unpadded(stream_id):
    return b"%d-%d" % tuple(map(int, stream_id.split("-")))


def mirrored_stream(rows):
    """As `feeds.stream_state`."""
    entries = {}
    for entry, *pair in rows("id, field, value FROM stream_entries", "ORDER BY id, position"):
        entries.setdefault(unpadded(entry), []).extend(pair)
    columns = "length, last_id, max_deleted_id, entries_added, idmp_duration, idmp_maxsize"
    [(length, last, deleted, added, duration, size)] = rows(f"{columns} FROM streams")
    assert length == len(entries)
    state = {
        "entries": list(map(list, entries.items())),
        "last-generated-id": unpadded(last),
        "max-deleted-entry-id": unpadded(deleted),
        "entries-added": added,
        "idmp-duration": duration or 100,
        "idmp-maxsize": size or 100,
    }
    for group, last, read in rows("group_name, last_id, entries_read FROM stream_groups", "ORDER BY 1"):
        in_group = f"AND group_name = x'{group.hex()}' ORDER BY 1"
        pending = rows("id, consumer, delivered_ms, deliveries FROM stream_pending", in_group)
        consumers = [
            (name, [[unpadded(entry), *rest] for entry, owner, *rest in pending if owner == name])
            for [name] in rows("consumer FROM stream_consumers", in_group)
        ]
        pending = [[unpadded(entry), owner or b"", at or 0, count] for entry, owner, at, count in pending]
        state[group] = [unpadded(last), read and min(read, added), pending, consumers]
    return state


def mirrored_key(database, key_id, kind, expires_ms):
    """As a value of `feeds.read_values`."""

    def rows(source, rest=""):
        return database.execute(f"SELECT {source} WHERE key_id = {key_id} {rest}").fetchall()

    value = {
        "string": lambda: rows("value FROM strings")[0][0],
        "hash": lambda: dict(rows("field, value FROM hash_fields")),
        "list": lambda: flatten(rows("value FROM list_elements", "ORDER BY position")),
        "set": lambda: set(flatten(rows("member FROM set_members"))),
        "zset": lambda: rows("member, score FROM zset_members", "ORDER BY score, member"),
        "stream": lambda: mirrored_stream(rows),
    }[kind]()
    field_times = flatten(rows("coalesce(expires_ms, -1) FROM hash_fields", "ORDER BY field"))
    return [kind, value, expires_ms or -1] + ([field_times] if field_times else [])


def wait_for_mirror(child, path, node):
    def is_equal():
        assert child.poll() is None, "the mirror has exited"
        store = {}
        for database in (0, 2):
            with node.connect() as connection:
                connection("SELECT", database)
                values = read_values(connection, connection("KEYS", "*"))
            store |= {(database == 2, key): value for key, value in values.items()}
        with closing(sqlite3.connect(path)) as database:
            database.execute("BEGIN")
            keys = database.execute("SELECT keyspace = 'two', key, id, type, expires_ms FROM keys").fetchall()
            mirror = {(is_two, key): mirrored_key(database, *rest) for is_two, key, *rest in keys}
        for key in store.keys() | mirror.keys():
            if not is_copy(store.get(key), mirror.get(key)):
                raise OSError(f"{key}: the store has {store.get(key)}, and the mirror {mirror.get(key)}")
        return len(store) > 10

    wait_for(is_equal, "an equal mirror")


@pytest.mark.long
def test_the_sqlite_mirror_equals_the_store_through_kills_and_a_gap(node, tmp_path):
    create(node, wide="PARTITIONS 3 FEED 4mb", two="DATABASE 2 FEED 4mb")
    run(node, "KEYSPACE ALTER default FEED 4mb")
    writes, path = Writes(node, ["", "wide:"], seed=1), tmp_path / "mirror.db"
    arguments = ("sqlite_mirror", path, "*", node.port)

    def write(rounds):
        with node.connect() as connection:
            for _ in range(rounds):
                writes.run(connection)

    write(2)
    reader = Reader.from_now([node], "*")
    with started(*arguments) as child:
        assert child.stdout.readline().startswith("copied")
        wait_for_mirror(child, path, node)
        write(2)
    unseen = set(OPERATIONS)
    for restart in range(30):
        with started(*arguments) as child:
            for _ in range(2):
                write(1)
                wait_for_mirror(child, path, node)
            unseen -= {change.operation for change in flatten(reader.drain())}
            write(1)
            child.kill()
            assert child.stdout.read() == "", "it has resumed without a copy"
        if restart >= 2 and not unseen:
            break
    assert not unseen

    run(node, "KEYSPACE ALTER wide FEED off")
    write(1)
    run(node, "KEYSPACE ALTER wide FEED 4mb")
    with started(*arguments) as child:
        assert child.stdout.readline().startswith("copied")
        wait_for_mirror(child, path, node)
    refused = subprocess.run([*python("sqlite_mirror"), path, "two", str(node.port)], capture_output=True, timeout=60)
    assert b"is a mirror of *" in refused.stderr
