// Judges nodes, partitions and keyspaces.

const SAMPLE_AGE_MAX_MS = 5000;

/** A node's latest sample, unless it is out of date. @param {Cluster} cluster @param {Member} node */
export function current(cluster, node) {
  const last = node.samples.at(-1);
  return node.alive && last && cluster.now_ms - last.time_ms < SAMPLE_AGE_MAX_MS ? last.data : undefined;
}

/** @param {Cluster} cluster @param {Member} node @returns {Health} */
export function nodeHealth(cluster, node) {
  if (!node.alive) return { tone: "bad", label: "down" };
  return current(cluster, node)?.not_ready ? { tone: "warn", label: "not ready" } : { tone: "good", label: "live" };
}

/** @param {Replica} replica */
export const isReachable = (replica) => replica.role !== "unreachable";

/** @param {Keyspace} keyspace @param {Partition} partition @returns {Health} */
export function partitionHealth(keyspace, { leader, replicas }) {
  const members = replicas.filter((replica) => replica.state !== "joining");
  const needed = keyspace.replication === "raft" ? Math.floor(members.length / 2) + 1 : (keyspace.acks ?? 0) + 1;
  const isLed = keyspace.replication === "gossip" || leader !== null;
  if (!isLed || replicas.filter(isReachable).length < needed) return { tone: "bad", label: "unavailable" };
  if (replicas.some((replica) => replica.state !== "active")) return { tone: "warn", label: "moving" };
  if (replicas.some((replica) => !isReachable(replica) || replica.role === "syncing")) return { tone: "warn", label: "under-replicated" };
  return { tone: "good", label: "healthy" };
}

/** The worst state among a keyspace's partitions. @param {KeyspaceInfo} keyspace @returns {Health} */
export function keyspaceHealth(keyspace) {
  if (keyspace.state !== "active") return { tone: "warn", label: keyspace.state };
  const all = keyspace.layout.map((partition) => partitionHealth(keyspace, partition));
  const worst = all.find(({ tone }) => tone === "bad") ?? all.find(({ tone }) => tone === "warn");
  if (!worst) return { tone: "good", label: "healthy" };
  return { tone: worst.tone, label: `${all.filter(({ label }) => label === worst.label).length} ${worst.label}` };
}
