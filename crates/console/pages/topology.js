// Draws how the replicas of one partition exchange writes.

import { colour, svg } from "./dom.js";
import { count } from "./format.js";
import { isReachable } from "./health.js";

const [WIDTH, HEIGHT, RADIUS] = [560, 270, 24];

/** @typedef {{replica: Replica, x: number, y: number}} Vertex */
/** @typedef {{shape: string, vertices: Vertex[], edges: [Vertex, Vertex][]}} Graph */

/** @param {Replica[]} replicas @param {number} y @returns {Vertex[]} */
function row(replicas, y) {
  return replicas.map((replica, index) => ({ replica, x: (WIDTH * (index + 0.5)) / replicas.length, y }));
}

/** @param {Partition} partition @returns {Graph} */
function star({ leader, replicas }) {
  const top = row(replicas.filter(({ node }) => node === leader), 66);
  const rest = row(replicas.filter(({ node }) => node !== leader), 196);
  return { shape: "leader and followers", vertices: [...top, ...rest], edges: top.length > 0 ? rest.map((to) => [top[0], to]) : [] };
}

/** @param {Partition} partition @returns {Graph} */
function chain({ replicas }) {
  /** @param {Replica} replica */
  const rank = ({ role }) => ["head", "middle", "tail"].indexOf(role);
  const serving = replicas.filter((replica) => rank(replica) >= 0)
    .toSorted((a, b) => rank(a) - rank(b) || (a.position ?? 0) - (b.position ?? 0));
  const outside = row(replicas.filter((replica) => rank(replica) < 0), 196);
  const line = row(serving, outside.length > 0 ? 80 : HEIGHT / 2);
  return { shape: "chain", vertices: [...line, ...outside], edges: line.slice(1).map((to, index) => [line[index], to]) };
}

/** @param {Partition} partition @returns {Graph} */
function mesh({ replicas }) {
  const vertices = replicas.map((replica, index) => {
    const angle = (2 * Math.PI * index) / replicas.length;
    return { replica, x: WIDTH / 2 + 170 * Math.sin(angle), y: HEIGHT / 2 - 78 * Math.cos(angle) };
  });
  /** @type {[Vertex, Vertex][]} */
  const edges = [];
  for (const from of vertices) for (const to of vertices) if (from !== to) edges.push([from, to]);
  return { shape: "gossip mesh", vertices, edges };
}

/** @param {[Vertex, Vertex]} edge */
function arrow([from, to]) {
  const end = Math.hypot(to.x - from.x, to.y - from.y) - RADIUS - 5;
  const isUp = isReachable(from.replica) && isReachable(to.replica);
  return svg("path", {
    class: isUp ? "edge" : "edge broken",
    transform: `translate(${from.x} ${from.y}) rotate(${(Math.atan2(to.y - from.y, to.x - from.x) * 180) / Math.PI})`,
    d: `M${RADIUS + 5} 0H${end}${isUp ? "m-8-5 8 5-8 5" : ""}`,
  });
}

/** @param {Vertex} vertex */
function member({ replica, x, y }) {
  const words = [replica.role, replica.state !== "active" && replica.state, replica.lag && `lag ${count(replica.lag)}`].filter(Boolean);
  return svg("g", { class: `member ${isReachable(replica) ? colour(replica.node) : "bad"}`, transform: `translate(${x} ${y})` },
    svg("circle", { r: RADIUS }),
    svg("text", { class: "name", dy: 5 }, `n${replica.node}`),
    words.map((word, line) => svg("text", { y: y < HEIGHT / 2 ? -RADIUS - 8 - 13 * line : RADIUS + 17 + 13 * line }, word)));
}

/** @param {Keyspace} keyspace @param {Partition} partition */
export function topology({ replication }, partition) {
  const { shape, vertices, edges } = (replication === "chain" ? chain : replication === "gossip" ? mesh : star)(partition);
  return svg("svg", { class: "drawing", viewBox: `0 0 ${WIDTH} ${HEIGHT}`, role: "img", "aria-label": shape }, edges.map(arrow), vertices.map(member));
}
