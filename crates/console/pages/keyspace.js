// The list of keyspaces, and the page of one.

import { changeCard, lossCard } from "./activity.js";
import { conditionCard } from "./conditions.js";
import { badge, card, html, keyspaceLink, linkWith, loaded, nodeLabel, note, parameter, table, tabs, tiles } from "./dom.js";
import { feedCards } from "./feeds.js";
import { bytes, count, heading, microseconds, percent, UNKNOWN } from "./format.js";
import { keyspaceHealth, partitionHealth } from "./health.js";
import { browseLink } from "./keys.js";
import { owner, partitionMap, span } from "./partitions.js";
import { placementFigures, readerCard } from "./regions.js";
import { read } from "./store.js";
import { topology } from "./topology.js";
import { trafficLink } from "./traffic.js";

/** @param {Keyspace} keyspace */
function scope({ prefix, database }) {
  if (database > 0) return `database ${database}`;
  return prefix ? html("code", {}, `${prefix}*`) : "all other keys";
}

export function keyspaceList() {
  const headings = ["Name", "Status", "Holds", "Replication", "Partitioning", "Reads", "#Partitions", "#Replicas", "#Keys", "#Size"];
  return card("Keyspaces", "", loaded(read("keyspaces"), (keyspaces) => table("keyspaces", headings, keyspaces, (keyspace) => {
    const { value: info, error } = read("info", keyspace.name);
    return [
      keyspaceLink(keyspace.name), info && !error ? badge(keyspaceHealth(info)) : UNKNOWN, scope(keyspace), keyspace.replication,
      keyspace.partitioning, keyspace.reads, count(keyspace.partitions), keyspace.replicas, count(info?.keys), bytes(info?.bytes),
    ];
  }, "No keyspaces.")));
}

export function topicCard() {
  return card("Topics", "channels with ordered delivery", loaded(read("topics"), (names) => table("topics", ["Name", "Order", "Channels"], names, (name) => [
    name, read("topic", name).value?.order ?? UNKNOWN, [html("code", {}, name), " and ", html("code", {}, `${name}:*`)],
  ], "No ordered topics.")));
}

/** @param {string} name */
function contract(name) {
  return card("Contract", "", loaded(read("contract", name), (terms) => html("dl", { class: "terms" },
    Object.entries(terms).filter(([term]) => term !== "keyspace" && term !== "replication").map(([term, text]) =>
      [html("dt", {}, heading(term)), html("dd", {}, term === "refused" ? html("code", {}, text.toLowerCase() || "nothing") : text)]))));
}

/** @param {KeyspaceInfo} keyspace */
function partitionTable(keyspace) {
  const show = parameter("show");
  const rows = keyspace.layout.filter((partition) => show !== "unhealthy" || partitionHealth(keyspace, partition).tone !== "good");
  if (show === "largest") rows.sort((a, b) => (b.bytes ?? 0) - (a.bytes ?? 0));
  const headings = ["Partition", "Status", keyspace.partitioning === "range" ? "Range" : "Slots", "Replicas", "#Term", "#Lag", "#Keys", "#Size"];
  return card("Partitions", tabs("show", [["all", "All"], ["largest", "Largest first"], ["unhealthy", "Unhealthy"]]),
    table("page", headings, rows, (partition) => {
      const lags = partition.replicas.flatMap(({ lag }) => lag ?? []);
      return [
        html("a", { href: linkWith({ partition: partition.partition }) }, partition.partition), badge(partitionHealth(keyspace, partition)),
        html("code", {}, span(keyspace, partition)), partition.replicas.map(({ node, role }) => nodeLabel(node, role)),
        count(partition.term), lags.length > 0 ? count(Math.max(...lags)) : UNKNOWN, count(partition.keys), bytes(partition.bytes),
      ];
    }, "All partitions are healthy."));
}

/** @param {KeyspaceInfo} keyspace */
function drawings(keyspace) {
  const selected = keyspace.layout[Number(parameter("partition"))] ?? keyspace.layout[0];
  const owners = keyspace.layout.flatMap((partition) => owner(keyspace, partition) ?? []);
  const nodes = [...new Set(owners)].toSorted((a, b) => a - b);
  return selected && html("div", { class: "grid wide" },
    card("Partition map", `by ${keyspace.replication === "gossip" ? "first replica" : "leader"}; pale: degraded; red: unavailable`,
      partitionMap(keyspace, selected),
      html("p", { class: "legend" }, nodes.map((node) => nodeLabel(node, count(owners.filter((id) => id === node).length))))),
    card("Topology", `partition ${selected.partition}`, topology(keyspace, selected),
      html("p", { class: "legend" }, badge(partitionHealth(keyspace, selected)), " ", html("code", {}, span(keyspace, selected)))));
}

/** @param {Cluster} cluster @param {string} name @returns {Child} */
export function keyspacePage(cluster, name) {
  const info = read("info", name);
  return [
    html("h1", {}, name, info.value && !info.error && badge(keyspaceHealth(info.value))),
    loaded(info, (keyspace) => [
      tiles([
        [keyspace.acks === null ? "Replication" : `Replication, acks ${keyspace.acks}`, keyspace.replication],
        ["Partitions", `${count(keyspace.partitions)} ${keyspace.partitioning}`], ["Reads", keyspace.reads],
        ["Durability", keyspace.durability], ["Keys", count(keyspace.keys)], ["Size", bytes(keyspace.bytes)], ...placementFigures(keyspace),
        ...quotaFigures(keyspace), ...storageFigures(keyspace),
      ]),
      html("p", { class: "chips" }, browseLink(keyspace, "Browse keys"), trafficLink(name, "Commands and hot keys")),
      conditionCard((condition) => condition.keyspace === name), changeCard(keyspace.change ? [keyspace.change] : []),
      keyspace.cancelled && note(`The last change was cancelled: ${keyspace.cancelled}.`),
      drawings(keyspace), readerCard(cluster, [keyspace]), feedCards(cluster, keyspace), contract(name), partitionTable(keyspace),
      keyspace.replication === "leader-follower" && lossCard([keyspace]),
    ]),
  ];
}

/** @param {Keyspace} keyspace @returns {[string, string][]} */
function quotaFigures({ rate }) {
  return rate ? [["Quota per node", `${count(rate)}/s`]] : [];
}

/** @param {KeyspaceInfo} keyspace @returns {[string, string][]} */
function storageFigures(keyspace) {
  if (keyspace.storage !== "disk") return [];
  return [
    ["In memory", bytes(keyspace.resident_bytes)], ["Values on disk", count(keyspace.cold_keys)],
    ["Served from memory", percent(keyspace.hit_rate && 100 * keyspace.hit_rate)], ["Wait for the disk", microseconds(keyspace.miss_latency_us)],
  ];
}
