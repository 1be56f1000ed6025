"""Stores an order and its event in one commit, so a consumer never sees one without the other.

python examples/outbox.py [PORT]
"""

import sys
from typing import Any

import redis

client: Any = redis.Redis("127.0.0.1", int(sys.argv[1]) if sys.argv[1:] else 7001, decode_responses=True)
order = f"order:{client.incr('last-order')}"

# The hash and the stream may be in different partitions or keyspaces. ONCE makes redis-py's own retries safe.
transaction = client.pipeline(transaction=True)
transaction.execute_command("ONCE", f"place-{order}")
transaction.hset(order, mapping={"item": "kettle", "state": "placed"})
transaction.xadd("events:orders", {"type": "placed", "order": order})
event_id = transaction.execute()[-1]

for _, event in client.xrange("events:orders", event_id):
    print(f"{event['order']} {event['type']}: {client.hget(event['order'], 'item')}")
