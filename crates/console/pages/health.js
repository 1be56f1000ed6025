// The status of nodes, partitions and keyspaces, taken from the conditions that the server reports.

import { UNKNOWN } from "./format.js";
import { read } from "./store.js";

const SAMPLE_AGE_MAX_MS = 5000;
/** @type {Health} */
const NOT_KNOWN = { tone: "plain", label: UNKNOWN };

/** A node's latest sample, unless it is out of date. @param {Cluster} cluster @param {Member} node */
export function current(cluster, node) {
  const last = node.samples.at(-1);
  return node.alive && last && cluster.now_ms - last.time_ms < SAMPLE_AGE_MAX_MS ? last.data : undefined;
}

/** @param {Condition | Cause} condition @returns {Health} */
export function conditionHealth({ kind, severity }) {
  return { tone: severity === "critical" ? "bad" : "warn", label: kind.replace("node_", "").replaceAll("_", " ") };
}

/** @param {Cluster} cluster @param {Member} node @returns {Health} */
export function nodeHealth(cluster, node) {
  if (!node.alive) return node.edge || node.gateway ? { tone: "plain", label: "absent" } : { tone: "bad", label: "down" };
  const worst = read("health").value?.conditions.find((condition) => condition.node === node.id);
  if (worst) return conditionHealth(worst);
  return current(cluster, node)?.not_ready ? { tone: "warn", label: "not ready" } : { tone: "good", label: "live" };
}

/** @param {Replica} replica */
export const isReachable = (replica) => replica.role !== "unreachable";

/** The worst condition of each partition, by `KEYSPACE/NUMBER`. @type {WeakMap<ClusterHealth, Map<string, Condition>>} */
const indexes = new WeakMap();

/** @param {ClusterHealth} health */
function indexOf(health) {
  const index = indexes.get(health) ?? new Map(health.conditions.toReversed().flatMap((condition) =>
    condition.partitions.map((partition) => [`${condition.keyspace}/${partition}`, condition])));
  indexes.set(health, index);
  return index;
}

/** @param {Keyspace} keyspace @param {Partition} partition @returns {Health} */
export function partitionHealth({ name }, { partition, replicas }) {
  const { value: health } = read("health");
  if (!health) return NOT_KNOWN;
  const worst = indexOf(health).get(`${name}/${partition}`);
  if (worst?.kind.startsWith("replica_")) return { tone: "warn", label: "under-replicated" };
  if (worst?.severity === "critical" && worst.kind !== "memory_full") return { tone: "bad", label: "unavailable" };
  if (worst) return conditionHealth(worst);
  return replicas.some((replica) => replica.state !== "active") ? { tone: "warn", label: "moving" } : { tone: "good", label: "healthy" };
}

/** The worst state among a keyspace's partitions. @param {KeyspaceInfo} keyspace @returns {Health} */
export function keyspaceHealth(keyspace) {
  if (keyspace.state !== "active") return { tone: "warn", label: keyspace.state };
  const { value: health } = read("health");
  if (!health) return NOT_KNOWN;
  const restore = health.conditions.find(({ kind }) => kind === "restoring");
  if (restore) return conditionHealth(restore);
  const all = keyspace.layout.map((partition) => partitionHealth(keyspace, partition));
  const worst = all.find(({ tone }) => tone === "bad") ?? all.find(({ tone }) => tone === "warn");
  if (!worst) return { tone: "good", label: "healthy" };
  return { tone: worst.tone, label: `${all.filter(({ label }) => label === worst.label).length} ${worst.label}` };
}
