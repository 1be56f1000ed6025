"""Lua compared with Redis 8.8 and Valkey 9.1. scripts_current.txt holds one script per line."""

import re
from pathlib import Path

import pytest
from reference_servers import REDIS_8, VALKEY, reference_server

LINES = Path(__file__).with_name("scripts_current.txt").read_text().splitlines()
LIBRARY = """#!lua name=valkey
local json, name = nil, server.SERVER_NAME .. #server.VALKEY_VERSION
server.register_function('f', function()
    if not json then json = cjson.new() json.encode_number_precision(2) end
    return {name, server.call('echo', json.encode(1/3))}
end)"""


def without_digest(reply):
    """Valkey's errors do not name the script."""
    return re.sub(r"script: \w{40}, ", "script: ", reply) if isinstance(reply, str) else reply


@pytest.mark.parametrize(("program", "lacks"), [(REDIS_8, "server"), (VALKEY, r"array_mt|set_repl")])
def test_replies_match(node, tmp_path, program, lacks):
    commands = [("EVAL", line.replace("\\n", "\n"), 0) for line in LINES if not re.search(lacks, line)]
    if program == VALKEY:
        commands += [("FUNCTION", "LOAD", LIBRARY), ("FCALL", "f", 0), ("FCALL", "f", 0)]
    with reference_server(program, tmp_path) as theirs, node.connect() as ours:
        replies = [(command, without_digest(ours(*command)), without_digest(theirs(*command))) for command in commands]
    different = [
        f"{command}\n  ours   {ours}\n  theirs {theirs}" for command, ours, theirs in replies if ours != theirs
    ]
    assert not different, "\n".join(different)
