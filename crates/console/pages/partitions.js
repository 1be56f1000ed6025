// Draws a keyspace's partitions as hash slots, key ranges or a ring. Each is a link that selects it.

import { colour, linkWith, svg } from "./dom.js";
import { count, counted, shorten } from "./format.js";
import { isReachable, partitionHealth } from "./health.js";

const [WIDTH, HEIGHT, SLOTS] = [560, 270, 16384];

/** @param {Keyspace} keyspace @param {Partition} partition */
export function span({ partitioning }, { start, end }) {
  return partitioning === "range" ? `[${start ?? "−∞"}, ${end ?? "+∞"})` : `${start}–${Number(end) - 1}`;
}

/** The leader, or the first reachable gossip replica. @param {Keyspace} keyspace @param {Partition} partition */
export function owner({ replication }, { leader, replicas }) {
  return replication === "gossip" ? (replicas.find(isReachable)?.node ?? null) : leader;
}

/** Partitions in key order, wrapped like text. @param {KeyspaceInfo} keyspace @param {Partition} partition @returns {Child} */
function cell(keyspace, partition) {
  const total = keyspace.layout.length;
  const columns = total <= 16 ? Math.min(total, 4) : Math.ceil(Math.sqrt(total * 2));
  const rows = Math.ceil(total / columns);
  const [width, height] = [WIDTH / columns, Math.min(90, HEIGHT / rows)];
  const x = (partition.partition % columns) * width;
  const y = (HEIGHT - rows * height) / 2 + Math.floor(partition.partition / columns) * height;
  const centre = { x: x + width / 2, y: y + height / 2 };
  return [
    svg("rect", { x: x + 1, y: y + 1, width: width - 2, height: height - 2, rx: width / 40 }),
    total <= 16 && svg("text", { ...centre, dy: -3, class: "name" }, shorten(span(keyspace, partition), Math.floor(width / 9))),
    total <= 16 && svg("text", { ...centre, dy: 15 }, counted(partition.keys, "key")),
    total > 16 && total <= 128 && svg("text", { ...centre, dy: 4 }, partition.partition),
  ];
}

/** @param {KeyspaceInfo} keyspace @param {Partition} partition @returns {Child} */
function arc(keyspace, { start, end, partition }) {
  /** @param {number} slot @param {number} radius */
  const point = (slot, radius) => {
    const angle = (2 * Math.PI * slot) / SLOTS;
    return [WIDTH / 2 + radius * Math.sin(angle), HEIGHT / 2 - radius * Math.cos(angle)].map((value) => value.toFixed(2));
  };
  const gap = Math.min(20, (Number(end) - Number(start)) / 20);
  const [from, to] = [Number(start) + gap, Number(end) - gap];
  const large = Number(to - from > SLOTS / 2);
  const [x, y] = point((from + to) / 2, 107);
  return [
    svg("path", { d: `M${point(from, 130)}A130 130 0 ${large} 1 ${point(to, 130)}L${point(to, 84)}A84 84 0 ${large} 0 ${point(from, 84)}Z` }),
    keyspace.layout.length <= 32 && svg("text", { x, y, dy: 4 }, partition),
  ];
}

/** @param {KeyspaceInfo} keyspace @param {Partition} selected */
export function partitionMap(keyspace, selected) {
  const isRing = keyspace.partitioning === "ring";
  const label = isRing ? "ring" : keyspace.partitioning === "range" ? "key ranges" : "hash slots";
  return svg("svg", { class: "drawing", viewBox: `0 0 ${WIDTH} ${HEIGHT}`, role: "group", "aria-label": label },
    isRing && svg("text", { x: WIDTH / 2, y: HEIGHT / 2 + 4 }, `${count(SLOTS)} slots`),
    keyspace.layout.map((partition) => {
      const health = partitionHealth(keyspace, partition);
      const paint = health.tone === "bad" ? "bad" : colour(owner(keyspace, partition));
      return svg("a", {
        href: linkWith({ partition: partition.partition }),
        // The table has the same links, a page at a time.
        tabindex: -1,
        class: `partition ${paint}${health.tone === "warn" ? " degraded" : ""}`,
        "aria-current": partition === selected && "true",
      },
      svg("title", {}, `Partition ${partition.partition}: ${span(keyspace, partition)}, ${counted(partition.keys, "key")}, ${health.label}`),
      (isRing ? arc : cell)(keyspace, partition));
    }));
}
