"""Rehearses an incident as an operator meets it: in the status, in the alerts, and by typing the runbook's commands.

    @rehearses("disk_low")
    def test_a_disk_fills(cluster, tmp_path):
        operator = Operator(cluster.nodes, tmp_path)
        ...  # causes it
        incident = operator.notice("disk_low", node=3)
        incident.follow(by_hand={"enlarge the volume": filler.unlink})
        incident.wait_until_over()

Commands come from `keypact runbook`, so a test picks a step by a few words of its text. Tests that use this module
belong in files named test_incidents_*.py, where test_runbooks.py looks for a rehearsal of every kind.
"""

import functools
import json
import os
import re
import select
import shlex
import shutil
import signal
import subprocess
import tempfile
import time
from http.client import HTTPException
from pathlib import Path

from harness import BINARY, ROOT, keypact, wait_for

ALERTS = ROOT / "deploy/alerts.yaml"
# Where the packages keep a node's data. In a command, it stands for the directory of the test's node.
DATA_DIRECTORY = "/var/lib/keypact/node"
PLACEHOLDER = re.compile(r"(?<![\w$%+-])[A-Z][A-Z_]+(?![\w=])")
COMMAND_TIMEOUT_SECONDS = 120
# A message only counts any further nodes.
NAMED_PLACES_MAX = 3
# Sends its command line to the test, and prints the test's answer.
STAND_IN = """#!/bin/bash
printf '%q ' "${0##*/}" "$@" >&"$STAND_IN_REQUESTS"
echo >&"$STAND_IN_REQUESTS"
read -r answer <&"$STAND_IN_ANSWERS"
cat "$answer"
"""

# The kinds that the imported tests rehearse.
REHEARSED = set()
# The kinds whose incidents the running test has followed to their end.
_ended = set()


def rehearses(*kinds):
    """Registers a test. It fails unless it notices each of these kinds, follows its runbook, and sees it end."""
    REHEARSED.update(kinds)

    def decorate(test):
        @functools.wraps(test)
        def checked(*args, **fixtures):
            _ended.clear()
            test(*args, **fixtures)
            assert set(kinds) <= _ended, f"not rehearsed: {set(kinds) - _ended}"

        return checked

    return decorate


@functools.cache
def runbook(kind):
    return json.loads(keypact("runbook", kind, "--json").stdout)


def fill(command, values):
    """Replaces the placeholders. The words of a Redis command are in upper case too, so redis-cli may keep some."""

    def value(match):
        is_redis_command = re.search(r"redis-cli .*-p \w+ $", command[: match.start()])
        if match[0] in values and not is_redis_command:
            return shlex.quote(str(values[match[0]]))
        assert "redis-cli" in command, f"no value for {match[0]} in: {command}"
        return match[0]

    return PLACEHOLDER.sub(value, command)


def scrape(node):
    """The node's metrics, or `None` if it does not answer."""
    try:
        code, text = node.http("/metrics")
    except (OSError, HTTPException):
        return None
    return text if code == 200 else None


def input_series(instance, metrics, minutes):
    """One scrape as promtool takes it, repeated once a minute. It has only the metrics that the rules name."""
    named = set(re.findall(r"keypact_\w+", ALERTS.read_text()))
    target = f'job="keypact",instance="{instance}"'
    series = [{"series": f"up{{{target}}}", "values": f"{int(metrics is not None)}x{minutes}"}]
    for name, labels, value in re.findall(r"^(\w+)(?:\{(.*)\})? (\S+)$", metrics or "", re.MULTILINE):
        if name in named:
            series.append({"series": f"{name}{{{target},{labels}}}", "values": " ".join([value] * (minutes + 1))})
    return series


def firing_alerts(scrapes, minutes, directory):
    """The labels and annotations of each alert that fires once these scrapes have stayed the same for `minutes`."""
    names = sorted(set(re.findall(r"- alert: (\w+)", ALERTS.read_text())))
    case = {
        "interval": "1m",
        "input_series": [row for name, text in scrapes.items() for row in input_series(name, text, minutes)],
        # promtool prints an alert only if it was not expected.
        "alert_rule_test": [{"eval_time": f"{minutes}m", "alertname": name, "exp_alerts": []} for name in names],
    }
    path = directory / "alerts-test.yaml"
    path.write_text(json.dumps({"rule_files": [str(ALERTS)], "tests": [case]}))
    done = subprocess.run(["promtool", "test", "rules", path], capture_output=True, text=True, timeout=120)
    printed = done.stdout + done.stderr
    alerts = re.findall(r"Labels:(\{.*\})\s+Annotations:(\{.*\})", printed)
    assert (done.returncode == 0) == (not alerts), printed
    return [dict(re.findall(r'(\w+)="((?:[^"\\]|\\.)*)"', labels + annotations)) for labels, annotations in alerts]


class Operator:
    """Has a shell in which `keypact` reaches these nodes, and a Prometheus that scrapes them.

    `env` adds variables to the shell, such as those for TLS, and `scrape` replaces the function of that name.
    `units` has systemd's units other than `keypact`, each an object with `start()`, `stop()` and `log()`.
    `prefix` runs the shell elsewhere, such as in a node's network namespace.
    """

    def __init__(self, nodes, directory, *, env=None, scrape=scrape, units=None, prefix=()):
        self.nodes = nodes
        self.prefix = prefix
        self.scrape = scrape
        self.units = units or {}
        self.directory = Path(tempfile.mkdtemp(prefix="operator-", dir=directory))
        self.programs = self.directory / "bin"
        self.programs.mkdir()
        (self.programs / "keypact").symlink_to(Path(BINARY).resolve())
        # Without -e, redis-cli exits with 0 after an error reply.
        self.install("redis-cli", f'#!/bin/sh\nexec {shutil.which("redis-cli")} -e "$@"\n')
        self.stand_ins = {}
        self.stand_in("systemctl", self.systemctl)
        self.stand_in("journalctl", self.journalctl)
        self.added_env = env or {}

    def install(self, program, script):
        (self.programs / program).write_text(script)
        (self.programs / program).chmod(0o755)

    def stand_in(self, program, function):
        """From now on, the program calls `function(node, *arguments)` and prints the text that it returns."""
        self.stand_ins[program] = function
        self.install(program, STAND_IN)

    def unit(self, node, name):
        assert name != "keypact" or node, "the condition names no node, so pass `on`"
        return node if name == "keypact" else self.units[name]

    def systemctl(self, node, action, name):
        unit = self.unit(node, name)
        assert action in ("start", "stop", "restart", "status"), f"the stand-in for systemctl lacks {action}"
        if action in ("stop", "restart") and getattr(unit, "running", True):
            unit.stop()
        if action in ("start", "restart") and not getattr(unit, "running", False):
            unit.start()
        return unit.log()[-1000:] if action == "status" else ""

    def journalctl(self, node, *arguments):
        return self.unit(node, arguments[arguments.index("-u") + 1]).log()[-4000:]

    def env(self):
        variables = {
            "PATH": f"{self.programs}:{os.environ['PATH']}",
            "KEYPACT_ENDPOINTS": ",".join(f"{node.host}:{node.port}" for node in self.nodes),
        }
        if password := self.nodes[0].password:
            variables |= {"KEYPACT_PASSWORD": password, "REDISCLI_AUTH": password}
        return os.environ | variables | self.added_env

    def type(self, line, on=None, may_fail=False):
        """Runs a line in a shell on the host of the node `on`, and returns its output. It may exit with 1 only if
        `may_fail` is set, or if it asks for the status, which does so during most incidents."""
        local_line = line.replace(DATA_DIRECTORY, str(on.data)) if on else line
        assert DATA_DIRECTORY not in local_line, "the condition names no node, so pass `on`"
        with tempfile.TemporaryFile("w+", errors="replace") as output:
            code = self.run_shell(local_line, on, output)
            output.seek(0)
            printed = output.read()
        print(f"$ {line}\n{printed[-3000:]}")
        may_fail = may_fail or line.startswith("keypact status")
        assert code == 0 or (code == 1 and may_fail), f"`{line}` exited with {code}:\n{printed}"
        return printed

    def run_shell(self, line, node, output):
        """Serves the stand-ins on this thread, because a node that one starts must share its network namespace."""
        requests_read, requests_write = os.pipe()
        answers_read, answers_write = os.pipe()
        shell = subprocess.Popen(
            [*self.prefix, "bash", "-e", "-c", line],
            cwd=self.directory,
            env=self.env() | {"STAND_IN_REQUESTS": str(requests_write), "STAND_IN_ANSWERS": str(answers_read)},
            stdin=subprocess.DEVNULL,
            stdout=output,
            stderr=output,
            pass_fds=(requests_write, answers_read),
            start_new_session=True,
        )
        deadline = time.monotonic() + COMMAND_TIMEOUT_SECONDS
        try:
            with open(requests_read, closefd=False) as requests:
                while shell.poll() is None:
                    assert time.monotonic() < deadline, f"`{line}` did not finish"
                    if select.select([requests], [], [], 0.02)[0]:
                        answer = self.answer(node, *shlex.split(requests.readline()))
                        os.write(answers_write, f"{answer}\n".encode())
            return shell.returncode
        finally:
            if shell.poll() is None:
                os.killpg(shell.pid, signal.SIGKILL)
                shell.wait()
            for descriptor in (requests_read, requests_write, answers_read, answers_write):
                os.close(descriptor)

    def answer(self, node, program, *arguments):
        path = self.directory / "answer"
        path.write_text(self.stand_ins[program](node, *arguments) or "")
        return path

    def conditions(self):
        """Those of `keypact status`, or `None` if it reaches no node."""
        command = [*self.prefix, BINARY, "status", "--json"]
        printed = subprocess.run(command, capture_output=True, env=self.env(), timeout=COMMAND_TIMEOUT_SECONDS).stdout
        return json.loads(printed).get("health", {}).get("conditions") if printed else None

    def wait_for_condition(self, kind, timeout=60, **fields):
        """The first condition of this kind that has these fields."""
        wanted = (fields | {"kind": kind}).items()
        latest = []

        def find():
            latest[:] = self.conditions() or []
            return next((row for row in latest if wanted <= row.items()), None)

        try:
            return wait_for(find, f"{kind} {fields} in the status", timeout)
        except AssertionError as error:
            raise AssertionError(f"{error}; it has {[row['message'] for row in latest]}") from None

    def alerts(self, kind):
        """The alerts about this kind that fire if the metrics stay as they are for its delay."""
        scrapes = {f"{node.host}:{node.port}": self.scrape(node) for node in self.nodes}
        minutes = -(-runbook(kind)["delay_seconds"] // 60)
        alerts = firing_alerts(scrapes, minutes, self.directory)
        return [row for row in alerts if row.get("kind") == kind or row.get("runbook_url", "").endswith(f"#{kind}")]

    def notice(self, kind, timeout=60, **fields):
        """Waits for the condition and its alert, checks what they say, and returns the incident."""
        condition = self.wait_for_condition(kind, timeout, **fields)
        print(f"{kind}: {condition['message']}")
        self.check_wording(condition)
        alerts = wait_for(lambda: [row for row in self.alerts(kind) if "kind" in row], f"an alert for {kind}", timeout)
        assert all(alert["runbook_url"].endswith(f"#{kind}") for alert in alerts), alerts
        return Incident(self, condition)

    def check_wording(self, condition):
        message = condition["message"]
        assert condition["severity"] == runbook(condition["kind"])["severity"]
        assert message.rstrip("`").endswith(condition["next_command"]), message
        places = condition["places"]
        assert condition["node"] is None or condition["node"] in [place["node"] for place in places], condition
        for place in places[:NAMED_PLACES_MAX]:
            assert place["host"] in message and place["address"] in message, condition

    def wait_until_healthy(self):
        wait_for(lambda: self.conditions() == [], "a status without conditions", 120)


class Incident:
    """A condition that the operator has noticed."""

    def __init__(self, operator, condition):
        self.operator = operator
        self.condition = condition
        self.kind = condition["kind"]
        self.message = condition["message"]
        self.steps = runbook(self.kind)["steps"]
        self.has_typed_next_command = False
        self.is_followed = False

    def place(self):
        """That of the node at fault, or else of the first that the condition names."""
        return next(iter(self.condition["places"]), None)

    def node(self):
        place = self.place()
        return place and next((node for node in self.operator.nodes if node.id == place["node"]), None)

    def values(self):
        """What an operator reads from the condition. Each field fills the placeholder of its name."""
        values = {name.upper(): value for name, value in self.condition.items() if isinstance(value, str | int)}
        first = self.operator.nodes[0]
        place = self.place() or {"node": first.id, "address": f"{first.host}:{first.port}"}
        host, port = place["address"].rsplit(":", 1)
        return values | {"NODE": place["node"], "HOST": host, "PORT": port}

    def type_next_command(self, on=None, may_fail=False):
        """Types the command with which the message ends, and returns its output."""
        self.has_typed_next_command = True
        return self.operator.type(self.condition["next_command"], on or self.node(), may_fail)

    def step(self, words):
        found = [step for step in self.steps if words in step["text"]]
        assert len(found) == 1, f"{len(found)} steps of {self.kind} have the words {words!r}"
        return found[0]

    def type_step(self, words, on=None, may_fail=False, **values):
        """Types the command of the one step whose text has these words, and returns its output."""
        self.is_followed = True
        line = fill(self.step(words)["command"], self.values() | values)
        return self.operator.type(line, on or self.node(), may_fail)

    def follow(self, *, by_hand=None, skip=(), may_fail=(), on=None, **values):
        """Types the next command, unless that is done or is a step, and then the runbook's commands. Returns all output.

        Steps are named by words of their text. `by_hand` maps a step to a function, which runs before the step's
        command. `skip` has the steps for other causes, and `may_fail` those whose command may exit with 1.
        `values` fill further placeholders, such as `SIZE="1gb"`.
        """
        actions = {self.step(words)["text"]: action for words, action in (by_hand or {}).items()}
        skipped = [self.step(words) for words in skip]
        failing = [self.step(words) for words in may_fail]
        steps = [step for step in self.steps if step not in skipped]
        lines = [step["command"] and fill(step["command"], self.values() | values) for step in steps]
        printed = ""
        if not self.has_typed_next_command and self.condition["next_command"] not in lines:
            printed += self.type_next_command(on)
        for step, line in zip(steps, lines, strict=True):
            if step["text"] in actions:
                actions[step["text"]]()
            if line:
                printed += self.operator.type(line, on or self.node(), step in failing)
        self.has_typed_next_command |= self.condition["next_command"] in lines
        self.is_followed = True
        return printed

    def wait_until_over(self, timeout=90):
        """Waits until the status has no condition of this kind, and no alert about it fires."""
        assert self.has_typed_next_command and self.is_followed, f"the advice on {self.kind} was not followed"

        def is_over():
            conditions = self.operator.conditions()
            return conditions is not None and self.kind not in [row["kind"] for row in conditions]

        wait_for(is_over, f"the end of {self.kind}", timeout)
        wait_for(lambda: not self.operator.alerts(self.kind), f"the end of the alerts for {self.kind}", timeout)
        _ended.add(self.kind)
