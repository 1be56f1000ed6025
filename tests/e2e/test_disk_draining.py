"""Workers drain a queue whose backlog has filled the disk, and while its checkpoint is written."""

import os
import shutil
from contextlib import suppress
from pathlib import Path

import pytest
from changing import pipeline
from harness import Error, wait_for
from test_disk_space import MIB, leave_free, on_small_disk, refuses_writes  # noqa: F401
from test_gateways import gateway_of
from test_resends import PATIENT

JOB_BYTES = 16 << 10

# The steps of a job queue such as BullMQ. Each script gets the queue's prefix as its key, and the worker's also write a little.
ADD = """
    local id = redis.call('INCR', KEYS[1] .. 'id')
    redis.call('HSET', KEYS[1] .. id, 'data', ARGV[1])
    redis.call('LPUSH', KEYS[1] .. 'wait', id)
    return id"""
TAKE = """
    local id = redis.call('RPOPLPUSH', KEYS[1] .. 'wait', KEYS[1] .. 'active')
    if not id then return nil end
    redis.call('SET', KEYS[1] .. id .. ':lock', 'token', 'PX', 600000)
    redis.call('XADD', KEYS[1] .. 'events', 'MAXLEN', 100, '*', 'active', id)
    redis.call('HSET', KEYS[1] .. id, 'attempts', 1)
    return id"""
EXTEND = """
    redis.call('SET', KEYS[1] .. ARGV[1] .. ':lock', 'token', 'PX', 600000)
    return redis.call('SREM', KEYS[1] .. 'stalled', ARGV[1])"""
FINISH = """
    redis.call('XADD', KEYS[1] .. 'events', 'MAXLEN', 100, '*', 'completed', ARGV[1])
    redis.call('DEL', KEYS[1] .. ARGV[1], KEYS[1] .. ARGV[1] .. ':lock')
    return redis.call('LREM', KEYS[1] .. 'active', -1, ARGV[1])"""
# It keeps its queue as it is, and grows another list.
GROW = "redis.call('RPOPLPUSH', KEYS[1], KEYS[1]) return redis.call('RPUSH', KEYS[2], ARGV[1])"

BACKLOG = [
    "RPUSH q:list" + " job" * 30,
    "ZADD q:sorted " + " ".join(f"{n} {n}" for n in range(20)),
    "SADD q:set a b c d",
    "HSET q:hash a 1 b 2 c 3",
    "MSET q:a 1 q:b 2 q:c 3",
    "XGROUP CREATE q:stream workers 0 MKSTREAM",
    *(f"XADD q:stream {n}-0 job {n}" for n in range(1, 10)),
]
DRAINING = """
    LPOP q:list; RPOP q:list 2; BLPOP q:list 1; BRPOP q:list 1; LMPOP 1 q:list LEFT; BLMPOP 1 1 q:list LEFT
    LMOVE q:list q:taken LEFT RIGHT; BLMOVE q:list q:taken LEFT RIGHT 1; RPOPLPUSH q:list q:taken
    BRPOPLPUSH q:list q:taken 1; RPOPLPUSH q:list other:taken; LMOVEM q:list q:taken LEFT RIGHT COUNT 2 BULK; LREM q:taken 1 job
    LTRIM q:list 1 -1; ONCE token LPOP q:list
    ZPOPMIN q:sorted; BZPOPMAX q:sorted 1; ZMPOP 1 q:sorted MIN; ZREM q:sorted 10; ZREMRANGEBYSCORE q:sorted 11 12
    ZMOVE q:sorted q:leased MIN; ZADD q:sorted XX CH 100 15; SMOVE q:set q:moved a; SREM q:set b; SPOP q:set
    XREADGROUP GROUP workers one COUNT 4 BLOCK 1000 STREAMS q:stream >; XCLAIM q:stream workers two 0 1-0
    XAUTOCLAIM q:stream workers two 0 0; XACK q:stream workers 1-0; XACKDEL q:stream workers IDS 1 2-0
    XDEL q:stream 1-0; XTRIM q:stream MAXLEN 5; XGROUP DELCONSUMER q:stream workers two; XGROUP DESTROY q:stream workers
    HDEL q:hash a; HEXPIRE q:hash 100 FIELDS 1 b; GETDEL q:a; EXPIRE q:b 100; UNLINK q:c"""
ADDING = """
    RPUSH q:list job; ZADD q:sorted 1 xx; XADD q:stream MAXLEN 1 * job 1; SET q:b 1; ONCE another RPUSH q:list job
    ZADD q:sorted inf xx 1 member; COPY q:list q:copy; RENAME q:list other:list; MOVE q:list 1"""


def commands_of(text):
    return [command.split() for line in text.strip().splitlines() for command in line.split(";")]


def is_refused(reply):
    return isinstance(reply, Error) and reply.startswith("DISKFULL")


def restart_full(cluster):
    """A reserve that is larger than the disk makes every node full."""
    for node in cluster.nodes:
        node.stop()
        node.configure(disk_reserve="100tb")
    cluster.start()
    wait_for(lambda: all(map(refuses_writes, cluster.nodes)), "the disks to count as full")


def work_on_job(connection, queue):
    """Takes a job by the scripts, and finishes it. Returns whether there was one."""
    job = connection("EVAL", TAKE, 1, queue)
    assert not isinstance(job, Error), job
    if job is not None:
        assert connection("EVAL", EXTEND, 1, queue, job) == 0
        assert connection("EVAL", FINISH, 1, queue, job) == 1
    return job is not None


@pytest.mark.parametrize("storage", ["memory", "disk"])
def test_a_full_disk_serves_the_commands_of_workers_and_refuses_those_of_producers(make_cluster, storage):
    cluster = make_cluster(1, **PATIENT)
    node = cluster.nodes[0]
    for name in ("q", "other"):
        assert node("KEYSPACE", "CREATE", name, "STORAGE", storage) == "OK"
    for line in BACKLOG:
        assert not isinstance(node(*line.split()), Error)
    restart_full(cluster)
    with node.connect() as connection:
        for command in commands_of(DRAINING):
            reply = connection(*command)
            assert reply and not isinstance(reply, Error), (command, reply)
        for command in commands_of(ADDING):
            assert is_refused(connection(*command)), command
        removals = [["LPOP", "q:list"], ["LPOP", "other:taken"]]
        assert pipeline(connection, [["MULTI"], *removals, ["EXEC"]])[-1] == [b"job", b"job"]


def test_a_full_disk_judges_a_script_by_what_it_does(make_cluster):
    cluster = make_cluster(1, **PATIENT)
    node = cluster.nodes[0]
    assert [node("EVAL", ADD, 1, "q:", "job") for _ in range(3)] == [1, 2, 3]
    assert node("RPUSH", "list", "a", "b") == 2
    restart_full(cluster)
    with node.connect() as connection:
        assert work_on_job(connection, "q:")
        assert connection("ONCE", "token", "EVAL", TAKE, 1, "q:") == b"2"
        assert pipeline(connection, [["MULTI"], ["EVAL", TAKE, 1, "q:"], ["EXEC"]])[-1] == [b"3"]
        assert is_refused(connection("EVAL", ADD, 1, "q:", "job"))
        keys = connection("DBSIZE")
        for script in [
            "redis.call('LPOP', 'missing') redis.call('RPUSH', 'new', 'job')",
            "redis.call('RPUSH', 'new', 'job') redis.call('EXPIRE', 'new', 100)",
            "redis.call('PUBLISH', 'channel', 'job') redis.call('RPUSH', 'new', 'job')",
            "redis.call('LPOP', 'list') redis.call('RPUSH', 'new', string.rep('x', 10000))",
            "redis.call('LPOP', 'list') redis.call('SETRANGE', 'new', 1000000, 'x')",
            "redis.call('LPOP', 'list') redis.call('RPUSH', 'new', string.rep('x', 10000)) error('failed')",
            "redis.call('RPUSH', 'new', 'job') redis.call('SELECT', 1) redis.call('GET', 'key')",
        ]:
            assert is_refused(connection("EVAL", script, 0)), script
        catching = "return {redis.pcall('SET', 'new', 1).err:sub(1, 8), redis.call('LLEN', 'list')}"
        assert connection("EVAL", catching, 0) == [b"DISKFULL", 2]
        assert connection("EVAL", f"redis.call('SELECT', 0) {catching}", 0) == [b"DISKFULL", 2]
        # Whether or not it may go on in the other database, its write is not applied.
        leaving = "redis.pcall('SET', 'new', 1) redis.call('SELECT', 1) return redis.call('EXISTS', 'key')"
        reply = connection("EVAL", leaving, 0)
        assert reply == 0 or is_refused(reply), reply
        assert connection("LRANGE", "list", 0, -1) == [b"a", b"b"] and connection("DBSIZE") == keys


@pytest.mark.long
def test_each_replication_drains_through_any_node_and_a_gateway(make_cluster, tmp_path):
    cluster = make_cluster(**PATIENT)
    first, names = cluster.nodes[0], ["raft", "chain", "leader-follower", "gossip"]
    for name in names:
        assert first("KEYSPACE", "CREATE", name, "REPLICATION", name) == "OK"
        assert first("RPUSH", f"{name}:list", *range(8)) == 8
        wait_for(lambda name=name: all(node("LLEN", f"{name}:list") == 8 for node in cluster.nodes))
    for name in names[:3]:
        assert [first("EVAL", ADD, 1, f"{name}:", "job") for _ in range(4)] == [1, 2, 3, 4]
    with gateway_of(cluster, tmp_path / "gateway") as gateway:
        gateway.wait_ready()
        restart_full(cluster)
        for node in [*cluster.nodes, gateway]:
            for name in names:
                wait_for(lambda node=node, name=name: node("LLEN", f"{name}:missing") == 0)
                wait_for(lambda node=node, name=name: is_refused(node("RPUSH", f"{name}:other", "job")))
                assert isinstance(node("LPOP", f"{name}:list"), bytes)
                assert isinstance(node("BLMOVE", f"{name}:list", f"{name}:taken", "LEFT", "RIGHT", 5), bytes)
            with node.connect() as connection:
                for name in names[:3]:
                    assert work_on_job(connection, f"{name}:")
                    assert is_refused(connection("EVAL", ADD, 1, f"{name}:", "job"))


def pop_job(connection):
    job = connection("LMOVE", "jobs:list", "jobs:taken", "LEFT", "RIGHT")
    assert not isinstance(job, Error), job
    if job is not None:
        assert connection("LREM", "jobs:taken", 1, job) == 1
    return job is not None


def acknowledge_job(connection):
    reply = connection("XREADGROUP", "GROUP", "workers", "one", "COUNT", 1, "STREAMS", "jobs:stream", ">")
    assert not isinstance(reply, Error), reply
    if reply is None:
        return False
    [[_, [[job, _]]]] = reply
    assert connection("XACK", "jobs:stream", "workers", job) == connection("XDEL", "jobs:stream", job) == 1
    return True


# For each kind of queue, the command that adds a job, and a worker's steps for one.
QUEUES = {
    "list": (["RPUSH", "jobs:list"], pop_job),
    "stream": (["XADD", "jobs:stream", "*", "job"], acknowledge_job),
    "scripts": (["EVAL", ADD, 1, "jobs:"], lambda connection: work_on_job(connection, "jobs:")),
}


@pytest.mark.long
@pytest.mark.parametrize("storage", ["memory", "disk"])
@pytest.mark.parametrize("queue", QUEUES)
def test_a_backlog_that_has_filled_the_disk_drains_and_its_space_returns(make_cluster, on_small_disk, queue, storage):  # noqa: F811
    limit = {"maxmemory": "8mb"} if storage == "disk" else {}
    node = make_cluster(1, start=False, **limit, **PATIENT).nodes[0]
    disk = on_small_disk(node).parent
    add, work = QUEUES[queue]
    with node.start().wait_ready().connect() as connection:
        assert connection("KEYSPACE", "CREATE", "jobs", "STORAGE", storage) == "OK"
        assert connection("XGROUP", "CREATE", "jobs:stream", "workers", 0, "MKSTREAM") == "OK"
        for _ in range(2):
            jobs = 0
            while not isinstance(reply := connection(*add, os.urandom(JOB_BYTES)), Error):
                jobs += 1
            assert is_refused(reply) and jobs * JOB_BYTES > 8 * MIB, (reply, jobs)
            assert all(work(connection) for _ in range(jobs)) and not work(connection)
            # The log and its spare files may keep three eighths.
            wait_for(lambda: shutil.disk_usage(disk).free > 36 * MIB, "the space to return")
            wait_for(lambda: not refuses_writes(node), "producers to be accepted")


def test_a_small_disk_gets_its_space_back_although_it_is_not_full(make_cluster, on_small_disk):  # noqa: F811
    node = make_cluster(1, start=False, **PATIENT).nodes[0]
    data = on_small_disk(node).parent / "data"

    def has_large_checkpoint():
        with suppress(FileNotFoundError):
            return any(path.stat().st_size > 4 * MIB for path in data.glob("checkpoint-*"))
        return True

    with node.start().wait_ready().connect() as connection:
        for count in range(1, 321):
            assert connection("RPUSH", "queue", os.urandom(JOB_BYTES)) == count
        assert connection("SAVE") == "OK"
        assert has_large_checkpoint() and not refuses_writes(node)
        assert connection("DEL", "queue") == 1
    wait_for(lambda: not has_large_checkpoint(), "the checkpoint to be replaced")


@pytest.mark.long
def test_what_a_full_disk_lets_through_does_not_use_up_its_reserve(make_cluster, on_small_disk):  # noqa: F811
    node = make_cluster(1, start=False, **PATIENT).nodes[0]
    filler = on_small_disk(node)
    with node.start().wait_ready().connect() as connection:
        assert connection("RPUSH", "queue", "job") == 1
        assert connection("RPUSH", "long", *["job"] * 1_000) == 1_000
        fill_disk(filler, node)
        growing, count = ["EVAL", GROW, 2, "queue", "grown", os.urandom(2_000)], 0
        while (reply := connection(*growing)) == count + 1:
            count += 1
        assert is_refused(reply) and 100 < count < MIB // 2_000, (reply, count)
        assert is_refused(connection("LREM", "queue", 0, bytes(6 * MIB)))
        assert connection("DEL", "grown") == 1
        wait_for(lambda: connection(*growing) == 1, "the deletion to be credited")

        def move_to_new_key():
            """Each call adds a key that is larger than the element."""
            return is_refused(connection("LMOVE", "long", os.urandom(20_000), "LEFT", "LEFT"))

        wait_for(move_to_new_key, "moves to be refused")
        assert connection("LPOP", "long") == b"job"


def fill_disk(filler, node):
    wait_for(lambda: any(filler.parent.glob("data/spare-*")), "the next log segment, which takes space")
    leave_free(filler, 7 * MIB)
    wait_for(lambda: refuses_writes(node), "the disk to count as full")


def test_a_full_disk_limits_what_a_move_logs_but_not_a_deletion(make_cluster, on_small_disk):  # noqa: F811
    node = make_cluster(1, start=False, **PATIENT).nodes[0]
    filler = on_small_disk(node)
    with node.start().wait_ready().connect() as connection:
        assert connection("KEYSPACE", "CREATE", "other") == "OK"
        assert connection("RPUSH", "jobs", *[os.urandom(100_000)] * 45) == 45
        leave_free(filler, 7 * MIB)
        wait_for(lambda: refuses_writes(node), "the disk to count as full")
        move = ["LMOVEM", "jobs", "other:jobs", "LEFT", "RIGHT", "COUNT"]
        assert is_refused(connection(*move, 44, "BULK"))
        assert (connection("LLEN", "jobs"), connection("LLEN", "other:jobs")) == (45, 0)
        assert len(connection(*move, 1, "BULK")) == 1
        # Together, the names take more than half of the free space.
        names = [f"{n:060000}" for n in range(62)]
        assert is_refused(connection("HDEL", "hash", *names))
        assert connection("DEL", "jobs", *names) == 1


def test_a_script_that_is_undone_repays_no_growth(make_cluster, on_small_disk):  # noqa: F811
    node = make_cluster(1, start=False, **PATIENT).nodes[0]
    filler = on_small_disk(node)
    with node.start().wait_ready().connect() as connection:
        assert connection("RPUSH", "queue", "job") == 1
        assert connection("SET", "large", os.urandom(MIB)) == "OK"
        fill_disk(filler, node)
        growing = ["EVAL", GROW, 2, "queue", "grown", os.urandom(6_000)]
        assert any(is_refused(connection(*growing)) for _ in range(200))
        freeing = ["EVAL", "return redis.call('DEL', 'large')", 0]
        pipeline(connection, [["MULTI"], freeing, ["EVAL", ADD, 1, "q:", "job"]])
        assert "DISKFULL" in connection("EXEC")
        assert any(is_refused(connection(*growing)) for _ in range(50))


def test_a_leader_with_space_stops_deliveries_for_a_full_follower_but_not_claims(make_cluster, on_small_disk):  # noqa: F811
    cluster = make_cluster(start=False)
    leader, other, small = cluster.nodes
    filler = on_small_disk(small)
    cluster.start()
    leader.lead()
    assert leader("RPUSH", "long", *["job"] * 1_000) == 1_000
    assert leader("XGROUP", "CREATE", "stream", "workers", 0, "MKSTREAM") == "OK"
    assert [leader("XADD", "stream", n, "job", n) for n in (1, 2)] == [b"1-0", b"2-0"]
    read = ["XREADGROUP", "GROUP", "workers", "crashed", "COUNT", 1, "STREAMS", "stream"]
    assert len(leader(*read, ">")) == 1
    other.stop()
    fill_disk(filler, small)
    wait_for(lambda: is_refused(small("LMOVE", "long", os.urandom(40_000), "LEFT", "LEFT")), "moves to be refused")
    for node in (leader, small):
        assert is_refused(node(*read, ">"))
        assert is_refused(node("XCLAIM", "stream", "workers", "two", 0, 2, "FORCE"))
        assert is_refused(node("XNACK", "stream", "workers", "FAIL", "IDS", 1, 2, "FORCE"))
    assert small(*read, 0) == [[b"stream", [[b"1-0", [b"job", b"1"]]]]]
    assert small("XCLAIM", "stream", "workers", "two", 0, 1, "JUSTID") == [b"1-0"]
    assert small("XAUTOCLAIM", "stream", "workers", "three", 0, 0, "JUSTID")[1] == [b"1-0"]
    assert small("XACK", "stream", "workers", 1) == 1


def written_bytes(node):
    fields = dict(line.split(": ") for line in Path(f"/proc/{node.process.pid}/io").read_text().splitlines())
    return int(fields["wchar"])


@pytest.mark.long
@pytest.mark.timeout(900)
@pytest.mark.parametrize(("storage", "maxmemory"), [("disk", "64mb"), ("memory", "512mb")])
def test_writes_to_one_large_list_do_not_wait_for_a_whole_checkpoint(make_cluster, storage, maxmemory):
    """A wait is measured in what the node writes meanwhile, so that the speed of the machine does not matter."""
    node = make_cluster(1, maxmemory=maxmemory, **PATIENT).nodes[0]
    jobs = [os.urandom(4 << 10)] * 64
    with node.connect() as connection:
        assert connection("KEYSPACE", "CREATE", "jobs", "STORAGE", storage) == "OK"
        for batch in range(1, 4 * 350):
            bytes_before = written_bytes(node)
            assert connection("RPUSH", "jobs:list", *jobs) == batch * len(jobs)
            assert written_bytes(node) - bytes_before < 100 * MIB, f"at {batch // 4} MiB"
