// Time series, one line per node.

import { card, colour, html, nodeLabel, parameter, svg, tabs } from "./dom.js";
import { clock } from "./format.js";

const [WIDTH, HEIGHT, LEFT, RIGHT, TOP, BOTTOM] = [380, 170, 52, 372, 10, 148];
/** Samples further apart are not joined. */
const GAP_MS = 3000;

/** The pointer's place on the time axis, from 0 to 1. All plots show the values of that moment. @type {number | undefined} */
let pointer;

/** Returns whether the plots must be drawn again. @param {PointerEvent} event */
export function followPointer({ target, clientX }) {
  const before = pointer;
  const box = target instanceof Element ? target.closest(".plot")?.getBoundingClientRect() : undefined;
  pointer = box && Math.max(0, Math.min(1, (((clientX - box.left) / box.width) * WIDTH - LEFT) / (RIGHT - LEFT)));
  return pointer !== before;
}

export function windowTabs() {
  return tabs("minutes", [["1", "1 min"], ["5", "5 min"], ["10", "10 min"]]);
}

/** The smallest round step of which four reach `peak`. @param {number} peak */
function axisStep(peak) {
  const decade = 10 ** Math.floor(Math.log10(Math.max(peak / 4, 1)));
  return decade * ((decade > 1 ? [1, 2, 2.5, 5] : [1, 2, 5]).find((factor) => 4 * factor * decade >= peak) ?? 10);
}

/**
 * @param {Cluster} cluster @param {string} title @param {string} unit @param {(sample: Sample) => number | null} pick
 * @param {(value: number | undefined) => string} format
 */
export function plot(cluster, title, unit, pick, format) {
  const spanMs = 60000 * Math.max(1, Math.min(10, Number(parameter("minutes")) || 1));
  const startMs = Math.ceil(cluster.now_ms / 1000) * 1000 - spanMs;
  const series = cluster.nodes.map(({ id, samples }) => ({
    id,
    points: samples.flatMap(({ time_ms: time, data }) => {
      const value = pick(data);
      return value === null || time < startMs ? [] : [{ time, value }];
    }),
  }));
  const step = axisStep(Math.max(0, ...series.map(({ points }) => Math.max(0, ...points.map(({ value }) => value)))));
  /** @param {number} time */
  const x = (time) => (LEFT + ((time - startMs) / spanMs) * (RIGHT - LEFT)).toFixed(1);
  /** @param {number} value */
  const y = (value) => (BOTTOM - (value / (4 * step)) * (BOTTOM - TOP)).toFixed(1);
  const atMs = pointer === undefined ? cluster.now_ms : startMs + pointer * spanMs;
  return card(title, pointer === undefined ? unit : clock(atMs),
    svg("svg", { class: "plot", viewBox: `0 0 ${WIDTH} ${HEIGHT}`, role: "img", "aria-label": `${title} by node` },
      [0, 1, 2, 3, 4].map((line) => [
        svg("path", { class: "rule", d: `M${LEFT} ${y(line * step)}H${RIGHT}` }),
        svg("text", { x: LEFT - 6, y: y(line * step), dy: 4, "text-anchor": "end" }, format(line * step)),
      ]),
      ["start", "middle", "end"].map((anchor, half) =>
        svg("text", { x: x(startMs + (half * spanMs) / 2), y: HEIGHT - 5, "text-anchor": anchor }, clock(startMs + (half * spanMs) / 2))),
      series.map(({ id, points }) => svg("path", {
        class: `line ${colour(id)}`,
        d: points.map(({ time, value }, index) =>
          `${index > 0 && time - points[index - 1].time < GAP_MS ? "L" : "M"}${x(time)} ${y(value)}h0`).join(""),
      })),
      pointer !== undefined && svg("path", { class: "edge", d: `M${x(atMs)} ${TOP}V${BOTTOM}` })),
    html("p", { class: "legend" }, series.map(({ id, points }) =>
      nodeLabel(id, format(points.findLast(({ time }) => time <= atMs && atMs - time < GAP_MS)?.value)))));
}
