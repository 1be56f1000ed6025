// The cluster's conditions by cause, as banners and as a table. The server does the grouping.

import { badge, card, html, keyspaceLink, linkWith, loaded, nodeLink, parameter, table } from "./dom.js";
import { count, counted, numberedNodes, sentence } from "./format.js";
import { conditionHealth } from "./health.js";
import { read } from "./store.js";

/** Messages put commands between backticks. @param {string} message */
const prose = (message) => message.split("`").map((part, at) => (at % 2 === 1 ? html("code", {}, part) : part));

const knownCauses = () => (read("health").error ? [] : (read("health").value?.causes ?? []));

/** The nodes, zones or regions that are down, in one line. @param {Cluster} cluster */
export function outageBanner(cluster) {
  const down = cluster.nodes.filter((node) => !node.alive && !node.edge && !node.gateway).map((node) => node.id);
  if (down.length === 0 || knownCauses().some(({ kind }) => kind === "edge_offline")) return false;
  const outage = knownCauses().find(({ kind, nodes }) => kind === "node_down" && nodes.join() === down.join());
  // The nodes' states arrive before the conditions.
  if (!outage) return html("p", { class: "banner warn" }, sentence(`${numberedNodes(down)} ${down.length === 1 ? "does" : "do"} not answer`));
  // The last clause is the advice.
  return html("p", { class: `banner ${conditionHealth(outage).tone}` }, sentence(outage.message.replace(/; [^;]*$/, "")), " ",
    html("a", { href: "#view=overview" }, "What to do"));
}

/** The worst of the other causes. */
export function conditionBanner() {
  const [worst, ...others] = knownCauses().filter(({ kind }) => kind !== "node_down");
  return worst && html("p", { class: `banner ${conditionHealth(worst).tone}` },
    prose(worst.message), others.length > 0 && [" · ", html("a", { href: "#view=overview" }, `${count(others.length)} more`)]);
}

/** @param {Cause} cause */
const keyOf = ({ kind, nodes }) => [kind, ...nodes].join("-");

/** @param {Condition[]} conditions */
function details(conditions) {
  // The catalog and the system keyspaces have no page.
  const pages = new Set(read("keyspaces").value?.map(({ name }) => name));
  return table("effects", ["Condition", "Node", "Keyspace", "#Partitions", "Detail"], conditions, (row) => [
    badge(conditionHealth(row)), row.node !== null && nodeLink(row.node),
    row.keyspace && (pages.has(row.keyspace) ? keyspaceLink(row.keyspace) : row.keyspace),
    row.partitions.length > 0 && count(row.partitions.length), prose(row.message),
  ], "");
}

/** One row for each cause of a `wanted` condition; nothing if there is none. @param {(condition: Condition) => boolean} wanted @returns {Child} */
export function conditionCard(wanted) {
  const { value, error } = read("health");
  const causes = value?.causes.filter(({ conditions }) => conditions.some(wanted));
  if (!error && !causes?.length) return false;
  const open = causes?.find((cause) => keyOf(cause) === parameter("cause"));
  return card("Conditions", "by cause", loaded({ value: causes, error }, (shown) => [
    table("conditions", ["Cause", "Severity", "What happened, and what to do", "#Details"], shown, (cause) => [
      badge(conditionHealth(cause)), cause.severity, prose(cause.message),
      cause.conditions.length > 1 && html("a", { href: linkWith({ cause: cause === open ? null : keyOf(cause), effects: null }) },
        cause === open ? "Hide" : counted(cause.conditions.filter(wanted).length, "condition")),
    ], "None."),
    open && details(open.conditions.filter(wanted)),
  ]));
}
