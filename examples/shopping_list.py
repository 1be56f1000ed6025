"""Edits a set on both sides of a network partition. The edits merge, and an add wins against a concurrent removal.

python examples/shopping_list.py [PORT PORT]

It pauses for you to cut the network between the two nodes, and again to restore it. A redis:// URL may replace a port.
"""

import sys
import time
from typing import Any

import redis

LIST = "shopping:list"


def connect(address: str) -> Any:
    url = f"redis://127.0.0.1:{address}" if address.isdigit() else address
    return redis.Redis.from_url(url, decode_responses=True)


def pause(instruction: str) -> None:
    print(f"{instruction}, then press Enter", flush=True)
    sys.stdin.readline()


def converged() -> list[str]:
    while (items := ann.smembers(LIST)) != ben.smembers(LIST):
        time.sleep(0.05)
    return sorted(items)


ann, ben = map(connect, sys.argv[1:] or ["7001", "7002"])
try:
    ann.execute_command("KEYSPACE", "CREATE", "shopping", "REPLICATION", "gossip")
except redis.ResponseError as error:
    if "exists" not in str(error):
        raise
ann.delete(LIST)
ann.sadd(LIST, "milk", "eggs")
print("both see", *converged())

pause("Cut the network")
ann.sadd(LIST, "bread", "milk")
ben.srem(LIST, "milk", "eggs")
ben.sadd(LIST, "tea")
print("ann sees", *sorted(ann.smembers(LIST)))
print("ben sees", *sorted(ben.smembers(LIST)))

pause("Restore the network")
print("both see", *converged())
