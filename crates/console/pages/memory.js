// Hit rate, evictions, memory against its limits, and the requests that hold it.

import { card, html, keyspaceLink, loaded, meter, missingNodes, nodeLink, note, table, tiles } from "./dom.js";
import { bytes, compact, count, milliseconds, percent, perSecond, UNKNOWN } from "./format.js";
import { current } from "./health.js";
import { historyNote, plot, windowTabs } from "./plot.js";
import { hitRate, hitTile, named, rate, RECENT, recentHitRate, sum } from "./recent.js";
import { read } from "./store.js";

/** From this share of a limit on, its meter warns. */
const HIGH = 0.9;

/** @param {number | null | undefined} used @param {number | undefined} limit @param {boolean} evicts @returns {Child[]} */
function usage(used, limit, evicts = false) {
  if (typeof used !== "number") return [UNKNOWN, limit ? bytes(limit) : UNKNOWN, UNKNOWN];
  // A cache is meant to be full.
  return [bytes(used), limit ? bytes(limit) : "none", limit ? meter(used, limit, !evicts && used >= HIGH * limit ? "warn" : undefined) : UNKNOWN];
}

/** @param {Cluster} cluster */
export function cachePlots(cluster) {
  return [
    plot(cluster, "Hit rate", "of reads", ({ cache }) => hitRate(cache?.hits_per_second, cache?.misses_per_second), percent),
    plot(cluster, "Evictions", "keys a second", ({ cache }) => cache?.evicted_per_second ?? null, compact),
    plot(cluster, "Data", "in local replicas, MiB", (sample) => sample.data_bytes / 2 ** 20, compact),
  ];
}

/** @param {Cluster} cluster */
function nodeCard(cluster) {
  const headings = ["Node", "#Data", "#maxmemory", "Used", "#Process", "#System limit", "Used", "#Hit rate", "#Evictions a second"];
  return card("Memory by node", "data counts every replica", table("nodes", headings, cluster.nodes, (node) => {
    const [sample, alone] = [current(cluster, node), { ...cluster, nodes: [node] }];
    return [
      nodeLink(node.id, node.alive ? "" : node.edge || node.gateway ? "absent" : "down"),
      ...usage(sample?.data_bytes, sample?.resources?.maxmemory_bytes), ...usage(sample?.resident_bytes, sample?.cache?.memory_limit_bytes),
      percent(recentHitRate(alone)), perSecond(rate(alone, ({ cache }) => cache?.evicted_per_second)),
    ];
  }, "No nodes."));
}

/** @type {[keyof MemoryUses, string][]} */
const USES = [
  ["data", "#Data"], ["indexes", "#Indexes"], ["feeds", "#Feeds"], ["logs", "#Logs"], ["clients", "#Clients"], ["jobs", "#Jobs"], ["other", "#Other"],
];

/** @param {Cluster} cluster */
function useCard(cluster) {
  const headings = ["Node", ...USES.map(([, heading]) => heading)];
  return card("Memory by use", "other is the rest of the process", table("uses", headings, cluster.nodes, (node) => {
    const uses = current(cluster, node)?.memory;
    return [nodeLink(node.id, ""), ...USES.map(([name]) => (uses ? bytes(uses[name]) : UNKNOWN))];
  }, "No nodes."));
}

function accountCard() {
  const headings = ["Node", "#One request", "#Held", "#Capacity", "Used", "Held for", "#Waiting", "#Wanted", "#Waits", "#Retries", "#Refusals"];
  return card("Memory of requests", "counts are since each node started", loaded(read("account"), ({ nodes, missing }) => [
    missingNodes(missing),
    table("accounts", headings, Object.entries(nodes), ([node, account]) => {
      const { purposes } = account;
      const holding = purposes.filter(({ held_bytes }) => held_bytes > 0);
      return [
        nodeLink(Number(node), ""), bytes(account.request_limit_bytes),
        ...usage(sum(purposes.map(({ held_bytes }) => held_bytes)), account.capacity_bytes),
        holding.map(({ name, held_bytes }) => `${name} ${bytes(held_bytes)}`).join(", "),
        count(sum(purposes.map(({ waiting }) => waiting))), bytes(sum(purposes.map(({ wanted_bytes }) => wanted_bytes))),
        count(account.waits), count(account.retries), count(account.refusals),
      ];
    }, "No nodes."),
  ]));
}

function requestCard() {
  const headings = ["Node", "State", "Purpose", "Keyspace", "#Memory", "#Waited"];
  return card("Large requests", "each node's largest holders and first waiters", loaded(read("account"), ({ nodes }) => {
    const requests = Object.entries(nodes).flatMap(([node, { holders, waiters }]) => [
      ...holders.map((request) => ({ ...request, node, isWaiting: false })),
      ...waiters.map((request) => ({ ...request, node, isWaiting: true })),
    ]);
    return table("requests", headings, requests, (request) => [
      nodeLink(Number(request.node), ""), request.isWaiting ? "waits" : "holds", request.purpose,
      request.keyspace === null ? UNKNOWN : keyspaceLink(request.keyspace), bytes(request.bytes),
      request.isWaiting ? milliseconds(request.waited_ms) : UNKNOWN,
    ], "No request holds much memory or waits for it.");
  }));
}

function keyspaceCard() {
  const headings = ["Keyspace", "Eviction", "#Size", "#MAXMEMORY", "Used", "#Hit rate", "#Since start", "#Evictions a second", "#Evicted"];
  return card("Memory by keyspace", "size counts one copy", loaded(read("keyspaces"), (keyspaces) => loaded(read("counts"), (counts) => [
    missingNodes(counts.missing),
    table("keyspaces", headings, keyspaces, ({ name, eviction, maxmemory }) => {
      const [recent, lifetime] = [named(counts.recent.keyspaces, name), named(counts.lifetime.keyspaces, name)];
      return [
        keyspaceLink(name), eviction, ...usage(read("info", name).value?.bytes, maxmemory, eviction !== "noeviction"),
        percent(hitRate(recent?.hits, recent?.misses)), percent(hitRate(lifetime?.hits, lifetime?.misses)),
        perSecond(named(counts.per_second.evicted, name)), count(lifetime?.evicted),
      ];
    }, "No keyspaces."),
    keyspaces.some(({ replication }) => replication === "gossip") && note("Gossip keyspaces count no hits or misses."),
  ])));
}

/** @param {Cluster} cluster @returns {Child} */
export function memoryPage(cluster) {
  /** @param {keyof CacheFigures} field */
  const figure = (field) => perSecond(rate(cluster, ({ cache }) => cache?.[field]));
  return [
    html("h1", {}, "Memory", html("small", {}, `rates cover the ${RECENT}`), windowTabs()), historyNote(cluster),
    tiles([
      hitTile(cluster), ["Hits a second", figure("hits_per_second")], ["Misses a second", figure("misses_per_second")],
      ["Evictions a second", figure("evicted_per_second")], ["Expiries a second", figure("expired_per_second")],
    ]),
    html("div", { class: "grid" }, cachePlots(cluster)), keyspaceCard(), nodeCard(cluster), useCard(cluster),
    accountCard(), requestCard(),
  ];
}
