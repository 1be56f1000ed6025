// The cluster's conditions by cause, as banners and as a table. The server does the grouping.

import { badge, card, html, keyspaceLink, linkWith, loaded, nodeLink, parameter, table } from "./dom.js";
import { count, counted, moment, numberedNodes, sentence } from "./format.js";
import { conditionHealth } from "./health.js";
import { read } from "./store.js";

/** Keypact's own texts put commands between backticks. A problem may quote a key, so it never comes here. @param {string} message */
const prose = (message) => message.split("`").map((part, at) => (at % 2 === 1 ? html("code", {}, part) : part));

/** The console does not have the manual, so a link to it keeps only its words. @param {string} markdown */
const withoutLinks = (markdown) => markdown.replaceAll(/\[([^\]]*)\]\([^)]*\)/g, "$1");

const WHAT_TO_DO = { href: "#view=overview" };

const knownCauses = () => (read("health").error ? [] : (read("health").value?.causes ?? []));

/** The nodes, zones or regions that are down, in one line. @param {Cluster} cluster */
export function outageBanner(cluster) {
  const down = cluster.nodes.filter((node) => !node.alive && !node.edge && !node.gateway).map((node) => node.id);
  if (down.length === 0 || knownCauses().some(({ kind }) => kind === "edge_offline")) return false;
  const outage = knownCauses().find(({ kind, nodes }) => kind === "node_down" && nodes.join() === down.join());
  // The nodes' states arrive before the conditions.
  if (!outage) return html("p", { class: "banner warn" }, sentence(`${numberedNodes(down)} ${down.length === 1 ? "does" : "do"} not answer`));
  return html("p", { class: `banner ${conditionHealth(outage).tone}` }, sentence(outage.problem), " ", html("a", WHAT_TO_DO, "What to do"));
}

/** The worst of the other causes. */
export function conditionBanner() {
  const [worst, ...others] = knownCauses().filter(({ kind }) => kind !== "node_down");
  if (!worst) return false;
  const label = others.length > 0 ? `What to do, and ${count(others.length)} more` : "What to do";
  return html("p", { class: `banner ${conditionHealth(worst).tone}` }, worst.problem, " · ", html("a", WHAT_TO_DO, label));
}

/** @param {Place} place */
function describePlace({ node, host, address }) {
  const isPartOfAddress = address?.startsWith(`${host}:`);
  const names = [isPartOfAddress ? null : host, address].filter((name) => name !== null);
  return `Node ${node}: ${names.join(", ")}`;
}

/** What is wrong, what to do, where, and the next command. @param {Message} message */
function explanation({ problem, advice, places, next_command, next_host }) {
  return html("div", { class: "explanation" },
    html("p", {}, problem, advice && "; ", prose(advice)),
    places.length > 0 && html("p", { class: "detail" }, places.map(describePlace).join(" · ")),
    html("p", {}, next_host ? `Next, on ${next_host}: ` : "Next: ", html("code", {}, next_command)));
}

/** @param {Runbook} runbook */
function steps({ meaning, steps }) {
  const items = steps.map(({ text, command }) => html("li", {}, prose(withoutLinks(text)), command && html("div", {}, html("code", {}, command))));
  return html("div", { class: "runbook" }, html("p", {}, html("strong", {}, "Runbook. "), prose(meaning)), html("ol", {}, items));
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
    row.partitions.length > 0 && count(row.partitions.length), row.problem,
  ], "");
}

/** One row for each cause of a `wanted` condition; nothing if there is none. @param {(condition: Condition) => boolean} wanted @returns {Child} */
export function conditionCard(wanted) {
  const { value, error } = read("health");
  const causes = value?.causes.filter(({ conditions }) => conditions.some(wanted));
  if (!error && !causes?.length) return false;
  const open = causes?.find((cause) => keyOf(cause) === parameter("cause"));
  const runbook = value?.runbooks.find(({ kind }) => kind === open?.kind);
  const nowMs = Date.now();
  /** @param {Cause} cause */
  const toggle = (cause) => {
    const label = cause.conditions.length > 1 ? `Runbook and ${counted(cause.conditions.filter(wanted).length, "condition")}` : "Runbook";
    return html("a", { href: linkWith({ cause: cause === open ? null : keyOf(cause), effects: null }) }, cause === open ? "Hide" : label);
  };
  return card("Conditions", "by cause", loaded({ value: causes, error }, (shown) => [
    table("conditions", ["Cause", "Severity", "Since", "What happened, and what to do", "#Details"], shown, (cause) => [
      badge(conditionHealth(cause)), cause.severity, cause.since_ms !== null && moment(cause.since_ms, nowMs), explanation(cause), toggle(cause),
    ], "None."),
    runbook && steps(runbook),
    open && open.conditions.length > 1 && details(open.conditions.filter(wanted)),
  ]));
}
