"""Tools that follow the cluster and stop: by themselves, or because the cluster was recovered, restored or replaced."""

import json
import shlex
import signal
import subprocess

import pytest
from changing import fields, run
from followed_backup import following, ranges
from harness import BINARY, Node, keypact, wait_for
from rehearsal import Operator, fill, rehearses
from test_export_follow import cleanup, export, source, start_target, url  # noqa: F401
from test_follow import follow, start_source  # noqa: F401
from test_gateways import gateway_of


class Service:
    """A tool as a systemd unit runs it."""

    def __init__(self, directory, cleanup, *arguments, env=None):  # noqa: F811
        self.command = [BINARY, *map(str, arguments)]
        self.log_path = directory / f"service-{id(self)}.log"
        self.env = env
        self.start()
        cleanup.callback(lambda: print(self.log()))
        cleanup.callback(self.kill)

    @property
    def running(self):
        return self.process.poll() is None

    def start(self):
        with self.log_path.open("a") as log:
            self.process = subprocess.Popen(
                self.command, stdin=subprocess.DEVNULL, stdout=log, stderr=log, env=self.env
            )

    def stop(self, number=signal.SIGTERM):
        self.process.send_signal(number)
        assert self.process.wait(60) == 0, self.log()

    def kill(self):
        self.process.kill()
        self.process.wait()

    def log(self):
        return self.log_path.read_text()


@pytest.fixture
def start_backup(tmp_path, cleanup):  # noqa: F811
    def start(node, *flags):
        return Service(tmp_path, cleanup, "backup", tmp_path / "live", "--follow", "--port", node.port, *flags)

    return start


@pytest.fixture
def replace(tmp_path, cleanup):  # noqa: F811
    """Kills a cluster of one node, and starts an empty one at its address."""

    def start(node):
        node.kill()
        keypact("init", "--nodes", f"127.0.0.1:{node.port}", "--out", tmp_path / "other")
        cleanup.callback((other := Node(tmp_path / "other/node-1")).kill)
        return other.start().wait_ready()

    return start


def recover(node):
    node.kill()
    keypact("recover", "--config", node.config, "--yes", "--force")
    node.start().wait_ready()


def reader_names(node):
    return [fields(row)["name"].decode() for row in node("FEED", "READERS")]


def await_reader(node, prefix):
    names = wait_for(lambda: [name for name in reader_names(node) if name.startswith(prefix)], prefix, timeout=60)
    wait_for(lambda: not any(name.startswith("copy-") for name in reader_names(node)), "the end of the copy")
    return names[0]


def missing(node):
    conditions = json.loads(node.cli("status", "--check", "--json").stdout)["health"]["conditions"]
    return sorted(row["reader"] for row in conditions if row["kind"] == "follower_missing")


def restored_values(node, target, *flags):
    assert node("FLUSHALL") == "OK"
    node.cli("restore", target, *flags)
    return run(node, "GET order", "GET cart:1")


def test_a_running_backup_resumes_after_a_recovery_and_keeps_the_earlier_moments(source, make_cluster, tmp_path):  # noqa: F811
    live = tmp_path / "live"
    drill = make_cluster(1).nodes[0]
    run(source, "KEYSPACE CREATE cart REPLICATION gossip", "SET order before", "SET cart:1 before")
    with following(source, live, "--keep", "1s", "--copy-every", "200ms") as backup:
        await_reader(source, "backup-")
        before = backup.covered()
        drill.cli("restore", live)
        recover(source)
        run(source, "SET order after", "SET cart:1 after")
        backup.covered()
        wait_for(lambda: missing(source) == [], "the backup to count as returned")
        backup.stop()
        assert "was recovered or restored" in backup.log()
    # A start deletes what is older than --keep.
    with following(source, live, "--keep", "1s") as backup:
        backup.stop()
    # The drill descends from a cluster of the target, but not from the newest.
    refusal = drill.cli("backup", live, "--follow", check=False).stderr
    assert "choose another target" in refusal and "has not inherited the reader backup-live-" in refusal
    assert len(ranges(live)) == 2
    assert restored_values(drill, live) == [b"after", b"after"]
    assert restored_values(drill, live, "--at", before) == [b"before", b"before"]


def test_a_backup_waits_for_the_restore_of_a_cluster_that_replaces_its_own(source, replace, tmp_path):  # noqa: F811
    live = tmp_path / "live"
    with following(source, live) as backup:
        run(source, "SET order before", "FEED SAVE default search $")
        backup.wait(lambda: any(b"search" in path.read_bytes() for path in live.glob("*/readers.kpf")), "the list")
        backup.covered()
        other = replace(source)
        backup.wait(lambda: "nothing is being stored" in backup.log(), "its warning")
        assert [path.name for path in live.iterdir()] == ["full-000001"]
        assert "search" in other.cli("restore", live).stderr
        assert run(other, "GET order", "SET order after")[0] == b"before"
        backup.covered()
        wait_for(lambda: missing(other) == ["search"], "only the other reader to be missing")
        backup.stop()
    assert restored_values(other, live) == [b"after", None]
    assert missing(other) == ["search"], "a cluster does not inherit its own readers"


def test_a_named_reader_is_not_restarted_silently(source):  # noqa: F811
    run(source, "FEED SAVE default search $", "SET unread 1")
    recover(source)
    assert source("FEED", "READ", "default", "@search").startswith("FEEDGAP this reader followed an earlier cluster")
    command = ["feed", "default", "--reader", "search", "--until-caught-up"]
    refused = source.cli(*command, check=False)
    assert refused.returncode == 1 and "--copy" in refused.stderr
    wait_for(lambda: missing(source) == ["search"], "the condition")
    saved = 'keypact_feed_reader_saved_timestamp_seconds{reader="search"'
    wait_for(lambda: saved in source.http("/metrics")[1], "the reader's metrics")
    assert 'keypact_feed_reader_gap{reader="search"' not in source.http("/metrics")[1]
    assert "unread" in source.cli(*command, "--copy").stdout
    wait_for(lambda: missing(source) == [], "its end")


@pytest.mark.long
def test_a_single_backup_carries_the_readers(source, make_cluster, tmp_path):  # noqa: F811
    run(source, "FEED SAVE * search $")
    source.cli("backup", tmp_path / "single")
    other = make_cluster(1).nodes[0]
    other.cli("restore", tmp_path / "single", "--keyspace", "default")
    assert reader_names(other) == []
    other.cli("restore", tmp_path / "single")
    wait_for(lambda: missing(other) == ["search"], "the condition")
    run(other, "KEYSPACE CREATE later")
    assert [fields(row)["size"] for row in other("FEED", "INFO") if fields(row)["keyspace"] == b"later"] == [0]


@pytest.mark.long
def test_followers_take_a_new_copy_after_the_restore_of_one_keyspace(source, start_target, export, tmp_path):  # noqa: F811
    exporter = export(source, target := start_target()).following()
    with following(source, live := tmp_path / "live") as backup:
        run(source, "SET order first")
        first = backup.covered()
        run(source, "SET order second")
        second = backup.covered()
        source.cli("restore", live, "--keyspace", "default", "--at", first, "--replace")
        backup.covered()
        exporter.wait(lambda: target("GET", "order") == b"first", "the restored value")
        backup.stop()
    assert restored_values(source, live) == [b"first", None]
    assert restored_values(source, live, "--at", second) == [b"second", None]


@pytest.mark.long
@rehearses("follower_missing")
def test_a_recovery_leaves_followers_behind(source, start_backup, start_target, export, cleanup, tmp_path):  # noqa: F811
    backup = start_backup(source)
    exporter = export(source, target := start_target(), "--service").following()
    backup_reader = await_reader(source, "backup-")
    standby_reader = await_reader(source, "export-")
    run(source, "FEED SAVE default search $")
    backup.kill()
    recover(source)
    exporter.said("an export then needs --replace")
    exporter.kill()
    run(source, "SET order after")
    operator = Operator([source], tmp_path, units={"keypact-backup": backup})

    incident = operator.notice("follower_missing", reader=backup_reader)
    assert "earlier cluster" in incident.type_step("List the readers")
    incident.type_next_command()
    wait_for(lambda: backup_reader not in missing(source), "the backup")

    standby = operator.notice("follower_missing", reader=standby_reader)
    assert standby.condition["next_command"] == "keypact runbook follower_missing"
    assert "--replace" in standby.type_next_command()
    line = fill(standby.step("A standby")["command"], {"URL": url(target)})
    Service(tmp_path, cleanup, *shlex.split(line)[1:], env=operator.env())
    wait_for(lambda: target("GET", "order") == b"after", "the standby")

    operator.notice("follower_missing", reader="search").type_next_command()
    incident.wait_until_over()


@pytest.mark.long
@rehearses("follower_behind")
@pytest.mark.parametrize("is_written", [False, True])
def test_a_backup_stops_while_the_cluster_is_idle(source, start_backup, tmp_path, is_written):  # noqa: F811
    backup = start_backup(source)
    reader = await_reader(source, "backup-")
    backup.kill()
    if is_written:
        run(source, "SET order 1")
    incident = Operator([source], tmp_path, units={"keypact-backup": backup}).notice(
        "follower_behind", 90, reader=reader
    )
    incident.follow(skip=["retired"], UNIT="keypact-backup", KEYSPACES="*")
    incident.wait_until_over()


@pytest.mark.long
@rehearses("follower_behind")
def test_a_backup_stops_during_its_first_copy_and_is_retired(source, start_backup, tmp_path):  # noqa: F811
    run(source, *(("SET", number, "x" * 100_000) for number in range(20)))
    backup = start_backup(source, "--rate", "1kb")
    [reader] = wait_for(lambda: reader_names(source), "the reader of the copy")
    backup.kill()
    incident = Operator([source], tmp_path).notice("follower_behind", 90, reader=reader)
    incident.follow(skip=["read why", "Remove that cause"], KEYSPACES="*")
    incident.wait_until_over()


@pytest.mark.long
def test_a_resumed_backup_is_reported_only_if_its_copy_stops(source, start_backup, tmp_path):  # noqa: F811
    backup = start_backup(source)
    reader = await_reader(source, "backup-")
    backup.kill()
    run(source, *(("SET", number, "x" * 100_000) for number in range(20)))
    recover(source)
    wait_for(lambda: missing(source) == [reader], "the condition")
    resumed = start_backup(source, "--rate", "1kb")
    wait_for(lambda: missing(source) == [], "the backup to count as returned")
    assert f"copy-{reader}" in reader_names(source)
    resumed.kill()
    Operator([source], tmp_path).wait_for_condition("follower_behind", 90, reader=f"copy-{reader}")


@pytest.mark.long
@rehearses("follower_gap")
def test_a_stopped_backup_misses_changes(forgetful_node, start_backup, tmp_path):
    node = forgetful_node
    run(node, "KEYSPACE ALTER default FEED 4kb")
    backup = start_backup(node)
    await_reader(node, "backup-")
    backup.stop()
    run(node, *(f"SET k{number} {'v' * 100}" for number in range(200)))
    incident = Operator([node], tmp_path, units={"keypact-backup": backup}).notice("follower_gap")
    assert "FEEDGAP" in incident.follow(skip=["retired"], UNIT="keypact-backup")
    incident.wait_until_over()


@pytest.mark.long
@rehearses("follower_omits_keyspace")
def test_a_backup_lacks_the_feed_of_a_keyspace(node, start_backup, tmp_path):
    run(node, "KEYSPACE CREATE order FEED 1mb")
    start_backup(node)
    incident = Operator([node], tmp_path).notice("follower_omits_keyspace", keyspace="default")
    incident.follow()
    incident.wait_until_over()


@pytest.mark.long
def test_a_running_import_continues_only_from_its_own_position(node, start_source, follow, replace):  # noqa: F811
    origin = start_source()
    importer = follow(origin, node).following()
    recover(node)
    run(origin, "SET order after")
    importer.wait(lambda: node("GET", "order") == b"after", "the import to continue")
    other = replace(node)
    assert importer.process.wait(60) == 2
    assert "run this command again" in importer.errors.read_text() and other("DBSIZE") == 0


@pytest.fixture
def rehearse_import(node, start_source, follow, cleanup, tmp_path):  # noqa: F811
    """An import does not return after a recovery. Its source sets a key with these options."""

    def rehearse(kind, options):
        origin = start_source()
        run(origin, f"SET order before {options}")
        importer = follow(origin, node).following()
        importer.kill()
        recover(node)
        run(origin, f"SET order after {options}")
        operator = Operator([node], tmp_path)
        incident = operator.notice(kind, 90)
        incident.type_next_command()
        # The command runs until Ctrl-C, so the operator's shell cannot wait for it.
        line = fill(incident.step("Run the import again")["command"], {"SOURCE": f"redis://{origin.address}"})
        resumed = Service(tmp_path, cleanup, *shlex.split(line)[1:], env=operator.env())
        wait_for(lambda: node("GET", "order") == b"after", "the import", timeout=60)
        resumed.stop(signal.SIGINT)
        incident.is_followed = True
        incident.wait_until_over()
        assert node("TTL", "order") <= 1000

    return rehearse


@pytest.mark.long
@rehearses("expiry_suspended")
def test_an_import_stops_with_postponed_deadlines(rehearse_import):
    rehearse_import("expiry_suspended", "EX 1000")


@pytest.mark.long
@rehearses("follower_missing")
def test_an_import_stops_without_deadlines(rehearse_import):
    rehearse_import("follower_missing", "KEEPTTL")


@pytest.mark.long
def test_a_gateway_says_that_a_recovery_has_changed_the_join_token(make_cluster, tmp_path):
    cluster = make_cluster(1)
    [node] = cluster.nodes
    with gateway_of(cluster, tmp_path / "before") as gateway:
        assert gateway.wait_ready()("SET", "order", "before") == "OK"
        recover(node)
        assert gateway.process.wait(90) == 2
        assert "`keypact node token` prints the right one" in gateway.log()
    with gateway_of(cluster, tmp_path / "after") as gateway:
        assert gateway.wait_ready()("GET", "order") == b"before"
