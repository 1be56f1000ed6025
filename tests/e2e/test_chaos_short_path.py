"""Pipelines stay exact, and replicas equal, while features move commands between the short and the general path."""

import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from changing import alter, pipeline, wait_for_equal_replicas
from followed_backup import following
from harness import wait_for
from test_resends import PATIENT

pytestmark = [pytest.mark.long, pytest.mark.timeout(900)]
PUSH = "return redis.call('rpush', KEYS[1], ARGV[1])"
KEYS_PER_CLIENT, PUSHES = 4, 40


def keys_of(client):
    return [f"s:{client}-{n}" for n in range(KEYS_PER_CLIENT)]


def element(position):
    return b"%064d" % position


def push_round(connection, client, length):
    """Extends each of the client's lists. The last client uses a script."""
    commands, expected = [], []
    for position in range(length, length + PUSHES):
        for key in keys_of(client):
            commands.append([*(["EVAL", PUSH, 1] if client == 2 else ["RPUSH"]), key, element(position)])
            expected.append(position + 1)
    commands += [["LINDEX", key, -1] for key in keys_of(client)]
    expected += [element(length + PUSHES - 1)] * KEYS_PER_CLIENT
    assert pipeline(connection, commands) == expected


def test_features_begin_and_end_under_load_on_nine_nodes(make_cluster, tmp_path):
    cluster = make_cluster(9, start=False, **PATIENT)
    first, skewed, absent = cluster.nodes[0], cluster.nodes[1], cluster.nodes[8]
    [library] = Path("/usr/lib").glob("*/faketime/libfaketimeMT.so.1")
    skewed.env = {"LD_PRELOAD": str(library), "FAKETIME": "-10", "FAKETIME_DONT_FAKE_MONOTONIC": "1"}
    cluster.start()
    assert first("KEYSPACE", "CREATE", "s", "PARTITIONS", 16) == "OK"
    assert first("ACL", "SETUSER", "app", "on", ">secret", "~s:*", "+rpush", "+lindex", "+eval") == "OK"
    entries = [first, skewed, cluster.nodes[6]]
    is_over, lengths = threading.Event(), [0] * len(entries)

    def push(client):
        with entries[client].connect(timeout=60) as connection:
            if client > 0:
                wait_for(lambda: connection("AUTH", "app", "secret") == "OK", "the user")
            while not is_over.wait(0.05):
                push_round(connection, client, lengths[client])
                lengths[client] += PUSHES

    def progress():
        goals = [length + 10 * PUSHES for length in lengths]
        wait_for(lambda: any(run.done() for run in runs) or all(map(int.__ge__, lengths, goals)), "progress", 90)
        assert not [run.result() for run in runs if run.done()]

    with ThreadPoolExecutor(len(entries)) as pool:
        runs = [pool.submit(push, client) for client in range(len(entries))]
        try:
            progress()
            absent.kill()
            progress()
            for command in ["WATCH", *keys_of(2)], ["CLIENT", "TRACKING", "ON", "BCAST"], ["BLPOP", "s:empty", 0]:
                with first.connect() as other:
                    other.send(*command)
                    assert command[0] == "BLPOP" or other.read() == "OK"
                    progress()
                progress()
            absent.start().wait_ready()
            wait_for_equal_replicas(first)
            alter(first, "s", "REPLICATION chain")
            progress()
            with following(first, tmp_path / "backup", "--enable-feed") as backup:
                progress()
                is_over.set()
                for run in runs:
                    run.result()
                backup.stop()
        finally:
            is_over.set()

    wait_for_equal_replicas(first)
    restored = make_cluster().nodes[0]
    restored.cli("restore", tmp_path / "backup")
    for node in first, restored:
        for client, length in enumerate(lengths):
            for key in keys_of(client):
                assert node("LRANGE", key, 0, -1) == list(map(element, range(length))), key
