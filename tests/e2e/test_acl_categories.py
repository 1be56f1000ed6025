"""The categories of every command, and the rights of users that were stored before a category gained one."""

import pytest
from harness import BINARY, keypact, wait_for
from reference_servers import REDIS_8, reference_server
from test_acl_names import allowed
from test_upgrade import release, restart, wait_for_newest

# What RediSearch, RedisJSON and RedisBloom register at their tags v8.8.0. The reference server has no modules.
MODULES = {
    "search": "ft.create ft.alter ft.aliasadd ft.aliasupdate ft.aliasdel ft.info ft.explain ft.explaincli",
    "search read": "ft.search ft.aggregate ft.hybrid",
    "search read slow": "ft.cursor|read ft.cursor|del ft.cursor|gc",
    "search slow admin": "ft._list",
    "search write slow dangerous": "ft.dropindex",
    "search read slow dangerous": "ft.tagvals",
    "search write": "ft.sugadd ft.sugdel",
    "read search": "ft.sugget ft.suglen",
    "bloom write fast": "bf.reserve",
    "bloom write": "bf.add bf.madd bf.insert bf.loadchunk",
    "bloom read fast": "bf.info bf.card",
    "bloom read": "bf.exists bf.mexists bf.debug bf.scandump",
    "json read": """json.get json.mget json.type json.strlen json.arrindex json.arrlen json.objkeys json.objlen
        json.resp json.debug|memory""",
    "json write": """json.set json.mset json.merge json.del json.forget json.clear json.toggle json.numincrby
        json.nummultby json.numpowby json.strappend json.arrappend json.arrinsert json.arrpop json.arrtrim""",
}


def categories(call):
    found = {name.decode().lower(): set() for name in call("COMMAND", "LIST")}
    for category in call("ACL", "CAT"):
        for name in call("ACL", "CAT", category):
            found.setdefault(name.decode().lower(), set()).add(category.decode())
    return found


def test_every_command_has_the_categories_of_redis(node, tmp_path):
    with reference_server(REDIS_8, tmp_path) as reference:
        theirs = categories(reference)
    ours = categories(node)
    common = ours.keys() & theirs.keys()
    assert len(common) > 300
    assert {name: ours[name] ^ theirs[name] for name in common if ours[name] != theirs[name]} == {}


def test_every_command_of_a_module_has_its_categories_and_those_of_its_flags(node):
    theirs = {name: set(listed.split()) for listed, names in MODULES.items() for name in names.split()}
    ours = {name: found for name, found in categories(node).items() if "." in name}
    assert ours.keys() - theirs.keys() == {
        "json.debug",
        "json.debug|help",
        "ft.cursor",
        "ft.cursor|help",
        "ft._definitions",
    }
    for name in ours.keys() & theirs.keys():
        flags = node("COMMAND", "INFO", name)[0][2]
        implied = {"write" if "write" in flags else "read", "fast" if "fast" in flags else "slow"}
        assert ours[name] == theirs[name] | implied, name


ADDED = {"dangerous": {b"ft.dropindex"}, "admin": {b"ft._list"}, "blocking": {b"wait", b"waitaof"}}


@pytest.mark.long
def test_users_keep_their_rights_in_a_mixed_cluster_an_upgrade_and_backups(make_cluster, tmp_path):
    released = release("cb0a1e9")
    old, new = nodes = make_cluster(2, binary=released, election_timeout_ms=1500).nodes
    expected = {}

    def create_users(node, prefix, has_additions):
        for category, names in ADDED.items():
            for start, sign in [("+@all", "-"), ("-@all", "+")]:
                user = f"{prefix}{sign}{category}"
                assert node("ACL", "SETUSER", user, "on", ">secret", "~*", start, f"{sign}@{category}") == "OK"
                expected.update({(user, name): (sign == "+") == has_additions for name in names})

    def assert_rights(node):
        wait_for(lambda: {user.encode() for user, _ in expected} <= set(node("ACL", "USERS")), "the users")
        assert {(user, name): allowed(node, user, name) for user, name in expected} == expected

    create_users(old, "old", False)
    restart(new, BINARY)
    # A category must gain or lose no other released command, because stored rules would change their meaning.
    current = categories(new)
    changes = {(moved, name.encode()) for name, found in categories(old).items() for moved in found ^ current[name]}
    assert changes == {(category, name) for category, names in ADDED.items() for name in names}
    wait_for(lambda: new("ACL", "SETUSER", "old-dangerous", ">another") == "OK", "the catalog's leader")
    create_users(new, "new", True)
    assert old("ACL", "SETUSER", "new-dangerous", ">another") == "OK"
    for node in nodes:
        assert_rights(node)
    keypact("backup", tmp_path / "backup", "--port", old.port, binary=released)
    restart(old, BINARY)
    wait_for_newest(nodes)
    [target] = make_cluster(1).nodes
    target.cli("restore", tmp_path / "backup")
    for node in (old, target):
        assert_rights(node)
        assert node("ACL", "GETUSER", "new-dangerous")[5] == b"+@all -@dangerous"
        assert node("ACL", "GETUSER", "old-dangerous")[5] == b"+@all -@dangerous +ft.dropindex"
    assert target("ACL", "SETUSER", "old-dangerous", "-@dangerous") == "OK"
    with target.connect() as c:
        assert c("AUTH", "old-dangerous", "secret") == "OK"
        assert "to run the 'ft.dropindex' command" in c("FT.DROPINDEX", "orders", "DD")
