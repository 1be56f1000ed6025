"""Compressed and encrypted backups."""

import json
import os

import pytest
from followed_backup import following, ranges
from harness import keypact
from sample_data import run

# Made for these tests by age-keygen.
RECIPIENTS = [
    "age17dxg9npdgkkce7pkeyel2ufjuzz2s2pl033xllttuylk29uxnutqqts20x",
    "age1sz9uqudeeh96c5q04ee9cew0syrlk3qw995vht2x3fxuxhqxz4ds4ajyt6",
]
IDENTITIES = [
    "AGE-SECRET-KEY-1AR9H8UL29PNH7CFVKAWSV700UX40UXA93XLDTPEUFLM3PSHEM5RSZEWKER",
    "AGE-SECRET-KEY-1SK3WFY5FLHDHJLAXG9U28637LE7XQQYR9E0PD72CTWUKJAJ0FP4QX5PRPD",
]
SECRET = "confidential"


def stored(target):
    return b"".join(path.read_bytes() for path in target.rglob("*") if path.is_file())


def refusal(node, *words, **env):
    done = keypact(*words, "--port", node.port, env=os.environ | env, check=False)
    assert done.returncode == 2, done.stderr
    return done.stderr


def test_backups_are_compressed_by_default(node, tmp_path):
    with node.connect() as c:
        run(c, *(f"SET key:{n} {n:05000}" for n in range(1000)))
    small = json.loads(node.cli("backup", tmp_path / "small", "--json").stdout)
    large = json.loads(node.cli("backup", tmp_path / "large", "--json", "--no-compress").stdout)
    assert small["stored_bytes"] * 20 < small["bytes"] == large["bytes"] == large["stored_bytes"]
    assert sum(path.stat().st_size for path in tmp_path.glob("small/*.kpb.zst")) == small["stored_bytes"]
    assert node("FLUSHALL") == "OK"
    node.cli("restore", tmp_path / "small")
    assert (node("DBSIZE"), node("STRLEN", "key:999")) == (1000, 5000)


def test_a_recipient_is_enough_to_back_up_and_to_resume(node, tmp_path):
    target, keys = tmp_path / "backup", [tmp_path / "first", tmp_path / "second"]
    for path, identity in zip(keys, IDENTITIES, strict=True):
        path.write_text(f"# a comment\n{identity}\n")
    (tmp_path / "recipients").write_text(f"# the first\n\n{RECIPIENTS[0]}\n")
    assert node("SET", f"{SECRET}:0", SECRET) == "OK"
    assert IDENTITIES[0] not in refusal(node, "backup", target, "--recipient", IDENTITIES[0])
    for n, flags in enumerate([("--recipient", RECIPIENTS[0]), ("--recipients-file", tmp_path / "recipients")], 1):
        with following(node, target, "--enable-feed", "--no-compress", *flags) as backup:
            assert node("SET", f"{SECRET}:{n}", SECRET) == "OK"
            backup.stop()
    assert SECRET.encode() not in stored(target) and len(list(target.iterdir())) == 1
    assert "the target is encrypted" in refusal(node, "backup", target, "--follow")
    assert ranges(target) == ranges(target, "--identity", keys[0])
    assert node("FLUSHALL") == "OK"
    for flags in ((), ("--identity", keys[1]), ("--identity", keys[1], "--check")):
        assert f"needs the identity of {RECIPIENTS[0]}" in refusal(node, "restore", target, *flags)
    assert "restore has started" not in node.log()
    node.cli("restore", target, "--identity", keys[1], "--identity", keys[0])
    assert node("DBSIZE") == 3
    with following(node, target, "--recipient", RECIPIENTS[1]) as backup:
        assert "not encrypted to the same keys" in backup.log()
    assert node("FLUSHALL") == "OK"
    node.cli("restore", target, "--identity", keys[1])
    assert node("DBSIZE") == 3


@pytest.mark.long
def test_a_passphrase_comes_from_a_file_or_the_environment(node, tmp_path):
    target, file, variable = tmp_path / "backup", tmp_path / "passphrase", "KEYPACT_BACKUP_PASSPHRASE"
    file.write_text("open sesame\n")
    assert (node("KEYSPACE", "ALTER", "default", "FEED", "1mb"), node("SET", "a", SECRET)) == ("OK", "OK")
    assert "passphrase is empty" in refusal(node, "backup", target, **{variable: ""})
    node.cli("backup", target, "--passphrase-file", file, "--no-compress")
    assert node("SET", "b", SECRET) == "OK"
    with following(node, target, env=os.environ | {variable: "open sesame"}) as backup:
        backup.stop()
    assert SECRET.encode() not in stored(target) and b"sesame" not in stored(target)
    assert node("FLUSHALL") == "OK"
    assert "needs its passphrase" in refusal(node, "restore", target)
    assert "not that of this backup" in refusal(node, "restore", target, **{variable: "wrong"})
    assert "restore has started" not in node.log()
    node.cli("restore", target, "--passphrase-file", file)
    assert node("MGET", "a", "b") == [SECRET.encode()] * 2


def test_key_files_work_as_editors_save_them(node, tmp_path):
    file = tmp_path / "file"
    for n, (encoding, end) in enumerate([("utf-8-sig", "\n"), ("utf-16", "\r\n"), ("latin-1", " \t\r")]):
        file.write_bytes(f"# caf\u00e9{end}{RECIPIENTS[0]}{end}".encode(encoding))
        node.cli("backup", tmp_path / str(n), "--recipients-file", file)
        file.write_bytes(f"# caf\u00e9{end}{IDENTITIES[0]}{end}".encode(encoding))
        assert "warning" not in keypact("restore", tmp_path / str(n), "--check", "--identity", file).stderr
    message = refusal(node, "backup", tmp_path / "wrong", "--recipients-file", file)
    assert f"{file}:2: a recipient is a public key" in message and IDENTITIES[0] not in message


@pytest.mark.long
def test_white_space_in_a_passphrase_is_kept_and_reported(node, tmp_path):
    def run(command, name, text, *flags, encoding="utf-8"):
        (tmp_path / "file").write_bytes(text.encode(encoding))
        return node.cli(command, tmp_path / name, "--passphrase-file", tmp_path / "file", *flags, check=False)

    assert "white space" in run("backup", "spaced", "open sesame \n").stderr
    assert run("restore", "spaced", "open sesame \r\n", "--check").returncode == 0
    assert "not that of this backup" in run("restore", "spaced", "open sesame\n", "--check").stderr
    assert "warning" not in run("backup", "clean", "open sesame\r\n", encoding="utf-16").stderr
    assert run("restore", "clean", " open sesame \n", "--check").returncode == 0
