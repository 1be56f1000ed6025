"""No command leaves files of root in the directory of a service's user."""

import os
import shutil
import subprocess
import tempfile
from pathlib import Path

import pytest
from harness import BINARY, Cluster, keypact

pytestmark = pytest.mark.skipif(os.geteuid() != 0, reason="only root can write to another user's directory")

SERVICE = 65534


def give(directory):
    for path in [directory, *directory.rglob("*")]:
        os.chown(path, SERVICE, SERVICE, follow_symlinks=False)


def listing(directory):
    found = {path: path.lstat() for path in [directory, *directory.rglob("*")]}
    return {path: (each.st_uid, each.st_mode, each.st_size, each.st_mtime_ns) for path, each in found.items()}


def assert_refused(directory, *args, **options):
    before = listing(directory)
    done = keypact(*args, check=False, **options)
    assert (done.returncode, f"sudo -u '#{SERVICE}'" in done.stderr) == (2, True), (args, done.stderr)
    assert listing(directory) == before, args


def test_root_is_refused_before_it_writes(node, tmp_path):
    (service := tmp_path / "service").mkdir()
    (empty := service / "empty").mkdir()
    (stopped,) = Cluster(service / "cluster", 1, init=("--tls",)).nodes
    (link := tmp_path / "link").symlink_to(empty)
    give(service)
    port = ("--port", node.port)
    for args in [
        ("recover", "--config", stopped.config, "--yes"),
        ("recover", "--dir", service / "cluster", "--dry-run"),
        ("serve", "--config", stopped.config),
        ("serve", "--dir", empty, "--bootstrap", "--cores", 2),
        ("serve", "--dir", empty / "data", "--bootstrap"),
        ("up", "--dir", service / "cluster"),
        ("init", "--nodes", "127.0.0.1:7001", "--out", empty),
        ("cert", "--dir", service / "cluster", "--host", "db1", "--out", stopped.directory / "tls"),
        ("cert", "--dir", empty, "--new-authority", "--host", "db1", "--out", tmp_path / "tls"),
        ("backup", empty, *port),
        ("backup", link, *port),
        ("backup", f"file://{empty}/monday", *port),
        ("backup", empty, "--follow", "--enable-feed", *port),
        ("debug", "bundle", empty / "bundle.tar.gz", *port),
        ("man", empty),
    ]:
        assert_refused(service, *args)
    contexts = {"KEYPACT_CONTEXTS_FILE": str(empty / ".config/keypact/contexts.toml")}
    assert_refused(service, "context", "set", "local", *port, env=os.environ | contexts)


def test_root_creates_its_own_files_in_the_home_of_a_person(node, tmp_path):
    (home := tmp_path / "home").mkdir()
    os.chown(home, 1000, 1000)
    keypact("init", "--nodes", "127.0.0.1:7001", "--out", home / "cluster")
    keypact("backup", home / "monday", "--port", node.port)
    keypact("debug", "bundle", home / "bundle.tar.gz", "--port", node.port)
    contexts = {"KEYPACT_CONTEXTS_FILE": str(home / ".config/keypact/contexts.toml")}
    done = keypact("context", "set", "local", "--port", node.port, check=False, env=os.environ | contexts)
    assert (done.returncode, "belongs to user 1000" in done.stderr) == (2, True), done.stderr
    assert {path.name for path in home.iterdir()} == {"cluster", "monday", "bundle.tar.gz"}


def test_a_continuous_backup_belongs_to_the_owner_of_its_full_backups(node, tmp_path):
    (full := tmp_path / "volume/full-000001").mkdir(parents=True)
    give(full)
    assert_refused(full.parent, "backup", full.parent, "--follow", "--enable-feed", "--port", node.port)


def test_root_adds_no_node_to_the_directory_of_another_user(make_cluster):
    cluster = make_cluster(1)
    give(cluster.directory)
    done = cluster.nodes[0].cli("node", "add", "--dir", cluster.directory, check=False)
    assert (done.returncode, f"belongs to user {SERVICE}" in done.stderr) == (2, True), done.stderr
    assert not list(cluster.directory.glob("*node-2"))


def test_a_node_of_root_keeps_its_volume_whoever_owns_that(node):
    node.stop()
    os.chown(node.data, SERVICE, SERVICE)
    node.start().wait_ready()


@pytest.mark.long
def test_the_service_recovers_its_own_directory():
    # Other users cannot enter `tmp_path`, and perhaps not the binary's directory.
    with tempfile.TemporaryDirectory() as name:
        top = Path(name)
        cluster = Cluster(top / "cluster")
        survivor = cluster.nodes[0]
        try:
            cluster.start()
            assert survivor("SET", "order", "tea") == "OK" and survivor("WAIT", 2, 10_000) == 2
            cluster.close()
            survivor.binary = shutil.copy(BINARY, top)
            give(top)
            survivor.prefix = ("setpriv", f"--reuid={SERVICE}", f"--regid={SERVICE}", "--clear-groups")
            recover = ("recover", "--config", survivor.config, "--yes")
            assert_refused(top, *recover)
            subprocess.run([*survivor.prefix, survivor.binary, *recover], check=True, timeout=120)
            survivor.start().wait_ready()
            assert survivor("GET", "order") == b"tea"
        finally:
            cluster.close()
