// The overview and metrics pages.

import { changesCard } from "./activity.js";
import { conditionCard } from "./conditions.js";
import { html, tiles } from "./dom.js";
import { feedCards } from "./feeds.js";
import { compact, count, microseconds } from "./format.js";
import { current } from "./health.js";
import { keyspaceList } from "./keyspace.js";
import { cachePlots } from "./memory.js";
import { nodeList, resourcePlots } from "./node.js";
import { historyNote, plot, windowTabs } from "./plot.js";
import { commandTile, hitTile, latencyTile, RECENT, sum } from "./recent.js";
import { readerCard, regionCard } from "./regions.js";
import { read } from "./store.js";

/** @param {Cluster} cluster */
function summary(cluster) {
  // A gateway has no data and no vote.
  const nodes = cluster.nodes.filter((node) => !node.gateway);
  const live = nodes.filter((node) => node.alive).length;
  const samples = cluster.nodes.flatMap((node) => current(cluster, node) ?? []);
  const [moves, inDoubt] = [read("moves"), read("transactions")].map(({ value, error }) => (error ? undefined : value?.length));
  const health = read("health").error ? undefined : read("health").value;
  /** The total includes the catalog and the system keyspaces. @param {number | undefined} part */
  const share = (part) => (part ? `${count(part)} of ${count(health?.partitions)}` : count(part));
  /** @type {Tile[]} */
  const passing = [];
  if (moves) passing.push(["Moves", count(moves)]);
  if (inDoubt) passing.push(["Transactions in doubt", count(inDoubt), "warn"]);
  return tiles([
    ["Live nodes", `${live} of ${nodes.length}`, nodes.every(({ alive, edge }) => alive || edge) ? "good" : "bad"],
    commandTile(cluster), latencyTile(cluster), hitTile(cluster), ["Clients", count(sum(samples.map((sample) => sample.connections)))],
    ["Unavailable", share(health?.unavailable_partitions), health?.unavailable_partitions ? "bad" : undefined],
    ["Under-replicated", share(health?.under_replicated_partitions), health?.under_replicated_partitions ? "warn" : undefined],
    ...passing,
  ]);
}

/** @param {Cluster} cluster */
function mainPlots(cluster) {
  return [
    plot(cluster, "Throughput", "commands a second", (sample) => sample.commands_per_second, compact),
    plot(cluster, "Latency", "99th percentile", (sample) => sample.p99_us, microseconds),
    plot(cluster, "Replication lag", "log entries, of live replicas", (sample) => sample.lag, compact),
  ];
}

/** @param {Cluster} cluster @returns {Child} */
export function overviewPage(cluster) {
  return [
    html("h1", {}, "Overview", html("small", {}, `rates cover the ${RECENT}`), windowTabs()), summary(cluster), conditionCard(() => true),
    changesCard(), historyNote(cluster), html("div", { class: "grid" }, mainPlots(cluster)), regionCard(cluster), nodeList(cluster),
    keyspaceList(), readerCard(cluster, read("keyspaces").value ?? []), feedCards(cluster),
  ];
}

/** @param {Cluster} cluster @returns {Child} */
export function metricsPage(cluster) {
  return [html("h1", {}, "Metrics", windowTabs()), historyNote(cluster), html("div", { class: "grid" }, mainPlots(cluster),
    plot(cluster, "Errors", "replies a second", (sample) => sample.errors_per_second, compact),
    plot(cluster, "Median latency", "50th percentile", (sample) => sample.p50_us, microseconds),
    plot(cluster, "Leaders", "partitions led", (sample) => sample.leaders, compact),
    plot(cluster, "Clients", "connections", (sample) => sample.connections, compact),
    plot(cluster, "Keys", "in local replicas", (sample) => sample.keys, compact),
    plot(cluster, "Expiries", "keys a second", ({ cache }) => cache?.expired_per_second ?? null, compact),
    cachePlots(cluster), resourcePlots(cluster))];
}
