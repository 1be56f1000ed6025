"""Cases for pytest-redis, which starts a server for each process fixture and empties it after each case."""

import pytest
from pytest_redis import factories

guarded_process = factories.redis_proc(password="secret", save="900 1")
guarded = factories.redisdb("guarded_process", dbnum=3)


@pytest.mark.parametrize("client", ["redisdb", "guarded"] * 2)
def test_each_case_gets_an_empty_server(request, client):
    redis = request.getfixturevalue(client)
    assert "keypact_version" in redis.info()
    assert redis.incr("key") == 1
