"""Moves money exactly once, however often it is run with the same idempotency key.

python examples/transfer_funds.py [PORT [KEY]]
"""

import sys
import time

import redis

RETRYABLE = (
    redis.ConnectionError,
    redis.TimeoutError,
    redis.exceptions.ClusterDownError,
    redis.exceptions.TryAgainError,
)


def transfer_funds(client: redis.Redis, key: str, source: str, target: str, amount: int) -> list[int]:
    """Returns both new balances. The accounts may be in different partitions."""
    for attempt in range(8):
        transaction = client.pipeline(transaction=True)
        transaction.execute_command("ONCE", key, "EX", 86_400)  # type: ignore[no-untyped-call]
        transaction.decrby(source, amount)
        transaction.incrby(target, amount)
        try:
            return transaction.execute()[1:]
        except redis.RedisError as error:
            if not isinstance(error, RETRYABLE) and not str(error).startswith("UNCERTAIN"):
                raise
            time.sleep(0.05 * 2**attempt)
    raise TimeoutError(f"the result is unknown; it is safe to run again with the key {key}")


client = redis.Redis("127.0.0.1", int(sys.argv[1]) if sys.argv[1:] else 7001)
key = sys.argv[2] if sys.argv[2:] else "order-1234"
client.msetnx({"account:ann": 100, "account:ben": 100})
for _ in range(2):
    ann, ben = transfer_funds(client, key, "account:ann", "account:ben", 30)
    print(f"ann has {ann}, ben has {ben}")
