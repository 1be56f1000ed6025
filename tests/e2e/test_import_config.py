"""`keypact import --config` and `--acl`. Every password in these files contains SECRET."""

import json

import pytest
from harness import Connection, keypact
from ports import free_port
from reference_servers import REDIS_8, VALKEY, reference_server

PASSWORD = "SECRET-of-the-operator"
FILES = {
    "redis.conf": """# It's a comment.
maxmemory 1mb
include conf.d/*.conf
  MAXCLIENTS   "500"\r
notify-keyspace-events 'Ex'
requirepass "SECRET \\x41\\"#"
masterauth SECRET-of-the-primary
rename-command FLUSHALL SECRET-name
rename-command KEYS ""
tracking-table-max-keys 50
appendfsync everysec
acl-pubsub-default allchannels
user app on ">SECRET of app" ~app:* +@all -@dangerous -debug (+get %R~shared:*)
""",
    "conf.d/1.conf": "maxmemory 2gb\ntimeout 7\n",
    "conf.d/2.conf": "maxmemory 100M\nmaxmemory-policy allkeys-LRU\nslowlog-log-slower-than -1\nhz 20\n",
    "conf.d/.hidden.conf": "timeout 8\n",
}
CARRIED = "maxmemory maxmemory-policy maxclients timeout slowlog-log-slower-than notify-keyspace-events"
CARRIED += " tracking-table-max-keys"


def write(directory, files):
    for name, text in files.items():
        (directory / name).parent.mkdir(exist_ok=True)
        (directory / name).write_bytes(text.encode())


def run(node, *args, code=0):
    """The report's items by name, or the error."""
    done = node.cli("import", *args, "--json", check=False)
    assert done.returncode == code, done.stdout + done.stderr
    assert "secret" not in (done.stdout + done.stderr).lower()
    return {item["name"]: item for item in json.loads(done.stdout)["items"]} if done.stdout else done.stderr


def outcomes(items):
    return {name: item["outcome"] for name, item in items.items()}


def logs_in(node, user, password):
    with Connection(node.host, node.port) as connection:
        return connection("AUTH", user, password) == "OK"


@pytest.fixture
def protected(make_cluster):
    node = make_cluster(1).nodes[0]
    assert node("CONFIG", "SET", "requirepass", PASSWORD) == "OK"
    node.password = PASSWORD
    return node


def test_every_node_gets_the_settings_and_users_that_redis_reads(cluster, tmp_path):
    write(tmp_path, FILES)
    node, config = cluster.nodes[0], tmp_path / "redis.conf"
    before = node("CONFIG", "GET", "*"), node("ACL", "LIST")
    text = node.cli("import", "--config", config, "--dry-run").stdout
    assert "maxmemory = 100000000" in text and 'maxmemory_policy = "allkeys-lru"' in text and "SECRET" not in text
    assert (node("CONFIG", "GET", "*"), node("ACL", "LIST")) == before
    items = run(node, "--config", config)
    assert outcomes(items) == {
        **dict.fromkeys(["maxmemory-policy", "notify-keyspace-events", "requirepass", "user app"], "applied"),
        **dict.fromkeys(["maxmemory", "maxclients", "timeout", "slowlog-log-slower-than"], "temporary"),
        "tracking-table-max-keys": "temporary",
        **dict.fromkeys(["rename-command flushall", "rename-command keys", "appendfsync"], "manual"),
        **dict.fromkeys(["masterauth", "hz"], "ignored"),
    }
    assert (items["timeout"]["file"], items["timeout"]["line"]) == (str(tmp_path / "conf.d/1.conf"), 2)
    questions = [("CONFIG", "GET", name) for name in CARRIED.split()] + [("ACL", "GETUSER", "app")]
    with reference_server(REDIS_8, tmp_path, config) as redis:
        assert redis("AUTH", 'SECRET A"#') == "OK"
        for node in cluster.nodes:
            node.password = 'SECRET A"#'
            assert [node(*question) for question in questions] == [redis(*question) for question in questions]
    assert outcomes(run(node, "--config", config)) == outcomes(items)
    cluster.nodes[0].kill()
    (tmp_path / "one.conf").write_text("timeout 9")
    assert str(cluster.nodes[0].port) in run(node, "--config", tmp_path / "one.conf", code=1)["timeout"]["detail"]
    assert node("CONFIG", "GET", "timeout")[1] == b"9"


def test_the_printed_settings_keep_the_values_after_a_restart(make_cluster, tmp_path):
    node = make_cluster(1).nodes[0]
    values = {"commandlog-reply-larger-than": "-1", "maxmemory": "100000000", "slowlog-max-len": "7", "timeout": "300"}
    lines = ["commandlog-slow-execution-max-len 5", *map(" ".join, values.items())]
    write(tmp_path, {"valkey.conf": "\n".join(lines)})
    settings = json.loads(node.cli("import", "--config", tmp_path / "valkey.conf", "--json").stdout)["node_settings"]
    assert node.stop() == 0
    node.config.write_text("\n".join([*settings, node.config.read_text()]))
    node.start().wait_ready()
    assert {name: node("CONFIG", "GET", name)[1].decode() for name in values} == values


def test_a_sentinels_file_changes_nothing(node, tmp_path):
    text = """port 26380
requirepass SECRET
user default on >SECRET +@all
sentinel monitor jobs 127.0.0.1 6379 2
sentinel auth-pass jobs SECRET
SENTINEL MONITOR cache 127.0.0.1 6380 2
"""
    write(tmp_path, {"sentinel.conf": text})
    before = node("ACL", "LIST")
    items = outcomes(run(node, "--config", tmp_path / "sentinel.conf"))
    manual = ["port", "requirepass", "user", "sentinel monitor jobs", "sentinel monitor cache"]
    assert items == dict.fromkeys(manual, "manual") | {"sentinel": "ignored"} and node("ACL", "LIST") == before
    printed = node.cli("import", "--config", tmp_path / "sentinel.conf").stdout
    assert 'sentinel_names = ["jobs", "cache"]' in printed and 'sentinel = "[::]:26380"' in printed


@pytest.mark.parametrize("program", [REDIS_8, VALKEY])
def test_a_saved_acl_file_is_imported(protected, tmp_path, program):
    write(tmp_path, {"redis.conf": "dir data\naclfile users.acl\n", "data/users.acl": ""})
    with reference_server(program, tmp_path, tmp_path / "redis.conf") as server:
        rules = ["on", ">SECRET", "~a*", "&b", "+@all", "-@admin", "-migrate", "-module|load", "(+get %R~c)"]
        assert [server("ACL", "SETUSER", "app", *rules), server("ACL", "SAVE")] == ["OK", "OK"]
        expected = server("ACL", "GETUSER", "app")[:10]
    items = run(protected, "--config", tmp_path / "redis.conf", code=1)
    assert outcomes(items) == {"user app": "applied", "dir": "ignored", "user default": "failed"}
    assert protected("ACL", "GETUSER", "app")[:10] == expected and not logs_in(protected, "default", "wrong")
    run(protected, "--acl", tmp_path / "data/users.acl", "--allow-no-password")
    assert logs_in(protected, "default", "wrong")


def test_the_operator_is_never_locked_out(protected, tmp_path):
    def load(text, *flags, code=0):
        write(tmp_path, {"users.acl": text})
        return run(protected, "--acl", tmp_path / "users.acl", *flags, code=code)

    mistakes = (
        "user a on SECRET +@all\nuser b on >SECRET +@all -nosuch\nuser c on >SECRET +@all db=-1\nuser d (~SECRET\n"
    )
    items = load("user default off\nuser reader on >SECRET ~* +@read\n" + mistakes, code=1)
    assert [name for name, item in items.items() if item["outcome"] == "applied"] == ["user reader"]
    assert "-nosuch" in items["user b"]["detail"] and "database ID" in items["user c"]["detail"]
    assert "--replace" in load("user reader on >SECRET +get", code=1)["user reader"]["detail"]
    load("user reader on >SECRET +get db=1\nuser default on >SECRET-new ~* +@all", "--replace")
    assert protected("ACL", "GETUSER", "reader")[10:12] == [b"databases", b"db=1"]
    assert logs_in(protected, "default", "SECRET-new") and logs_in(protected, "default", PASSWORD)
    load("user default off\nuser root on >SECRET ~* +@all")
    assert logs_in(protected, "root", "SECRET") and not logs_in(protected, "default", PASSWORD)


def test_line_ends_and_encodings_do_not_change_what_is_read(node, tmp_path):
    text, path = "# It's a comment.\ntimeout 7\n\nuser app on >SECRET ~é:* +get\n", tmp_path / "redis.conf"
    path.write_text(text, encoding="utf-8")
    expected = run(node, "--config", path, "--dry-run")
    assert len(expected) == 2
    for line_end, encoding in [("\r", "utf-8"), ("\r\n", "utf-16"), ("\r", "utf-16-le"), ("\n", "utf-16-be")]:
        path.write_bytes(text.replace("\n", line_end).encode(encoding))
        assert run(node, "--config", path, "--dry-run") == expected, (line_end, encoding)
    path.write_bytes(b'user app on ">SECRET\rx"\n')
    run(node, "--config", path)
    with node.connect() as connection:
        assert connection("AUTH", "app", "SECRET\rx") == "OK"


def test_a_file_that_cannot_be_read_changes_nothing(node, tmp_path):
    before = node("CONFIG", "GET", "timeout"), node("ACL", "LIST")
    cases = {
        'requirepass "SECRET': "redis.conf:3: unbalanced quotes",
        "requirepass SECRET SECRET": "takes one argument",
        "include redis.conf": "includes itself",
        "include missing.conf": "cannot read",
        "aclfile missing.acl": "--acl",
        "aclfile redis.conf": "starts with 'user'",
        "user a off": "define the same user",
        "\0": "not a text file",
    }
    for line, error in cases.items():
        write(tmp_path, {"redis.conf": f"timeout 5\nuser a on >SECRET\n{line}\n"})
        assert error in run(node, "--config", tmp_path / "redis.conf", code=2)
    assert (node("CONFIG", "GET", "timeout"), node("ACL", "LIST")) == before
    write(tmp_path, {"redis.conf": "SECRET\nmaxmemory SECRET\nmaxmemory-policy SECRET\nmaxclients 0\n"})
    items = outcomes(run(node, "--config", tmp_path / "redis.conf", code=1))
    assert items == {"(unreadable)": "ignored"} | dict.fromkeys(
        ["maxmemory", "maxmemory-policy", "maxclients"], "failed"
    )
    for args in [(), ("dump.rdb", "--dry-run"), ("dump.rdb", "--acl", "users.acl")]:
        assert "Usage" in keypact("import", *args, "--port", node.port, check=False).stderr
    for flag in ["--compare", "--follow"]:
        assert "cannot be used with" in node.cli("import", "--config", "redis.conf", flag, check=False).stderr


def start_with(node, settings):
    """Restarts the node with the lines that an import has printed, each where it says that it belongs."""
    original = node.config.read_text()
    limits = [line for line in settings if line.endswith("# in [limits]")]
    others = [line for line in settings if line not in limits]
    assert node.stop() == 0
    node.config.write_text(
        "\n".join([*others, original.replace("\n[limits]\n", "\n".join(["\n[limits]", *limits, ""]))])
    )
    node.start().wait_ready()
    node.config.write_text(original)


@pytest.mark.parametrize("value", [-(2**63), -1, 0, 1, 2**15 - 1, 100_000, 2**31 - 1, 2**32 - 1, 2**63 - 1, 2**64 - 1])
def test_a_node_starts_with_whatever_an_import_prints(node, tmp_path, value):
    names = """maxmemory maxclients timeout tcp-keepalive slowlog-log-slower-than slowlog-max-len acllog-max-len
        latency-monitor-threshold tracking-table-max-keys commandlog-request-larger-than commandlog-reply-larger-than
        commandlog-large-request-max-len commandlog-large-reply-max-len commandlog-of-nothing-max-len maxmemory-policy"""
    write(tmp_path, {"redis.conf": "".join(f"{name} {value}\n" for name in names.split())})
    done = node.cli("import", "--config", tmp_path / "redis.conf", "--dry-run", "--json", check=False)
    settings = json.loads(done.stdout)["node_settings"]
    assert any("connections" in line for line in settings) == (1 <= value < 2**32)
    assert any("maxmemory =" in line for line in settings) == (0 <= value < 2**63)
    start_with(node, settings)


def test_a_node_lowers_maxclients_to_what_it_can_take(node, tmp_path):
    write(tmp_path, {"redis.conf": "maxclients 100000"})
    settings = json.loads(node.cli("import", "--config", tmp_path / "redis.conf", "--json").stdout)["node_settings"]
    assert int(node("CONFIG", "GET", "maxclients")[1]) <= 65_535
    node.prefix = ("prlimit", "--nofile=1024:4096")
    start_with(node, settings)
    assert 1024 < int(node("CONFIG", "GET", "maxclients")[1]) < 4096
    assert "clients=3840 configured=100000" in node.log()


def test_a_node_starts_with_the_names_of_any_sentinel(protected, tmp_path):
    names = ["twice", "twice", "'a b'", "a,b", "''", "x" * 257, *map(str, range(70))]
    lines = [f"port {free_port()}", *(f"sentinel monitor {name} 127.0.0.1 6379 2" for name in names)]
    write(tmp_path, {"sentinel.conf": "\n".join(lines)})
    done = protected.cli("import", "--config", tmp_path / "sentinel.conf", "--json")
    protected.configure(password=PASSWORD)
    start_with(protected, json.loads(done.stdout)["node_settings"])
    assert len(protected("SENTINEL", "MASTERS")) == 64
