// Time series, one line per node.

import { card, colour, html, loaded, missingNodes, nodeLabel, parameter, svg, tabs } from "./dom.js";
import { clock, dayAndTime } from "./format.js";
import { read } from "./store.js";

const [WIDTH, HEIGHT, LEFT, RIGHT, TOP, BOTTOM] = [340, 160, 52, 330, 10, 138];
/** Samples that are more steps apart are not joined. */
const GAP_STEPS = 3;
/** The page itself has a sample of each second for this long. Longer windows come from the nodes. */
const LIVE_MINUTES = 10;
/** @type {[string, string][]} */
const WINDOWS = [["1", "1 min"], ["10", "10 min"], ["60", "1 h"], ["360", "6 h"], ["1440", "24 h"]];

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
  return tabs("minutes", WINDOWS);
}

const windowMinutes = () => Math.max(1, Math.min(1440, Math.trunc(Number(parameter("minutes"))) || 1));

/** Says what the plots of a long window lack. @param {Cluster} cluster @returns {Child} */
export function historyNote(cluster) {
  if (windowMinutes() <= LIVE_MINUTES) return false;
  return loaded(read("past", String(windowMinutes())), ({ missing }) => [
    missingNodes(missing.filter(({ node }) => cluster.nodes.some(({ id }) => id === node))),
    html("p", { class: "detail" }, "Each node's history begins when it last started."),
  ]);
}

/** @param {Member} node @returns {{stepMs: number, samples: {time_ms: number, data: Sample}[]}} */
function historyOf({ id, samples }) {
  if (windowMinutes() <= LIVE_MINUTES) return { stepMs: 1000, samples };
  const past = read("past", String(windowMinutes())).value;
  const own = past?.nodes[id];
  return past && own
    ? { stepMs: own.step_ms, samples: own.samples.map(({ age_ms, data }) => ({ time_ms: past.now_ms - age_ms, data })) }
    : { stepMs: 1000, samples: [] };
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
  const spanMs = 60000 * windowMinutes();
  const label = windowMinutes() > 60 ? dayAndTime : clock;
  const startMs = Math.ceil(cluster.now_ms / 1000) * 1000 - spanMs;
  const series = cluster.nodes.map((node) => {
    const { stepMs, samples } = historyOf(node);
    const points = samples.flatMap(({ time_ms: time, data }) => {
      const value = pick(data);
      return value === null || time < startMs ? [] : [{ time, value }];
    });
    return { id: node.id, gapMs: GAP_STEPS * stepMs, points };
  });
  const step = axisStep(Math.max(0, ...series.map(({ points }) => Math.max(0, ...points.map(({ value }) => value)))));
  /** @param {number} time */
  const x = (time) => (LEFT + ((time - startMs) / spanMs) * (RIGHT - LEFT)).toFixed(1);
  /** @param {number} value */
  const y = (value) => (BOTTOM - (value / (4 * step)) * (BOTTOM - TOP)).toFixed(1);
  const atMs = pointer === undefined ? cluster.now_ms : startMs + pointer * spanMs;
  return card(title, pointer === undefined ? unit : label(atMs),
    svg("svg", { class: "plot", viewBox: `0 0 ${WIDTH} ${HEIGHT}`, role: "img", "aria-label": `${title} by node` },
      [0, 1, 2, 3, 4].map((line) => [
        svg("path", { class: "rule", d: `M${LEFT} ${y(line * step)}H${RIGHT}` }),
        svg("text", { x: LEFT - 6, y: y(line * step), dy: 4, "text-anchor": "end" }, format(line * step)),
      ]),
      ["start", "middle", "end"].map((anchor, half) =>
        svg("text", { x: x(startMs + (half * spanMs) / 2), y: HEIGHT - 5, "text-anchor": anchor }, label(startMs + (half * spanMs) / 2))),
      series.map(({ id, gapMs, points }) => svg("path", {
        class: `line ${colour(id)}${points.length === 1 ? " dot" : ""}`,
        d: points.map(({ time, value }, index) =>
          `${index > 0 && time - points[index - 1].time < gapMs ? "L" : "M"}${x(time)} ${y(value)}h0`).join(""),
      })),
      pointer !== undefined && svg("path", { class: "edge", d: `M${x(atMs)} ${TOP}V${BOTTOM}` })),
    html("p", { class: "legend" }, series.map(({ id, gapMs, points }) =>
      nodeLabel(id, format(points.findLast(({ time }) => time <= atMs && atMs - time < gapMs)?.value)))));
}
