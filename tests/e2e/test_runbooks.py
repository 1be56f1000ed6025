"""Every kind of condition has a rehearsal, and the command line understands the commands of every runbook."""

import importlib
import json
import re
import shlex
from pathlib import Path

from harness import keypact
from rehearsal import PLACEHOLDER, REHEARSED

# Any other placeholder takes a number, which also passes as a name, a size, a duration or a path.
EXAMPLES = {"ENTRY": "7-1042", "HOST": "127.0.0.1", "URL": "redis://127.0.0.1:1", "TARGET": "redis://127.0.0.1:1"}


def test_every_kind_has_a_rehearsal():
    for path in Path(__file__).parent.glob("test_incidents_*.py"):
        importlib.import_module(path.stem)
    assert {row["kind"] for row in json.loads(keypact("runbook", "--json").stdout)} == REHEARSED


def test_every_command_of_every_runbook_parses():
    lines = re.findall(r"```sh\n\s*(.*)\n", keypact("runbook", "--page").stdout)
    commands = {part for line in lines for part in re.split(r" (?:&&|\|\|?|;) ", line) if part.startswith("keypact ")}
    assert len(commands) > 10
    for command in commands:
        filled = PLACEHOLDER.sub(lambda word: EXAMPLES.get(word[0], "1"), command)
        # The arguments are parsed in order, so this fails on a wrong one, and runs nothing.
        keypact(*shlex.split(filled)[1:], "--help")
