"""Backups to S3 stores that refuse conditional writes, or fail them for a while."""

import hashlib
import json

import pytest
from followed_backup import following
from harness import keypact
from mock_s3 import serving

URL = "s3://bucket/live"


@pytest.fixture
def bucket():
    with serving() as bucket:
        bucket.failure = lambda: (501, "NotImplemented")
        yield bucket


def run(node, bucket, command, *flags):
    return keypact(command, URL, "--port", node.port, *flags, env=bucket.env, check=False, timeout=30)


def changes(bucket):
    return sorted(key for key in bucket.files.copy() if "changes-" in key)


def as_another_writer(file):
    """A valid file of the same number, with other bytes."""
    header, rest = file.split(b"\n", 2)[1:]
    rest = json.dumps(json.loads(header)).encode() + b"\n" + rest
    return hashlib.sha256(rest).hexdigest().encode() + b"\n" + rest


def test_a_followed_backup_works_and_mixed_files_are_noticed(node, bucket):
    with following(node, URL, "--enable-feed", env=bucket.env) as backup:
        backup.wait(lambda: node("INCR", "n") and len(changes(bucket)) >= 3, "three files of changes")
        backup.stop()
    assert sum(is_conditional for key, is_conditional in bucket.puts if "changes-" in key) < len(changes(bucket))
    expected = node("GET", "n")
    assert node("FLUSHALL") == "OK"
    assert run(node, bucket, "restore").returncode == 0 and node("GET", "n") == expected
    bucket.files[changes(bucket)[1]] = as_another_writer(bucket.files[changes(bucket)[1]])
    done = run(node, bucket, "restore", "--check")
    assert done.returncode == 1 and "does not continue the file before it" in done.stderr


def test_a_writer_stops_when_another_has_replaced_its_file(node, bucket):
    class Contested(dict):
        is_armed = False

        def __setitem__(self, key, body):
            super().__setitem__(key, as_another_writer(body) if self.is_armed and "changes-" in key else body)

    bucket.files = Contested()
    with following(node, URL, "--enable-feed", env=bucket.env) as backup:
        bucket.files.is_armed = True
        assert node("SET", "k", "v") == "OK"
        assert backup.process.wait(60) == 2 and "another backup is following" in backup.log()


@pytest.mark.parametrize("failure", [(501, "NotImplemented"), (400, "InvalidArgument")])
def test_a_backup_that_finishes_first_is_kept(node, bucket, failure):
    def finish_another():
        bucket.files["live/manifest.json"] = b"another"
        return failure

    bucket.failure = finish_another
    assert "already holds a backup" in run(node, bucket, "backup").stderr
    assert bucket.files["live/manifest.json"] == b"another"


def test_a_passing_failure_does_not_lead_to_an_unconditional_write(node, bucket):
    failures = [(503, "SlowDown"), (409, "ConditionalRequestConflict")]
    bucket.failure = lambda: failures.pop() if failures else None
    assert run(node, bucket, "backup").returncode == 0
    assert [is_conditional for key, is_conditional in bucket.puts if key.endswith("manifest.json")] == [True] * 3
