"""Keeps an exact mirror of keyspaces in SQLite, in the tables of sqlite_mirror.sql.

redis-cli -p 7001 KEYSPACE CREATE shop FEED 64mb
python examples/sqlite_mirror.py shop.db shop [PORT or URL ...]
sqlite3 shop.db 'SELECT key, value FROM keys JOIN strings ON id = key_id'

Each batch commits together with its cursor. A query therefore never sees half of a transaction, and after a crash the
mirror resumes without missing or repeating a change. Bloom filters and JSON documents are left out.
"""

import argparse
import sqlite3
import sys
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from change_feed import Change, Feed, Gap

Values = list[bytes]


@dataclass
class Key:
    """A row of `keys`."""

    database: sqlite3.Connection
    id: int

    def run(self, statement: str, *parameters: object) -> sqlite3.Cursor:
        """The key's id is the statement's first parameter."""
        return self.database.execute(statement, (self.id, *parameters))

    def number(self, query: str, *parameters: object) -> int:
        return int(self.run(query, *parameters).fetchone()[0])

    def delete(self) -> None:
        self.run("DELETE FROM keys WHERE id = ?")


def pairs(values: Values) -> Iterator[tuple[bytes, bytes]]:
    return zip(values[::2], values[1::2], strict=True)


def change_string(key: Key, operation: str, values: Values) -> None:
    match operation, values:
        case "set", [value, *expiry]:
            key.run("UPDATE keys SET expires_ms = ?2 WHERE id = ?1", int(expiry[1]) if expiry else None)
        case "setrange", [start, part]:
            row, offset = key.run("SELECT value FROM strings WHERE key_id = ?").fetchone(), int(start)
            old = (row[0] if row else b"").ljust(offset, b"\0")
            value = old[:offset] + part + old[offset + len(part) :]
    key.run("REPLACE INTO strings VALUES (?, ?)", value)


def change_hash(key: Key, operation: str, values: Values) -> None:
    match operation, values:
        case "hset", _:
            for field, value in pairs(values):
                key.run("REPLACE INTO hash_fields VALUES (?, ?, ?, NULL)", field, value)
        case "hdel", fields:
            for field in fields:
                key.run("DELETE FROM hash_fields WHERE key_id = ? AND field = ?", field)
        case ("hpexpireat", [_, _, _, *fields]) | ("hpersist", [_, _, *fields]):
            expires_ms = int(values[0]) if operation == "hpexpireat" else None
            for field in fields:
                key.run("UPDATE hash_fields SET expires_ms = ?3 WHERE key_id = ?1 AND field = ?2", field, expires_ms)


def pop(key: Key, order: str, count: int, only: bytes | None = None) -> None:
    """Deletes from the head (ASC) or the tail (DESC). A count of -1 means all."""
    chosen = (
        f"SELECT rowid FROM list_elements WHERE key_id = ?1 AND (?2 IS NULL OR value = ?2) ORDER BY position {order}"
    )
    key.run(f"DELETE FROM list_elements WHERE rowid IN ({chosen} LIMIT ?3)", only, count)


def change_list(key: Key, operation: str, values: Values) -> None:
    match operation, values:
        case "lpush" | "rpush", elements:
            end = "min(position) - 1" if operation == "lpush" else "max(position) + 1"
            for element in elements:
                position = key.number(f"SELECT coalesce({end}, 0) FROM list_elements WHERE key_id = ?")
                key.run("INSERT INTO list_elements VALUES (?, ?, ?)", position, element)
        case "lpop" | "rpop", [count]:
            pop(key, "ASC" if operation == "lpop" else "DESC", int(count))
        case "lrem", [count, element]:
            pop(key, "DESC" if int(count) < 0 else "ASC", abs(int(count)) or -1, only=element)
        case "ltrim", [_, _]:
            length = key.number("SELECT count(*) FROM list_elements WHERE key_id = ?")
            start, stop = (index + length if index < 0 else index for index in map(int, values))
            pop(key, "ASC", max(start, 0))
            pop(key, "DESC", max(length - 1 - stop, 0))
        case "lset", [index, element]:
            order, offset = ("ASC", int(index)) if int(index) >= 0 else ("DESC", -1 - int(index))
            chosen = f"SELECT rowid FROM list_elements WHERE key_id = ?1 ORDER BY position {order} LIMIT 1 OFFSET ?2"
            key.run(f"UPDATE list_elements SET value = ?3 WHERE rowid = ({chosen})", offset, element)
        case "linsert", [side, pivot, element]:
            position = key.number("SELECT min(position) FROM list_elements WHERE key_id = ? AND value = ?", pivot)
            position += side.upper() == b"AFTER"
            key.run("UPDATE list_elements SET position = position + 1 WHERE key_id = ? AND position >= ?", position)
            key.run("INSERT INTO list_elements VALUES (?, ?, ?)", position, element)


def change_set(key: Key, operation: str, values: Values) -> None:
    for member in values:
        if operation == "sadd":
            key.run("INSERT OR IGNORE INTO set_members VALUES (?, ?)", member)
        else:
            key.run("DELETE FROM set_members WHERE key_id = ? AND member = ?", member)


def change_sorted_set(key: Key, operation: str, values: Values) -> None:
    if operation == "zadd":
        for score, member in pairs(values):
            key.run("REPLACE INTO zset_members VALUES (?, ?, ?)", member, float(score))
    else:
        for member in values:
            key.run("DELETE FROM zset_members WHERE key_id = ? AND member = ?", member)


def padded(stream_id: bytes) -> str:
    milliseconds, _, sequence = stream_id.partition(b"-")
    return f"{int(milliseconds):020}-{int(sequence or 0):020}"


def delete_entry(key: Key, entry: str) -> bool:
    existed = key.run("DELETE FROM stream_entries WHERE key_id = ? AND id = ?", entry).rowcount > 0
    key.run("UPDATE streams SET length = length - ?2 WHERE key_id = ?1", existed)
    return existed


def change_stream(key: Key, operation: str, values: Values) -> None:
    def update(assignments: str, *parameters: object) -> None:
        key.run(f"UPDATE streams SET {assignments} WHERE key_id = ?1", *parameters)

    match operation, values:
        case "xadd", [entry, *fields]:
            for position, pair in enumerate(pairs(fields)):
                key.run("INSERT INTO stream_entries VALUES (?, ?, ?, ?, ?)", padded(entry), position, *pair)
            update("length = length + 1, entries_added = entries_added + 1, last_id = ?2", padded(entry))
        case "xtrim", [_, length]:
            excess = max(key.number("SELECT length FROM streams WHERE key_id = ?") - int(length), 0)
            oldest = key.run("SELECT DISTINCT id FROM stream_entries WHERE key_id = ? ORDER BY id LIMIT ?", excess)
            for (entry_id,) in oldest.fetchall():
                delete_entry(key, entry_id)
        case "xdel", entries:
            for entry_id in map(padded, entries):
                if delete_entry(key, entry_id):
                    update("max_deleted_id = max(max_deleted_id, ?2)", entry_id)
        case "xsetid", [last, _, added, _, deleted]:
            update("last_id = ?2, entries_added = ?3, max_deleted_id = ?4", padded(last), int(added), padded(deleted))
        case "xcfgset", [_, duration, _, size]:
            update("idmp_duration = ?2, idmp_maxsize = ?3", int(duration), int(size))


def set_pending(key: Key, group: bytes, entry: bytes, owner: bytes | None, time_ms: int | None, count: int) -> None:
    """As in Redis, a deleted entry cannot be claimed."""
    if key.run("SELECT 1 FROM stream_entries WHERE key_id = ? AND id = ?", padded(entry)).fetchone():
        key.run("REPLACE INTO stream_pending VALUES (?, ?, ?, ?, ?, ?)", group, padded(entry), owner, time_ms, count)
    elif owner is not None:
        change_group(key, "xack", [group, entry])
    else:
        released = "consumer = NULL, delivered_ms = NULL, deliveries = ?4"
        row = "key_id = ?1 AND group_name = ?2 AND id = ?3"
        key.run(f"UPDATE stream_pending SET {released} WHERE {row}", group, padded(entry), count)


def change_group(key: Key, operation: str, values: Values) -> None:
    match operation, values:
        case "xgroup create" | "xgroup setid", [group, last, *_, read]:
            upsert = "ON CONFLICT DO UPDATE SET last_id = ?3, entries_read = ?4"
            entries_read = int(read) if int(read) >= 0 else None
            key.run(f"INSERT INTO stream_groups VALUES (?1, ?2, ?3, ?4) {upsert}", group, padded(last), entries_read)
        case "xgroup destroy", [group]:
            key.run("DELETE FROM stream_groups WHERE key_id = ? AND group_name = ?", group)
        case "xgroup createconsumer", [group, consumer]:
            key.run("INSERT OR IGNORE INTO stream_consumers VALUES (?, ?, ?)", group, consumer)
        case "xgroup delconsumer", [group, consumer]:
            for table in ("stream_consumers", "stream_pending"):
                key.run(f"DELETE FROM {table} WHERE key_id = ? AND group_name = ? AND consumer = ?", group, consumer)
        case "xclaim", [group, consumer, _, *entries, b"TIME", time_ms, b"RETRYCOUNT", count, b"FORCE", b"JUSTID"]:
            change_group(key, "xgroup createconsumer", [group, consumer])
            for entry in entries:
                set_pending(key, group, entry, consumer, int(time_ms), int(count))
        case "xnack", [group, b"FAIL", b"IDS", b"1", entry, b"RETRYCOUNT", count, b"FORCE"]:
            set_pending(key, group, entry, None, None, int(count))
        case "xack", [group, *entries]:
            for entry_id in map(padded, entries):
                key.run("DELETE FROM stream_pending WHERE key_id = ? AND group_name = ? AND id = ?", group, entry_id)


def change_any(key: Key, operation: str, values: Values) -> None:
    if operation == "del":
        key.delete()
    else:
        key.run("UPDATE keys SET expires_ms = ?2 WHERE id = ?1", int(values[0]) if operation == "pexpireat" else None)


# The type of key, the function that changes it, and the first words of its operations.
HANDLERS: list[tuple[str | None, Callable[[Key, str, Values], None], str]] = [
    (None, change_any, "del pexpireat persist"),
    ("string", change_string, "set setrange"),
    ("hash", change_hash, "hset hdel hpexpireat hpersist"),
    ("list", change_list, "lpush rpush lpop rpop lset ltrim linsert lrem"),
    ("set", change_set, "sadd srem"),
    ("zset", change_sorted_set, "zadd zrem"),
    ("stream", change_stream, "xadd xtrim xdel xsetid xcfgset"),
    ("stream", change_group, "xgroup xclaim xnack xack"),
]
OPERATIONS = {name: (kind, handler) for kind, handler, names in HANDLERS for name in names.split()}
# These types end with their last element.
ELEMENTS = {"hash": "hash_fields", "list": "list_elements", "set": "set_members", "zset": "zset_members"}


def find_key(database: sqlite3.Connection, change: Change, kind: str | None) -> Key | None:
    """Creates a key of the given type if there is none. Only `set` can meet one of another type, and replaces it."""
    name = (change.keyspace, change.key)
    if row := database.execute("SELECT id, type FROM keys WHERE keyspace = ? AND key = ?", name).fetchone():
        if kind in (None, row[1]):
            return Key(database, row[0])
        Key(database, row[0]).delete()
    if kind is None:
        return None
    created = database.execute("INSERT INTO keys VALUES (NULL, ?, ?, ?, NULL) RETURNING id", (*name, kind))
    key = Key(database, created.fetchone()[0])
    if kind == "stream":
        key.run("INSERT INTO streams (key_id) VALUES (?)")
    return key


def apply(database: sqlite3.Connection, changes: list[Change]) -> None:
    for change in changes:
        if change.operation == "flush":
            database.execute("DELETE FROM keys WHERE keyspace = ?", (change.keyspace,))
            continue
        if change.operation.startswith(("bf.", "json.")):
            continue
        kind, handler = OPERATIONS[change.operation.split()[0]]
        if key := find_key(database, change, kind):
            handler(key, change.operation, change.values)
            if kind in ELEMENTS and not key.run(f"SELECT 1 FROM {ELEMENTS[kind]} WHERE key_id = ?").fetchone():
                key.delete()


def copy(database: sqlite3.Connection, feed: Feed) -> str:
    """One SQLite transaction, so queries see the old mirror until the new one is complete. Returns its cursor."""
    with database:
        database.execute("DELETE FROM keys")
        for changes, cursor in feed.copy():
            apply(database, changes)
            database.execute("REPLACE INTO progress VALUES (?, ?)", (feed.keyspaces, cursor))
    print(f"copied {database.execute('SELECT count(*) FROM keys').fetchone()[0]} keys", flush=True)
    return cursor


def follow(database: sqlite3.Connection, feed: Feed, start: str) -> None:
    for transactions, cursor in feed.follow(start):
        with database:
            for changes in transactions:
                apply(database, changes)
            database.execute("UPDATE progress SET cursor = ?", (cursor,))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("file", help="the SQLite database, which is created if necessary")
    parser.add_argument("keyspaces", help="a name, several separated by commas, or '*' for all that have a feed")
    parser.add_argument("nodes", nargs="*", help="local ports or redis:// URLs (default: 7001 7002 7003)")
    args = parser.parse_args()
    database, feed = sqlite3.connect(args.file), Feed(args.keyspaces, args.nodes)
    database.executescript(Path(__file__).with_suffix(".sql").read_text())
    keyspaces, cursor = database.execute("SELECT * FROM progress").fetchone() or (args.keyspaces, None)
    if keyspaces != args.keyspaces:
        sys.exit(f"{args.file} is a mirror of {keyspaces}; use another file")
    while True:
        try:
            follow(database, feed, cursor or copy(database, feed))
        except Gap as gap:
            print(f"starting again from a copy: {gap}", file=sys.stderr)
            cursor = None


if __name__ == "__main__":
    with suppress(KeyboardInterrupt):
        main()
