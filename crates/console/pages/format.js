// Numbers and times for people. A value that is not known is a dash, never zero.

export const UNKNOWN = "–";
const WHOLE = new Intl.NumberFormat("en", { maximumFractionDigits: 0 });
const CLOCK = new Intl.DateTimeFormat("en-GB", { timeStyle: "medium" });
const DAY_AND_TIME = new Intl.DateTimeFormat("en-GB", { weekday: "short", hour: "2-digit", minute: "2-digit" });

/** @param {number | null | undefined} value */
export function count(value) {
  return typeof value === "number" ? WHOLE.format(value) : UNKNOWN;
}

/** A count with a regular noun, given in the singular. @param {number | null | undefined} value @param {string} noun */
export function counted(value, noun) {
  return `${count(value)} ${value === 1 ? noun : `${noun.replace(/(?<![aeou])y$/, "ie")}s`}`;
}

/** A slow rate keeps a decimal, so that it does not look like none. @param {number | undefined} value */
export function perSecond(value) {
  return value !== undefined && value < 10 ? String(Number(value.toFixed(1))) : count(value);
}

/** @param {number[]} ids */
export function numberedNodes(ids) {
  return `${ids.length === 1 ? "node" : "nodes"} ${ids.join(", ")}`;
}

/** @param {string} text @param {number} limit in letters */
export function shorten(text, limit) {
  const letters = Array.from(text);
  return letters.length > limit ? `${letters.slice(0, limit - 1).join("")}…` : text;
}

/** @param {string} text */
export function sentence(text) {
  return `${text.charAt(0).toUpperCase()}${text.slice(1)}.`;
}

/** @param {number} base @param {string[]} units @returns {(value: number | null | undefined) => string} */
function scaled(base, units) {
  return (value) => {
    if (typeof value !== "number") return UNKNOWN;
    const power = Math.max(0, units.findLastIndex((_, index) => value >= base ** index));
    return `${Number((value / base ** power).toPrecision(3))}${units[power]}`;
  };
}

export const compact = scaled(1000, ["", "k", "M", "G"]);
export const bytes = scaled(1024, [" B", " KiB", " MiB", " GiB", " TiB"]);
export const microseconds = scaled(1000, [" µs", " ms", " s"]);
export const milliseconds = scaled(1000, [" ms", " s"]);

/** @param {number | null | undefined} value */
export function percent(value) {
  return typeof value === "number" ? `${WHOLE.format(value)}%` : UNKNOWN;
}

/** @param {number | undefined} seconds */
export function duration(seconds) {
  if (seconds === undefined) return UNKNOWN;
  if (seconds < 120) return `${seconds} s`;
  if (seconds < 7200) return `${Math.floor(seconds / 60)} min`;
  return seconds < 172800 ? `${Math.floor(seconds / 3600)} h` : `${Math.floor(seconds / 86400)} days`;
}

/** @param {number | undefined} ms */
export function period(ms) {
  return ms === undefined || ms < 10000 ? milliseconds(ms) : duration(Math.round(ms / 1000));
}

/** @param {number} timeMs */
export function dayAndTime(timeMs) {
  return DAY_AND_TIME.format(timeMs);
}

/** With the date if it is over 12 hours ago. @param {number} timeMs @param {number} nowMs */
export function moment(timeMs, nowMs) {
  return `${nowMs - timeMs > 43200000 ? `${new Date(timeMs).toLocaleDateString()} ` : ""}${clock(timeMs)}`;
}

/** @param {number} timeMs */
export function clock(timeMs) {
  return CLOCK.format(timeMs);
}

/** A field's name as a heading. @param {string} name */
export function heading(name) {
  return name.charAt(0).toUpperCase() + name.slice(1).replaceAll("_", " ");
}
