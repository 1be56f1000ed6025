"""Elects a leader with a lease. Its fencing token stops a leader that stalled from writing after its successor.

python examples/leader_election.py [PORT]
"""

import sys
import time
from typing import Any

import redis

client: Any = redis.Redis("127.0.0.1", int(sys.argv[1]) if sys.argv[1:] else 7001, decode_responses=True)

# Takes or renews the lease, and returns its token. Every new lease has a higher one.
campaign = client.register_script("""
local holder = redis.call('GET', KEYS[1])
if holder and holder ~= ARGV[1] then return false end
redis.call('SET', KEYS[1], ARGV[1], 'PX', ARGV[2])
return redis.call('INCRBY', KEYS[2], holder and 0 or 1)
""")

# The protected resource, which could be any other system, refuses tokens below the highest it has seen.
write = client.register_script("""
if tonumber(ARGV[1]) < tonumber(redis.call('HGET', KEYS[1], 'token') or 0) then return 'refused' end
redis.call('HSET', KEYS[1], 'token', ARGV[1], 'author', ARGV[2])
return 'accepted'
""")


def become_leader(name: str, lease_ms: int = 500) -> int:
    while not (token := campaign(["{election}:leader", "{election}:token"], [name, lease_ms])):
        time.sleep(0.05)
    print(f"{name} leads with token {token}")
    return int(token)


ann = become_leader("ann")
ben = become_leader("ben")  # Ann has stalled, so her lease expires.
print("ben's write is", write(["report"], [ben, "ben"]))
print("ann's write is", write(["report"], [ann, "ann"]))
