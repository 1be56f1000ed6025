// Numbers and times for people. A value that is not known is a dash, never zero.

export const UNKNOWN = "–";
const WHOLE = new Intl.NumberFormat("en", { maximumFractionDigits: 0 });
const CLOCK = new Intl.DateTimeFormat("en-GB", { timeStyle: "medium" });

/** @param {number | null | undefined} value */
export function count(value) {
  return typeof value === "number" ? WHOLE.format(value) : UNKNOWN;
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

/** @param {number} timeMs */
export function clock(timeMs) {
  return CLOCK.format(timeMs);
}

/** A field's name as a heading. @param {string} name */
export function heading(name) {
  return name.charAt(0).toUpperCase() + name.slice(1).replaceAll("_", " ");
}
