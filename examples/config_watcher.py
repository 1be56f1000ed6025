"""Prints the string keys config:* whenever they change. Settings that are written together appear together.

redis-cli -p 7001 KEYSPACE CREATE config FEED 1mb
python examples/config_watcher.py [PORT or URL ...]
redis-cli -p 7001 MSET config:host db2 config:port 5433
"""

import json
import sys
from contextlib import suppress

from change_feed import Change, Feed, Gap

Settings = dict[bytes, bytes]


def apply(settings: Settings, changes: list[Change]) -> None:
    for key, operation, values, _ in changes:
        if key is None:
            settings.clear()
        elif operation == "set":
            settings[key] = values[0]
        elif operation == "setrange":
            offset, part = int(values[0]), values[1]
            old = settings.get(key, b"").ljust(offset, b"\0")
            settings[key] = old[:offset] + part + old[offset + len(part) :]
        elif operation == "del":  # also when a key expires
            settings.pop(key, None)


def text(raw: bytes) -> str:
    return raw.decode(errors="backslashreplace")


def reconfigure(settings: Settings) -> None:
    """Stands for the application's reaction."""
    named = {text(key.removeprefix(b"config:")): text(value) for key, value in settings.items()}
    print(json.dumps(named, sort_keys=True), flush=True)


def watch(feed: Feed) -> None:
    settings: Settings = {}
    pages = list(feed.copy())
    for changes, _ in pages:
        apply(settings, changes)
    reconfigure(settings)
    for transactions, _ in feed.follow(cursor=pages[-1][1]):
        for changes in transactions:
            apply(settings, changes)
            reconfigure(settings)


def main() -> None:
    feed = Feed("config", sys.argv[1:])
    while True:
        try:
            watch(feed)
        except Gap as gap:
            print(f"starting again from a copy: {gap}", file=sys.stderr)


if __name__ == "__main__":
    with suppress(KeyboardInterrupt):
        main()
