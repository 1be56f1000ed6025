// The list of nodes, and the page of one.

import { eventCard } from "./activity.js";
import { conditionCard } from "./conditions.js";
import { badge, card, html, keyspaceLink, loaded, nodeLink, note, table, tiles } from "./dom.js";
import { bytes, compact, count, duration, microseconds, percent, UNKNOWN } from "./format.js";
import { current, nodeHealth, partitionHealth } from "./health.js";
import { historyNote, plot, windowTabs } from "./plot.js";
import { commandTile, hitTile } from "./recent.js";
import { byRegion, hasRegions } from "./regions.js";
import { read } from "./store.js";

/** @param {number} id */
const placementOf = (id) => read("nodes").value?.find((each) => each.node === id);

/** @param {Cluster} cluster @param {Member} node @returns {Child} */
function badges(cluster, node) {
  const marks = [node.edge && "edge", node.gateway && "gateway", placementOf(node.id)?.drained && "drained"];
  return [badge(nodeHealth(cluster, node)), marks.map((label) => label && badge({ tone: "plain", label }))];
}

/** A trial with all nodes on one machine has nothing to group. @param {Cluster} cluster */
function sharesHosts(cluster) {
  const nodes = cluster.nodes.filter((node) => !node.gateway && node.host);
  const hosts = new Set(nodes.map((node) => node.host)).size;
  return nodes.some((node) => node.core) || (hosts > 1 && hosts < nodes.length);
}

/** @param {Member} a @param {Member} b */
const byHost = (a, b) => a.host.localeCompare(b.host, "en", { numeric: true }) || (a.core ?? 0) - (b.core ?? 0);

/** @param {Cluster} cluster */
export function nodeList(cluster) {
  const headings = ["Node", "Status", "Address", "#Uptime", "#Replicas", "#Leaders", "#Keys", "#Data", "#Memory", "#Disk free", "#CPU", "#Clients"];
  const isGrouped = hasRegions(cluster);
  const isByHost = sharesHosts(cluster);
  const sorted = cluster.nodes.toSorted((a, b) => byRegion(a, b) || (isByHost ? byHost(a, b) : Number(a.alive) - Number(b.alive)));
  const groups = [...(isGrouped ? ["Region"] : []), ...(isByHost ? ["Host"] : [])];
  return card("Nodes", `as seen by n${cluster.node}`, table("nodes", [...groups, ...headings], sorted, (node) => {
    const sample = current(cluster, node);
    return [
      ...(isGrouped ? [node.region || UNKNOWN] : []),
      ...(isByHost ? [node.core ? `${node.host}, core ${node.core}` : node.host] : []),
      nodeLink(node.id, placementOf(node.id)?.zone), badges(cluster, node), html("code", {}, node.address), duration(sample?.uptime_s),
      count(sample?.replicas), count(sample?.leaders), count(sample?.keys), bytes(sample?.data_bytes), bytes(sample?.resident_bytes),
      bytes(sample?.resources?.disk_available_bytes), percent(sample?.resources?.cpu_percent), count(sample?.connections),
    ];
  }, "No nodes."));
}

/** @param {Cluster} cluster */
export function resourcePlots(cluster) {
  return [
    plot(cluster, "CPU", "of one core", (sample) => sample.resources?.cpu_percent ?? null, percent),
    plot(cluster, "Memory", "resident, MiB", (sample) => sample.resident_bytes && sample.resident_bytes / 2 ** 20, count),
    plot(cluster, "Disk", "used, of the data directory's file system", diskUsed, percent),
  ];
}

/** In percent. @param {Sample} sample */
function diskUsed({ resources }) {
  return resources?.disk_total_bytes ? 100 * (1 - (resources.disk_available_bytes ?? 0) / resources.disk_total_bytes) : null;
}

/** @param {number} id */
function replicaCard(id) {
  const headings = ["Keyspace", "#Partition", "Partition status", "Role", "State", "#Lag", "#Keys"];
  return card("Replicas", "", loaded(read("keyspaces"), (keyspaces) => {
    const infos = keyspaces.map(({ name }) => read("info", name));
    const rows = infos.flatMap(({ value: keyspace }) => keyspace?.layout.flatMap((partition) =>
      partition.replicas.filter(({ node }) => node === id).map((replica) => ({ keyspace, partition, replica }))) ?? []);
    return table("replicas", headings, rows, ({ keyspace, partition, replica }) => [
      keyspaceLink(keyspace.name), partition.partition, badge(partitionHealth(keyspace, partition)), replica.role, replica.state,
      count(replica.lag), count(replica.keys),
    ], infos.every(({ value }) => value) ? "This node holds no replica." : "Loading…");
  }));
}

/** @param {Cluster} cluster @param {string} name @returns {Child} */
export function nodePage(cluster, name) {
  const node = cluster.nodes.find(({ id }) => String(id) === name);
  if (!node) return [html("h1", {}, `Node ${name}`), note("The cluster has no such node.")];
  const [sample, alone] = [current(cluster, node), { ...cluster, nodes: [node] }];
  const resources = sample?.resources;
  return [
    html("h1", {}, `Node ${node.id}`, badges(cluster, node), html("code", {}, node.address),
      html("small", {}, [node.region, placementOf(node.id)?.zone].filter(Boolean).join(" / ")), windowTabs()),
    tiles([
      ["Uptime", duration(sample?.uptime_s)], ["CPU", percent(resources?.cpu_percent)], ["Resident memory", bytes(sample?.resident_bytes)],
      [resources?.maxmemory_bytes ? `Data, of ${bytes(resources.maxmemory_bytes)}` : "Data", bytes(sample?.data_bytes)],
      [resources?.disk_total_bytes ? `Disk free, of ${bytes(resources.disk_total_bytes)}` : "Disk free", bytes(resources?.disk_available_bytes)],
      ["Disk reserve", bytes(resources?.disk_reserve_bytes)],
    ]),
    tiles([
      commandTile(alone), hitTile(alone), ["Clients", count(sample?.connections)],
      ["Leads", sample ? `${count(sample.leaders)} of ${count(sample.replicas)}` : UNKNOWN],
      [resources?.jobs_waiting ? `Jobs running, ${count(resources.jobs_waiting)} waiting` : "Jobs running", count(resources?.jobs_running)],
      ["Longest turn", microseconds(resources?.longest_turn_us)],
    ]),
    conditionCard((condition) => condition.node === node.id), historyNote(alone),
    html("div", { class: "grid" }, resourcePlots(alone),
      plot(alone, "Throughput", "commands a second", (each) => each.commands_per_second, compact),
      plot(alone, "Latency", "99th percentile", (each) => each.p99_us, microseconds),
      plot(alone, "Replication lag", "log entries, of live replicas", (each) => each.lag, compact)),
    replicaCard(node.id), eventCard(alone),
  ];
}
