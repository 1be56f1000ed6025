"""The console shows data only to those who could read it as clients, and only in bounded pages."""

import base64
import json
from http.client import HTTPConnection
from urllib.parse import quote

import pytest
from harness import BINARY, wait_for
from ports import HTTP_OFFSET
from test_tls import https, start
from test_upgrade import release

DATA_ROUTES = ["keys/0/0/", "key/0/0/secret:1", "slow", "clients"]


def get(node, path, login=None, **headers):
    """The status, and the JSON or text, of a route below /console/api."""
    headers = {name.replace("_", "-"): value for name, value in headers.items()}
    if login:
        headers["Authorization"] = "Basic " + base64.b64encode(login.encode()).decode()
    connection = HTTPConnection(node.host, node.port + HTTP_OFFSET, timeout=30)
    try:
        connection.request("GET", f"/console/api/{path}", headers=headers)
        response = connection.getresponse()
        text = response.read().decode()
        return response.status, json.loads(text) if response.status == 200 else text
    finally:
        connection.close()


def pages(node, route, name, login=None):
    cursor = "0"
    while cursor is not None:
        status, page = get(node, f"{route}/0/{cursor}/{quote(name, safe='')}", login)
        assert status == 200, page
        yield page
        cursor = page["next"]


def test_a_console_that_opens_without_the_password_shows_no_data_without_it(make_cluster):
    [node] = make_cluster(1, start=False, password="sesame").nodes
    node.password = "sesame"
    node.start().wait_ready()
    for _ in range(3):
        node("SET", "secret:1", "value")
    for login in None, "default:wrong":
        assert get(node, "health", login)[0] == 200
        for route in DATA_ROUTES:
            status, text = get(node, route, login)
            assert (status, text.split()[0]) == (403, "NOAUTH"), route
        for route in "profiles", "profile/default", "counts":
            assert "secret" not in json.dumps(get(node, route, login)[1]), route
    assert [get(node, route, "default:sesame")[0] for route in DATA_ROUTES] == [200] * len(DATA_ROUTES)
    assert "secret" in json.dumps(get(node, "profiles", "default:sesame")[1])


def test_other_web_pages_and_proxies_get_no_data_from_an_open_node(node):
    node("SET", "secret:1", "value")
    port = node.port + HTTP_OFFSET
    for headers, expected in [
        ({}, 200),
        ({"Host": f"localhost:{port}", "Sec_Fetch_Site": "same-origin"}, 200),
        ({"Host": f"rebound.example:{port}"}, 403),
        ({"Host": f"127.0.0.1.example:{port}", "login": "default:anything"}, 403),
        ({"Origin": "http://other.example"}, 403),
        ({"Sec_Fetch_Site": "same-site"}, 403),
        ({"X_Forwarded_For": "192.0.2.1"}, 403),
    ]:
        assert [get(node, route, **headers)[0] for route in DATA_ROUTES] == [expected] * len(DATA_ROUTES), headers


def test_commands_and_key_patterns_limit_what_a_user_sees(node):
    for name, rules in {
        "monitoring": "~*",
        "shop": "+@read +set +slowlog|get ~shop:* %W~secret:*",
        "minimal": "+scan +type +get ~shop:*",
    }.items():
        assert node("ACL", "SETUSER", name, "on", ">p", "+metrics", *rules.split()) == "OK"
    with node.connect() as client:
        client("CONFIG", "SET", "slowlog-log-slower-than", 0)
        client("SET", "shop:1", "mine")
        client("SET", "secret:1", "theirs")
        client("MSET", "shop:2", "mixed", "secret:2", "theirs")
        client("HSET", "shop:hash", "field", "unset")
        client("KEYS", "secret:*")
        client("MGET", *["shop:1"] * 40, "secret:1")
        client("CONFIG", "SET", "slowlog-log-slower-than", -1)

    assert [get(node, route, "monitoring:p")[0] for route in DATA_ROUTES] == [403] * len(DATA_ROUTES)
    for user in "shop:p", "minimal:p":
        listed = [key["name"] for page in pages(node, "keys", "", user) for key in page["keys"]]
        assert sorted(listed) == ["shop:1", "shop:2", "shop:hash"]
        assert get(node, "key/0/0/shop:1", user)[1]["rows"] == [["mine"]]
        assert "theirs" not in json.dumps(get(node, "key/0/0/secret:1", user))
        assert "secret" not in json.dumps(get(node, "keys/0/0/secret:1", user))
        assert get(node, "keys/1/0/", user) == (403, get(node, "key/1/0/shop:1", user)[1]), "SELECT is not allowed"
        assert get(node, "clients", user)[0] == 403
    denied = get(node, "key/0/0/shop:hash", "minimal:p")[1]
    assert (denied["rows"], denied["ttl_ms"], denied["error"].split()[0]) == ([], None, "NOPERM")

    logged = {entry["words"][0]: entry["words"][1:] for entry in get(node, "slow", "shop:p")[1]["commands"]}
    assert logged["SET"] == ["shop:1", "mine"]
    assert logged["MSET"] == ["shop:2", None, None, None]
    assert logged["HSET"] == ["shop:hash", None, None]
    assert logged["KEYS"] == [None] and set(logged["MGET"]) == {None}
    wait_for(lambda: "shop:*" in get(node, "counts", "shop:p")[1]["per_second"]["requests"], "a sample")
    for route in "slow", "counts":
        assert "secret" not in json.dumps(get(node, route, "shop:p")[1])
    assert "theirs" in json.dumps(get(node, "slow")[1])


def test_large_values_and_many_keys_come_in_bounded_pages(node):
    with node.connect() as client:
        client("MSET", *(word for number in range(5_000) for word in (f"k:{number}", "v")))
        client("SET", "k" * 10_000, "v")
        client("SET", "text", "a" + "é" * 20_000)
        client("RPUSH", "large", *["x" * 600_000] * 3)
        client("HSET", "hash", *range(2_000))
        for number in range(1, 121):
            client("XADD", "stream", f"{number}-0", "f", "v")
    listings = [[key["name"] for key in page["keys"]] for page in pages(node, "keys", "k:1*")]
    assert max(map(len, listings)) <= 150
    assert sorted(sum(listings, [])) == sorted(f"k:{n}" for n in range(5_000) if str(n).startswith("1"))
    [long] = [key for page in pages(node, "keys", "kk*") for key in page["keys"]]
    assert long["is_shortened"] and len(long["name"]) < 3_000

    def values(key):
        return [page["rows"] for page in pages(node, "key", key)]

    parts = [rows[0][0] for rows in values("text")]
    assert len(parts) == 3 and "".join(parts) == "a" + "é" * 20_000
    assert values("large") == [[[str(index), "x" * 1024 + "…"]] for index in range(3)]
    assert sorted(int(field) for rows in values("hash") for field, _ in rows) == list(range(0, 2_000, 2))
    assert [entry[0] for rows in values("stream") for entry in rows] == [f"{n}-0" for n in range(1, 121)]

    keyspaces = node("KEYSPACE", "LIST")
    assert get(node, "keys/5/0/")[1]["keys"] == [] and node("KEYSPACE", "LIST") == keyspaces
    for route, status in ("keys/0/x/", 404), ("keys/99/0/", 404), ("keys/x/0/", 400), ("key/0/0/none", 404):
        assert get(node, route)[0] == status, route


def test_no_data_is_shown_if_only_the_client_port_needs_a_certificate(make_cluster):
    [node] = start(make_cluster(1, start=False, init=["--tls"], tls_client_auth=True).nodes)
    assert "causes" in https(node, "/console/api/health")
    for route in DATA_ROUTES:
        assert "the client port requires a certificate" in https(node, f"/console/api/{route}")


@pytest.mark.long
def test_a_released_node_is_named_as_missing_and_still_sends_its_samples(make_cluster):
    cluster = make_cluster(2, start=False, binary=release("93ef05c"))
    new, old = cluster.nodes
    new.binary = BINARY
    cluster.start()

    def has_all_samples(node):
        members = get(node, "cluster")[1]["nodes"]
        return all(any("resources" in sample["data"] for sample in member["samples"]) for member in members)

    wait_for(lambda: has_all_samples(new) and has_all_samples(old), "samples in both directions")
    for route in "account", "counts", "slow", "clients", "past/60":
        missing = [{"node": old.id, "reason": "upgrading"}]
        wait_for(lambda route=route, missing=missing: get(new, route)[1]["missing"] == missing, route)
