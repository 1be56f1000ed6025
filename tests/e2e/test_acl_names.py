"""ACL rules that name what Keypact lacks, or what it gained after a user was stored."""

import os

import pytest
from harness import BINARY, Error, keypact, wait_for
from reference_servers import REDIS_8, VALKEY, reference_server

MISTAKES = "-nosuch +@nosuch -module|nosuch +module|load|x -debug|sleep -cluster|nosuch +debug| +module| -migratex"


@pytest.mark.parametrize("program", [REDIS_8, VALKEY])
def test_every_name_of_the_server_is_accepted_and_kept(node, tmp_path, program):
    with reference_server(program, tmp_path) as theirs, node.connect() as ours:
        names = [name.lower() for name in theirs("COMMAND", "LIST")] + [b"@" + name for name in theirs("ACL", "CAT")]
        # A rule for a container replaces those for its subcommands.
        names.sort()
        for start, sign in [(b"+@all", b"-"), (b"-@all", b"+")]:
            rules = [start, *(sign + name for name in names)]
            assert ours("ACL", "SETUSER", "u", *rules) == "OK"
            assert ours("ACL", "GETUSER", "u")[5].split() == rules
        for rule in [*MISTAKES.split(), "+debug|sleep", "-MODULE|Load"]:
            replies = [isinstance(side("ACL", "SETUSER", "v", rule), Error) for side in (ours, theirs)]
            assert replies[0] == replies[1], rule


@pytest.mark.parametrize("program", [REDIS_8, VALKEY])
def test_every_name_of_a_sentinel_is_accepted(node, tmp_path, program):
    (tmp_path / "sentinel.conf").touch()
    with reference_server(program, tmp_path, tmp_path / "sentinel.conf", ["--sentinel"]) as sentinel:
        names = sentinel("COMMAND", "LIST")
    assert b"sentinel|monitor" in names
    assert [name for name in names if node("ACL", "SETUSER", "u", b"+" + name, b"-" + name) != "OK"] == []


def test_any_command_of_a_known_module_is_accepted(node):
    assert node("ACL", "SETUSER", "v", "alldbs", "(alldbs +get)", "-@json", "+ft.search") == "OK"
    rules = ["+@all", "-json.numpowby", "-ft.cursor|del", "-_ft.debug", "-ts.add"]
    assert node("ACL", "SETUSER", "u", *rules) == "OK"
    assert node("ACL", "GETUSER", "u")[5].decode().split() == rules
    for rule in ["-json.", "-json.a b", "-json.a|b|c", "-json.a)", "+json.a|", "-nosuch.get"]:
        assert isinstance(node("ACL", "SETUSER", "u", rule), Error), rule


def allowed(connection, user, name):
    arity = connection("COMMAND", "INFO", name)[0][1]
    words = name.split(b"|")
    reply = connection("ACL", "DRYRUN", user, *words, *["1"] * (abs(arity) - len(words)))
    return not (isinstance(reply, bytes) and b"to run the" in reply)


UNKNOWN_TO_VERSION_3 = {b"client|maint_notifications", b"lmovem", b"sdiffcard", b"sunioncard", b"zmove"}
STORED = {
    "all": "+@all -keys",
    "safe": "+@all -@dangerous",
    "reader": "+@read",
    "hashes": "+@hash -@write +hset",
    "fast": "+@fast +@connection -@stream",
    "containers": "+client +memory +cluster -client|kill",
}


@pytest.mark.long
def test_users_during_and_after_an_upgrade(make_cluster, tmp_path):
    old, new = nodes = make_cluster(2, binary=os.environ["KEYPACT_RELEASE_9c97376"]).nodes
    for user, rules in STORED.items():
        assert old("ACL", "SETUSER", user, "on", "nopass", "~*", "&*", *rules.split()) == "OK"
    released = set(old("COMMAND", "LIST"))
    categories = {name: set(old("ACL", "CAT", name)) for name in old("ACL", "CAT")}

    def upgrade(node):
        assert node.stop() == 0
        node.binary = BINARY
        node.start().wait_ready()

    upgrade(new)
    wait_for(lambda: new("ACL", "SETUSER", "known", "+@all", "-get", "-config|set", "+select|1") == "OK")
    # The release refused SWAPDB, and counted it as a read. Its WAIT was not in @blocking.
    moved = {one for name, members in categories.items() for one in members ^ (set(new("ACL", "CAT", name)) & released)}
    assert moved == {b"swapdb", b"wait"}
    added = sorted(set(new("COMMAND", "LIST")) - released)
    [latest] = make_cluster(1, binary=os.environ["KEYPACT_RELEASE_cb0a1e9"]).nodes
    unreleased = [name for name in added if latest("ACL", "SETUSER", "u", b"+" + name) != "OK"]
    assert new("ACL", "SETUSER", "mixed", "+@all", "-@dangerous") == "OK"
    wait_for(lambda: b"user mixed off resetchannels +@all -@dangerous" in old("ACL", "LIST"), "a readable record")
    for name in [b"debug", b"@array", b"json.set", b"config|rewrite", *added]:
        for rule in (b"+" + name, b"(+@all -" + name + b")"):
            version = 4 if name in UNKNOWN_TO_VERSION_3 else 5 if name in unreleased else 3
            assert f"needs cluster version {version}" in new("ACL", "SETUSER", "later", rule), rule
    assert "needs cluster version 4" in new("ACL", "SETUSER", "later", "db=1")
    source = make_cluster(1).nodes[0]
    assert source("ACL", "SETUSER", "later", "+@all", "-debug") == "OK"
    keypact("backup", tmp_path / "backup", "--port", source.port)
    assert "needs cluster version 3" in new.cli("restore", tmp_path / "backup", check=False).stderr
    new.cli("restore", "--abort")

    upgrade(old)
    wait_for(lambda: new("ACL", "SETUSER", "later", "+@all", "-debug", "-bgsave") == "OK", "cluster version 3")
    for command in ["SHUTDOWN", "SYNC", "SAVE", "SWAPDB 0 1", "SENTINEL FAILOVER mymaster"]:
        assert [new("ACL", "DRYRUN", user, *command.split()) == "OK" for user in ("all", "safe")] == [True, False]
    assert not allowed(new, "reader", b"swapdb")
    assert all(node("ACL", "GETUSER", "later")[5] == b"+@all -debug -bgsave" for node in nodes)
    for program in (REDIS_8, VALKEY):
        with reference_server(program, tmp_path) as theirs, new.connect() as ours:
            for user, rules in (STORED | {"later": "+@all -debug -bgsave"}).items():
                assert theirs("ACL", "SETUSER", user, "~*", "&*", *rules.split()) == "OK"
                names = set(added) & set(theirs("COMMAND", "LIST"))
                assert [name for name in names if allowed(ours, user, name) != allowed(theirs, user, name)] == [], user
            added = sorted(set(added) - names)
