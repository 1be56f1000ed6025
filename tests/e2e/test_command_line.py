"""The commands that need no cluster: `check`, `completions`, `workloads`, and `status` when none is up."""

import json
import os

import pytest
from harness import keypact
from ports import free_cluster_port

HISTORY = """{"process":0,"type":"invoke","op":"set","key":"a","value":"1"}
{"process":0,"type":"ok"}
{"process":1,"type":"invoke","op":"get","key":"a"}
{"process":1,"type":"ok","value":READ}
"""


@pytest.fixture
def check(tmp_path):
    """Runs `keypact check` in a directory with the histories `right.jsonl` and `wrong.jsonl`."""
    (tmp_path / "right.jsonl").write_text(HISTORY.replace("READ", '"1"'))
    (tmp_path / "wrong.jsonl").write_text(HISTORY.replace("READ", "null"))
    return lambda *args: keypact("check", *args, check=False, cwd=tmp_path)


def test_check_accepts_a_linearizable_history_and_its_conversion(check):
    done = check("--model", "kv", "--to-edn", "right.edn", "right.jsonl")
    assert done.returncode == 0 and "linearizable" in done.stdout
    assert check("--model", "kv", "--init", "nil", "right.edn").returncode == 0


def test_check_names_the_key_of_a_violation(check):
    done = check("--model", "kv", "--json", "right.jsonl", "wrong.jsonl")
    report = json.loads(done.stdout)
    assert (done.returncode, report["files"], report["wrong"]) == (1, 2, 1)
    wrong = report["reports"][1]
    assert (wrong["verdict"], wrong["violation"]["key"]) == ("not-linearizable", "a")


@pytest.mark.parametrize(("expected", "code"), [("false", 0), ("true", 1)])
def test_check_compares_its_verdicts_with_a_table(check, tmp_path, expected, code):
    table = tmp_path / "expected.tsv"
    rows = ["path\tcheck\tvalid", "right.jsonl\tlinearizable:kv\ttrue", f"wrong.jsonl\tlinearizable:kv\t{expected}"]
    table.write_text("\n".join(rows) + "\n")
    assert keypact("check", "--expected", table, check=False).returncode == code


def test_check_refuses_a_missing_file(check):
    assert check("--model", "kv", "absent").returncode == 2


def test_completions_are_printed_for_each_known_shell():
    for shell in ("bash", "zsh", "fish"):
        script = keypact("completions", shell).stdout
        assert "keypact" in script and "completions" in script, shell
    assert keypact("completions", "dos", check=False).returncode == 2


def test_status_fails_without_a_cluster():
    done = keypact("status", "--port", free_cluster_port(), check=False)
    assert done.returncode == 1 and "is the cluster up?" in done.stderr


@pytest.mark.parametrize(
    ("directory", "portable", "code", "printed"),
    [("new", "1", 0, "set-forwarded 3200\n"), ("new", "0", 1, ""), ("existing", "1", 1, "")],
)
def test_a_workload_runs_in_a_new_directory_and_removes_only_that(tmp_path, directory, portable, code, printed):
    (tmp_path / "existing").mkdir()
    env = os.environ | {"KEYPACT_PORTABLE": portable}
    done = keypact("workloads", "--only", "set-forwarded", "--dir", tmp_path / directory, env=env, check=False)
    assert (done.returncode, done.stdout) == (code, printed), done.stderr
    assert os.listdir(tmp_path) == ["existing"]
