"""Python applications, used as their manuals say and with their default settings: apps.py NAME."""

import asyncio
import os
import signal
import socket
import subprocess
import sys
import tempfile
import time
import traceback
import urllib.request
import uuid
from datetime import timedelta

import redis

HOST, PORT = "127.0.0.1", int(os.environ["PORT"])
URL = f"redis://{HOST}:{PORT}"
RUN = uuid.uuid4().hex[:8]


def same(got, wanted):
    assert got == wanted, f"got {got!r}, wanted {wanted!r}"


def until(what, condition, seconds=25):
    end = time.monotonic() + seconds
    while not (result := condition()):
        assert time.monotonic() < end, f"waited in vain for {what}"
        time.sleep(0.1)
    return result


def redis_py():
    r, key = redis.Redis(HOST, PORT), f"user:{RUN}"
    same(r.set(key, 1, ex=100), True)
    same(r.set(key, 9, nx=True), None)
    same(r.pipeline(transaction=False).incr(key).get(key).execute(), [2, b"2"])
    assert 0 < r.ttl(key) <= 100
    same(set(r.scan_iter(f"{key}*")), {key.encode()})

    async def read():
        from redis.asyncio import Redis

        async with Redis(host=HOST, port=PORT) as client:
            return await client.get(key)

    same(asyncio.run(read()), b"2")
    same(r.delete(key), 1)


def redis_py_pipeline():
    r, a, b = redis.Redis(HOST, PORT), f"user:{RUN}", f"cart:{RUN}"
    same(r.pipeline().set(a, 1).incr(b).get(a).execute(), [True, 1, b"1"])
    with r.pipeline() as pipe:
        pipe.watch(a)
        r.set(a, "other")
        pipe.multi()
        try:
            pipe.set(a, "mine").execute()
        except redis.WatchError:
            pass
    same(r.get(a), b"other")


def redis_py_lock():
    r, name = redis.Redis(HOST, PORT), f"lock:{RUN}"
    with r.lock(name, timeout=20) as lock:
        same(r.lock(name).acquire(blocking=False), False)
        lock.extend(100)
        assert r.ttl(name) > 20
        lock.reacquire()
    same(r.exists(name), 0)


def redis_py_cluster():
    r = redis.RedisCluster(HOST, int(os.environ["CLUSTER_PORT"]))
    values = {f"user:{RUN}:{i}": b"%d" % i for i in range(20)}
    r.mset_nonatomic(values)
    same(r.mget_nonatomic(list(values)), list(values.values()))
    same(len(set(r.scan_iter(f"user:{RUN}:*"))), 20)
    same(r.pipeline().incr(f"a:{RUN}").incr(f"b:{RUN}").execute(), [1, 1])
    same(r.delete(*values), 20)


def django_on(database):
    import django
    from django.conf import settings

    backend = {"BACKEND": "django.core.cache.backends.redis.RedisCache", "LOCATION": f"{URL}/{database}"}
    settings.configure(SECRET_KEY=RUN, CACHES={"default": backend})
    django.setup()
    from django.contrib.sessions.backends.cache import SessionStore
    from django.core.cache import cache

    cache.set(RUN, 1)
    same((cache.add(RUN, 9), cache.incr(RUN), cache.touch(RUN, 100), cache.get(RUN)), (False, 2, True, 2))
    session = SessionStore()
    session["user"] = "ada"
    session.save()
    session.cycle_key()
    session.save()
    key = session.session_key
    same(SessionStore(key)["user"], "ada")
    session.flush()
    same(session.exists(key), False)
    print("single keys and sessions work")
    values = {f"{RUN}-a": [1], f"{RUN}-b": "two"}
    cache.set_many(values)
    same(cache.get_many(values), values)
    cache.delete_many(values)
    same(cache.get_many(values), {})
    return cache


def django_db0():
    django_on(0)


def django_db1():
    """Why /1 is customary: clearing the cache leaves database 0 alone."""
    other = redis.Redis(HOST, PORT)
    other.set(f"keep:{RUN}", 1, ex=100)
    cache = django_on(1)
    cache.clear()
    same((cache.get(RUN), other.get(f"keep:{RUN}")), (None, b"1"))


def celery_tasks():
    for name in [name for name in os.environ if name.startswith("CELERY_")]:
        del os.environ[name]  # They would win over the address given here.
    import celery_tasks

    return celery_tasks


def celery():
    from celery import chord

    tasks = celery_tasks()
    add, app, total = tasks.add, tasks.app, tasks.total
    first = add.delay(2, 3)
    worker = subprocess.Popen([sys.executable, *f"-m celery -A celery_tasks worker -c 1 -n {RUN}@apps".split()])
    same(first.get(timeout=35), 5)
    same(add.apply_async((1, 1), countdown=0.5).get(timeout=15), 2)
    same(chord([add.s(i, i) for i in range(3)])(total.s()).get(timeout=15), 6)
    same(len(app.control.ping([f"{RUN}@apps"], timeout=10)), 1)
    worker.terminate()
    worker.wait(20)


def rq():
    from rq import Queue, Retry

    queue = Queue(RUN, connection=redis.Redis(HOST, PORT))
    first = queue.enqueue("operator.add", 2, 3)
    second = queue.enqueue("operator.mul", 2, 3, depends_on=first)
    later = queue.enqueue_in(timedelta(seconds=1), "operator.neg", 7)
    bad = queue.enqueue("operator.truediv", 1, 0, retry=Retry(max=1))
    worker = subprocess.Popen(["rq", "worker", "--with-scheduler", "--url", URL, RUN])
    until("the jobs", lambda: second.is_finished and later.is_finished and bad.is_failed)
    same([job.return_value() for job in (first, second, later)], [5, 6, -7])
    same(queue.failed_job_registry.get_job_ids(), [bad.id])
    worker.kill()  # Its orderly stop sometimes stalls, on Redis too.


def failover(jobs, enqueue, worker):
    """Queues jobs that each create a file, and kills the process LEADER_PID while a worker runs them."""
    leader = int(os.environ["LEADER_PID"])
    assert leader > 1
    with tempfile.TemporaryDirectory() as directory:
        for n in range(jobs):
            enqueue(f"{directory}/{n}")
        subprocess.Popen(worker)
        until("the first jobs", lambda: len(os.listdir(directory)) >= 10, 50)
        os.kill(leader, signal.SIGKILL)
        assert len(os.listdir(directory)) < jobs, "the leader was killed too late"
        until("all jobs", lambda: len(os.listdir(directory)) == jobs, 50)


def celery_failover():
    touch = celery_tasks().touch
    failover(500, touch.delay, [sys.executable, *f"-m celery -A celery_tasks worker -c 2 -n {RUN}@apps".split()])


def celery_enqueue():
    tasks = celery_tasks()
    for number in range(int(os.environ["JOBS"])):
        tasks.record.delay(number, tasks.payload(number))


def celery_drain():
    """Every job of celery-enqueue must run."""
    celery_tasks()
    jobs, r = int(os.environ["JOBS"]), redis.Redis(HOST, PORT)
    same(r.llen("celery"), jobs)
    with tempfile.TemporaryDirectory() as directory:
        command = [sys.executable, *f"-m celery -A celery_tasks worker -c 2 -n {RUN}@apps".split()]
        subprocess.Popen(command, env=os.environ | {"RECORDS": directory})
        until("an empty queue", lambda: r.llen("celery") == 0, int(os.environ.get("APP_SECONDS", 60)))
        until("all jobs", lambda: len(os.listdir(directory)) == jobs, 50)


def rq_failover():
    from rq import Queue

    queue = Queue(RUN, connection=redis.Redis(HOST, PORT))
    failover(60, lambda path: queue.enqueue("os.mkdir", path), ["rq", "worker", "--url", URL, RUN])


def limits():
    from limits import parse, storage, strategies

    store, limit = storage.storage_from_string(URL), parse("3/hour")
    for kind in ("FixedWindow", "MovingWindow", "SlidingWindowCounter"):
        limiter = getattr(strategies, f"{kind}RateLimiter")(store)
        same([limiter.hit(limit, kind, RUN) for _ in range(4)], [True, True, True, False])
        same(limiter.get_window_stats(limit, kind, RUN).remaining, 0)
    store.reset()
    same(limiter.hit(limit, kind, RUN), True)


def exporter():
    """The exporter finds the server up, and has what a usual dashboard draws."""
    r = redis.Redis(HOST, PORT)
    r.set(f"seen:{RUN}", 1, ex=100)
    r.get(f"seen:{RUN}")
    with socket.create_server((HOST, int(os.environ["LISTEN_PORT"]))) as free:
        address = f"{HOST}:{free.getsockname()[1]}"
    subprocess.Popen(["prometheus-redis-exporter", "-redis.addr", URL, "-web.listen-address", address])
    direct = urllib.request.build_opener(urllib.request.ProxyHandler({}))

    def scrape():
        try:
            return direct.open(f"http://{address}/metrics").read().decode()
        except OSError:
            return None

    metrics = {}
    for line in until("the exporter", scrape).splitlines():
        if line.startswith("redis_"):
            series, value = line.removeprefix("redis_").rsplit(" ", 1)
            name = series.split("{")[0]
            metrics[name] = metrics.get(name, 0) + float(value)
    print(len(metrics), "metrics; up:", metrics.get("up"))
    positive = """up connected_clients memory_used_bytes db_keys db_keys_expiring commands_processed_total
                  commands_total keyspace_hits_total net_input_bytes_total net_output_bytes_total""".split()
    present = "uptime_in_seconds memory_max_bytes keyspace_misses_total expired_keys_total evicted_keys_total".split()
    missing = [name for name in positive + present if name not in metrics]
    zero = [name for name in positive if metrics.get(name) == 0]
    assert not missing and not zero, f"zero: {' '.join(zero)}; missing: {' '.join(missing)}"


def sentinel_redis_py():
    """See "writers" in run."""
    sentinels = [(HOST, int(port)) for port in os.environ["SENTINEL_PORTS"].split(",")]
    r = redis.Sentinel(sentinels, socket_timeout=0.5).master_for("mymaster", password=os.environ["PASSWORD"])
    acknowledged = 0
    while True:
        try:
            r.rpush(sys.argv[1], acknowledged)
            acknowledged = time.time()
            if r.exists("stop"):
                return
        except redis.RedisError as error:
            print(repr(error))
        time.sleep(0.02)


if __name__ == "__main__":
    try:
        globals()[sys.argv[1].replace("-", "_")]()
    except Exception as error:
        traceback.print_exc()
        sys.exit(f"FAILED {type(error).__name__}: {' '.join(str(error).split())}")
    print("\nPASSED")
