// The cluster's conditions, as a banner and as a table.

import { badge, card, html, keyspaceLink, loaded, nodeLink, table } from "./dom.js";
import { count } from "./format.js";
import { conditionHealth } from "./health.js";
import { read } from "./store.js";

/** The worst condition, for every page. Nodes that are down have a banner of their own. */
export function conditionBanner() {
  const { value, error } = read("health");
  const [worst, ...others] = (value?.conditions ?? []).filter(({ kind }) => kind !== "node_down" && kind !== "replica_down");
  return worst && !error && html("p", { class: `banner ${conditionHealth(worst).tone}` },
    worst.message, others.length > 0 && [" · ", html("a", { href: "#view=overview" }, `${count(others.length)} more`)]);
}

/** Nothing if no condition is `wanted`. @param {(condition: Condition) => boolean} wanted @returns {Child} */
export function conditionCard(wanted) {
  const { value, error } = read("health");
  const rows = value?.conditions.filter(wanted);
  if (!error && !rows?.length) return false;
  // The catalog and the system keyspaces have no page.
  const pages = new Set(read("keyspaces").value?.map(({ name }) => name));
  const headings = ["Condition", "Severity", "Node", "Keyspace", "#Partitions", "What to do"];
  return card("Conditions", "", loaded({ value: rows, error }, (shown) => table("conditions", headings, shown, (row) => [
    badge(conditionHealth(row)), row.severity, row.node !== null && nodeLink(row.node),
    row.keyspace && (pages.has(row.keyspace) ? keyspaceLink(row.keyspace) : row.keyspace),
    row.partitions.length > 0 && count(row.partitions.length), row.message,
  ], "None.")));
}
