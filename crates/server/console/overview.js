// The overview and metrics pages.

import { badge, card, html, nodeLabel, table, tiles } from "./dom.js";
import { bytes, compact, count, duration, microseconds } from "./format.js";
import { current, nodeHealth } from "./health.js";
import { keyspaceList } from "./keyspace.js";
import { plot, windowTabs } from "./plot.js";
import { read } from "./store.js";

/** @param {Cluster} cluster */
function summary(cluster) {
  const live = cluster.nodes.filter((node) => node.alive).length;
  const samples = cluster.nodes.flatMap((node) => current(cluster, node) ?? []);
  const latencies = samples.flatMap((sample) => sample.p99_us ?? []);
  const [moves, inDoubt] = [read("moves"), read("transactions")].map(({ value, error }) => (error ? undefined : value?.length));
  return tiles([
    ["Live nodes", `${live} of ${cluster.nodes.length}`, live === cluster.nodes.length ? "good" : "bad"],
    ["Commands a second", count(samples.reduce((sum, sample) => sum + sample.commands_per_second, 0))],
    ["p99, slowest node", microseconds(latencies.length > 0 ? Math.max(...latencies) : null)],
    ["Partitions", count(read("keyspaces").value?.reduce((sum, keyspace) => sum + keyspace.partitions, 0))],
    ["Moves", count(moves)],
    ["Transactions in doubt", count(inDoubt), inDoubt ? "warn" : undefined],
  ]);
}

/** @param {Cluster} cluster */
function nodeList(cluster) {
  const placements = read("nodes").value ?? [];
  const headings = ["Node", "Status", "Address", "#Uptime", "#Replicas", "#Leaders", "#Keys", "#Data", "#Memory", "#Clients"];
  const downFirst = cluster.nodes.toSorted((a, b) => Number(a.alive) - Number(b.alive));
  return card("Nodes", `as seen by n${cluster.node}`, table("nodes", headings, downFirst, (node) => {
    const [sample, placement] = [current(cluster, node), placements.find((each) => each.node === node.id)];
    return [
      nodeLabel(node.id, placement?.zone),
      [badge(nodeHealth(cluster, node)), placement?.drained && badge({ tone: "plain", label: "drained" }), html("small", {}, sample?.not_ready)],
      html("code", {}, node.address), duration(sample?.uptime_s), count(sample?.replicas), count(sample?.leaders), count(sample?.keys),
      bytes(sample?.data_bytes), bytes(sample?.resident_bytes), count(sample?.connections),
    ];
  }, "No nodes."));
}

/** @param {Cluster} cluster */
function mainPlots(cluster) {
  return [
    plot(cluster, "Throughput", "commands a second", (sample) => sample.commands_per_second, compact),
    plot(cluster, "Latency", "99th percentile", (sample) => sample.p99_us, microseconds),
    plot(cluster, "Replication lag", "log entries", (sample) => sample.lag, compact),
  ];
}

/** @param {Cluster} cluster @returns {Child} */
export function overviewPage(cluster) {
  return [html("h1", {}, "Overview", windowTabs()), summary(cluster), html("div", { class: "grid" }, mainPlots(cluster)), nodeList(cluster), keyspaceList()];
}

/** @param {Cluster} cluster @returns {Child} */
export function metricsPage(cluster) {
  return [html("h1", {}, "Metrics", windowTabs()), html("div", { class: "grid" }, mainPlots(cluster),
    plot(cluster, "Errors", "replies a second", (sample) => sample.errors_per_second, compact),
    plot(cluster, "Median latency", "50th percentile", (sample) => sample.p50_us, microseconds),
    plot(cluster, "Leaders", "partitions led", (sample) => sample.leaders, compact),
    plot(cluster, "Clients", "connections", (sample) => sample.connections, compact),
    plot(cluster, "Keys", "in local replicas", (sample) => sample.keys, compact),
    plot(cluster, "Memory", "resident, MiB", (sample) => sample.resident_bytes && sample.resident_bytes / 2 ** 20, count))];
}
