"""The workloads in benches are valid, and cover every data command, so that a new one is counted too."""

import importlib
from pathlib import Path

import pytest


@pytest.fixture
def commands(monkeypatch):
    monkeypatch.syspath_prepend(Path(__file__).parents[2] / "benches")
    return importlib.import_module("commands")


def test_every_data_command_has_a_workload_that_gets_no_error(node, commands, monkeypatch):
    monkeypatch.setattr(commands.command_cases, "CALLS", 4)
    cases = [case for case in commands.command_cases.cases() if case.size.name == "small"]
    with commands.Client(node.port, node.host) as client:
        commands.check_coverage(client)
        ran = []
        for case, calls in commands.prepared(client, cases):
            commands.run_case(client, case, calls)
            ran.append(case)
        assert ran == cases

        monkeypatch.delitem(commands.command_cases.WORKLOADS, "zeros")
        with pytest.raises(commands.Failure, match="no workload for bitpos$"):
            commands.check_coverage(client)
