"""The programs in examples/."""

import subprocess
import sys

from harness import ROOT
from test_rust_client import EXAMPLES


def python(name):
    return [sys.executable, ROOT / f"examples/{name}.py"]


def run(*command):
    return subprocess.check_output([str(word) for word in command], text=True, timeout=120).splitlines()


def test_transfer_funds_across_partitions_and_languages(shared_cluster):
    node = shared_cluster.nodes[0]
    assert node("KEYSPACE", "CREATE", "account", "PARTITIONS", 16) == "OK"
    assert node("EVAL", "return 1", 2, "account:ann", "account:ben").startswith("CROSSSLOT")
    rust, script = [EXAMPLES / "transfer", f"{node.host}:{node.port}"], [*python("transfer_funds"), node.port]
    assert run(*rust, "a") == run(*script, "a") == ["ann has 70, ben has 130"] * 2
    assert run(*script, "b") == run(*rust, "b") == ["ann has 40, ben has 160"] * 2
    assert node("MGET", "account:ann", "account:ben") == [b"40", b"160"]


def test_outbox_across_keyspaces(shared_cluster):
    node = shared_cluster.nodes[0]
    assert node("KEYSPACE", "CREATE", "events") == "OK"
    for number in (1, 2):
        assert run(*python("outbox"), node.port) == [f"order:{number} placed: kettle"]


def test_product_search(shared_cluster):
    lines = run(*python("product_search"), *(node.port for node in shared_cluster.nodes[:2]))
    assert [line.split(" finds ")[1] for line in lines] == ["Road runs guide", "Hiking boots"]


def test_leader_election(shared_cluster):
    assert run(*python("leader_election"), shared_cluster.nodes[0].port) == [
        "ann leads with token 1",
        "ben leads with token 2",
        "ben's write is accepted",
        "ann's write is refused",
    ]


def test_causal_chat(shared_cluster):
    for _ in range(2):
        lines = run(*python("causal_chat"), *(node.port for node in shared_cluster.nodes))
        assert lines == ["ann: lunch?", "ben: yes", "ben: at noon"]


def test_shopping_list_across_a_partition(network, make_cluster):
    nodes, seen = make_cluster(network=network).nodes, []
    urls = [f"redis://:{node.password}@{node.host}:{node.port}" for node in nodes[:2]]
    command = ["timeout", "120", *python("shopping_list"), *urls]
    actions = {"Cut": lambda: network.partition(nodes[:1], nodes[1:]), "Restore": network.heal}
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as child:
        for line in child.stdout:
            if action := actions.get(line.split()[0]):
                action()
                print(file=child.stdin, flush=True)
            else:
                seen.append(line.strip())
    assert seen == ["both see eggs milk", "ann sees bread eggs milk", "ben sees tea", "both see bread milk tea"]
