"""A request that fits in memory is served. One that does not, or that meets a full disk, changes nothing."""

import json
import re
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from backlogs import NOISE, Backlog, ask, wait_until_on_disk
from changing import run
from feeds import create
from harness import Error, encode, wait_for
from memory_limit import MIB, assert_within
from test_disk_space import refuses_writes
from test_disk_storage import NO_MEMORY, wait_until_cold
from test_resends import PATIENT

pytestmark = pytest.mark.timeout(600)

# Runs the commands of its first argument, which is JSON.
BATCH = "for _, command in ipairs(cjson.decode(args[1])) do redis.call(unpack(command)) end return 1"
SCRIPT = f"local args = ARGV {BATCH}"
LIBRARY = f"#!lua name=batches\nredis.register_function('batch', function(keys, args) {BATCH} end)"
FORMS = ["transaction", "script", "function", "script in a transaction", "once", "once in a transaction", "partitions"]


def long(*values):
    return pytest.param(*values, marks=pytest.mark.long)


def noise(size):
    return (NOISE * (size // len(NOISE) + 1))[:size]


def is_refused(reply, prefix="OOM"):
    return isinstance(reply, Error) and f"{prefix} " in reply


def prepare_forms(node):
    create(node, other="PARTITIONS 1")
    assert node("FUNCTION", "LOAD", LIBRARY) == b"batches"
    assert node("MSET", "job", "mail", "other:job", "mail") == "OK"


def finish_job(node, form, lines):
    """Deletes the key `job` and runs further commands, as one request. Returns its first error or its last reply."""
    commands = [line.split() for line in ["DEL job", *lines]]
    call = [1, "job", json.dumps(commands)]
    storing_script = ["EVAL", SCRIPT, 1, "job", json.dumps(commands[1:])]
    request = {
        "transaction": [["MULTI"], *commands, ["EXEC"]],
        "script": [["EVAL", SCRIPT, *call]],
        "function": [["FCALL", "batch", *call]],
        "script in a transaction": [["MULTI"], commands[0], storing_script, ["EXEC"]],
        "once": [["ONCE", "token", "EVAL", SCRIPT, *call]],
        "once in a transaction": [["MULTI"], ["ONCE", "token"], commands[0], storing_script, ["EXEC"]],
        "partitions": [["MULTI"], ["DEL", "other:job"], commands[0], storing_script, ["EXEC"]],
    }[form]
    with node.connect(timeout=120) as connection:
        connection.socket.sendall(b"".join(encode(*command) for command in request))
        replies = [connection.read() for _ in request]
    return next((reply for reply in replies if isinstance(reply, Error)), replies[-1])


@pytest.mark.parametrize("form", FORMS)
def test_a_full_disk_refuses_all_of_a_request(node, form):
    prepare_forms(node)
    node.stop()
    node.configure(disk_reserve="100tb")
    node.start().wait_ready()
    wait_for(lambda: refuses_writes(node), "the disk to count as full")
    # A script may write as much as it has deleted.
    reply = finish_job(node, form, [f"SET result {'done' * 1000}"])
    assert node("MGET", "job", "other:job", "result") == [b"mail", b"mail", None], reply
    assert is_refused(reply, "DISKFULL"), reply
    assert node("EVAL", "return redis.call('GET', KEYS[1])", 1, "job") == b"mail"


@pytest.mark.parametrize("form", FORMS)
def test_a_lack_of_memory_refuses_all_of_a_request(limited_node, form):
    node, limit = limited_node(64, **PATIENT)
    prepare_forms(node)
    reply = finish_job(node, form, ["SET result done", f"SETBIT flags {2**32 - 1} 1", "SET after 1"])
    assert node("MGET", "job", "other:job", "result", "after") == [b"mail", b"mail", None, None], reply
    assert is_refused(reply), reply
    # The refusal has not used up the token.
    finish_job(node, form, ["SET result done"])
    assert node("MGET", "job", "result") == [None, b"done"]
    assert_within(limit)


@pytest.mark.parametrize("form", [FORMS[0], *map(long, FORMS[1:])])
def test_copies_that_fit_are_all_made(limited_node, form):
    node, limit = limited_node(256, **PATIENT)
    prepare_forms(node)
    assert node("SET", "template", noise(100_000)) == "OK"
    accounts = [f"account:{n}" for n in range(1500)]
    reply = finish_job(node, form, [f"COPY template {account}" for account in accounts])
    assert (node("EXISTS", "job"), node("EXISTS", *accounts)) == (0, len(accounts)), str(reply)[-200:]
    assert_within(limit)


def test_many_draws_from_a_small_set_are_served(limited_node):
    node, _ = limited_node(256, **PATIENT)
    assert node("SADD", "prizes", *range(100)) == 100
    assert len(run(node, "SRANDMEMBER prizes -1000000")[0]) == 1_000_000


def test_a_key_can_be_read_many_times_in_one_command(limited_node):
    node, _ = limited_node(256, **PATIENT)
    page = noise(100_000)
    assert node("SET", "page", page) == "OK"
    assert run(node, ["MGET", *["page"] * 400])[0].count(page) == 400


def test_every_number_of_a_large_document_can_be_incremented(limited_node):
    node, _ = limited_node(256, **PATIENT)
    assert node("JSON.SET", "counts", "$", json.dumps(list(range(600_000)))) == "OK"
    [reply] = run(node, "JSON.NUMINCRBY counts $[*] 1")
    assert sum(json.loads(reply)) == sum(range(1, 600_001))


def test_a_union_may_name_one_key_many_times(make_cluster):
    with make_cluster(1, **PATIENT).nodes[0].connect(timeout=120) as connection:
        for first in range(0, 100_000, 1000):
            ask(connection, "ZADD", "tag", *(word for n in range(first, first + 1000) for word in (n, n)))
        assert connection("ZUNIONSTORE", "out", 30, *["tag"] * 30) == 100_000
        assert connection("ZSCORE", "out", 7) == b"210"


def test_a_list_that_fits_in_memory_can_be_read_whole_from_disk(limited_node):
    node, limit = limited_node(128, env=NO_MEMORY, **PATIENT)
    create(node, archive="STORAGE disk")
    backlog = Backlog("list", "archive:events", item_bytes=1000).fill(node, 40)
    wait_until_on_disk(node, "archive", 16)
    [items] = run(node, "LRANGE archive:events 0 -1")
    backlog.assert_numbers(backlog.numbers_of(items))
    assert_within(limit)


MOVE_DUE_JOBS = """local due = redis.call('ZRANGE', KEYS[1], '-inf', ARGV[1], 'BYSCORE')
redis.call('ZREMRANGEBYSCORE', KEYS[1], '-inf', ARGV[1])
for _, job in ipairs(due) do redis.call('RPUSH', KEYS[2], job) end
return #due"""


@pytest.mark.long
def test_a_script_moves_many_due_jobs_from_disk(limited_node):
    node, limit = limited_node(128, **PATIENT)
    create(node, jobs="STORAGE disk")
    delayed = Backlog("zset", "jobs:delayed", item_bytes=1000).fill(node, 100)
    ready = Backlog("list", "jobs:ready", item_bytes=1000)
    wait_until_on_disk(node, "jobs", 128)
    assert run(node, ["EVAL", MOVE_DUE_JOBS, 2, delayed.key, ready.key, 35_000]) == [35_000]
    ready.numbers = delayed.numbers[:35_000]
    delayed.numbers = delayed.numbers[35_000:]
    ready.assert_held_by(node)
    delayed.assert_held_by(node)
    assert_within(limit)


def test_a_large_entry_that_was_accepted_can_be_read_from_disk(limited_node):
    node, limit = limited_node(64, env=NO_MEMORY, **PATIENT)
    create(node, events="STORAGE disk")
    bodies = [noise(20_000)] * 10 + [noise(36 * MIB)] + [noise(20_000)] * 10
    with node.connect(timeout=120) as connection:
        for number, body in enumerate(bodies):
            ask(connection, "XADD", "events:all", number + 1, "body", body)
        wait_until_on_disk(node, "events", 4)
        for number, body in enumerate(bodies):
            [[_, [[_, entry]]]] = ask(connection, "XREAD", "COUNT", 1, "STREAMS", "events:all", number)
            is_intact = entry == [b"body", body]
            assert is_intact, number
    assert_within(limit)


def store_strings(node, keys, value):
    with node.connect(timeout=120) as connection:
        for key in keys:
            ask(connection, "SET", key, value)


def bytes_read(node):
    return int(re.search(r"rchar: (\d+)", Path(f"/proc/{node.process.pid}/io").read_text())[1])


SUM_FIRST_BYTES = """local sum = 0
for n = 2, #KEYS do sum = sum + string.byte(redis.call('GETRANGE', KEYS[n], 0, 0)) end
redis.call('SET', KEYS[1], sum)
return sum"""


@pytest.mark.long
def test_a_long_load_does_not_time_out_or_read_its_values_again(limited_node):
    node, limit = limited_node(64, scrub_bytes_per_second=0)
    create(node, logs="STORAGE disk")
    keys = [f"logs:{n}" for n in range(200)]
    store_strings(node, keys, b"\x01" + noise(1_000_000))
    wait_until_cold([node], 140)
    before = bytes_read(node)
    reply = node("EVAL", SUM_FIRST_BYTES, 161, "logs:sum", *keys[:160])
    assert reply == 160 or is_refused(reply), reply
    assert node("GET", "logs:sum") == (None if is_refused(reply) else b"160")
    assert bytes_read(node) - before <= 4 * 160 * MIB
    assert_within(limit)


def push_repeatedly(node, key, elements, times):
    """It repeats the writes that have waited too long for a busy disk."""
    request = encode("RPUSH", key, *elements)
    length = 0
    with node.connect(timeout=120) as connection:
        while length < times * len(elements):
            connection.socket.sendall(request)
            reply = connection.read()
            if isinstance(reply, Error):
                assert reply.startswith("TRYAGAIN"), reply
            else:
                length = reply


@pytest.mark.long
def test_a_long_removal_from_disk_does_not_time_out(limited_node):
    node, limit = limited_node(64)
    create(node, jobs="STORAGE disk")
    customers = [b"%020d" % n for n in range(10)]
    push_repeatedly(node, "jobs:waiting", customers * 1000, 1600)
    # Each removal takes much longer than this.
    node.stop()
    node.configure(hold_ms=100)
    node.start().wait_ready()
    wait_for(lambda: node("SET", "jobs:ready", 1) == "OK", "the keyspace to take writes", timeout=120)
    with node.connect(timeout=120) as connection:
        assert [connection("LREM", "jobs:waiting", 0, customer) for customer in customers[:5]] == [1_600_000] * 5
    assert_within(limit)


RETRY_JOBS = """local count = redis.call('LLEN', KEYS[1])
for _ = 1, count do
    local id = redis.call('RPOPLPUSH', KEYS[1], KEYS[2])
    redis.call('HSET', ARGV[1] .. id, 'state', 'waiting')
end
return count"""


@pytest.mark.long
def test_a_script_that_loads_undeclared_keys_stays_within_the_figure(limited_node):
    node, limit = limited_node(64, **PATIENT)
    create(node, jobs="STORAGE disk")
    count = 3600
    with node.connect(timeout=120) as connection:
        for number in range(count):
            ask(connection, "HSET", f"jobs:{number}", "payload", noise(100_000), "state", "failed")
        ask(connection, "RPUSH", "jobs:failed", *range(count))
        reply = connection("EVAL", RETRY_JOBS, 2, "jobs:failed", "jobs:waiting", "jobs:")
        assert reply == count or is_refused(reply), reply
        state = "failed" if is_refused(reply) else "waiting"
        assert connection("LLEN", f"jobs:{state}") == count
        assert {connection("HGET", f"jobs:{number}", "state") for number in range(count)} == {state.encode()}
    assert_within(limit)


@pytest.mark.long
def test_a_read_of_more_cold_values_than_fit_stays_within_the_figure(limited_node):
    node, limit = limited_node(64, **PATIENT)
    create(node, images="STORAGE disk")
    keys = [f"images:{n}" for n in range(450)]
    image = noise(1_000_000)
    store_strings(node, keys, image)
    reply = node("MGET", *keys)
    assert is_refused(reply) or reply.count(image) == len(keys), str(reply)[:200]
    assert_within(limit)


@pytest.mark.long
def test_sorting_a_long_list_stays_within_the_figure(limited_node):
    node, limit = limited_node(64, **PATIENT)
    create(node, readings="STORAGE disk")
    push_repeatedly(node, "readings:all", [n * 7919 % 1000 for n in range(10_000)], 500)
    with node.connect(timeout=120) as connection:
        reply = connection("SORT", "readings:all", "LIMIT", 0, 10)
    assert reply == [b"0"] * 10 or is_refused(reply), reply
    assert_within(limit)


# It builds 40 MB of strings, and keeps them while it computes.
REPORT = """local rows, sum = {}, 0
for n = 1, 4000 do rows[n] = string.rep('x', 10000) .. n end
for n = 1, ARGV[1] do sum = sum + #rows[n % 4000 + 1] end
return #rows"""


@pytest.mark.parametrize("steps", [600_000, long(6_000_000)])
def test_the_scripts_of_many_keyspaces_wait_for_each_other(limited_node, steps):
    node, limit = limited_node(64, **PATIENT)
    names = [f"app{n}" for n in range(16)]
    create(node, **dict.fromkeys(names, "PARTITIONS 1"))
    run(node, *(f"SET {name}:report 1" for name in names))

    def report(name):
        with node.connect(timeout=150) as connection:
            return connection("EVAL", REPORT, 1, f"{name}:report", steps)

    with ThreadPoolExecutor(len(names)) as pool:
        assert list(pool.map(report, names)) == [4000] * len(names)
    assert_within(limit)


def test_a_checkpoint_reads_large_values_from_disk_one_after_another(limited_node):
    node, limit = limited_node(64, env=NO_MEMORY, **PATIENT)
    create(node, files="STORAGE disk PARTITIONS 1")
    values = {f"files:{n}": bytes([n]) * (16 * MIB) for n in range(3)}
    for key, value in values.items():
        assert node("SET", key, value) == "OK"
    wait_until_cold([node], len(values))
    assert node("SAVE") == "OK"
    assert_within(limit)
    node.kill()
    node.start().wait_ready()
    assert all(node("GET", key) == value for key, value in values.items())


def test_large_transactions_across_partitions_take_turns(limited_node):
    node, limit = limited_node(64, workers=16, **PATIENT)
    names = [f"app{n}" for n in range(12)]
    create(node, archive="STORAGE disk PARTITIONS 4", **dict.fromkeys(names, "STORAGE disk PARTITIONS 1"))
    value = noise(12 * MIB)
    for name in names:
        assert node("SET", f"{name}:report", value) == "OK"

    def archive(name):
        with node.connect(timeout=150) as connection:
            return connection("RENAME", f"{name}:report", f"archive:{name}")

    with ThreadPoolExecutor(len(names)) as pool:
        assert list(pool.map(archive, names)) == ["OK"] * len(names)
    assert_within(limit)
    assert [node("STRLEN", f"archive:{name}") for name in names] == [len(value)] * len(names)
