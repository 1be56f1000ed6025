"""Addresses, directories, histories and tables as people, editors and spreadsheets write them."""

import json
import os

import pytest
from harness import Connection, Node, keypact, up, wait_for

STALE_READ = """; the read is stale
{:process 0 :type :invoke :f :write :value 1}
{:process 0 :type :ok :f :write :value 1}
{:process 0 :type :invoke :f :read :value nil}
{:process 0 :type :ok :f :read :value 2}
"""


@pytest.mark.parametrize("form", ["{}, {}", "{} {}", "{};{},", "redis://{}/0,redis://{}", "{}\r\n{}\r\n"])
def test_init_understands_lists_of_addresses(form, tmp_path):
    keypact("init", "--nodes", form.format("127.0.0.1:7001", "127.0.0.1:7002"), "--out", tmp_path)
    nodes = [Node(path) for path in sorted(tmp_path.glob("node-*"))]
    assert [(node.host, node.port) for node in nodes] == [("127.0.0.1", 7001), ("127.0.0.1", 7002)]


def test_a_line_ending_in_the_password_variable_is_part_of_the_password(make_cluster):
    env = {"KEYPACT_PASSWORD": "sesame\n"}
    node = make_cluster(1, start=False, env=env).nodes[0]
    node.password = env["KEYPACT_PASSWORD"]
    node.start()
    wait_for(lambda: node("EXISTS", "k") == 0, "the node to serve")
    keypact("status", "--port", node.port, env=os.environ | env)


@pytest.mark.parametrize("given", ["sesame\n", "\ufeffsesame\r\n", " sesame\t"])
def test_a_password_with_stray_bytes_also_works_as_typed(make_cluster, given):
    node = make_cluster(1, start=False, env={"KEYPACT_PASSWORD": given}).nodes[0]
    node.password = "sesame"
    node.start().wait_ready()
    assert node("AUTH", given) == "OK" and node("AUTH", "sesam").startswith("WRONGPASS")
    with node.connect() as admin:
        assert admin("CONFIG", "SET", "requirepass", "other") == "OK"
        assert admin("AUTH", "sesame").startswith("WRONGPASS")


def test_a_database_index_beyond_32_bits_names_the_range(node):
    script = ("EVAL", "return redis.call('SELECT', ARGV[1])", 0)
    for command in [("SELECT",), ("MOVE", "k"), ("COPY", "k", "l", "DB"), script]:
        for index in (2**31, -(2**31) - 1, 2**63 - 1):
            assert "between -2147483648 and 2147483647" in node(*command, index), command
        assert "DB index is out of range" in node(*command, 2**31 - 1), command
        assert "not an integer" in node(*command, 2**63), command


def test_a_cluster_is_formed_on_a_new_volume(tmp_path):
    (tmp_path / "my volume/lost+found").mkdir(parents=True)
    port = None
    for start in (1, 2):
        with up(tmp_path, "--nodes", 1, "--dir", "my volume/", port=port) as port:
            assert Connection("127.0.0.1", port)("INCR", "starts") == start


@pytest.mark.parametrize("model", ["register", "kv", "list-append", "total"])
@pytest.mark.parametrize("text", ["", "\ufeff\n\n", "; a comment", "[]", "INFO other.logger - hi", '{"type":"rest"}'])
def test_check_refuses_a_file_without_operations(model, text, tmp_path):
    (tmp_path / "history").write_text(text)
    assert keypact("check", "--model", model, tmp_path / "history", check=False).returncode == 2


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
@pytest.mark.parametrize("newline", ["\n", "\r\n", "\r"])
def test_check_finds_the_violation_in_any_encoding(encoding, newline, tmp_path):
    (tmp_path / "history").write_text(STALE_READ, encoding=encoding, newline=newline)
    done = keypact("check", "--model", "register", tmp_path / "history", check=False)
    assert done.returncode == 1 and "not linearizable" in done.stdout


def test_check_reads_a_json_array_with_comments_and_other_fields(tmp_path):
    events = [("Invoke", "write", 1), ("OK", "write", 1), ("Invoke", "read", None), ("OK", "read", 2)]
    events = [{"process": 0, "Type": kind, "op": op, "value": value, "node": "n1"} for kind, op, value in events]
    (tmp_path / "history").write_text("# the read is stale\n" + json.dumps(events, indent=2))
    done = keypact("check", "--model", "register", tmp_path / "history", check=False)
    assert done.returncode == 1 and "not linearizable" in done.stdout


@pytest.mark.parametrize(
    "table, code, message",
    [
        ("Verdicts;;\r\n Valid ;Path;Check;Note\r\nFALSE;h;CHECK;x\r\n;;;\r\n", 0, "1 of 1 row right"),
        ('\ufeff"path","check","valid"\n"h","CHECK","true"', 1, "0 of 1 row right"),
        ("path\tcheck\tvalid\n", 2, "no rows"),
        ("path\tcheck\tvalid\nh\tCHECK\tperhaps", 2, '"perhaps" is not true or false'),
    ],
)
def test_check_reads_tables_from_spreadsheets(table, code, message, tmp_path):
    (tmp_path / "h").write_text(STALE_READ)
    (tmp_path / "table").write_text(table.replace("CHECK", "linearizable:register"))
    done = keypact("check", "--expected", tmp_path / "table", check=False)
    assert done.returncode == code and message in done.stdout + done.stderr


def test_flags_take_sizes_and_durations_with_units(node):
    node.cli("keyspace", "create", "cart", "--maxmemory", "1.5 GB", "--feed", "0.5mb")
    shown = json.loads(node.cli("keyspace", "info", "cart", "--json").stdout)
    assert (shown["maxmemory"], shown["feed"]) == (3 << 29, 1 << 19)
    node.cli("verify", "--timeout", "1min 30s")
    done = node.cli("node", "can-stop", 1, "--wait", "1:30", check=False)
    assert done.returncode == 2 and "hours and minutes, or minutes and seconds" in done.stderr
