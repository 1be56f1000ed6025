// Regions: their nodes, the round trips between them, and the readers of keyspaces.

import { badge, card, keyspaceLink, nodeLink, table } from "./dom.js";
import { count, milliseconds, UNKNOWN } from "./format.js";
import { read } from "./store.js";

/** @param {Cluster} cluster */
export const hasRegions = (cluster) => cluster.nodes.some(({ region }) => region !== "");

/** Edge sites come last. @param {Member} a @param {Member} b */
export const byRegion = (a, b) => Number(a.edge) - Number(b.edge) || a.region.localeCompare(b.region);

/** @param {Member[]} nodes */
const regionsOf = (nodes) => [...new Set(nodes.toSorted(byRegion).map(({ region }) => region))].filter(Boolean);

/** @param {Member[]} nodes @returns {Health} */
function regionHealth(nodes) {
  const down = nodes.filter((node) => !node.alive && !node.edge && !node.gateway).length;
  if (down > 0 && !nodes.some(({ alive, gateway }) => alive && !gateway)) return { tone: "bad", label: "lost" };
  if (!nodes.some(({ alive }) => alive)) return { tone: "plain", label: "absent" };
  return down > 0 ? { tone: "warn", label: `${down} down` } : { tone: "good", label: "live" };
}

/** The matrix has no columns for edge sites, of which there may be a hundred. @param {Cluster} cluster */
export function regionCard(cluster) {
  const columns = regionsOf(cluster.nodes.filter(({ edge }) => !edge));
  const times = new Map(cluster.round_trips.map(({ from, to, ms }) => [`${from} ${to}`, ms]));
  return hasRegions(cluster) && card("Regions", "round trips",
    table("regions", ["Region", "Status", "Nodes", ...columns.map((name) => `#to ${name}`)], regionsOf(cluster.nodes), (name) => {
      const nodes = cluster.nodes.filter(({ region }) => region === name);
      return [
        name, badge(regionHealth(nodes)), nodes.map(({ id, edge }) => nodeLink(id, edge ? "edge" : "")),
        ...columns.map((other) => other !== name && milliseconds(times.get(`${name} ${other}`) ?? times.get(`${other} ${name}`))),
      ];
    }, ""));
}

/** One row for each node that has readers of the keyspace. @param {Cluster} cluster @param {KeyspaceInfo} keyspace @returns {Child[][]} */
function readerRows(cluster, keyspace) {
  const readers = keyspace.layout.flatMap(({ replicas }) => replicas.filter(({ reader }) => reader));
  return cluster.nodes.toSorted(byRegion).flatMap(({ id, region }) => {
    const ages = readers.filter(({ node }) => node === id).map((replica) => replica.staleness_ms ?? Infinity);
    const [oldest, bound] = [Math.max(...ages), keyspace.maxstaleness];
    const age = Number.isFinite(oldest) ? milliseconds(oldest) : UNKNOWN;
    return ages.length === 0 ? [] : [[
      keyspaceLink(keyspace.name), nodeLink(id), region, count(ages.length),
      oldest > (bound ?? Infinity) ? badge({ tone: "warn", label: age }) : age, milliseconds(bound),
    ]];
  });
}

/** @param {Cluster} cluster @param {Keyspace[]} keyspaces */
export function readerCard(cluster, keyspaces) {
  const infos = keyspaces.filter(({ readers }) => readers?.length).flatMap(({ name }) => read("info", name).value ?? []);
  const rows = infos.flatMap((keyspace) => readerRows(cluster, keyspace));
  return rows.length > 0 && card("Readers", "the stalest partition of each",
    table("readers", ["Keyspace", "Node", "Region", "#Partitions", "#Staleness", "#Bound"], rows, (row) => row, ""));
}

/** The options that concern regions, where they are set. @param {Keyspace} keyspace @returns {[string, string][]} */
export function placementFigures({ home, regions, survive, readers }) {
  const figures = Object.entries({ Home: home, "Only in": regions, "Survives a": survive, Readers: readers });
  return figures.filter(([, value]) => value?.length).map(([label, value]) => [label, String(value)]);
}
