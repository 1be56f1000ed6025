"""An index lets no user delete or learn more than its permissions allow."""

import json

from changing import run
from harness import wait_for
from test_console_access import get

TEMPORARY = "FT.CREATE brief TEMPORARY 9999 PREFIX 2 orders: carts: SCHEMA state TAG"
STAFF = (
    "FT.CREATE staff ON JSON PREFIX 2 staff: lovelace: FILTER @name=='lovelace' STOPWORDS 1 lovelace "
    "SCORE_FIELD $.rank SCHEMA $.name AS name TEXT $.notes[?(@.by=='lovelace')].text AS note TEXT "
    "$.portrait AS portrait VECTOR FLAT 6 TYPE FLOAT32 DIM 1 DISTANCE_METRIC L2"
)


def as_user(node, rules, *commands):
    """The replies that a user with only these rules gets."""
    assert node("ACL", "SETUSER", "u", "reset", "on", ">p", *rules.split()) == "OK"
    with node.connect() as user:
        assert user("AUTH", "u", "p") == "OK"
        return [user(*command.split()) for command in commands]


def test_a_temporary_index_needs_the_right_to_delete_its_documents(node):
    creator = "~orders:* ~carts:* +@read +hset +ft.create +@transaction"
    insufficient = [
        "",
        "+json.del",
        "+del|orders:",
        "+ft.dropindex|other",
        "(~orders:* +del)",
        "(%R~* +del)",
        "(~* +del db=1)",
    ]
    for rules in insufficient:
        replies = as_user(node, f"{creator} {rules}", TEMPORARY, "MULTI", TEMPORARY, "EXEC")
        assert replies[0].startswith("NOPERM a temporary index") and replies[-1] == replies[:1], rules
        assert node("FT._LIST") == []
    sufficient = [
        "+del",
        "+unlink",
        "+pexpire",
        "+hdel",
        "+flushdb",
        "+ft.dropindex",
        "+@all -@dangerous",
        "(%W~orders:* +del) (%W~carts:* +expire)",
    ]
    for rules in sufficient:
        assert as_user(node, f"{creator} {rules}", TEMPORARY) == ["OK"], rules
        assert node("FT.DROPINDEX", "brief") == "OK"
    on_json = "FT.CREATE brief ON JSON TEMPORARY 9999 PREFIX 1 orders: SCHEMA $.state TAG"
    assert as_user(node, f"{creator} +hdel", on_json)[0].startswith("NOPERM")
    assert as_user(node, f"{creator} +json.del", on_json) == ["OK"]
    harmless = ["FT.CREATE lasting TEMPORARY -1 PREFIX 1 orders: SCHEMA n TAG", "FT.ALTER brief SCHEMA ADD $.n TAG"]
    assert as_user(node, f"{creator} +ft.alter", *harmless) == ["OK", "OK"]


def test_a_user_with_the_right_gets_the_expiry(node):
    run(node, "HSET orders:1 state paid", "HSET other state paid")
    assert as_user(node, "~orders:* ~carts:* +ft.create +del", TEMPORARY.replace("9999", "1")) == ["OK"]
    wait_for(lambda: node("FT._LIST") == [], "the expiry")
    assert node("KEYS", "*") == [b"other"]


def test_info_shows_the_definition_as_far_as_the_user_may_read(node):
    def shown(patterns):
        return str(as_user(node, f"{patterns} +@read", "FT.INFO staff")[0])

    assert node(*STAFF.split()) == "OK"
    everything = shown("%R~staff:* %R~love*")
    assert everything.count("lovelace") == 4 and "<hidden>" not in everything
    some = shown("~staff:public")
    assert "lovelace" not in some and all(text in some for text in ("staff:", "$.name", "$.rank", "portrait", "note"))
    for patterns in "~orders:*", "%W~*", "(~* +get)":
        nothing = shown(patterns)
        assert "num_docs" in nothing and not any(text in nothing for text in ("lovelace", "staff:", "$", "portrait"))


def test_no_search_command_repeats_a_hidden_definition(node):
    run(node, STAFF, "FT.ALIASADD people staff")
    assert node("JSON.SET", "lovelace:1", "$", '{"name":"lovelace","portrait":"lovelace"}') == "OK"
    examples = {
        "ft.create": "staff SCHEMA n TAG",
        "ft.alter": "staff SCHEMA ADD $.n TAG",
        "ft.dropindex": "people DD",
        "ft.aliasadd": "mine staff",
        "ft.aliasupdate": "people staff",
        "ft.aliasdel": "people",
        "ft._list": "",
        "ft._definitions": "",
        "ft.info": "people",
        "ft.explain": "staff love*",
        "ft.explaincli": "staff love*",
        "ft.tagvals": "staff name",
        "ft.search": "staff love*",
        "ft.aggregate": "staff * LOAD *",
        "ft.hybrid": "staff SEARCH * VSIM @portrait $q PARAMS 2 q aaaa",
        "ft.cursor": "READ staff 1",
    }
    # The commands of suggestions name their keys.
    keyless = {row[0].decode() for row in node("COMMAND") if row[0].startswith(b"ft.") and row[3] == 0}
    assert keyless == set(examples)
    commands = [f"{name} {arguments}" for name, arguments in examples.items()]
    for patterns in "~orders:*", "~staff:*":
        for command, reply in zip(commands, as_user(node, f"{patterns} +@all", *commands), strict=True):
            assert "lovelace" not in str(reply), command
        status, page = get(node, "index/0/staff", "u:p")
        assert status == 200 and "lovelace" not in json.dumps(page)
    assert node("DBSIZE") == 1 and node("FT._LIST") == [b"staff"]


def test_a_read_only_script_creates_no_database(node):
    script = "return{redis.call('exists',KEYS[1]),redis.call('dbsize'),redis.pcall('get','other').err}"
    before = node("KEYSPACE", "LIST")
    reply = as_user(node, "~orders:* +@all", "SELECT 5", f"EVAL_RO {script} 1 orders:1")[1]
    assert reply[:2] == [0, 0] and b"can't access" in reply[2]
    assert node("KEYSPACE", "LIST") == before
    assert b"lua" in node("ACL", "LOG")[0]
