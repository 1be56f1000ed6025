"""A chat across three nodes, in which nobody sees an answer before its question.

python examples/causal_chat.py [PORT PORT PORT]
"""

import sys
from collections.abc import Iterator
from typing import Any

import redis

ROOM = "chat:lobby"


def connect(port: str) -> Any:
    return redis.Redis("127.0.0.1", int(port), decode_responses=True, single_connection_client=True)


def join(node: Any) -> Iterator[str]:
    subscription = node.pubsub()
    subscription.subscribe(ROOM)
    messages = subscription.listen()
    next(messages)  # The confirmation.
    return (message["data"] for message in messages)


first, second, third = map(connect, sys.argv[1:] or ["7001", "7002", "7003"])
if "chat" not in first.execute_command("TOPIC", "LIST"):
    first.execute_command("TOPIC", "CREATE", "chat", "ORDER", "causal")
ben, cleo = join(second), join(third)

first.publish(ROOM, "ann: lunch?")
next(ben)
# This follows everything that the second node has delivered.
second.publish(ROOM, "ben: yes")
next(ben)
# Ben moves to the third node. His session token carries what he has seen.
third.execute_command("SESSION", "SET", second.execute_command("SESSION", "GET"))
third.publish(ROOM, "ben: at noon")

for _ in range(3):
    print(next(cleo))
