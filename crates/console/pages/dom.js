// Elements and widgets. Strings only ever become text nodes; the content security policy forbids parsing them as markup.

import { count, numberedNodes, percent } from "./format.js";

const PAGE_ROWS = 25;
const MISSING_REASONS = { down: "down", absent: "absent", silent: "no answer in time", upgrading: "until every node is upgraded" };

/** @param {Element} element @param {Attributes} attributes @param {Child[]} children */
function fill(element, attributes, children) {
  for (const [name, value] of Object.entries(attributes)) {
    if (value !== false && value !== undefined) element.setAttribute(name, String(value));
  }
  for (const child of children) {
    if (Array.isArray(child)) fill(element, {}, child);
    else if (child || child === 0) element.append(typeof child === "number" ? String(child) : child);
  }
  return element;
}

/** @param {string} tag @param {Attributes} attributes @param {Child[]} children */
export function html(tag, attributes, ...children) {
  return fill(document.createElement(tag), attributes, children);
}

/** @param {string} tag @param {Attributes} attributes @param {Child[]} children */
export function svg(tag, attributes, ...children) {
  return fill(document.createElementNS("http://www.w3.org/2000/svg", tag), attributes, children);
}

/**
 * Makes `shown` equal to `wanted` in place, which preserves focus, selection and scroll positions.
 * @param {ChildNode} shown @param {ChildNode} wanted
 */
export function patch(shown, wanted) {
  if (shown.isEqualNode(wanted)) return;
  if (!(shown instanceof Element && wanted instanceof Element) || shown.tagName !== wanted.tagName) {
    shown.replaceWith(wanted);
    return;
  }
  for (const name of shown.getAttributeNames()) if (!wanted.hasAttribute(name)) shown.removeAttribute(name);
  for (const { name, value } of wanted.attributes) if (shown.getAttribute(name) !== value) shown.setAttribute(name, value);
  const [before, after] = [Array.from(shown.childNodes), Array.from(wanted.childNodes)];
  after.forEach((child, index) => (index < before.length ? patch(before[index], child) : shown.append(child)));
  for (const child of before.slice(after.length)) child.remove();
}

/** The view's state is in the URL's fragment, so every view can be linked to. @param {string} name */
export function parameter(name) {
  return new URLSearchParams(location.hash.slice(1)).get(name);
}

/** A link to the current view with some parameters changed, or removed by null. @param {Record<string, string | number | null>} changes */
export function linkWith(changes) {
  const parameters = new URLSearchParams(location.hash.slice(1));
  for (const [name, value] of Object.entries(changes)) {
    if (value === null) parameters.delete(name);
    else parameters.set(name, String(value));
  }
  return `#${parameters}`;
}

/** @param {string} name */
export function keyspaceLink(name) {
  return html("a", { href: `#${new URLSearchParams({ view: "keyspaces", name })}` }, name);
}

/** @param {string} title @param {Child} aside @param {Child[]} children */
export function card(title, aside, ...children) {
  return html("section", { "aria-label": title }, html("header", {}, html("h2", {}, title), html("div", {}, aside)), children);
}

/** @param {Health} health */
export function badge({ tone, label }) {
  return html("span", { class: `badge ${tone}` }, label);
}

/** @param {Tile[]} figures */
export function tiles(figures) {
  return html("dl", { class: "tiles" }, figures.map(([label, value, tone]) =>
    html("div", {}, html("dt", {}, label), html("dd", { class: tone }, value))));
}

/** The class that gives a node its colour. @param {number | null} id */
export function colour(id) {
  return id === null ? "plain" : `node-${id % 8}`;
}

/** @param {number} id @param {string} [detail] */
export function nodeLabel(id, detail = "") {
  return html("span", { class: `node ${colour(id)}` }, `n${id}`, detail && html("small", {}, detail));
}

/** @param {number} id @param {string} [detail] */
export function nodeLink(id, detail) {
  return html("a", { href: `#view=nodes&name=${id}` }, nodeLabel(id, detail));
}

/** Links that set one parameter; the first is the default. @param {string} name @param {[value: string, label: string][]} choices */
export function tabs(name, choices) {
  const chosen = parameter(name) ?? choices[0][0];
  return html("span", { class: "tabs" }, choices.map(([value, label]) =>
    html("a", { href: linkWith({ [name]: value }), "aria-current": value === chosen && "true" }, label)));
}

/** @param {string} text */
export function note(text) {
  return html("p", { class: "note" }, text);
}

/** A share as a bar and a percentage. @param {number} part @param {number} whole @param {Tone} [tone] */
export function meter(part, whole, tone) {
  const share = whole > 0 ? (100 * part) / whole : 0;
  return html("span", { class: `meter ${tone ?? ""}` },
    svg("svg", { viewBox: "0 0 100 8", preserveAspectRatio: "none", "aria-hidden": "true" }, svg("rect", { width: Math.min(100, share).toFixed(1), height: 8 })),
    percent(share));
}

/** Sets the parameter `match`, in `main.js`. @param {string} hint */
export function searchForm(hint) {
  return html("form", { role: "search" },
    html("input", { type: "search", name: "match", value: parameter("match") ?? "", placeholder: hint, "aria-label": hint, autocomplete: "off", spellcheck: "false" }),
    html("button", {}, "Search"));
}

/** Names the nodes that some figures lack. @param {Missing[]} missing */
export function missingNodes(missing) {
  const groups = Object.entries(MISSING_REASONS).flatMap(([reason, text]) => {
    const ids = missing.filter((each) => each.reason === reason).map(({ node }) => node);
    return ids.length > 0 ? `${numberedNodes(ids)} (${text})` : [];
  });
  const tone = missing.every(({ reason }) => reason === "absent") ? "plain" : "warn";
  return groups.length > 0 && html("p", { class: `banner ${tone}` }, `Without ${groups.join(" and ")}.`);
}

/** @template T @param {Resource<T>} resource @param {(value: T) => Child} show @returns {Child} */
export function loaded({ value, error }, show) {
  // What a user may no longer see is not left on the page.
  if (error && /^NO(AUTH|PERM) /.test(error)) {
    return html("p", { class: "banner plain" }, "Not available: ", error.replace(/^NOAUTH /, ""), " · ", html("a", { href: `login${location.hash}` }, "Log in"));
  }
  const warning = error && html("p", { class: "banner warn" }, value ? "Out of date: " : "Not available: ", error);
  return [warning, value ? show(value) : !error && note("Loading…")];
}

/**
 * A paged table. Headings that begin with `#` mark numeric columns.
 * @template T @param {string | null} name the page number's parameter, or null for all rows at once @param {string[]} headings @param {T[]} rows
 * @param {(row: T) => Child[]} cells @param {string} empty @returns {Child}
 */
export function table(name, headings, rows, cells, empty) {
  if (rows.length === 0) return note(empty);
  const last = name === null ? 0 : Math.ceil(rows.length / PAGE_ROWS) - 1;
  const page = Math.max(0, Math.min(last, Math.trunc(Number(parameter(name ?? ""))) || 0));
  const shown = name === null ? rows : rows.slice(page * PAGE_ROWS, (page + 1) * PAGE_ROWS);
  /** @param {number} column */
  const align = (column) => ({ class: headings[column].startsWith("#") && "number" });
  /** @param {string} label @param {number} to */
  const turn = (label, to) => html("a", { href: name !== null && to !== page && to >= 0 && to <= last && linkWith({ [name]: to }) }, label);
  return [
    html("div", { class: "scroll" }, html("table", {},
      html("thead", {}, html("tr", {}, headings.map((heading, column) => html("th", align(column), heading.replace("#", ""))))),
      html("tbody", {}, shown.map((row) => html("tr", {}, cells(row).map((cell, column) => html("td", align(column), cell))))))),
    last > 0 && html("p", { class: "pager" }, `${page * PAGE_ROWS + 1}–${page * PAGE_ROWS + shown.length} of ${count(rows.length)}`,
      turn("First", 0), turn("Previous", page - 1), turn("Next", page + 1), turn("Last", last)),
  ];
}
