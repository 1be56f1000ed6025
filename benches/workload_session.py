"""What the workloads of `workloads.py` are made of: connections to a deployment, and commands from templates."""

import math
import random
import re
import shlex
from collections.abc import Callable, Mapping
from contextlib import ExitStack

from command_cases import Words
from commands import Client
from servers import Server

# Sends a fixed amount of work. It can be repeated, and the data does not grow by that.
Pass = Callable[[], object]
# For each placeholder of a template, what draws its value.
Values = Mapping[str, Callable[[], object]]


class Session(ExitStack):
    """One workload's use of a deployment. Its random numbers are always the same, so two builds get equal work."""

    def __init__(self, server: Server, scale: float) -> None:
        super().__init__()
        self.server = server
        self.scale = scale
        self.random = random.Random(1)
        self.client = self.connect(server)

    def connect(self, node: Server) -> Client:
        """A connection that ends with the session."""
        return self.enter_context(Client(node.port, authority=node.authority))

    def scaled(self, count: int) -> int:
        return math.ceil(count * self.scale)

    def below(self, limit: int) -> Callable[[], int]:
        return lambda: self.random.randrange(limit)

    def expand(self, templates: str, turns: int, values: Values) -> list[Words]:
        """The commands of all lines, `turns` times at full scale.

        Semicolons separate the commands of a line, and words are quoted as in a shell. A placeholder such as <n> has
        one value throughout a line, which is drawn anew in each turn.
        """
        lines = [line for line in templates.splitlines() if line.strip()]
        parsed = [(re.findall(r"<(\w+)>", line), [shlex.split(each) for each in line.split("; ")]) for line in lines]
        commands: list[Words] = []
        for _ in range(self.scaled(turns)):
            for names, line in parsed:
                drawn = {name: str(values[name]()) for name in dict.fromkeys(names)}
                commands += ([filled(word, drawn) for word in words] for words in line)
        return commands

    def run(self, templates: str) -> None:
        """Sends commands without placeholders once."""
        self.client.run(shlex.split(line) for line in templates.splitlines() if line.strip())

    def repeating(self, templates: str, turns: int, values: Values) -> Pass:
        commands = self.expand(templates, turns, values)
        return lambda: self.client.run(commands)


def filled(word: str, drawn: Mapping[str, str]) -> str:
    return re.sub(r"<(\w+)>", lambda placeholder: drawn[placeholder[1]], word)
