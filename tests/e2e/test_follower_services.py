"""A followed backup and a standby as services: their systemd units, pausing, and their conditions in the cluster's health."""

import json
import re
import subprocess

import pytest
from changing import fields, run
from feeds import follower_readers
from harness import BINARY, ROOT, keypact, wait_for
from test_export_follow import YEAR_MS, cleanup, export, source, start_target, url  # noqa: F401


def unit_command(name, **settings):
    """The unit's command, with its variables expanded as systemd does."""
    unit = dict(re.findall(r"^(\w+)=(.*)$", (ROOT / "deploy" / name).read_text(), re.MULTILINE))
    variables = dict(word.split("=", 1) for word in unit["Environment"].split()) | settings

    def expand(word):
        if word.startswith("${"):
            return [str(variables[word[2:-1]])]
        return variables[word[1:]].split() if word.startswith("$") else [word]

    return [BINARY, *(part for word in unit["ExecStart"].split()[1:] for part in expand(word))]


def conditions(node):
    status = json.loads(node.cli("status", "--json", check=False).stdout)
    return sorted((row["kind"], row["keyspace"]) for row in status["health"]["conditions"])


def test_the_units_catch_up_when_they_are_stopped(node, start_target, cleanup, tmp_path):  # noqa: F811
    target, services = start_target(), []
    commands = [
        unit_command("keypact-backup.service", BACKUP_TARGET=tmp_path / "live"),
        unit_command("keypact-standby.service", STANDBY_TARGET=url(target)),
    ]
    for command in commands:
        services.append(subprocess.Popen(command, env={"KEYPACT_ENDPOINTS": f"127.0.0.1:{node.port}"}))
        cleanup.callback(services[-1].wait)
        cleanup.callback(services[-1].kill)
        wait_for(lambda: len(follower_readers(node)) == len(services), "its reader", timeout=60)
    run(node, "SET k last")
    for service in services:
        service.terminate()
        assert service.wait(60) == 0
    assert target("GET", "k") == b"last" and "last" in keypact("changes", tmp_path / "live").stdout


def test_a_signal_only_pauses_a_service(source, start_target, export):  # noqa: F811
    exporter = export(source, target := start_target(), "--service")
    for value, stop in (("first", exporter.process.terminate), ("second", None)):
        exporter.following()
        run(source, f"SET k {value} EX 1000")
        if stop:
            stop()
            assert exporter.process.wait(60) == 0 and exporter.status()["phase"] == "paused"
        else:
            assert exporter.finish()["full_copies"] == 0
        assert target("GET", "k") == value.encode() and target("PTTL", "k") > 1_000 * YEAR_MS
        assert len(source("FEED", "READERS")) == 1
        exporter.start()
    exporter.following()
    source.kill()
    exporter.finish(code=1)
    assert "still a standby" in exporter.errors.read_text() and target("PTTL", "k") > 1_000 * YEAR_MS
    keypact("export", "--promote", url(target))
    assert 0 < target("TTL", "k") <= 1000


def test_a_resumed_service_of_one_database_keeps_one_reader(source, start_target, export):  # noqa: F811
    def selections():
        return [fields(reader)["keyspaces"] for reader in source("FEED", "READERS")]

    exporter = export(source, start_target(), "--service", path="/0").following()
    exporter.finish()
    assert selections() == [b"default"]
    run(source, "KEYSPACE CREATE k FEED 1mb")
    exporter.start()
    exporter.wait(lambda: selections() == [b"default,k"], "the new reader alone")


def test_health_shows_a_standby_that_omits_a_keyspace_or_has_a_gap(forgetful_node, start_target, export):  # noqa: F811
    node = forgetful_node
    run(node, "KEYSPACE CREATE k FEED 4kb")
    exporter = export(node, start_target(), "--service").following()
    wait_for(lambda: conditions(node) == [("follower_omits_keyspace", "default")], "the omission")
    run(node, "KEYSPACE ALTER default FEED 1mb")
    wait_for(lambda: exporter.status()["full_copies"] > 1 and conditions(node) == [], "a complete standby")
    exporter.following().finish()
    run(node, *(f"SET k:{n} {'v' * 100}" for n in range(200)))
    wait_for(lambda: conditions(node) == [("follower_gap", None)], "the gap")
    exporter.start()
    wait_for(lambda: conditions(node) == [], "the new copy")


@pytest.mark.long
def test_health_shows_a_paused_standby_that_falls_behind(cluster, start_target, export):  # noqa: F811
    first, second, _ = cluster.nodes
    run(first, "KEYSPACE ALTER default FEED 1mb")
    export(first, start_target(), "--service").following().finish()
    run(first, "SET k v")
    wait_for(lambda: conditions(second) == [("follower_behind", None)], "the lag", timeout=60)
