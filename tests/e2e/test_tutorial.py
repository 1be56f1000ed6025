"""Runs the commands of docs/start, docs/build and the patterns in a shell, and compares their output with the page."""

import json
import os
import re
import select
import signal
import subprocess
from contextlib import contextmanager

import pytest
from harness import BINARY, ROOT, keypact, up, wait_for
from ports import free_port

PAGE_PORT = 7001
POLICIES = ROOT / "docs/start/policies.md"
ADVISOR = ROOT / "docs/operate/advisor.md"
REPEAT = "# repeat until you see this"
# A command runs on through its indented lines. Its output runs to the next prompt.
STEP = re.compile(r"^\$ (.*\n(?: {4}.*\n)*)((?:(?!\$ ).*\n)*)", re.MULTILINE)
# Refusals that applied nothing, as during an election. Any client retries them.
REFUSED = re.compile(r"^\(error\) (CLUSTERDOWN|TRYAGAIN) ", re.MULTILINE)
# redis-cli adds the duration of a command that took over half a second.
DURATION = re.compile(r"^\(\d+\.\d+s\)\n", re.MULTILINE)
KILLED = 128 + signal.SIGKILL


def steps(page):
    """Each command of the page, with the output shown for it."""
    return STEP.findall("".join(re.findall(r"```console\n(.*?)```", page, re.DOTALL)))


def matches(shown, output):
    """Whether `output` is as shown, where `...` stands for any text."""
    return re.fullmatch(".*".join(map(re.escape, shown.split("..."))), output, re.DOTALL) is not None


@contextmanager
def shell(directory, binary=BINARY):
    """Yields a function that runs a command in one shell and returns its exit status and standard output."""
    (directory / "keypact").symlink_to(os.path.abspath(binary))
    env = os.environ | {"PATH": f"{directory}:{os.environ['PATH']}"}
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "bufsize": 0}
    with subprocess.Popen(["bash"], cwd=directory, env=env, start_new_session=True, **pipes) as process:

        def run(command):
            process.stdin.write(f"{{ {command}\n}} </dev/null >>output\necho $?\n".encode())
            assert select.select([process.stdout], [], [], 120)[0], f"did not finish: {command}"
            status = int(process.stdout.readline())
            output = (directory / "output").read_text()
            (directory / "output").unlink()
            return status, DURATION.sub("", output)

        try:
            # The format that redis-cli uses on a terminal.
            run('redis-cli() { command redis-cli --no-raw "$@"; }')
            yield run
        finally:
            os.killpg(process.pid, signal.SIGKILL)
            for log in sorted(directory.glob("shop/*.log")):
                print(f"--- {log.name}\n{log.read_text()[-2500:]}")


def check(run, command, shown):
    def attempt():
        status, output = run(command)
        print(f"$ {command}{output}", end="")
        # `wait` returns the status of the node that was killed.
        if status in (0, KILLED) and matches(shown, output):
            return True
        assert REPEAT in command or REFUSED.search(output), f"{command}exit {status}:\n{output}expected:\n{shown}"
        return False

    wait_for(attempt, f"{command}to print:\n{shown}", timeout=60)


def follow(run, path, first_port):
    """Runs a page's commands against the nodes from `first_port` on."""
    page = path.read_text()
    commands = steps(page)
    assert len(commands) == len(re.findall(r"^\$ ", page, re.MULTILINE)) > 0, path
    for command, shown in commands:
        check(run, re.sub(r"\b700[123]\b", lambda port: str(first_port + int(port[0]) - PAGE_PORT), command), shown)


@pytest.mark.long
def test_the_tutorial_works_as_written(tmp_path):
    """The gate follows it in test_unoptimized.py."""
    with shell(tmp_path) as run:
        follow(run, ROOT / "docs/start/tutorial.md", free_port(3))


def test_each_pattern_page_has_an_example_that_works(tmp_path):
    pages = [page for page in sorted(ROOT.glob("docs/internals/patterns/*.md")) if page.name != "README.md"]
    assert pages
    with up(tmp_path) as first_port, shell(tmp_path) as run:
        for page in pages:
            follow(run, page, first_port)


def test_the_examples_for_applications_work(tmp_path):
    names = ["clients", "client-libraries", "transactions", "scripts", "messages", "change-feeds", "caching"]
    names += ["documents", "bloom-filters", "search", "search-queries"]
    with up(tmp_path) as first_port, shell(tmp_path) as run:
        for name in names:
            follow(run, ROOT / f"docs/build/{name}.md", first_port)


def test_the_policy_for_each_use_works(tmp_path):
    with up(tmp_path) as first_port, shell(tmp_path) as run:
        follow(run, POLICIES, first_port)
        [examples] = re.findall(r"```sh\n(.*?)```", ADVISOR.read_text(), re.DOTALL)
        for command in examples.replace(str(PAGE_PORT), str(first_port)).splitlines():
            check(run, command, "...")


@pytest.mark.parametrize("use", ["cache", "session", "queue", "lock", "leaderboard", "ledger"])
def test_the_policy_for_each_use_is_the_advisors(use):
    advice = json.loads(keypact("advise", "--name", use, "--use", use, "--json").stdout)
    assert re.findall(rf"KEYSPACE CREATE {use} .*", POLICIES.read_text()) == [advice["command"]]


def test_only_an_ellipsis_matches_other_text():
    page = '```console\n$ one \\\n    two\n(error) A ...\n$ silent\n$ three\n"1.5"\n```'
    assert steps(page) == [("one \\\n    two\n", "(error) A ...\n"), ("silent\n", ""), ("three\n", '"1.5"\n')]
    assert matches("(error) A ...\n", "(error) A reason\n")
    assert not matches("(error) A ...\n", "(error) B reason\n")
    assert not matches('"1.5"\n', '"105"\n')
    assert not matches("", "OK\n")
