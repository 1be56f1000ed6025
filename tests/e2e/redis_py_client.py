"""Everyday calls of redis-py, in whichever version the interpreter has: `redis_py_client.py PORT`."""

import inspect
import sys

import redis


def check(client):
    assert client.ping()
    assert client.set("py", "1", ex=100)
    assert client.get("py") == "1"
    assert client.incr("py") == 2
    assert client.mget("py", "absent") == ["2", None]
    assert 0 < client.ttl("py") <= 100
    with client.pipeline(transaction=False) as pipe:
        assert pipe.set("a", "x").append("a", "y").get("a").execute() == [True, 2, "xy"]
    assert client.delete("py", "a") == 2
    assert "redis_version" in client.info()
    client.set("s", "text")
    try:
        client.incr("s")
    except redis.ResponseError as error:
        assert "not an integer" in str(error), error
    else:
        raise AssertionError("INCR accepted a text")


if __name__ == "__main__":
    has_resp3 = "protocol" in inspect.signature(redis.Redis).parameters
    for options in [{"protocol": 2}, {"protocol": 3}] if has_resp3 else [{}]:
        check(redis.Redis("127.0.0.1", int(sys.argv[1]), decode_responses=True, **options))
    print("done")
