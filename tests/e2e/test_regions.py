"""Regions on real nodes at real distances. Work is local if it succeeds while its region is cut off."""

import time

import pytest
from harness import Error, wait_for
from wan import ROUND_TRIP_MS, fields, wan

PROTOCOLS = ["raft", "chain", "leader-follower"]


def until(node, command, expected):
    wait_for(lambda: node(*command.split()) == expected, f"{command} at {node} to be {expected!r}", 60)


def has_current_readers(world, keyspace):
    replicas = [fields(replica) for partition in world.partitions(keyspace) for replica in partition["replicas"]]
    readers = [replica for replica in replicas if replica["reader"]]
    return readers and all(each["lag"] == 0 and each["staleness_ms"] is not None for each in readers)


def test_leaders_leave_a_lost_home_and_return(tmp_path):
    with wan(tmp_path / "c", "us eu ap") as world:
        for name in PROTOCOLS:
            world.create(f"{name} REPLICATION {name} HOME us SURVIVE region")
            until(world.at("us"), f"SET {name}:before 1", "OK")
        wait_for(lambda: all(world.leaders(name) == {"us"} for name in PROTOCOLS), "leaders at home")
        world.isolate("us")
        for name in PROTOCOLS:
            until(world.at("eu"), f"SET {name}:during 2", "OK")
        world.heal()
        wait_for(lambda: all(world.leaders(name) == {"us"} for name in PROTOCOLS), "the leaders' return", 60)
        for name in PROTOCOLS:
            until(world.at("us"), f"MGET {name}:before {name}:during", [b"1", b"2"])


def test_work_of_one_region_needs_no_other(tmp_path):
    with wan(tmp_path / "c", "us us us eu") as world:
        home, away = world.at("us"), world.at("eu")
        world.create("any HOME us SURVIVE zone READERS eu READS stale PARTITIONS 4")
        world.create("recent HOME us SURVIVE zone READERS eu READS stale MAXSTALENESS 1000")
        until(home, "MSET any:a 1 any:b 1 recent:a 1", "OK")
        until(home, "GET any:a", b"1")
        wait_for(lambda: has_current_readers(world, "any") and has_current_readers(world, "recent"), "the readers")
        world.isolate("eu")
        until(home, "MSET any:a 2 any:b 2 recent:a 2", "OK")
        assert away("GET", "any:a") == b"1"
        assert sorted(away("KEYS", "any:*")) == [b"any:a", b"any:b"]
        assert away("PUBLISH", "news", "hello") == 0
        wait_for(lambda: isinstance(away("GET", "recent:a"), Error), "the bound on staleness")
        world.heal()
        until(away, "MGET any:a any:b recent:a", [b"2"] * 3)


def test_an_edge_restarts_alone_serves_and_merges(tmp_path):
    with wan(tmp_path / "c", "us us us ship") as world:
        home, ship = world.at("us"), world.at("ship")
        world.create("stock REPLICATION gossip")
        assert home("INCRBY", "stock:sold", 5) == 5
        until(ship, "GET stock:sold", b"5")
        world.wait_until_placed()
        world.isolate("ship")
        assert ship("INCR", "stock:sold") == 6
        ship.kill()
        wait_for(lambda: home.cli("status", check=False).returncode == 0, "a healthy cluster")
        world.create("later PARTITIONS 2")
        assert home("INCR", "stock:sold") == 6
        ship.start()
        wait_for(lambda: ship.http("/ready")[0] == 200, "the edge to be ready")
        assert ship("RPUSH", "stock:log", "sold") == 1
        with ship.client() as client, ship.connect() as subscriber:
            assert sorted(client.scan_iter("stock:*")) == [b"stock:log", b"stock:sold"]
            assert subscriber("SUBSCRIBE", "deck") == [b"subscribe", b"deck", 1]
            assert client.publish("deck", "ahoy") == 1
            assert subscriber.read() == [b"message", b"deck", b"ahoy"]
        world.heal()
        for node in (home, ship):
            until(node, "GET stock:sold", b"7")
            until(node, "LRANGE stock:log 0 -1", [b"sold"])


def test_a_backup_leaves_its_regions_only_on_request(make_cluster, tmp_path):
    source, same, other = (make_cluster(1, region=region).nodes[0] for region in ("eu", "eu", "us"))
    assert source("KEYSPACE", "CREATE", "people", "REGIONS", "eu") == "OK"
    assert source("KEYSPACE", "ALTER", "default", "HOME", "eu") == "OK"
    assert source("SET", "people:1", "Ada") == "OK"
    source.cli("backup", tmp_path / "b")
    same.cli("restore", tmp_path / "b")
    assert fields(same("KEYSPACE", "INFO", "people"))["regions"] == [b"eu"]
    assert fields(same("KEYSPACE", "INFO", "default"))["home"] == b"eu"
    refused = other.cli("restore", tmp_path / "b", check=False)
    assert refused.returncode == 2 and "no node is in region eu" in refused.stderr
    assert "--ignore-regions" in refused.stderr
    other.cli("restore", tmp_path / "b", "--ignore-regions")
    assert [node("GET", "people:1") for node in (same, other)] == [b"Ada"] * 2


@pytest.mark.long(separately=True)
@pytest.mark.timeout(900)
@pytest.mark.parametrize("round_trips", [ROUND_TRIP_MS, dict.fromkeys(ROUND_TRIP_MS, 400)], ids=["usual", "400ms"])
def test_jitter_and_loss_cause_no_failover_in_ten_minutes(tmp_path, round_trips):
    with wan(tmp_path / "c", "us eu ap", round_trips=round_trips, jitter=0.2, loss=0.01) as world:
        for name in PROTOCOLS:
            world.create(f"{name} REPLICATION {name} HOME us")
        wait_for(lambda: all(world.leaders(name) == {"us"} for name in PROTOCOLS), "leaders at home")
        world.wait_until_placed()

        def terms():
            return {group["name"]: group["term"] for group in world.nodes[0].status()["groups"]}

        before, end = terms(), time.monotonic() + 600
        while time.monotonic() < end:
            for node in world.nodes:
                for name in PROTOCOLS:
                    assert node("SET", f"{name}:k", "v") == "OK"
            assert terms() == before
