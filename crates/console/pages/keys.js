// The key browser. It reads when asked, and never by itself, since its reads count as hits.

import { badge, card, html, keyspaceLink, linkWith, loaded, note, parameter, searchForm, table } from "./dom.js";
import { bytes, counted, period, UNKNOWN } from "./format.js";
import { read } from "./store.js";

/** The noun for each type's length, and the headings of its rows. @type {Map<string | null, [string, string[]]>} */
const TYPES = new Map([
  ["hash", ["field", ["Field", "Value"]]], ["set", ["member", ["Member"]]], ["list", ["element", ["Index", "Element"]]],
  ["zset", ["member", ["Rank", "Member", "Score"]]], ["stream", ["entry", ["ID", "Fields"]]],
  ["trietype0", ["suggestion", ["Best suggestions", "Payload"]]],
]);

const DOCUMENT = "ReJSON-RL";

/** Of any other type, such as a Bloom filter, the node lists the properties. @param {string | null} kind @returns {[string, string[]] | undefined} */
const typeOf = (kind) => TYPES.get(kind) ?? (kind === null || kind === "string" || kind === DOCUMENT ? undefined : ["item", ["Property", "Value"]]);

/** @param {Keyspace} keyspace @param {string} label @param {boolean} [isCurrent] */
export function browseLink({ database, prefix }, label, isCurrent = false) {
  const parameters = new URLSearchParams({ view: "keys", database: String(database), match: prefix ? `${prefix}*` : "" });
  return html("a", { href: `#${parameters}`, "aria-current": isCurrent && "true" }, label);
}

/** @param {number | null} ms */
const expiry = (ms) => (ms === null ? UNKNOWN : ms < 0 ? "never" : `in ${period(ms)}`);

/** @param {string} name */
const keyText = (name) => (name ? html("code", {}, name) : html("em", {}, "empty key"));

/** @param {string} name the cursor's parameter @param {string | null} next */
function pager(name, next) {
  const isFirst = parameter(name) === null;
  return (next !== null || !isFirst) && html("p", { class: "pager" },
    html("a", { href: !isFirst && linkWith({ [name]: null }) }, "First"), html("a", { href: next !== null && linkWith({ [name]: next }) }, "Next"));
}

/** @param {Replies["keys"]} listing @param {string} match @returns {Child} */
function keyTable({ keys, next }, match) {
  let empty = "No keys that you may read match.";
  if (next !== null) empty = "None of the keys searched so far matches. Next continues the search.";
  else if (parameter("cursor") !== null) empty = "No more keys match.";
  else if (match && !/[*?[]/.test(match)) empty = `No such key. To search, use a pattern such as ${match}*.`;
  return [
    table(null, ["Key", "Type", "#Expires"], keys, ({ name, is_shortened, kind, ttl_ms }) => [
      html("a", { href: !is_shortened && linkWith({ key: name, at: null }), "aria-current": name === parameter("key") && "true" }, keyText(name)),
      kind ? badge({ tone: "plain", label: kind }) : UNKNOWN, expiry(ttl_ms),
    ], empty),
    pager("cursor", next),
  ];
}

/** @param {Replies["key"]} key @returns {Child} */
function contents({ kind, rows, error }) {
  if (error) return html("p", { class: "banner warn" }, error);
  const headings = typeOf(kind)?.[1];
  if (!headings) return html("pre", {}, rows[0]?.[0] || html("em", {}, "empty"));
  return table(null, headings, rows, ([first, ...rest]) => {
    if (kind !== "stream") return [first, ...rest].map((text) => html("code", { class: "content" }, text));
    const fields = rest.map((text, at) => at % 2 === 0 && html("div", {}, html("code", { class: "content" }, html("b", {}, text), " ", rest[at + 1])));
    return [html("code", { class: "id" }, first), fields];
  }, "This page has no elements.");
}

/** @param {string} database @param {string} name @param {Keyspace[]} keyspaces of this database */
function valueCard(database, name, keyspaces) {
  const owner = keyspaces.find(({ prefix }) => prefix && name.startsWith(prefix)) ?? keyspaces.find(({ prefix }) => !prefix);
  return card("Value", html("button", { "data-refresh": "key" }, "Refresh"), html("p", { class: "subject" }, keyText(name)),
    loaded(read("key", database, parameter("at") ?? "0", name), (key) => [
      html("dl", { class: "facts" }, Object.entries({
        Type: key.kind, Length: key.length === null ? UNKNOWN : counted(key.length, typeOf(key.kind)?.[0] ?? (key.kind === DOCUMENT ? "member" : "byte")),
        Memory: bytes(key.memory_bytes), Expires: expiry(key.ttl_ms), Keyspace: owner ? keyspaceLink(owner.name) : UNKNOWN,
      }).map(([label, value]) => html("div", {}, html("dt", {}, label), html("dd", {}, value)))),
      contents(key), pager("at", key.next),
    ]));
}

/** @param {Cluster} cluster @returns {Child} */
export function keysPage(cluster) {
  const [database, match, key] = [parameter("database") ?? "0", parameter("match") ?? "", parameter("key")];
  const [listing, keyspaces] = [read("keys", database, parameter("cursor") ?? "0", match), read("keyspaces").value ?? []];
  const here = keyspaces.filter((keyspace) => String(keyspace.database) === database);
  /** @param {Keyspace} keyspace */
  const shortcut = (keyspace) => {
    const label = keyspace.prefix ? keyspace.name : keyspace.database > 0 ? `${keyspace.name} (database ${keyspace.database})` : "all of database 0";
    return browseLink(keyspace, label, here.includes(keyspace) && match === (keyspace.prefix ? `${keyspace.prefix}*` : ""));
  };
  return [
    html("h1", {}, "Keys", html("small", {}, `database ${database}, read-only`, listing.value && `, as user ${listing.value.user}`)),
    html("p", { class: "chips" }, keyspaces.map(shortcut)),
    cluster.local_scans && database === "0" &&
      html("p", { class: "banner warn" }, `With local_scans, a search covers only the partitions of default that node ${cluster.node} leads.`),
    html("div", { class: "grid wide top browser" },
      card("Keys", searchForm("A key, or a pattern such as user:*"), loaded(listing, (value) => keyTable(value, match))),
      key === null ? card("Value", "", note("Choose a key to see its value.")) : valueCard(database, key, here)),
  ];
}
