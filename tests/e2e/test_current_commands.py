"""The data commands and options that came after Redis 7.0, through real nodes. `crates/data` compares their details."""

import pytest
from harness import Error, wait_for
from reference_servers import REDIS_8, VALKEY, reference_server
from sample_data import create_keyspaces, run
from test_sessions import block

FUTURE_MS = 4_000_000_000_000
# `a:`, `chain:` and `lf:` are in different keyspaces.
CALLS = {
    REDIS_8: f"""MSETEX 3 a:s 1 chain:s 2 lf:s 3 XX; MSETEX 3 a:s 1 chain:s 2 lf:s 3 NX PXAT {FUTURE_MS}
    ; MSETEX 2 chain:s 9 a:new 9 NX; MSETEX 2 chain:s 9 a:new 9 XX; MSETEX 3 a:s 4 lf:s 5 a:s 6 XX KEEPTTL
    ; MSETEX 2 a:s 0 lf:s 0 EX 0; MSETEX 2 a:s 0 lf:s 0 GET; MSETEX 3 a:s 0 lf:s 0; MSETEX 2 a:t ab chain:s cd
    ; MGET a:s chain:s lf:s a:new; PEXPIRETIME lf:s; PEXPIRETIME chain:s
    ; BITOP DIFF lf:bits a:t chain:s; GET lf:bits; BITOP ONE lf:bits a:t chain:s a:s; GET lf:bits
    ; SET a:s 7 IFEQ 6 GET; SET a:s 8 IFEQ 6; INCREX a:s BYINT 5 UBOUND 9 SATURATE; DIGEST a:s; DELEX a:s IFNE 0
    ; ZADD a:z 0.1 m 2 n; ZADD chain:z 0.2 m; ZUNION 2 a:z chain:z WITHSCORES; ZMPOP 2 lf:none chain:z MIN
    ; ZUNIONSTORE lf:z 3 a:z chain:z a:z AGGREGATE COUNT; ZRANK lf:z n WITHSCORE
    ; XADD a:x 1 f v; XADD a:x 2 f v; XADD lf:x 3 f v; XREAD STREAMS a:x chain:none lf:x + + 0
    ; XGROUP CREATE a:x g 0; XGROUP CREATE lf:x g 0; XREADGROUP GROUP g c CLAIM 9000000 STREAMS a:x lf:x > >
    ; XNACK a:x g FATAL IDS 1 1; XPENDING a:x g; XACKDEL a:x g ACKED IDS 2 2 5; XDELEX lf:x DELREF IDS 1 3
    ; XPENDING lf:x g""",
    VALKEY: """GEOADD a:g 13.36 38.11 in 25 37.5 out; GEOSEARCHSTORE lf:g a:g BYPOLYGON 3 10 30 20 30 15 45
    ; ZSCAN lf:g 0 NOSCORES; SET chain:lock me; DELIFEQ chain:lock you; DELIFEQ chain:lock me""",
}


@pytest.fixture(scope="module")
def nodes(shared_cluster):
    create_keyspaces(shared_cluster.leader())
    return shared_cluster.nodes


def in_transaction(connection, words):
    assert (connection("MULTI"), connection(*words)) == ("OK", "QUEUED")
    (reply,) = connection("EXEC")
    return reply


@pytest.mark.parametrize("program", CALLS)
def test_calls_across_partitions_and_in_transactions_and_scripts(nodes, program, tmp_path):
    calls = [line.split() for line in CALLS[program].split(";")]
    in_one_partition = [[word.replace(":", "-") for word in words] for words in calls]
    forms = [
        (calls, lambda connection, words: connection(*words)),
        (calls, in_transaction),
        (in_one_partition, lambda connection, words: connection("EVAL", "return redis.pcall(unpack(ARGV))", 0, *words)),
    ]
    with reference_server(program, tmp_path) as reference:
        for node, (lines, call) in zip(nodes, forms, strict=True):
            with node.connect() as c:
                assert c("FLUSHALL") == reference("FLUSHALL")
                for words in lines:
                    assert call(c, words) == call(reference, words), words


def test_a_blocked_reader_gets_the_last_an_idle_or_a_released_entry(nodes):
    entry = [b"1-0", [b"f", b"v"]]
    for node in nodes:
        key = f"queue{node.id}"
        with node.connect() as c, node.connect() as other:
            run(other, f"XGROUP CREATE {key} g 0 MKSTREAM")
            assert c("XREADGROUP", "GROUP", "g", "new", "BLOCK", 1, "STREAMS", key, ">") is None
            [consumer] = c("XINFO", "CONSUMERS", key, "g")
            assert (consumer[1], consumer[6:]) == (b"new", [b"inactive", -1])
            block(node, c, f"XREAD BLOCK 0 STREAMS {key} +")
            run(other, f"XADD {key} 1 f v", f"XREADGROUP GROUP g first STREAMS {key} >")
            assert c.read() == [[key.encode(), [entry]]]
            # No write announces that the entry has become idle.
            [[_, [[*found, idle_ms, deliveries]]]] = c(
                *f"XREADGROUP GROUP g c BLOCK 0 CLAIM 100 STREAMS {key} >".split()
            )
            assert (found, deliveries) == (entry, 1) and idle_ms >= 100
            block(node, c, f"XREADGROUP GROUP g c BLOCK 0 CLAIM 9000000 STREAMS {key} >")
            assert other("XNACK", key, "g", "SILENT", "IDS", 1, 1) == 1
            [[_, [[*found, _, deliveries]]]] = c.read()
            assert (found, deliveries) == (entry, 1)


def test_gossip_serves_the_forms_without_a_condition(nodes):
    with nodes[0].connect() as c:
        writes = f"MSETEX 2 gossip:{{k}}a 1 gossip:{{k}}b x PXAT {FUTURE_MS}", "INCREX gossip:{k}a BYINT 4"
        assert run(c, *writes, "PEXPIRETIME gossip:{k}a", "DELEX gossip:{k}b") == [1, [5, 4], FUTURE_MS, 1]
        for line in "SET K 1 IFEQ 5", "DELEX K IFEQ 5", "DELIFEQ K 5", "MSETEX 1 K 1 XX", "INCREX K UBOUND 9":
            reply = c(*line.replace(" K ", " gossip:{k}a ").split())
            assert isinstance(reply, Error) and reply.startswith("UNSUPPORTED"), line
    for node in nodes:
        wait_for(lambda node=node: node("MGET", "gossip:{k}a", "gossip:{k}b") == [b"5", None], "the writes to spread")


def test_producers_and_released_entries_survive_a_failover_and_a_backup(cluster, node, tmp_path):
    leader, add = cluster.leader(), "XADD x IDMP producer message * f v"
    with leader.connect() as c:
        run(c, "XGROUP CREATE x g 0 MKSTREAM", "XCFGSET x IDMP-DURATION 9000", "XADD x 1 f v", "XADD x 2 f v")
        added = run(c, "XREADGROUP GROUP g c STREAMS x >", "XNACK x g FAIL IDS 2 2 1", add)[-1]
    leader.cli("verify")
    leader.cli("backup", tmp_path)
    node.cli("restore", tmp_path)
    leader.kill()
    for server in cluster.leader(), node:
        with server.connect() as c:
            repeated, [[_, entries]] = run(c, add, "XREADGROUP GROUP g d CLAIM 9000000 STREAMS x >")
            assert repeated == added and [entry[0] for entry in entries] == [b"2-0", b"1-0", added]
