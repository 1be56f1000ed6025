"""The manual's tables of figures: which benchmarks each needs, and how their results become its rows."""

import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from statistics import median

from figure_runs import Failure, Record

# The header, and then the body.
Rows = list[list[str]]

STRINGS = [("SET", 1), ("SET", 16), ("GET", 1), ("GET", 16)]
REPLICATIONS = {"raft": "Raft", "chain": "Chain", "leader-follower": "Leader-follower", "gossip": "Gossip"}
CALIBRATED_POLICIES = {
    "raft": "Raft",
    "chain": "Chain",
    "leader-follower sync": "Leader-follower, `ACKS 1`",
    "leader-follower async": "Leader-follower, `ACKS 0 READS stale`",
    "gossip": "Gossip",
}
CLIENT_LIBRARIES = {"redis-py": "redis-py", "ioredis": "ioredis", "ruby": "redis-rb", "node-redis": "node-redis"}
REGIONS = ["us", "eu", "ap"]


@dataclass(frozen=True)
class Results:
    setup: dict[str, str]
    records: dict[str, list[Record]]

    def row(self, run: str, work: str) -> Record:
        return only([record for record in self.records[run] if record.get("work") == work], f"{work} in {run}")

    def values(self, run: str, work: str) -> list[float]:
        return list(self.row(run, work)["values"])

    def median(self, run: str, work: str) -> float:
        return median(self.values(run, work))

    def select(self, run: str, field: str, **wanted: object) -> Record:
        """The item with the wanted fields, in a list of the one document that a benchmark printed."""
        items = only(self.records[run], run)[field]
        return only([item for item in items if wanted.items() <= item.items()], f"{wanted} in {run}")


def only(records: Sequence[Record], what: str) -> Record:
    if len(records) != 1:
        raise Failure(f"expected one result for {what}, and found {len(records)}")
    return records[0]


def figure(value: float, digits: int = 3) -> str:
    """Rounds to significant digits, because further ones would only show noise."""
    if value == 0:
        return "0"
    decimals = digits - 1 - math.floor(math.log10(abs(float(f"{value:.{digits}g}"))))
    return f"{round(value, decimals):,.{max(decimals, 0)}f}"


def short(value: float) -> str:
    return figure(value, 2)


def ratio(ratios: Sequence[float]) -> str:
    spread = f" ({min(ratios):.2f}–{max(ratios):.2f})" if len(ratios) > 1 else ""
    return f"{median(ratios):.2f}{spread}"


def sides(record: Record) -> list[str]:
    return [figure(record["keypact"]), figure(record["peer"]), ratio(record["ratios"])]


def costs(record: Record) -> list[str]:
    return [f"{short(record[f'keypact_{name}'])}/{short(record[f'peer_{name}'])}" for name in ("cpu_us", "p99_ms")]


def title(command: str, pipeline: int) -> str:
    return f"`{command}`" if pipeline == 1 else f"`{command}` ×{pipeline}"


def command_row(results: Results, run: str, command: str, pipeline: int) -> Record:
    return results.row(run, f"`{command}`, pipeline {pipeline}")


def setup(results: Results) -> Rows:
    return [["Part", "Details"], *map(list, results.setup.items())]


def replicated_rows(results: Results) -> dict[str, Record]:
    rows = {title(*row): command_row(results, "replicated", *row) for row in [*STRINGS, ("EVALSHA", 1)]}
    return rows | {"`SET` at equal guarantees": command_row(results, "equal", "SET", 1)}


def valkey(results: Results) -> Rows:
    body = [[work, *sides(record), *costs(record)] for work, record in replicated_rows(results).items()]
    return [["Work", "Keypact", "Valkey", "Ratio", "CPU, µs", "p99, ms"], *body]


def tls(results: Results) -> Rows:
    rows = [["Work", "Keypact", "Valkey", "Ratio"]]
    for command, pipeline in STRINGS:
        record = results.row("tls", f"`{command}`, pipeline {pipeline}, beside Valkey")
        rows.append([title(command, pipeline), *sides(record)])
    return rows


def headlines(results: Results) -> Rows:
    """The README's part of the table `valkey`. It gives one rate for `SET`, with both of its ratios."""
    rows = replicated_rows(results)
    cells = {work: [figure(record["keypact"]), f"{median(record['ratios']):.2f}"] for work, record in rows.items()}
    cells["`SET`"][1] += f"; at equal guarantees {cells.pop('`SET` at equal guarantees')[1]}"
    body = [[work.replace(" ×", ", pipeline "), *figures] for work, figures in cells.items()]
    return [["Work", "Requests a second", "Ratio to Valkey"], *body]


def one_node(results: Results) -> Rows:
    commands = [*STRINGS, ("HSET", 16), ("LPUSH", 16), ("ZADD", 16), ("XADD", 16), ("EVALSHA", 1)]
    body = [[title(*row), *sides(command_row(results, "synced", *row))] for row in commands]
    jobs = ["BullMQ jobs", *sides(results.row("bullmq", "BullMQ jobs"))]
    return [["Work", "Keypact", "Valkey", "Ratio"], *body, jobs]


def empty_node(results: Results) -> Rows:
    rows = [["Figure", "Keypact", "Valkey", "Ratio"]]
    for record in results.records["footprint"]:
        name = record["work"][0].upper() + record["work"][1:]
        # Valkey stores nothing until it stops.
        compared = ratio(record["ratios"]) if record["ratios"] else ""
        rows.append([name, figure(record["keypact"]), figure(record["peer"]), compared])
    return rows


def other_systems(results: Results) -> Rows:
    rows = [["Work", "Beside", "Keypact", "Other", "Ratio"]]
    for op, work in ("set", "Writes"), ("get-lease", "Linearizable reads"):
        for clients, who in (1, "one client"), (64, "64 clients"):
            row = results.select("etcd", "rows", op=op, clients=clients)
            ratios = [ours / theirs for ours, theirs in row["each_round"]]
            rows.append([f"{work}, {who}", "etcd", figure(row["ours"]), figure(row["theirs"]), ratio(ratios)])
    transfers = results.row("transactions", "transfers a second, 32 clients")
    rows.append(["Transfers between two partitions", "PostgreSQL", *sides(transfers)])
    for window in 1, 32:
        messages = results.row("topics", f"total order, 32 publishers, {window} in flight each")
        rows.append([f"Ordered messages, {window} in flight per publisher", "NATS", *sides(messages)])
    return rows


def calibrated(results: Results, policy: str, measure: str, field: str) -> list[float]:
    """A field's value in each calibration."""
    rows = (row for record in results.records["calibration"] for row in record["rows"])
    return [row[field] for row in rows if (row["replication"], row["figure"]) == (policy, measure)]


def replication(results: Results) -> Rows:
    rows = [["Replication", "Requests a second", "`GET`, ms", "`SET`, ms"]]
    for policy, name in CALIBRATED_POLICIES.items():
        rates, read_ms, write_ms = (
            calibrated(results, policy, measure, "measured") for measure in ("ops/s", "read p50 ms", "write p50 ms")
        )
        rate = f"{figure(median(rates))} ({figure(min(rates))}–{figure(max(rates))})"
        rows.append([name, rate, short(median(read_ms)), short(median(write_ms))])
    return rows


def simulator(results: Results) -> Rows:
    rows = [["Figure", "With the built-in costs", "With fitted costs"]]
    for measure, name in ("ops/s", "Throughput"), ("read p50 ms", "Read latency"), ("write p50 ms", "Write latency"):
        errors = (
            [median(calibrated(results, policy, measure, field)) for policy in CALIBRATED_POLICIES]
            for field in ("error_percent", "fitted_error_percent")
        )
        rows.append([name, *(f"{min(each):+.0f} % to {max(each):+.0f} %" for each in errors)])
    return rows


def failover(results: Results) -> Rows:
    slow = {policy.split()[0]: row for record in results.records["slow-nodes"] for policy, row in record.items()}
    rows = [["Replication", "The leader dies", "The catalog's leader dies too", "The leader becomes slow"]]
    for policy in "raft", "chain", "leader-follower":
        cases = ("its leader", "its and the catalog's leader")
        gaps_ms = [results.median("failover", f"{policy}, ms without writes after killing {case}") for case in cases]
        seconds = [*(gap / 1000 for gap in gaps_ms), slow[policy]["last write over 100 ms, s"]]
        rows.append([REPLICATIONS[policy], *map(short, seconds)])
    return rows


def clients(results: Results) -> Rows:
    rows = [["Client", "`SIGKILL`", "`SIGSTOP`", "Rolling restart"]]
    for client, name in CLIENT_LIBRARIES.items():
        cells = [
            "not tested"
            if (client, fault) == ("node-redis", "pause")
            else short(max(results.values("sentinels", f"sentinel-{client}, {fault}, s")))
            for fault in ("kill", "pause", "rolling restart")
        ]
        rows.append([name, *cells])
    return rows


def regions(results: Results) -> Rows:
    works = {
        "SET, zone": "`SET`, `SURVIVE zone`",
        "MSET, zone": "`MSET` across six partitions, `SURVIVE zone`",
        "GET, zone": "Stale `GET`, with `READERS eu,ap`",
        "SET, raft": "`SET`, `SURVIVE region`",
        "MSET, raft": "`MSET` across six partitions, `SURVIVE region`",
        "GET, raft": "`GET`, `SURVIVE region`",
        "SET, gossip": "`SET`, gossip",
    }
    rows = [["Work", *(f"From `{region}`" for region in REGIONS)]]
    for work, name in works.items():
        rows.append([name, *(f"{results.row('regions', work)[f'{region}_ms']:.1f}" for region in REGIONS)])
    return rows


def lost_region(results: Results) -> Rows:
    policies = ["raft", "chain", "leader-follower"]
    seconds = [short(max(results.row("regions", f"lose us, {policy}")["seconds"])) for policy in policies]
    return [[REPLICATIONS[policy] for policy in policies], seconds]


def features(results: Results) -> Rows:
    """Each cell is the rate with a feature, divided by the rate without it."""
    rows = [["Feature", *(title(*row) for row in STRINGS)]]
    for name, run in ("64 partitions instead of one", "partitions"), ("TLS", "tls"):
        rows.append([name, *(ratio(command_row(results, run, *row)["ratios"]) for row in STRINGS)])
    for name, run, work in (
        ("`ONCE`, with a new token each time", "once", "`ONCE SET` against `SET`, pipeline {}"),
        ("A full change feed", "feeds", "`SET`, 3 nodes, pipeline {}, feed on against off"),
        ("A search index (`HSET`, one node)", "indexed-writes", "HSET a second, pipeline {}, beside no index"),
    ):
        rows.append([name, *(ratio(results.row(run, work.format(depth))["ratios"]) for depth in (1, 16)), "", ""])
    return rows


def cores(results: Results) -> Rows:
    kinds = ("cluster", "plain")
    gains = (results.select("script-cores", "results", client=kind, cores=2)["gain"] for kind in kinds)
    rows = [
        ["Figure", "Cluster clients", "Plain clients"],
        ["CPU-heavy scripts a second, two cores against one", *(f"{gain:.2f}" for gain in gains)],
    ]
    for command, pipeline in STRINGS:
        work, cells = "pipelined-" * (pipeline > 1) + command.lower(), []
        for kind in kinds:
            own = (results.select("cores", "results", work=work, client=kind, cores=count) for count in (1, 4))
            cells.append("/".join(short(record["cpu_us_per_command"]) for record in own))
        rows.append([f"CPU µs per {title(command, pipeline)}, one core/four", *cells])
    return rows


def memory(results: Results) -> Rows:
    rows = [["Values", "Keypact", "Valkey"]]
    for values in "8-byte strings", "64-byte strings", "hashes of three fields":
        record = results.row("memory", f"{values}, read once")
        rows.append([values.capitalize(), f"{record['keypact']:.0f}", f"{record['peer']:.0f}"])
    return rows


def idle(results: Results) -> Rows:
    rows = [["Replication", "% of a CPU", "MiB"]]
    for policy, name in REPLICATIONS.items():
        work = f"1000 idle {policy} groups, each node's"
        cpu, mib = (max(results.values("idle", f"{work} {unit}")) for unit in ("% of a core", "MiB"))
        rows.append([name, short(cpu), f"{mib:.0f}"])
    return rows


def disk_rates(results: Results) -> Rows:
    rows = [["Work", "Keypact", "Kvrocks", "Ratio"]]
    for run, work, name in (
        ("disk", "get", "`GET` of any key"),
        ("disk", "skewed", "`GET`, nine in ten of a twentieth of the keys"),
        ("disk", "set", "`SET`"),
        ("disk-steady", "overwrites", "Steady overwrites, in batches"),
        ("backlogs", "fill a list", "Items added to a list"),
        ("backlogs", "drain a list", "Items taken from it"),
        ("backlogs", "fill a stream", "Items added to a stream"),
        ("backlogs", "drain a stream", "Items read, acknowledged and trimmed"),
        ("sorted-sets", "ZADD in turn", "`ZADD` to cold sorted sets of 3 MB"),
    ):
        ours, theirs = (results.values(run, f"{work}, {side}, a second") for side in ("Keypact", "Kvrocks"))
        ratios = [a / b for a, b in zip(ours, theirs, strict=True)]
        rows.append([name, figure(median(ours)), figure(median(theirs)), ratio(ratios)])
    return rows


def disk_costs(results: Results) -> Rows:
    rows = [["With 2 GiB of strings", "Keypact", "Kvrocks"]]
    for work, name in (
        ("data directory after the fill, {}, MiB", "Data directory after the fill, MiB"),
        ("data directory under overwrites, {}, MiB", "The same under steady overwrites, MiB"),
        ("bytes written for each byte stored, {}", "Bytes written for each byte stored"),
        ("restart after a kill with 2048 MiB, {}, s", "Restart after a kill, s"),
    ):
        medians = (results.median("disk-steady", work.format(side)) for side in ("Keypact", "Kvrocks"))
        rows.append([name, *map(figure, medians)])
    large_seconds = results.median("disk-large", "restart after a kill with 20480 MiB, Keypact, s")
    return [*rows, ["The same with 20 GiB in as many keys, s", figure(large_seconds), "Not measured"]]


def disk_sizes(results: Results) -> Rows:
    rows = [["The node with 2 GiB of strings", "Figure"]]
    for work, name, unit in (
        ("peak memory, MiB", "Peak resident memory", "MiB"),
        ("counted bytes per cold key", "What a cold key of 14 bytes takes of `maxmemory`", "bytes"),
    ):
        rows.append([name, f"{results.median('disk', work):,.0f} {unit}"])
    return rows


def documents(results: Results) -> Rows:
    rows = [["Work", "Beside", "Keypact", "Other", "Ratio"]]
    for command, pipeline in ("JSON.SET", 1), ("JSON.SET", 16), ("JSON.GET", 1), ("JSON.GET", 16):
        record = results.row("documents", f"{command} a second, pipeline {pipeline}")
        rows.append([f"{title(command, pipeline)} of 1 KiB, a second", "Kvrocks", *sides(record)])
    for work, name, peer in (
        ("tag and range among 100,000, µs", "A tag and a range among 100,000 hashes, µs", "Kvrocks"),
        ("10 nearest of 100,000, µs, beside NumPy", "The 10 nearest of 100,000 vectors, `FLAT`, µs", "NumPy"),
    ):
        rows.append([name, peer, *sides(results.row("documents", work))])
    return rows


def overload(results: Results) -> Rows:
    peak, excess = results.records["overload"]
    normal = figure(peak["peak with 16 connections"])
    return [
        ["Load", "Successes a second", "Refusals a second"],
        ["16 connections that wait for their replies", normal, ""],
        ["Five times that rate, on 9,000 connections", figure(excess["succeeded"]), figure(excess["refused"])],
    ]


def change(results: Results) -> Rows:
    rows = [["Milliseconds", "Before", "During", "After"]]
    for name, work in ("`GET` p99", "`GET` p99"), ("`SET` p99", "`SET` p99"), ("Longest wait", "longest wait"):
        periods = ("before", "during", "after")
        rows.append([name, *(short(results.median("change", f"REPLICATION chain: {work} {at}, ms")) for at in periods)])
    return rows


def operations(results: Results) -> Rows:
    backup = only(results.records["backup"], "backup")
    restart = results.row("restart", "restart with 3,000,000 keys, ms")
    changed = results.median("change", "REPLICATION chain: keys a second")
    imported = results.row("import", "import, RDB file")["keypact"]
    return [
        ["Operation", "Figure"],
        ["Import from an RDB file", f"{figure(imported)} keys a second"],
        ["Change of a keyspace, as below", f"{figure(changed)} keys a second"],
        ["Move of a replica of 256 MiB", f"{short(results.median('move', 'seconds to move 256 MiB'))} s"],
        [
            "Restart of one node with 3,000,000 keys",
            f"{short(restart['keypact'] / 1000)} s; Valkey loads its RDB file in {short(restart['peer'] / 1000)} s",
        ],
        [
            f"Longest lag of a continuous backup, under {figure(backup['sets_per_second'])} `SET`s a second",
            f"{short(backup['highest_lag_ms'] / 1000)} s",
        ],
        [
            f"Its restore: 300,000 keys and {figure(backup['changes'])} changes",
            f"{short(backup['restore_ms'] / 1000)} s",
        ],
    ]


@dataclass(frozen=True)
class Table:
    rows: Callable[[Results], Rows]
    runs: Sequence[str]


TABLES = {
    "setup": Table(setup, []),
    "headlines": Table(headlines, ["replicated", "equal"]),
    "valkey": Table(valkey, ["replicated", "equal"]),
    "tls": Table(tls, ["tls"]),
    "one-node": Table(one_node, ["synced", "bullmq"]),
    "empty-node": Table(empty_node, ["footprint"]),
    "other-systems": Table(other_systems, ["etcd", "transactions", "topics"]),
    "documents": Table(documents, ["documents"]),
    "replication": Table(replication, ["calibration"]),
    "failover": Table(failover, ["failover", "slow-nodes"]),
    "clients": Table(clients, ["sentinels"]),
    "regions": Table(regions, ["regions"]),
    "lost-region": Table(lost_region, ["regions"]),
    "features": Table(features, ["partitions", "tls", "once", "feeds", "indexed-writes"]),
    "simulator": Table(simulator, ["calibration"]),
    "memory": Table(memory, ["memory"]),
    "idle": Table(idle, ["idle"]),
    "cores": Table(cores, ["script-cores", "cores"]),
    "disk-rates": Table(disk_rates, ["disk", "disk-steady", "backlogs", "sorted-sets"]),
    "disk-costs": Table(disk_costs, ["disk-steady", "disk-large"]),
    "disk-sizes": Table(disk_sizes, ["disk"]),
    "overload": Table(overload, ["overload"]),
    "operations": Table(operations, ["import", "change", "move", "restart", "backup"]),
    "change": Table(change, ["change"]),
}
