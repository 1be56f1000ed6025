// Current rates. Every page takes them from here, or from the nodes' counts over the same seconds.

import { count, microseconds, percent } from "./format.js";
import { current } from "./health.js";

/** As many as the nodes add up for their rates by name. */
const RECENT_SAMPLES = 10;
export const RECENT = `last ${RECENT_SAMPLES} s`;

/** @typedef {(sample: Sample) => number | undefined} Picker */

/** The sum over the live nodes, or undefined if none has the figure. @param {Cluster} cluster @param {Picker} pick */
export function rate(cluster, pick) {
  const means = cluster.nodes.filter((node) => current(cluster, node)).flatMap(({ samples }) => {
    // Earlier samples may be from before a restart.
    const sinceMs = samples[samples.length - 1].time_ms - 1000 * (RECENT_SAMPLES + 1);
    const values = samples.slice(-RECENT_SAMPLES).flatMap(({ time_ms, data }) => (time_ms > sinceMs ? (pick(data) ?? []) : []));
    return values.length > 0 ? sum(values) / values.length : [];
  });
  return means.length > 0 ? sum(means) : undefined;
}

/** @param {number[]} values */
export const sum = (values) => values.reduce((total, value) => total + value, 0);

/** In percent; null without reads. @param {number | undefined} hits @param {number | undefined} misses */
export function hitRate(hits = 0, misses = 0) {
  return hits + misses > 0 ? 100 * (hits / (hits + misses)) : null;
}

/** @param {Cluster} cluster */
export function recentHitRate(cluster) {
  return hitRate(rate(cluster, ({ cache }) => cache?.hits_per_second), rate(cluster, ({ cache }) => cache?.misses_per_second));
}

/** @param {Cluster} cluster @returns {Tile} */
export const commandTile = (cluster) => ["Commands a second", count(rate(cluster, (sample) => sample.commands_per_second))];

/** The highest of the latest points in the plot of latency. @param {Cluster} cluster @returns {Tile} */
export function latencyTile(cluster) {
  const latencies = cluster.nodes.flatMap((node) => current(cluster, node)?.p99_us ?? []);
  return ["p99, slowest node", microseconds(latencies.length > 0 ? Math.max(...latencies) : null)];
}

/** @param {Cluster} cluster @returns {Tile} */
export const hitTile = (cluster) => ["Hit rate", percent(recentHitRate(cluster))];

/** Users choose the names, so `constructor` must find nothing. @template T @param {Record<string, T> | undefined} record @param {string} name */
export function named(record, name) {
  return record && Object.hasOwn(record, name) ? record[name] : undefined;
}
