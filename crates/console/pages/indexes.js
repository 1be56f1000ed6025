// Search indexes: their progress, memory and failures, and a box for queries.

import { badge, card, html, linkWith, loaded, meter, note, parameter, searchForm, table, tiles } from "./dom.js";
import { bytes, count, counted, duration, percent, UNKNOWN } from "./format.js";
import { read } from "./store.js";

const PAGE_HITS = 10;

/** @param {IndexInfo} info */
const memory = (info) => bytes(Number(info.total_index_memory_sz_mb) * 2 ** 20);

/** @param {string[]} texts @returns {Child} */
const words = (texts) => texts.map((text) => [html("code", { class: "word" }, text), " "]);

/** @param {IndexInfo} info */
const prefixes = (info) => words(info.index_definition.prefixes.map((prefix) => `${prefix}*`));

/** @param {string} database @param {string} key */
const keyLink = (database, key) => html("a", { href: `#${new URLSearchParams({ view: "keys", database, key })}` }, html("code", {}, key));

/** @param {Resource<IndexInfo>} resource @returns {Child} */
function progress({ value, error }) {
  if (error) return [badge({ tone: "warn", label: "unknown" }), html("p", { class: "detail" }, error)];
  if (!value) return UNKNOWN;
  return value.indexing ? meter(Number(value.percent_indexed), 1) : badge({ tone: "good", label: "ready" });
}

/** @param {IndexName[]} names */
function indexTable(names) {
  const headings = ["Index", "Aliases", "Database", "Type", "Keys", "Progress", "#Documents", "#Memory", "#Failures"];
  return table("page", headings, names.filter(({ name, index }) => name === index), ({ database, name }) => {
    const resource = read("index", String(database), name);
    const info = resource.error ? undefined : resource.value;
    const aliases = names.filter((other) => other.database === database && other.index === name && other.name !== name);
    const failures = count(info?.hash_indexing_failures);
    return [
      html("a", { href: `#${new URLSearchParams({ view: "indexes", database: String(database), name })}` }, html("code", {}, name)),
      words(aliases.map((alias) => alias.name)), database, info?.index_definition.key_type ?? UNKNOWN, info ? prefixes(info) : UNKNOWN,
      progress(resource), count(info?.num_docs), info ? memory(info) : UNKNOWN,
      info?.hash_indexing_failures ? badge({ tone: "warn", label: failures }) : failures,
    ];
  }, "There are no indexes. FT.CREATE makes one.");
}

/** @param {string} database @param {IndexInfo} info @returns {Child} */
function summary(database, info) {
  const failures = info.hash_indexing_failures;
  const errors = info["Index Errors"];
  return [
    tiles([
      ["Documents", count(info.num_docs)],
      ["Indexed", percent(Math.floor(100 * Number(info.percent_indexed))), info.indexing ? "warn" : undefined],
      ["Memory of one copy", memory(info)],
      ["Failures", count(failures), failures > 0 ? "warn" : undefined],
    ]),
    failures > 0 && html("p", { class: "banner warn" }, `The index leaves out ${counted(failures, "document")}, such as `,
      keyLink(database, errors["last indexing error key"]), ": ", errors["last indexing error"]),
  ];
}

/** @param {IndexInfo} info */
function definitionCard(info) {
  const { key_type, filter } = info.index_definition;
  const facts = {
    Type: key_type, Keys: prefixes(info), Filter: filter && words([filter]),
    "Deleted with its documents": info.temporary_seconds !== undefined && `after ${duration(info.temporary_seconds)} without use`,
  };
  return card("Definition", "",
    html("dl", { class: "facts" }, Object.entries(facts).map(([label, value]) => value && html("div", {}, html("dt", {}, label), html("dd", {}, value)))),
    table("fields", ["Field", "Source", "Type", "Options"], info.attributes, ([, source, , name, , kind, ...options]) =>
      [html("code", {}, name), html("code", {}, source), kind, options.join(" ")], ""));
}

/** @param {string} database @param {string} name @param {string} query @returns {Child} */
function results(database, name, query) {
  const offset = Math.max(0, Math.trunc(Number(parameter("cursor"))) || 0);
  return loaded(read("search", database, name, String(offset), query), ({ total, hits }) => [
    table(null, ["Key", "#Score", "Fields"], hits, ({ key, score, fields }) => [
      keyLink(database, key), Number(Number(score).toPrecision(4)),
      fields.map(([field, value]) => html("code", { class: "content" }, html("b", {}, field), " ", value)),
    ], "No document that you may read matches."),
    hits.length > 0 && html("p", { class: "pager" }, `${offset + 1}–${offset + hits.length} of ${count(total)}`,
      html("a", { href: offset > 0 && linkWith({ cursor: Math.max(0, offset - PAGE_HITS) }) }, "Previous"),
      html("a", { href: offset + PAGE_HITS < total && linkWith({ cursor: offset + PAGE_HITS }) }, "Next")),
  ]);
}

/** @param {string} database @param {string} name @returns {Child} */
function indexPage(database, name) {
  const info = read("index", database, name);
  const query = parameter("match");
  return [
    html("h1", {}, name, html("small", {}, `index in database ${database}`)),
    // The box keeps its position among the elements, and so its text, while the figures change.
    html("div", { class: "stack" }, loaded(info, (value) => summary(database, value))),
    card("Query", searchForm("A query, or * for all documents"),
      query ? results(database, name, query) : note("A query runs as FT.SEARCH in dialect 2, with your permissions.")),
    info.value && !info.error && definitionCard(info.value),
  ];
}

/** @returns {Child} */
export function indexesPage() {
  const name = parameter("name");
  if (name) return indexPage(parameter("database") ?? "0", name);
  return [
    html("h1", {}, "Indexes"),
    card("Indexes", "for one replica of each partition, and the keys that you may read", loaded(read("indexes"), indexTable)),
  ];
}
