"""Incidents that time brings about: certificates that expire, wrong clocks, and transactions that stay in doubt."""

import itertools
import json
import shutil
import subprocess
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path

import pytest
from changing import fields, run
from harness import keypact, wait_for
from rehearsal import Operator, rehearses
from test_tls import https, make_secure, start  # noqa: F401

DAY_MS = 86_400_000


def tls_operator(node, tmp_path):
    env = {"KEYPACT_TLS_CA": str(node.directory / "tls/ca.crt")}
    return Operator([node], tmp_path, env=env, scrape=lambda node: https(node, "/metrics"))


def openssl(directory, days, options):
    key = "-newkey ec -pkeyopt ec_paramgen_curve:prime256v1 -nodes"
    command = f"openssl req -x509 {key} -days {days} {options}"
    subprocess.run(command.split(), cwd=directory, check=True, capture_output=True)


def issue(directory, authority_days):
    """Writes an authority, and a certificate for a hundred days."""
    directory.mkdir()
    openssl(
        directory, authority_days, f"-subj /CN={directory.name} -keyout ca.key -out ca.crt -addext keyUsage=keyCertSign"
    )
    extensions = "-addext subjectAltName=IP:127.0.0.1 -addext basicConstraints=CA:FALSE"
    openssl(directory, 100, f"-subj /CN=node -keyout node.key -out node.crt -CA ca.crt -CAkey ca.key {extensions}")


@pytest.mark.long
@rehearses("certificate_expiring")
def test_a_certificate_is_about_to_expire(make_secure, tmp_path):  # noqa: F811
    cluster = make_secure(1)
    [node] = start(cluster.nodes)
    files = node.directory / "tls"
    operator = tls_operator(node, tmp_path)
    assert operator.conditions() == []
    keypact("cert", "--dir", cluster.directory, "--host", node.host, "--out", files, "--days", 3)
    incident = operator.notice("certificate_expiring", node=1, limit=14 * DAY_MS)
    assert round(incident.condition["value"] / DAY_MS) == 3
    keypact("status", "--check", env=operator.env())
    renewed = tmp_path / "renewed"
    by_hand = {"Replace the node's": lambda: shutil.copytree(renewed, files, dirs_exist_ok=True)}
    incident.follow(by_hand=by_hand, AUTHORITY=cluster.directory, NEW_FILES=renewed)
    incident.wait_until_over()


def test_only_the_authority_that_has_signed_the_certificate_counts(make_secure, tmp_path):  # noqa: F811
    [node] = make_secure(1).nodes
    files = node.directory / "tls"
    old = tmp_path / "old"
    new = tmp_path / "new"
    issue(old, 5)
    issue(new, 500)
    shutil.copytree(old, files, dirs_exist_ok=True)
    (files / "ca.crt").write_text((old / "ca.crt").read_text() + (new / "ca.crt").read_text())
    start([node])
    operator = tls_operator(node, tmp_path)
    condition = operator.wait_for_condition("certificate_expiring", node=1)
    assert "authority" in condition["problem"] and round(condition["value"] / DAY_MS) == 5
    for name in ("node.crt", "node.key"):
        shutil.copy(new / name, files)
    operator.wait_until_healthy()


class Clock:
    """The wall clock of a node that has yet to start."""

    def __init__(self, node):
        [library] = Path("/usr/lib").glob("*/faketime/libfaketimeMT.so.1")
        self.path = node.directory / "clock"
        self.set("+0")
        node.env = {
            "LD_PRELOAD": str(library),
            "FAKETIME_TIMESTAMP_FILE": str(self.path),
            "FAKETIME_CACHE_DURATION": "1",
            "FAKETIME_DONT_FAKE_MONOTONIC": "1",
        }

    def set(self, offset):
        staged = self.path.with_suffix(".new")
        staged.write_text(offset)
        staged.replace(self.path)


def test_a_certificate_expires_while_its_node_runs(make_secure, tmp_path):  # noqa: F811
    [node] = make_secure(1).nodes
    clock = Clock(node)
    start([node])
    clock.set("+1000d")
    condition = tls_operator(node, tmp_path).wait_for_condition("certificate_expiring", value=0)
    assert "has an expired TLS certificate" in condition["message"]


@pytest.mark.long
@rehearses("clock_skew")
@pytest.mark.parametrize(
    ("offsets", "expected"),
    [
        (["+0", "+0", "+90"], {3: "ahead of"}),
        (["+0", "-90", "+0"], {2: "behind"}),
        (["+0", "+90"], {2: "either may be wrong"}),
        (["-90", "+0", "+90"], {1: "behind", 3: "ahead of"}),
    ],
)
def test_clocks_are_wrong(make_cluster, tmp_path, offsets, expected):
    cluster = make_cluster(len(offsets), start=False)
    clocks = {node.id: Clock(node) for node in cluster.nodes}
    cluster.start()
    for clock, offset in zip(clocks.values(), offsets, strict=True):
        clock.set(offset)
    operator = Operator(cluster.nodes, tmp_path)
    operator.stand_in("timedatectl", lambda node, *_: clocks[node.id].set("+0"))
    incidents = [operator.notice("clock_skew", node=node, limit=1_000) for node in expected]
    for incident, words in zip(incidents, expected.values(), strict=True):
        assert words in incident.message and round(incident.condition["value"], -4) == 90_000
    wait_for(lambda: keypact("status", "--check", check=False, env=operator.env()).returncode == 0, "a passing check")
    for incident in incidents:
        incident.follow()
    incidents[0].wait_until_over()


@pytest.mark.long
@rehearses("transaction_in_doubt")
def test_a_transaction_stays_in_doubt(cluster, tmp_path):
    first, *others = cluster.nodes
    operator = Operator(cluster.nodes, tmp_path)
    run(first, "KEYSPACE CREATE account PARTITIONS 4")
    pairs = [(f"account:{number}\n", f"account:other{number}\n") for number in range(16)]
    stop = threading.Event()

    def write(pair):
        with first.connect() as connection, suppress(OSError):
            for value in itertools.takewhile(lambda _: not stop.is_set(), itertools.count()):
                connection("MSET", pair[0], value, pair[1], value)

    def reported_key():
        """A transaction that has committed early in a partition locks no key there."""
        if not any(fields(row)["keys"] for row in first("TXN", "LIST")):
            return None
        operator.wait_for_condition("transaction_in_doubt")
        doubts = [row for row in operator.conditions() if row["kind"] == "transaction_in_doubt"]
        return next((row["key"] for row in doubts if "key" in row), None)

    def interrupt():
        wait_for(lambda: first("TXN", "LIST"), "transactions")
        for node in others:
            node.kill()
        wait_for(lambda: all(not group["leader"] for group in first.status()["groups"]), "leaders to step down")
        key = reported_key()
        if not key:
            cluster.start()
        return key

    with ThreadPoolExecutor(len(pairs)) as pool:
        pool.map(write, pairs)
        try:
            key = wait_for(interrupt, "a transaction in doubt", timeout=120)
        finally:
            stop.set()
    incident = operator.notice("transaction_in_doubt", keyspace="account", limit=10_000, key=key)
    condition = incident.condition
    assert condition["value"] > 10_000 and condition["detail"] in condition["message"]
    assert "account:" in condition["key"] and "\\n" in condition["key"] and "\n" not in condition["message"]
    assert "account:" in incident.type_next_command()
    assert "account:" not in json.dumps(first.http("/metrics"))
    incident.type_step("List the unfinished")
    incident.type_step("Find the partition")
    for node in others:
        incident.type_step("Repair that partition", on=node)
    incident.wait_until_over()
