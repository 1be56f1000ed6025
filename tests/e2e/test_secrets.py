"""No output repeats a secret from a flag, a variable or a file. `crates/cli/src/invocation/tests.rs` covers usage errors."""

import json
import os
import re
import socketserver
import subprocess
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest
from harness import BINARY, keypact, wait_for

# Every piece of these secrets has the mark.
MARK = "zq"
PASSWORDS = ["Zq1", "Zq1,Zq2@Zq3/Zq4#Zq5%41 Zq6", 'Zq1"\\é;Zq2']
# These run whole clusters or simulations.
LONG_RUNNING = {"up", "demo", "bench", "sim", "lab", "advise"}


class Echo(socketserver.BaseRequestHandler):
    """Answers as a Redis server without AUTH does, which repeats the arguments."""

    def handle(self):
        while words := self.request.recv(65_536).split(b"\r\n")[4::2]:
            quoted = b" ".join(b"'%s'" % word for word in words)
            self.request.sendall(b"-ERR unknown command, with args beginning with: " + quoted + b"\r\n")


@pytest.fixture
def server():
    """The address of such a server."""
    with socketserver.ThreadingTCPServer(("127.0.0.1", 0), Echo) as listener:
        listener.daemon_threads = True
        threading.Thread(target=listener.serve_forever, daemon=True).start()
        yield f"127.0.0.1:{listener.server_address[1]}"
        listener.shutdown()


@pytest.fixture
def output(tmp_path, server):
    """`output(*arguments, VARIABLE=value)` checks what a command prints, and returns it."""

    def run(*arguments, **variables):
        env = os.environ | {"KEYPACT_ENDPOINTS": server, "KEYPACT_LOG": "trace"} | variables
        done = keypact(*arguments, check=False, cwd=tmp_path, env=env, stdin=subprocess.DEVNULL)
        text = done.stdout + done.stderr
        assert text and MARK not in text.lower(), f"{arguments} {variables}: {text}"
        return text

    return run


@pytest.mark.parametrize("password", PASSWORDS)
@pytest.mark.parametrize("form", ["redis://ada:{}@{}", "ada:{}@{}", "odd://:{}@{}"])
def test_the_password_of_an_address_is_not_repeated(output, server, tmp_path, form, password):
    url = form.format(password, server)
    assert "KEYPACT_PASSWORD" in output("status", "--endpoints", url)
    output("status", "--json", KEYPACT_ENDPOINTS=url)
    output("status", url)
    output("status", "--context", url)
    output("import", url)
    output("restore", "--check", url)
    output("init", "--nodes", url, "--out", "new")
    output("serve", "--dir", "new", "--join", url)
    output("serve", "--dir", "new", KEYPACT_READS=url)
    (tmp_path / "keypact.toml").write_text(f"dir = 'new'\nbootstrap = {json.dumps(url)}\n")
    assert "keypact.toml:2" in output("serve", "--config", "keypact.toml")


def test_a_saved_address_is_listed_without_its_password(output, server, contexts_file):
    contexts_file.parent.mkdir()
    contexts_file.write_text(f"[contexts.old]\nendpoints = ['redis://ada:Zq1@{server}']\n")
    rows = json.loads(output("context", "list", "--json").splitlines()[0])
    assert rows[0]["endpoints"] == [f"redis://ada:***@{server}"]


def test_a_password_that_a_server_repeats_is_hidden(output, server, tmp_path):
    (tmp_path / "password").write_text("Zq1\n")
    repeated = [
        output("status", "--password", "Zq1"),
        output("node", "list", "--json", KEYPACT_PASSWORD="Zq1"),
        output("keyspace", "list", "--password-file", "password"),
        output("export", "--promote", f"redis://:Zq%31@{server}"),
        output("export", "--promote", server, KEYPACT_REDIS_PASSWORD="Zq1"),
    ]
    assert all("'***'" in text for text in repeated), repeated


def test_a_secret_in_the_place_of_its_file_is_hidden(output, tmp_path):
    key = "-----BEGIN PRIVATE KEY-----\nZq1Zq2Zq3//Zq4Zq5Zq6\n-----END PRIVATE KEY-----"
    output("status", "--password-file", "Zq1-Zq2-Zq3")
    assert "cannot read" in output(
        "serve", "--dir", tmp_path / "data", "--bootstrap", KEYPACT_PASSWORD_FILE="Zq1-Zq2-Zq3"
    )
    output("status", "--cacert", f"x{key}")
    output("serve", "--dir", "new", KEYPACT_PASSWORD_FILE=key)
    output("restore", "--check", ".", "--identity", "AGE-SECRET-KEY-1ZQ1ZQ2")


def test_the_address_of_a_store_is_named_without_its_password(output, server):
    url = f"http://ada:{PASSWORDS[1]}@{server}"
    keys = {"AWS_ACCESS_KEY_ID": "id", "AWS_SECRET_ACCESS_KEY": "Zq1-Zq2-Zq3"}
    output("restore", "--check", "s3://bucket/x", "--s3-endpoint", url.replace("http", "odd"), **keys)
    output("restore", "--check", "s3://ada:Zq1/Zq2@bucket//x//", "--s3-endpoint", f"http://{server}", **keys)
    output("serve", "--dir", "new", "--catalog", url.replace("http", "etcd"))


def test_the_help_shows_no_variable(output):
    assert "KEYPACT_REDIS_PASSWORD" in output("import", "--help", KEYPACT_REDIS_PASSWORD="Zq1")


def test_the_log_hides_the_password_of_a_url(make_cluster):
    node = make_cluster(1, env={"KEYPACT_LOG": "redis://ada:Zq1@db"}).nodes[0]
    wait_for(lambda: "redis://ada:***@db" in node.log(), "the warning")
    assert MARK not in node.log().lower()


def commands(*path):
    """Each command with its help."""
    text = keypact(*path, "--help").stdout
    listed = re.search(r"^Commands:\n((?: .*\n)+)", text, re.MULTILINE)
    names = re.findall(r"^  (\S+)", listed[1], re.MULTILINE) if listed else []
    for name in sorted(set(names) - LONG_RUNNING - {"help"}):
        yield from commands(*path, name)
    if not names:
        yield path, text


@pytest.mark.long
@pytest.mark.timeout(900)
def test_no_flag_of_any_command_repeats_the_password_of_a_url(network, server, tmp_path):
    """Its network has nothing but the server above, whatever a flag makes a command connect to."""
    url = f"redis://ada:{PASSWORDS[1]}@{server}"
    lines = []
    for path, text in commands():
        usage = re.search(r"^Usage: (.*)", text, re.MULTILINE)[1]
        required = [url if word[0] == "<" else word for word in usage.split() if word[0] in "<-"]
        flags = re.findall(r"^ +(?:-\w, )?(--[\w-]+)[ \[=]+<", text, re.MULTILINE)
        lines += [[*path, *required, *extra] for extra in [[], [url], *([f"{flag}={url}"] for flag in flags)]]

    def output(number, line):
        directory = tmp_path / str(number)
        directory.mkdir()
        env = os.environ | {"KEYPACT_ENDPOINTS": server}
        options = {"cwd": directory, "env": env, "stdin": subprocess.DEVNULL, "capture_output": True, "timeout": 5}
        try:
            done = subprocess.run([BINARY, *line], **options)
        except subprocess.TimeoutExpired as unfinished:
            done = unfinished
        return ((done.stdout or b"") + (done.stderr or b"")).decode()

    with ThreadPoolExecutor(2) as pool:
        texts = list(pool.map(output, range(len(lines)), lines))
    assert [(line, text) for line, text in zip(lines, texts, strict=True) if MARK in text.lower()] == []
    assert sum("***" in text for text in texts) > 200
